"""The interface that gradient averaging, local steps and gossip share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.data_parallel.exchanges import Peers
from thinwire.data_parallel.rank_state import pack_state, select_prefix, unpack_state
from thinwire.data_parallel.trained import ParameterAverager, has_residuals
from thinwire.utils.internal import Internal, internal


class Replicating(ABC):
    """A method of data parallelism, as a training loop uses it.

    Attributes:
        skipped: Whether the last exchange was discarded because a value was not finite.
        is_periodic: Whether the models are averaged only every few steps, so that a run can stop
            only after such an exchange.
        overlaps: Whether exchanges overlap with steps or cover one fragment at a time, so that the
            replicas are never equal.
        message: A JSON value that a method without a ``reducer`` may send along with an exchange.
        messages: The ``message`` of all ranks, if the last exchange carried them.
    """

    skipped = is_periodic = overlaps = False
    message: Any = None
    messages: Sequence[Any] = ()

    @property
    @abstractmethod
    def peers(self) -> Peers:
        """The ranks of all replicas that hold these parameters."""

    @property
    def agrees(self) -> bool:
        """Whether the replicas have the same parameters after an exchange."""
        return True

    @property
    def reducer(self) -> Any:
        """The ``reducer`` for ``tw.Pipeline``, or None if nothing is exchanged within a step."""
        return None

    @property
    def shares(self) -> dict[str, float]:
        """The share of all values that each exchange averages, if layers use different ones."""
        return {}

    def leave_out(self, steps: int) -> None:  # noqa: B027  only local steps can be skipped
        """Count steps that other ranks may take but this rank does not."""

    def end_step(self, last: bool = False, samples: float = 1.0) -> bool:
        """Run the exchange that is due after a step of the optimizer. This method is collective.

        Args:
            last: Whether this is the last step of the run.
            samples: The number of samples that this rank used in the step.

        Returns:
            Whether an exchange was completed.
        """
        return False

    def wait(self) -> None:  # noqa: B027  most methods have no background work
        """Wait for an exchange that runs in the background, so that ``peers`` can be used."""

    def restart(self, done: int = 0) -> None:  # noqa: B027  most state is independent of them
        """Reset the exchange's state for new parameters, with ``done`` steps taken."""

    def common(self) -> dict[str, Tensor]:
        """Return the state that is equal on all replicas, from which a joining replica can start.

        The result maps names to tensors, which are not copies. With local steps
        it has the weights of the last exchange and the outer momentum. If it is empty, a joining
        replica needs the model and the optimizer's state instead.
        """
        return {}

    def regroup(self, done: int, is_new: bool) -> None:  # noqa: B027  as above
        """Continue after step ``done`` in a group that replicas have joined, maybe this one."""

    @internal
    @abstractmethod
    def collect_state(self) -> dict[str, Tensor]:
        """Return copies of this rank's state, such as residuals, as plain tensors by name."""

    @internal
    @abstractmethod
    def restore_state(self, state: Mapping[str, Tensor]) -> None:
        """Continue from ``collect_state``; raises ValueError, with nothing changed, if it does not
        fit."""

    @abstractmethod
    def report(self) -> dict[str, Any]:
        """Return this rank's traffic as plain numbers; see docs/reference/json.md."""

    @abstractmethod
    def take_timers(self) -> dict[str, float]:
        """Return the seconds spent averaging since the last call, as ``wall_s`` and ``cpu_s``."""

    def close(self) -> None:
        """Release the transport. The object can't be used afterwards."""
        self.peers.close()


class Averages(Replicating):
    """The base class of methods that use a single averager."""

    #: What the names of the averager's entries begin with in ``collect_state``.
    averager_prefix: Internal[str] = ""

    def __init__(self, averager: ParameterAverager) -> None:
        self.averager: Internal[ParameterAverager] = averager

    @property
    @internal
    def trained_parameters(self) -> list[nn.Parameter]:
        """The parameters that are averaged."""
        return self.averager.parameters

    @property
    def agrees(self) -> bool:
        return self.averager.exchange.agrees

    @property
    def peers(self) -> Peers:
        return self.averager.peers

    @property
    def shares(self) -> dict[str, float]:
        return self.averager.shares

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """Give the exchange access to the learning rate of ``optimizer``.

        Only the exchange ``accordion`` needs it, which compresses less after the rate has fallen.
        """
        self.averager.optimizer = optimizer

    def regroup(self, done: int, is_new: bool) -> None:
        self.averager.count_from(done)

    def collect_state(self) -> dict[str, Tensor]:
        return self.averager.state_dict()

    def restore_state(self, state: Mapping[str, Tensor], fits_ranks: bool = True) -> None:
        self.averager.load_state_dict(state, fits_ranks)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, such as residuals. Call it between two steps.

        With local steps, it also has the parameters of the last exchange and the outer momentum.
        It waits for an exchange that runs in the background.

        Returns:
            A dictionary whose only key names the global rank, so that the states of all ranks can
            be in one checkpoint of ``torch.distributed.checkpoint``. ``torch.save`` accepts it too.
        """
        state = self.collect_state()
        averager_state = select_prefix(self.averager_prefix, state)
        is_own = has_residuals(averager_state) or self.overlaps or not self.agrees
        shards = self.averager.model.shards if is_own or self.common() else ""
        return pack_state(state, [self.peers] if is_own else [], shards)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore this rank's state. All ranks must load theirs, from the same checkpoint.

        If the group had another size, a warning says so, and the residuals restart from zero.

        Args:
            state: The result of :meth:`state_dict` on the same rank.

        Raises:
            ValueError: If the state is of another rank, shard, model or exchange. Nothing is
                changed in that case.
        """
        self.restore_state(*unpack_state(state, [self.peers], self.averager.model.shards))

    def report(self) -> dict[str, Any]:
        return self.averager.report()

    def take_timers(self) -> dict[str, float]:
        return self.averager.take_timers()
