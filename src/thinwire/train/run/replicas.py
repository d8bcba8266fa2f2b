"""Data parallelism of a run: the replicas of this rank's stages, and what they average."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh

import thinwire as tw
from thinwire.data_parallel import LiecReducer, averages_of
from thinwire.data_parallel.averager import digest_of, square_of
from thinwire.data_parallel.averages import Replicating
from thinwire.data_parallel.exchanges import Exchange, Local, exchange
from thinwire.data_parallel.synchronize import average_buffers
from thinwire.optimizers.exchanging import OptimizerExchange, exchanges
from thinwire.train.run import ranks
from thinwire.train.run.elastic import ElasticSteps, Seat
from thinwire.train.run.rounds import Effort, TimedRounds
from thinwire.train.settings.config import Config

_STATE = "exchange.safetensors"
_OWN = "own."  # before the names of a replica's own tensors, where the saved model is the mean
_SLOWER = 4


@dataclasses.dataclass(frozen=True)
class Groups:
    """The process groups of this rank: its pipeline, and the replicas of its stages.

    With a single pipeline both are None, and it uses torch's default group.
    """

    pipeline: dist.ProcessGroup | None = None
    data: dist.ProcessGroup | None = None


def groups_of(config: Config) -> Groups:
    """Create this rank's groups (collective); consecutive ranks belong to one replica."""
    if config.pipelines == 1 or dist.get_world_size() == 1:
        return Groups()
    shape = config.parallel.data, config.ranks, config.parallel.tensor
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("data", "pipeline", "tensor"))
    return Groups(mesh["pipeline"].get_group(), mesh["data"].get_group())


def exchange_of(config: Config) -> Exchange:
    """Return the exchange between replicas, wrapped in ``Local`` if they take local steps."""
    chosen, parallel = exchange(config.plan.gradients), config.parallel
    if parallel.sync_every is None:
        return chosen
    lr, momentum = chosen.outer
    return Local(
        parallel.sync_every,
        chosen,
        lr if parallel.outer_lr is None else parallel.outer_lr,
        momentum if parallel.outer_momentum is None else parallel.outer_momentum,
        parallel.overlap,
        parallel.fragments,
    )


