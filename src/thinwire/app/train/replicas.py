"""Data parallelism of a run: the replicas of this rank's stages, and the tensors they average."""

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
from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.train.rounds import RoundWork, TimedRounds
from thinwire.data_parallel import ReplicaGroup, averages_of
from thinwire.data_parallel.averager import hash_tensors, sum_squares
from thinwire.data_parallel.averages import Replicating
from thinwire.data_parallel.exchanges import Exchange, Local, exchange
from thinwire.data_parallel.synchronize import average_buffers
from thinwire.optim.exchanging import OptimizerExchange, exchanges

_STATE = "exchange.safetensors"
_OWN = "own."  # before the names of a replica's own tensors, where the saved model is the mean
_MEMBERS = "members"  # in elastic training: this replica's slot, then those of its group
_MAX_SLOWDOWN = 4  # times as long as this replica, another one may take for a round


@dataclasses.dataclass(frozen=True)
class Groups:
    """The process groups of this rank's pipeline, and of the tensor-parallel shards of its stages.

    With a single pipeline both are None, and it uses torch's default group.
    """

    pipeline: dist.ProcessGroup | None = None
    tensor: dist.ProcessGroup | None = None

    def broadcast_json(self, value: Any) -> Any:
        """Return the JSON ``value`` of the first rank of this replica (collective in it)."""
        value = ranks.gather_json(value, self.pipeline)[0]
        return value if self.tensor is None else ranks.gather_json(value, self.tensor)[0]


def create_groups(config: Config) -> Groups:
    """Create this rank's groups (collective); consecutive ranks belong to one replica."""
    if dist.get_world_size() in (1, config.ranks):
        return Groups()
    shards = config.parallel.tensor
    shape = dist.get_world_size() // (config.ranks * shards), config.ranks, shards
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("data", "pipeline", "tensor"))
    pipeline = mesh["pipeline"].get_group()
    tensor = mesh["tensor"].get_group() if shards > 1 else None
    return Groups(pipeline, tensor)


