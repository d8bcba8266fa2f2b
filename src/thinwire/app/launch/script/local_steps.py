"""Local steps for an unmodified script, in a run that may lose or gain machines.

The *founders* are the ranks that have started together. Before one of them waits for the others,
it sends them the reason: its round has ended, it reads the weights to save or evaluate them, it
calls a collective, or it has finished. Unless all call a collective after the same number of steps,
they average their progress. So no rank waits in a collective for one that waits in an exchange,
whatever the script does and however many steps each rank takes.

A rank that joins later starts the script from its first line, so its collectives can't match those
of the founders. It completes them alone, and takes part only in the exchanges.
"""

from __future__ import annotations

import math
import operator
import os
import sys
import warnings
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.protocol.rank_client import RankClient
from thinwire.app.launch.script.reads import WRITERS, WeightReadTracker
from thinwire.app.launch.script.trainer import TrainerView
from thinwire.app.launch.script.weighting import Weighting
from thinwire.app.launch.script.wrapping import patch, skip_when_compiling
from thinwire.app.train.place import Roster
from thinwire.data_parallel import LocalSteps, ReplicaGroup
from thinwire.data_parallel.exchanges import Peers
from thinwire.data_parallel.synchronize import broadcast
from thinwire.network import MemoryTransport
from thinwire.network.tls.group import World
from thinwire.network.tls.transport import SealedTransport
from thinwire.utils._torch_internals import inner_schedulers, preserving_versions, unwrap_compiled
from thinwire.utils.console.screen import notify
from thinwire.utils.errors import LinkError

# A founder waits for the others for one of these reasons.
_EXCHANGE = "exchange"  # Its round has ended, or it reads the weights.
_COLLECTIVE = "collective"
_FINISHED = "finished"

#: torch has no hook for new schedulers, and the last three don't call the constructor of the first.
_SCHEDULERS = (LRScheduler, SequentialLR, ChainedScheduler, ReduceLROnPlateau)
_TIMEOUT_S = 86400.0  # A round may take long, and the coordinator notices a lost machine.


class _Vote(NamedTuple):
    """A founder's reason to wait, and the number of its steps since the last exchange."""

    rank: int
    reason: str
    steps: int