class Replicas:
    """This rank among those that hold the same stages; alone, it has nothing to do.

    tensors: its parameters and buffers by name. transport: among these ranks, None for one replica.
    optimizer: that of the run, which may exchange by itself. pipeline: the ranks of this replica.
    seat: instead of a transport, where replicas come and go. Collective.
    """

    def __init__(
        self,
        config: Config,
        tensors: Mapping[str, Tensor],
        transport: tw.Transport | None,
        optimizer: torch.optim.Optimizer,
        pipeline: dist.ProcessGroup | None = None,
        seat: Seat | None = None,
    ) -> None:
        self._averages: Replicating | None = None
        self._deadline, self._exchanged = config.pipeline.first_deadline, time.monotonic()
        self._tensors = dict(tensors)
        parameters = [(name, x) for name, x in tensors.items() if isinstance(x, nn.Parameter)]
        self._parameters = [x for _, x in parameters]
        self._buffers = {n: x for n, x in tensors.items() if not isinstance(x, nn.Parameter)}
        #: How far the models of replicas that never agree were from their mean, relative to it,
        #: when they last became that.
        self.apart: float | None = None
        #: The steps of each replica in a round that ended by time, in the last step.
        self.round_steps: list[int] = []
        self._own: dict[str, Tensor] = {}
        self._rounds: TimedRounds | None = None
        self._left_out, self._seats = 0, config.parallel.data
        options = {"keep_going": True} if config.parallel.keep_going else {}
        if config.parallel.sync_seconds is not None:
            self._rounds, options["weighted"] = TimedRounds(config.parallel, pipeline), True
        if seat is not None and isinstance(local := exchange_of(config), Local):
            self._averages = ElasticSteps(tensors, local, seat, config.train.seed, self._deadline)
            self._buffers = {}  # which its exchanges average
        elif transport is not None and exchanges(optimizer):
            self._averages = OptimizerExchange(optimizer, self._parameters)
        elif transport is not None:
            self._averages = averages_of(
                parameters,
                exchange_of(config),
                optimizer=optimizer,
                seed=config.train.seed,
                deadline=self._deadline,  # a whole step of another replica may lie in between
                transport=transport,
                **options,
            )
            ranks.gather_by(self._averages.peers.gather if config.parallel.keep_going else None)
        #: What the pipeline is given, where replicas tell each other anything in its steps.
        self.reducer = None if self._averages is None else self._averages.reducer

    @property
    def several(self) -> bool:
        """Whether there is more than one replica."""
        return self._averages is not None

    @property
    def alike(self) -> bool:
        """Whether all replicas have the same parameters after each step, so that they can share the
        work of an evaluation."""
        return self.reducer is not None

    @property
    def exchanges_later(self) -> bool:
        """Whether replicas exchange after the pipeline's part of a step."""
        return self._averages is not None and self.reducer is not self._averages

    @property
    def lost(self) -> list[int]:
        """The replicas without which the run goes on."""
        return getattr(self._averages, "lost", [])

    @property
    def present(self) -> int:
        """How many replicas there are now, where they come and go."""
        return getattr(self._averages, "present", self._seats)

    def enter(self, done: int) -> int:
        """Return the step to go on after: ``done``, or that of the replicas which this one
        joins."""
        return self._averages.enter(done) if isinstance(self._averages, ElasticSteps) else done

    def begin_step(self, step: int, last: int) -> int:
        """Return how many steps this replica leaves out after ``step``, of those up to ``last``."""
        if self._rounds is not None:
            assert isinstance(self._averages, tw.LocalSteps)
            self._averages.leave_out(self._left_out)  # only now: the step before may be saved
            self._left_out = self._rounds.begin_step(step, last) - step - 1
        return self._left_out

    def end_step(self, result: tw.StepResult, targets: int, last: bool) -> tw.StepResult:
        """After the optimizer's step: average what is due then, also in the ``last`` one.

        Returns the result as all replicas have it. Those that tell each other nothing within a step
        have a loss each, and stop after an exchange only. ``targets``: those of all replicas.
        """
        averages = self._averages
        if averages is None:
            return result
        if isinstance(averages, tw.LocalSteps):
            return self._end_local_step(averages, result, targets, last)
        exchanged = averages.end_step(last)
        _check_finite(averages, exchanged)
        if 0 in self.lost:
            raise tw.LinkError("replica 0, which keeps the run's records, has ended")
        if isinstance(averages, LiecReducer):
            if exchanged:
                self.share_buffers()
                self.apart = None
            # to stop between two averages of the models would take one more
            return dataclasses.replace(result, stop=result.stop and exchanged)
        return result

    def _end_local_step(
        self, local: tw.LocalSteps, result: tw.StepResult, targets: int, last: bool
    ) -> tw.StepResult:
        rounds, self.round_steps = self._rounds, []
        targets = targets * self.present // self._seats
        # others may need some times as long for as many steps
        local.peers.deadline = self._deadline + _SLOWER * (time.monotonic() - self._exchanged)
        if rounds is not None:
            targets = result.tokens  # those of the others are counted at the exchange
            rounds.end_step(targets)
        local.message = [result.stop, *(() if rounds is None else rounds.effort)]
        exchanged = local.step(now=last, samples=result.tokens)
        _check_finite(local, exchanged)
        if not exchanged:
            return dataclasses.replace(result, tokens=targets, stop=False)
        self._exchanged = time.monotonic()
        messages = local.messages or local.peers.gather(local.message)
        if rounds is not None:
            added = rounds.exchanged([Effort(*effort) for _, *effort in messages])
            self.round_steps = [effort.steps for effort in added]
            targets += sum(added[other].targets for other in local.peers.others)
        return dataclasses.replace(result, tokens=targets, stop=any(m[0] for m in messages))

    @contextlib.contextmanager
    def united(self) -> Iterator[None]:
        """``unite`` for a checkpoint, and go on from this replica's own model afterwards: when a
        run is saved must not change what it learns."""
        if self._averages is None or self._averages.agrees:
            yield
            return
        own, apart = {name: x.detach().clone() for name, x in self._tensors.items()}, self.apart
        self.unite()
        self._own = {n: x for n, x in own.items() if not torch.equal(x, self._tensors[n])}
        yield
        self._take(self._own)
        self._own, self.apart = {}, apart

    @torch.no_grad()
    def _take(self, tensors: Mapping[str, Tensor]) -> None:
        for name, x in tensors.items():
            self._tensors[name].copy_(x)

    def unite(self) -> None:
        """Make the models of replicas that never agree by themselves their mean, as an evaluation
        and a checkpoint need it (collective on all ranks)."""
        if self._averages is None or self._averages.agrees:
            return
        before = [parameter.detach().clone() for parameter in self._parameters]
        self._average(self._tensors)
        pairs = list(zip(before, self._parameters, strict=True))
        squares = (
            sum(square_of(x - mean) for x, mean in pairs),
            sum(map(square_of, self._parameters)),
        )
        apart, whole = map(sum, zip(*ranks.gather_json(squares), strict=True))
        if apart:  # else nothing has happened since
            self.apart = math.sqrt(apart / whole)

    def share_buffers(self) -> None:
        """Average the buffers of all replicas, such as running statistics (collective)."""
        if self._buffers and self.several:
            self._average(self._buffers)

    def _average(self, tensors: Mapping[str, Tensor]) -> None:
        assert self._averages is not None
        peers = self._averages.peers
        if peers.keep_going:
            peers = peers.without(self.lost)
        with peers.shared():
            finite = average_buffers(peers, tensors)
        if not finite:
            raise tw.NonFiniteError("what replicas average of their models is not finite")

    def take_timers(self) -> dict[str, float]:
        """Return the wall-clock and CPU seconds of exchanges since the last call."""
        nothing = {"wall_s": 0.0, "cpu_s": 0.0}
        return nothing if self._averages is None else self._averages.take_timers()

    @property
    def shares(self) -> dict[str, float]:
        """The share of all values by exchange, if layers use different ones."""
        return getattr(self._averages, "shares", {})  # an optimizer that exchanges has none

    def report(self) -> dict[str, Any] | None:
        """Return the counters of traffic to other replicas; None with a single replica."""
        return None if self._averages is None else self._averages.report()

    # Checkpoints.

    def save(self, folder: Path) -> dict[str, Any]:
        """Write the state of the exchange to ``folder``; returns its section of the manifest."""
        if self._averages is None:
            return {}
        own = {_OWN + name: x.contiguous() for name, x in self._own.items()}
        save_file(self._averages.state_dict() | own, folder / _STATE)
        lost = {"lost": self.lost} if self.lost else {}
        return {"exchange": self._averages.peers.counters.state(), **lost}

    def load(self, folder: Path, manifest: Mapping[str, Any]) -> None:
        """Go on from what ``save`` has written on this rank of as many replicas. Raises ValueError
        where it does not fit."""
        if self._averages is not None:
            state = load_file(folder / _STATE)
            self._take({n: state.pop(_OWN + n) for n in self._tensors if _OWN + n in state})
            self._averages.load_state_dict(state)
            self._averages.peers.counters.add(manifest["exchange"])

    def restart(self, done: int) -> None:
        """Reset the state of the exchange after ``done`` steps, since the parameters changed."""
        if self._averages is not None:
            self._averages.restart(done)

    def compare(self) -> bool:
        """Whether the replicas have the same parameters, or need not have them (collective)."""
        if self._averages is None or not self._averages.agrees or self._averages.overlaps:
            return True
        return len(set(self._averages.peers.gather(digest_of(self._parameters)))) == 1

    def close(self) -> None:
        """Release the transport."""
        ranks.gather_by(None)
        if self._averages is not None:
            self._averages.close()


def _check_finite(averages: Replicating, exchanged: bool) -> None:
    if exchanged and averages.skipped:
        raise tw.NonFiniteError("the parameters of a replica are not finite")
