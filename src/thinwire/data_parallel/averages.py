"""What gradient reducers, local steps and gossip have in common, as a run sees them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

import torch
from torch import Tensor

from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers


class Replicating(Protocol):
    """What a run needs of its replicas' exchange, whichever kind it is."""

    skipped: bool
    #: Whether exchanges go on beside steps, or by fragments, so that replicas are never the same.
    overlaps: bool

    @property
    def peers(self) -> Peers:
        """The replicas."""

    @property
    def agrees(self) -> bool:
        """Whether replicas have the same parameters after an exchange."""

    @property
    def reducer(self) -> Any:
        """The ``reducer`` for ``tw.Pipeline``; None if replicas exchange nothing within a step."""

    def end_step(self, last: bool = False) -> bool:
        """Exchange what is due after an optimizer step, of which ``last`` marks the run's last
        (collective).

        Returns whether there was an exchange; ``skipped`` says whether it was not finite.
        """

    def restart(self, done: int = 0) -> None:
        """Forget all state that depends on the parameters, since these have been replaced after
        ``done`` steps."""

    def state_dict(self) -> dict[str, Tensor]:
        """Return this rank's state, as plain tensors by name."""

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Continue from this rank's ``state_dict``; raises ValueError if it does not fit."""

    def report(self) -> dict[str, Any]:
        """Return what this rank has sent, as plain numbers."""

    def take_timers(self) -> dict[str, float]:
        """Return seconds spent averaging since the last call: wall time, and this thread's CPU
        time."""

    def close(self) -> None:
        """Release the transport."""


class Averages:
    """Base of what averages by a single ``Averager`` and has no other state."""

    overlaps = False

    def __init__(self, averager: Averager) -> None:
        self._averager = averager
        self.skipped = False

    @property
    def agrees(self) -> bool:
        return self._averager.exchange.agrees

    @property
    def reducer(self) -> Any:
        return None

    @property
    def peers(self) -> Peers:
        """The replicas."""
        return self._averager.peers

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """Let the exchange see the optimizer's learning rate, of which ``accordion`` makes use."""
        self._averager.optimizer = optimizer

    def end_step(self, last: bool = False) -> bool:
        return False

    def restart(self, done: int = 0) -> None:
        """Do nothing: no state depends on the parameters."""

    def state_dict(self) -> dict[str, Tensor]:
        """Return this rank's residuals, as plain tensors by parameter name."""
        return self._averager.state_dict()

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Continue from this rank's ``state_dict``; raises ValueError, with nothing changed, if it
        does not fit."""
        self._averager.load_state_dict(state)

    def report(self) -> dict[str, Any]:
        """Return what this rank has sent, as plain numbers; see docs/data-parallel.md."""
        return self._averager.report()

    def take_timers(self) -> dict[str, float]:
        """Return seconds spent averaging since the last call: wall time, and this thread's CPU
        time."""
        return self._averager.take_timers()

    @property
    def shares(self) -> dict[str, float]:
        """By exchange the share of all values that it averages now, where they differ."""
        return self._averager.shares

    def close(self) -> None:
        """Release the transport; the object is unusable afterwards."""
        self._averager.peers.close()