class ScriptSteps:
    """Counts the optimizer's steps of one model, and averages it over the ranks.

    Args:
        config: The run's settings.
        world: The ranks of the script's process groups.
        client: This rank's connection to the coordinator.
        roster: The group to which this rank has been admitted in elastic training, if any.

    Attributes:
        weighting: Counts the samples that this rank has trained on since the last exchange.
        trainer: The view of the script's ``Trainer``, from ``attach_model`` on.
        shield: Calls a function so that no signal breaks it off.
        ddp_bytes: The bytes that DDP would have sent from this rank for the same steps.
    """

    _steps: LocalSteps
    trainer: TrainerView

    def __init__(
        self, config: Config, world: World, client: RankClient, roster: Roster | None
    ) -> None:
        self._config = config
        self._world = world
        self._roster = roster
        self._client = client if config.parallel.elastic else None
        is_elastic = self._client is not None
        self._is_late = is_elastic and not (roster and roster.is_first)
        # The group has only this rank until ``_reform_group`` gives it a roster.
        self._group = ReplicaGroup(MemoryTransport(1), _TIMEOUT_S, is_elastic, len(world.names))
        transport = SealedTransport(world.node, world.names, "founders")
        self._founders = Peers(transport, None, _TIMEOUT_S, "votes", run=0)
        self._founders.keep_going = is_elastic
        self._module: nn.Module | None = None
        self._optimizer: Optimizer | None = None
        self._parameter_ids: set[int] = set()  # Frozen ones may be trained later.
        self.weighting = Weighting(config.parallel.weight_by_samples)
        self._reads = WeightReadTracker(config.parallel.sync_every or 1)
        self._has_warned = False
        self._made_schedulers: list[weakref.ref[LRScheduler]] = []
        self.ddp_bytes = 0
        self.shield: Callable[..., None] = operator.call
        self._step = 0
        self._exchanges = 0
        self._unaveraged_steps = 0
        self._is_in_step = False  # between a forward pass with gradients and the optimizer's step
        self._is_syncing = False  # It stays set if an error breaks a meeting off.
        self._has_joined = False
        self._is_over = False
        self._pid = os.getpid()  # A fork of this process must not take part in an exchange.
        # These are replaced before the script can import them by name, or make a scheduler.
        for owner, name in WRITERS:
            patch(owner, name, torch.compiler.disable(self._sync_and_save))
        for kind in _SCHEDULERS:
            patch(kind, "__init__", self._track_scheduler)

    def _sync_and_save(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # A loss, and then its storage, is pickled whenever a script gathers metrics as objects.
        first = args[0] if args else None
        is_number = torch.is_storage(first) or (torch.is_tensor(first) and not first.dim())
        if not is_number and self._reads.record_save(self._step):
            # A state dict shares the memory of its model, and so gets the average too.
            self._is_in_step = False  # A forward pass with gradients may have been a validation.
            self._sync_before_read()
        return original(*args, **kwargs)

    def _track_scheduler(
        self, init: Callable[..., None], scheduler: Any, *args: Any, **kwargs: Any
    ) -> None:
        init(scheduler, *args, **kwargs)
        self._made_schedulers.append(weakref.ref(scheduler))

    def attach_model(self, module: nn.Module) -> None:
        """Take local steps with ``module``, which the script has wrapped in DDP (collective)."""
        parameter_ids = {id(p) for p in module.parameters()}
        if self._module is not None:
            if parameter_ids != self._parameter_ids or self._is_over:
                raise ConfigError(
                    "the script trains a second DDP model, but local steps are for one; use "
                    "--gradients without --parallel.sync-every"
                )
            return
        self._module = module
        self._parameter_ids = parameter_ids
        self.trainer = TrainerView()
        parallel = self._config.parallel
        # To ``LocalSteps`` each round is one step, since the steps are counted here.
        self._steps = LocalSteps(
            module,
            1,
            self._group,
            self._config.plan.gradients,
            lr=parallel.outer_lr,
            momentum=parallel.outer_momentum,
            weighted=True,
        )
        if self._client is None:
            transport = SealedTransport(self._world.node, self._world.names, "local steps")
            self._roster = Roster(transport, [], 1, True)
        if self._roster is not None and not self._is_late:
            self._reform_group(self._roster)
        self._install_hooks(module)

    def _install_hooks(self, module: nn.Module) -> None:
        is_reading = False

        # Hooks on the model itself would be copied or pickled with it.
        def before_forward(model: nn.Module, _: Any) -> None:
            # Nothing can be exchanged inside a graph, but its wrappers pass through here too.
            if torch.compiler.is_compiling() or _unwrap_model(model) is not unwrap_compiled(module):
                return
            if torch.is_grad_enabled():
                self._is_in_step = True
            elif not module.training:
                self._sync_before_read()

        def sync_and_get_state(
            original: Callable[..., Any], model: nn.Module, *a: Any, **k: Any
        ) -> Any:
            nonlocal is_reading
            if is_reading or id(model) not in module_ids:
                return original(model, *a, **k)
            self._sync_unless_read_often()
            is_reading = True  # The call goes on to all parts of the model.
            try:
                return original(model, *a, **k)
            finally:
                is_reading = False

        def finish_and_destroy(destroy: Callable[..., None], group: Any = None) -> None:
            # In the ``finally`` of a failed script, waiting for the others would hide the error.
            if group in (None, dist.group.WORLD) and sys.exception() is None:
                self.finish()
            destroy(group)

        module_ids = {id(child) for child in module.modules()}
        nn.modules.module.register_module_forward_pre_hook(before_forward)
        for name in ("state_dict", "__getstate__"):
            patch(nn.Module, name, skip_when_compiling(sync_and_get_state))
        patch(dist, "destroy_process_group", finish_and_destroy)
        register_optimizer_step_pre_hook(torch.compiler.disable(self._adopt_optimizer))
        register_optimizer_step_post_hook(torch.compiler.disable(self._count_step_and_sync))
        self._world.before_collective = lambda: self._sync_ranks(_COLLECTIVE)

    def _is_model_optimizer(self, optimizer: Optimizer) -> bool:
        parameters = (p for group in optimizer.param_groups for p in group["params"])
        return any(id(p) in self._parameter_ids for p in parameters)

    def _adopt_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        if self._optimizer is None and self._is_model_optimizer(optimizer):
            self._optimizer = optimizer
            if self._client is not None and self._is_late:
                # Only now are the optimizer and its schedulers known, which have to catch up.
                self._admit_new_ranks(self._roster or self._client.join(0), is_new=True)

    def _count_step_and_sync(self, optimizer: Optimizer, *_: Any) -> None:
        if not self._is_model_optimizer(optimizer):
            return
        self._is_in_step = False
        if self._is_over:  # The others have finished, and their weights are the result.
            self._steps.regroup(self._exchanges, is_new=True)
            return
        self._step += 1
        self._unaveraged_steps += 1
        # In a ring all-reduce, each rank sends all but one of ``size`` chunks twice.
        size = self._group.size
        nbytes = sum(p.nbytes for p in self._steps.trained_parameters)
        self.ddp_bytes += 2 * (size - 1) * nbytes // size
        if self._unaveraged_steps >= (self._config.parallel.sync_every or 1):
            self._sync_ranks(_EXCHANGE)

    def _sync_unless_read_often(self) -> None:
        if not self._reads.record_read(self._step):
            self._sync_before_read()
        elif self._unaveraged_steps and self._world.rank == 0 and not self._has_warned:
            self._has_warned = True
            notify(
                "note: the script reads its weights more often than they are averaged, as for a "
                "moving average; such reads get this rank's own weights, and saves get the average"
            )

    def _sync_before_read(self) -> None:
        """Average before the script saves or evaluates the model, unless a backward pass is due."""
        if not self._unaveraged_steps or self._is_in_step or os.getpid() != self._pid:
            return
        try:
            self._sync_ranks(_EXCHANGE)
        except LinkError:  # After a rank is lost, the script must still be able to save.
            self._unaveraged_steps = 0
            notify("note: the ranks can't average any more, so this one's own weights are read")

    def finish(self) -> None:
        """Take part in the exchanges of the other ranks until all have finished."""
        while self._has_joined and not self._is_over:
            self._sync_ranks(_FINISHED)
        if self._client is not None:
            self._client.finish()

    def _sync_ranks(self, reason: str) -> None:
        """Wait for the other founders, and average with them if any asks for that."""
        if self._is_late and reason == _COLLECTIVE:
            return  # A late rank answers its collectives alone.
        if self._is_syncing:
            raise LinkError("an earlier exchange of the local steps has failed")
        self.shield(self._vote_and_average, reason)

    def _vote_and_average(self, reason: str) -> None:
        self._is_syncing = True
        while not self._is_over:
            ballot = [self._world.rank, reason, self._unaveraged_steps]
            votes = [_Vote(*vote) for vote in self._founders.tell(ballot, train=False)()]
            if self._world.absences is not None:
                # In elastic training, collectives continue without the ranks that have finished.
                finished = [vote.rank for vote in votes if vote.reason == _FINISHED]
                self._world.absences |= {self._world.names[rank] for rank in finished}
            reasons = {vote.reason for vote in votes}
            steps = {vote.steps for vote in votes}
            is_due = _EXCHANGE in reasons or len(steps) > 1 or (_FINISHED in reasons and any(steps))
            if is_due or reasons == {_FINISHED}:
                with torch.inference_mode(False), torch.no_grad(), self._hide_from_autograd():
                    self._average_weights(reason == _FINISHED)
            elif reason == _FINISHED and self._world.absences is None:
                raise LinkError("the script has ended here, but another rank calls a collective")
            # A rank that asked for an exchange has yet to reach the collective, and votes again.
            if reason != _COLLECTIVE or _EXCHANGE not in reasons:
                break
        self._is_syncing = False

    def _hide_from_autograd(self) -> Any:
        """Return a context that hides changes of the model from autograd.

        Another rank may ask for an exchange between the forward and the backward pass here.
        """
        assert self._module is not None
        tensors = (*self._module.parameters(), *self._module.buffers())
        return preserving_versions(tuple(x for x in tensors if not x.is_inference()))

    def _average_weights(self, is_finished: bool) -> None:
        """Average with all ranks, also the late ones, and admit those that wait (collective)."""
        group = self._group
        status = {
            "is_late": self._is_late,
            "is_finished": is_finished,
            "steps": self._unaveraged_steps,
            "samples": self.weighting.samples,
        }
        ranks = group.attempt(lambda: group.gather(status))
        # The founders decide when the run is over, as long as one of them is left.
        leaders = [rank for rank in ranks if not rank["is_late"]] or ranks
        if any(rank["steps"] for rank in leaders):
            self.weighting.report_imbalance([rank["samples"] for rank in ranks], group.rank)
            samples = self.weighting.samples
            if not self.weighting.is_by_samples:  # All ranks that have trained count the same.
                samples = min(1, self._unaveraged_steps)
            self._steps.step(now=True, samples=samples)
            if self._steps.skipped and group.rank == 0:
                notify(
                    "note: the weights of a rank are not finite, so all return to the last average"
                )
        elif self._unaveraged_steps:
            # No founder has taken a step, so this late rank returns to the last average.
            self._steps.regroup(self._exchanges, is_new=True)
        self.weighting.samples = 0
        self._unaveraged_steps = 0
        self._exchanges += 1
        self._is_over = all(rank["is_finished"] for rank in leaders)
        if self._is_over and not is_finished:
            notify("the others have finished; further steps here leave the weights as they are")
        if self._client is not None and not self._is_over:
            roster = self._client.roster(self._exchanges)
            if roster is not None:
                self._admit_new_ranks(roster, is_new=False)

    def _reform_group(self, roster: Roster) -> None:
        self._group.reform(roster.transport, range(roster.transport.size), roster.generation)
        self._has_joined = True

    @torch.no_grad()
    def _admit_new_ranks(self, roster: Roster, is_new: bool) -> None:
        """Give the new ranks of a roster the weights and the step of its oldest one."""
        assert self._module is not None
        self._reform_group(roster)
        group = self._group
        schedulers = self._find_schedulers()
        positions = [scheduler.last_epoch for scheduler in schedulers]
        status = [is_new, self._step, self._exchanges, positions, self._learning_rate()]
        status.append(self._steps.averager.positions)
        buffers = dict(self._module.named_buffers())

        def broadcast_state() -> list[Any]:
            oldest: list[Any] = group.gather(status)[0]
            is_oldest_new = oldest[0]
            if is_oldest_new:
                raise LinkError("the ranks that had the model have left")
            if is_new:  # The others may have unfrozen parameters since they began.
                self._steps.set_positions(oldest[-1])
            broadcast(group, self._steps.common() | buffers)
            return oldest

        _, step, self._exchanges, positions, lr, _ = group.attempt(broadcast_state)
        self._steps.regroup(self._exchanges, is_new)
        if is_new:
            self._step = step
            for parameter in self._module.parameters():
                parameter.grad = None  # It belongs to other weights.
            self._advance_schedulers(schedulers, positions, lr)
            notify(f"rank {self._world.rank} has the others' weights, and goes on from step {step}")

    def _find_schedulers(self) -> list[LRScheduler]:
        """Return the outermost learning rate schedulers of the optimizer."""
        made = dict.fromkeys(reference() for reference in self._made_schedulers)
        alive = [sched for sched in made if sched is not None]
        inner = [child for sched in alive for child in inner_schedulers(sched)]
        # A chained scheduler has no position of its own, so its parts take its place.
        chained = [sched for sched in alive if isinstance(sched, ChainedScheduler)]
        outer = [sched for sched in alive if sched not in (*inner, *chained)]
        outer += [
            child for sched in chained if sched not in inner for child in inner_schedulers(sched)
        ]
        # Accelerate gives a scheduler a wrapper of the optimizer, which has the same groups.
        groups = self._optimizer and self._optimizer.param_groups
        return [sched for sched in outer if sched.optimizer.param_groups is groups]

    def _learning_rate(self) -> float:
        return float(self._optimizer.param_groups[0].get("lr") or 0) if self._optimizer else 0.0

    def _advance_schedulers(
        self, schedulers: list[LRScheduler], positions: list[int], lr: float
    ) -> None:
        """Advance the schedulers and a ``Trainer`` to the others, whose learning rate is ``lr``."""
        with warnings.catch_warnings(action="ignore"):  # that the optimizer has not stepped yet
            for scheduler, position in zip(schedulers, positions, strict=False):
                if not isinstance(scheduler, ReduceLROnPlateau):
                    for _ in range(position - scheduler.last_epoch):
                        scheduler.step()
        if self.trainer.state is not None:
            self.trainer.state.global_step = self._step
        elif self.trainer.weights_by_itself is not None:
            notify("warning: this Trainer lacks its usual callbacks, so it counts its steps from 0")
        if not math.isclose(self._learning_rate(), lr, rel_tol=1e-3):
            notify(
                f"warning: the learning rate is {self._learning_rate():g} here and {lr:g} on the "
                "other machines; only torch's schedulers that go by steps can be advanced"
            )


def _unwrap_model(model: nn.Module) -> Any:
    """Return a model without the wrappers of DDP and ``torch.compile``, in either order."""
    model = unwrap_compiled(model)
    return unwrap_compiled(model.module) if isinstance(model, DistributedDataParallel) else model