def build_exchange(config: Config) -> Exchange:
    """Return the exchange between replicas, wrapped in ``Local`` if they take local steps."""
    chosen = exchange(config.plan.gradients)
    parallel = config.parallel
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
    """This rank among those that hold the same stages in other replicas. Creating it is collective.

    Args:
        config: The run's settings.
        tensors: This rank's parameters and buffers by name.
        transport: The transport among these ranks, or None if there is one replica. In elastic
            training it has only this rank, until ``elastic.join_replicas`` has found the others.
        optimizer: The run's optimizer, which may exchange by itself.
        groups: The process groups of this replica.
        slot: The number of this replica.
    """

    def __init__(
        self,
        config: Config,
        tensors: Mapping[str, Tensor],
        transport: tw.Transport | None,
        optimizer: torch.optim.Optimizer,
        groups: Groups,
        slot: int = 0,
    ) -> None:
        parallel = config.parallel
        self._parallel = parallel
        self._timeout = config.pipeline.first_deadline
        self._exchanged_at = time.monotonic()
        self.tensors = dict(tensors)
        self._slot = slot
        self._groups = groups
        parameters = [(name, x) for name, x in tensors.items() if isinstance(x, nn.Parameter)]
        self._parameters = [x for _, x in parameters]
        self.buffers = {n: x for n, x in tensors.items() if not isinstance(x, nn.Parameter)}
        #: The relative distance of the replicas' models from their mean when last averaged.
        self.divergence: float | None = None
        #: The steps of each replica in a round that ended by time, in the last step.
        self.round_steps: list[int] = []
        #: Whether all replicas have taken the last step, which they may skip within a round.
        self.are_in_step = True
        #: The slots and the state of the exchange in the checkpoint of an elastic replica.
        self.resumed_state: tuple[list[int], dict[str, Tensor]] = [], {}
        self._local_tensors: dict[str, Tensor] = {}
        self._skipped_steps = 0
        self._rounds: TimedRounds | None = None
        if parallel.sync_seconds:
            self._rounds = TimedRounds(parallel, groups.broadcast_json)
        self.group: ReplicaGroup | None = None
        self.averages: Replicating | None = None
        if transport is not None and exchanges(optimizer):
            self.averages = OptimizerExchange(optimizer, self._parameters)
        elif transport is not None:
            # A whole step of another replica may lie between two messages.
            self.group = ReplicaGroup(transport, self._timeout, parallel.is_tolerant, parallel.data)
            # Replicas that train on unequal numbers of samples in a round count unequally.
            is_weighted = self._rounds or (parallel.sync_every and len(set(config.shares)) > 1)
            self.averages = averages_of(
                parameters,
                build_exchange(config),
                group=self.group,
                optimizer=optimizer,
                seed=config.train.seed,
                **({"weighted": True} if is_weighted else {}),
            )
        #: The pipeline's ``reducer``; None unless the replicas exchange within each step.
        self.reducer = None if self.averages is None else self.averages.reducer

    @property
    def has_peers(self) -> bool:
        """Whether there can be more than one replica."""
        return self.averages is not None

    @property
    def are_equal(self) -> bool:
        """Whether all replicas have the same model after each step, and none can be lost."""
        if self.averages is None:
            return True
        is_synchronous = self.averages.agrees and not self.averages.is_periodic
        return is_synchronous and not self.buffers and not self._parallel.is_tolerant

    @property
    def exchanges_after_step(self) -> bool:
        """Whether the replicas exchange after the pipeline's part of a step."""
        return self.has_peers and self.reducer is not self.averages

    @property
    def members(self) -> list[int]:
        """The replicas that are present."""
        return self.group.members if self.group else [*range(self._parallel.data)]

    def agree_on_members(self) -> list[int]:
        """Return the ``members`` as all ranks of this replica take them (collective in it).

        Its stages exchange separately, so one may notice a loss a step before another does.
        """
        if not self._parallel.is_tolerant:
            return self.members
        return list(self._groups.broadcast_json(self.members))

    @property
    def lost(self) -> list[int]:
        """The replicas that have ended for good; in elastic training any of them may return."""
        if self.group is None or self._parallel.elastic:
            return []
        size = dist.get_world_size() // self._parallel.data
        return sorted({*self.group.absent, *(rank // size for rank in ranks.lost())})

    def gather(self, value: Any) -> list[Any]:
        """Return the JSON ``value`` of each replica that is present (collective among them)."""
        if self.averages is None:
            return [value]
        self.averages.wait()
        peers = self.averages.peers
        return peers.attempt(lambda: peers.gather(value))

    def begin_step(self, step: int, last_step: int) -> int:
        """Return how many steps this replica skips after ``step``, of those up to ``last_step``."""
        if self._rounds is not None and self.averages is not None:
            # This has waited until now, since the previous step may have been saved meanwhile.
            self.averages.leave_out(self._skipped_steps)
            self._skipped_steps = self._rounds.begin_step(step, last_step) - step - 1
        return self._skipped_steps

    def end_step(
        self, step: int, result: tw.StepResult, targets: int, is_last: bool
    ) -> tw.StepResult:
        """Run the exchange that is due after the optimizer's step; the last step has one.

        Args:
            step: The number of the step.
            result: The pipeline's result.
            targets: The number of targets in the batches of all replicas.
            is_last: Whether the run ends with this step.

        Returns:
            The result as all replicas have it. With local steps, each has its own loss.
        """
        averages = self.averages
        rounds = self._rounds
        self.round_steps = []
        if averages is None:
            return result
        self.are_in_step = is_last or step % (self._parallel.sync_every or 1) == 0
        if rounds is not None:
            rounds.end_step(result.tokens)
        if self.reducer is None:
            elapsed = time.monotonic() - self._exchanged_at
            averages.peers.deadline = self._timeout + _MAX_SLOWDOWN * elapsed
            effort = () if rounds is None else rounds.effort
            averages.message = [result.stop, *effort]
        exchanged = averages.end_step(is_last, result.tokens)
        if exchanged and averages.skipped:
            raise tw.NonFiniteError("the parameters of a replica are not finite")
        if self.reducer is None:
            result = self._merge_peer_results(averages, result, targets, exchanged)
        if averages.is_periodic and exchanged:
            self.divergence = None
            if self.reducer is not None or (self._parallel.elastic and not averages.overlaps):
                self.sync_buffers()
        # Replicas that exchange only periodically can stop together only at an exchange.
        may_stop = exchanged or not averages.is_periodic
        return dataclasses.replace(result, stop=result.stop and may_stop)

    def _merge_peer_results(
        self, averages: Replicating, result: tw.StepResult, targets: int, exchanged: bool
    ) -> tw.StepResult:
        """Complete the result of a local step with the tokens and stop requests of the others."""
        tokens = targets
        stop = False
        if self._rounds is not None:
            tokens = result.tokens  # those of the others are counted at the exchange
        if exchanged:
            self._exchanged_at = time.monotonic()
            messages = averages.messages or self.gather(averages.message)
            stop = any(asks for asks, *_ in messages)
            if self._rounds is not None:
                efforts = [RoundWork(*effort) for _, *effort in messages]
                local = efforts[averages.peers.rank]
                self._rounds.record_exchange(local, efforts)
                self.round_steps = [effort.steps for effort in efforts]
                tokens += sum(effort.targets for effort in efforts) - local.targets
        return dataclasses.replace(result, tokens=tokens, stop=stop)

    @contextlib.contextmanager
    def use_mean_model(self) -> Iterator[None]:
        """Hold the mean of the replicas' models inside this context, for a checkpoint.

        Afterwards each replica has its own model again, since saving must not change the training.
        """
        if self.averages is None or self.averages.agrees:
            yield
            return
        local = {name: x.detach().clone() for name, x in self.tensors.items()}
        divergence = self.divergence
        self.average_models()
        self._local_tensors = {
            n: x for n, x in local.items() if not torch.equal(x, self.tensors[n])
        }
        yield
        self._load_tensors(self._local_tensors)
        self._local_tensors = {}
        self.divergence = divergence

    @torch.no_grad()
    def _load_tensors(self, tensors: Mapping[str, Tensor]) -> None:
        for name, x in tensors.items():
            self.tensors[name].copy_(x)

    def average_models(self) -> None:
        """Replace the replicas' models by their mean, unless their exchange keeps them equal.

        An evaluation and a checkpoint need this. It is collective on all ranks.
        """
        if self.averages is None or self.averages.agrees:
            return
        before = [parameter.detach().clone() for parameter in self._parameters]
        self._average_tensors(self.tensors)
        pairs = list(zip(before, self._parameters, strict=True))
        own_distance = sum(sum_squares(x - mean) for x, mean in pairs)
        own_norm = sum(map(sum_squares, self._parameters))
        squares_of_ranks = ranks.gather_json((own_distance, own_norm))
        squared_distance = sum(distance for distance, _ in squares_of_ranks)
        squared_norm = sum(norm for _, norm in squares_of_ranks)
        if squared_distance:  # It is 0 if no step was taken since the last call.
            self.divergence = math.sqrt(squared_distance / squared_norm)

    def sync_buffers(self) -> None:
        """Average the buffers of all replicas, such as running statistics (collective)."""
        if self.buffers and self.has_peers:
            self._average_tensors(self.buffers)

    def _average_tensors(self, tensors: Mapping[str, Tensor]) -> None:
        assert self.averages is not None
        self.averages.wait()
        with self.averages.peers.shared():
            finite = average_buffers(self.averages.peers, tensors)
        if not finite:
            raise tw.NonFiniteError("what replicas average of their models is not finite")

    def take_timers(self) -> dict[str, float]:
        """Return the wall-clock and CPU seconds of exchanges since the last call."""
        zeros = {"wall_s": 0.0, "cpu_s": 0.0}
        return zeros if self.averages is None else self.averages.take_timers()

    @property
    def exchange_shares(self) -> dict[str, float]:
        """The share of all values by exchange, if layers use different ones."""
        return {} if self.averages is None else self.averages.shares

    def traffic_report(self) -> dict[str, Any] | None:
        """Return the counters of traffic to other replicas; None with a single replica."""
        return None if self.averages is None else self.averages.report()

    # Checkpoints.

    def save(self, folder: Path) -> dict[str, Any]:
        """Write the state of the exchange to ``folder``; returns its section of the manifest."""
        if self.averages is None:
            return {}
        local = {_OWN + name: x.contiguous() for name, x in self._local_tensors.items()}
        state = self.averages.collect_state() | local
        if self._parallel.elastic:
            state[_MEMBERS] = torch.tensor([self._slot, *self.members])
        save_file(state, folder / _STATE)
        lost = {"lost": ranks.lost()} if ranks.lost() else {}
        return {"exchange": self.averages.peers.counters.state(), **lost}

    def load(self, folder: Path, manifest: Mapping[str, Any]) -> None:
        """Load the state that ``save`` has written on this rank, with as many replicas.

        Raises ValueError if it does not fit.
        """
        if self.averages is not None:
            state = load_file(folder / _STATE)
            self._load_tensors({n: state.pop(_OWN + n) for n in self.tensors if _OWN + n in state})
            members = state.pop(_MEMBERS, torch.empty(0)).tolist()
            if self._parallel.elastic:  # the rest fits only if the same replicas meet again
                self.resumed_state = members, state
                for name, x in self.averages.common().items():
                    x.copy_(state[name])
            else:
                self.averages.restore_state(state)
            self.averages.peers.counters.add(manifest["exchange"])

    def reset_exchange(self, done: int) -> None:
        """Reset the state of the exchange after ``done`` steps, since the parameters changed."""
        if self.averages is not None:
            self.averages.restart(done)

    def are_weights_in_sync(self) -> bool:
        """Whether the replicas have the same parameters, or need not have them (collective)."""
        if self.averages is None or not self.averages.agrees or self.averages.overlaps:
            return True
        return len(set(self.gather(hash_tensors(self._parameters)))) == 1

    def close(self) -> None:
        """Release the transport."""
        if self.averages is not None:
            self.averages.close()
