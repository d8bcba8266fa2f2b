"""Detects in a script's first optimizer steps that its ranks are not training one model.

The ranks compare their states in the shared store. That needs no collective, so it works whatever
the script does on each rank: the first rank stores its state, and the later ones compare theirs.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import os
import socket
import time
import weakref
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.protocol.rank_client import RankClient
from thinwire.app.launch.script import checks
from thinwire.app.launch.script.store import SharedStore
from thinwire.network.tls.group import World
from thinwire.utils._torch_internals import has_comm_hook
from thinwire.utils.errors import LinkError

_GROUPED = "grouped"
_ALONE = "alone"
_ENDED = "ended"
_TIMEOUT_S = 60.0  # for which a rank without a process group waits to hear of the others
_SHARDED = ("ZeroRedundancyOptimizer", "OSS")  # of torch and of fairscale
_TENSORS = 64  # that are compared
_VALUES = 8  # of each
_RECHECK_STEP = 4  # the step before which the weights are compared again
_MAX_DRIFT = 0.01  # of the way that the weights have moved; unlike devices differ by far less
_COPY_HINT = "if only rank 0 saves checkpoints, copy its checkpoint to the other machines"


@dataclasses.dataclass
class _Replica:
    """A DDP model, its ``name`` in the store, the ``steps`` so far, and its ``first`` weights."""

    name: str
    optimizer: int | None = None
    steps: int = 0
    first: list[float] = dataclasses.field(default_factory=list)


class ScriptGuard:
    """Watches one rank of the script ``name``, from its first optimizer step on."""

    def __init__(
        self, config: Config, name: str, world: World, store: SharedStore, client: RankClient
    ) -> None:
        self._config = config
        self._name = name
        self._world = world
        self._store = store
        self._client = client
        self._label = f"rank {world.rank} on {socket.gethostname()}"
        # A late rank of elastic training has none, and so compares nothing.
        self._others = [
            rank
            for rank, node in enumerate(world.names)
            if rank != world.rank and not node.startswith("absent-")
        ]
        self._state = ""
        self._has_stepped = False
        self._replicas = weakref.WeakKeyDictionary[DistributedDataParallel, _Replica]()
        self._groups: list[list[int]] = []  # the ranks of each DDP model so far
        self._pid = os.getpid()
        untraced = torch.compiler.disable(self._check_before_step)

        def before_step(optimizer: Optimizer, *_: Any) -> None:
            if not torch.compiler.is_compiling():  # A script may forbid breaks in its graph.
                untraced(optimizer)

        register_optimizer_step_pre_hook(before_step)

    def _announce(self, line: str) -> None:
        self._client.request("remark", line=line, is_refusal=False)

    def _abort_run(self, line: str) -> NoReturn:
        # The coordinator ends the run, even if the script catches the error.
        self._client.request("remark", line=line, is_refusal=True)
        raise ConfigError(line)

    def _check_before_step(self, optimizer: Optimizer) -> None:
        if os.getpid() != self._pid:
            return
        if self._config.parallel.sync_every:
            self._check_unsharded(optimizer)
        if not self._has_stepped:
            self._has_stepped = True
            self._publish_rank_state(_ALONE)
            self._warn_if_unused()
        for ddp, replica in [*self._replicas.items()]:
            self._compare_replicas(ddp, replica, optimizer)

    # Whether all ranks have a process group.

    def record_group_init(self) -> None:
        """Record that the script creates a process group."""
        self._publish_rank_state(_GROUPED)

    def _publish_rank_state(self, state: str) -> None:
        """Publish this rank's first state, and abort a run in which only some ranks train alone."""
        if self._state:
            return
        self._state = state
        self._store.set(f"thinwire/began/{self._world.rank}", f"{state} {self._label}")
        # A rank that trained on alone could save a model before the others have loaded theirs.
        end = time.monotonic() + (_TIMEOUT_S if state == _ALONE else 0)
        for rank in self._others:
            key = f"thinwire/began/{rank}"
            while time.monotonic() < end and not self._store.check([key]):
                time.sleep(0.1)
            theirs, _, other = (self._store.peek(key) or b"").decode().partition(" ")
            labels = {state: self._label, theirs: other}
            if labels.keys() == {_ALONE, _GROUPED}:
                self._abort_run(
                    f"{labels[_ALONE]} trains alone, without a process group, while "
                    f"{labels[_GROUPED]} has one. Accelerate and Trainer create none on an Apple "
                    "GPU, nor on a CPU unless they are told to use it: set use_cpu or "
                    "ACCELERATE_USE_CPU=true there, or use thinwire finetune. A loop of your own "
                    "has to call init_process_group before its first optimizer step"
                )

    def _warn_if_unused(self) -> None:
        if not self._world.groups:
            self._announce(
                f"note: {self._name} has not used torch.distributed so far, so each process has "
                "run alone"
            )
        elif not self._groups and checks.needs_ddp_hooks(self._config):
            self._announce(
                f"note: {self._name} has made no DDP model so far, so nothing was compressed"
            )

    # Whether the replicas of a model are alike.

    def watch_model(self, ddp: DistributedDataParallel) -> None:
        """Watch a model that the script has wrapped in DDP."""
        ranks = dist.get_process_group_ranks(ddp.process_group)
        self._groups.append(ranks)
        if self._others:
            self._replicas[ddp] = _Replica(f"thinwire/model/{ranks}/{self._groups.count(ranks)}")

    def _check_unsharded(self, optimizer: Optimizer) -> None:
        for kind in type(optimizer).__mro__:
            if kind.__name__ in _SHARDED:
                self._reject_sharded(kind.__name__)

    def _reject_sharded(self, name: str) -> NoReturn:
        self._abort_run(
            f"{name} is sharded: each rank updates only some of the weights, so with local steps "
            "no weight would learn from the other machines' data; use --gradients "
            "int4:symmetric,round=stochastic instead of --parallel.sync-every"
        )

    def _compare_replicas(self, ddp: Any, replica: _Replica, optimizer: Optimizer) -> None:
        updated = {id(x) for group in optimizer.param_groups for x in group["params"]}
        parameters = {
            name: x
            for name, x in ddp.module.named_parameters()
            if id(x) in updated and x.requires_grad and name not in ddp.parameters_to_ignore
        }
        if not parameters or replica.optimizer not in (None, id(optimizer)):
            return
        replica.optimizer = id(optimizer)
        replica.steps += 1
        if replica.steps not in (1, _RECHECK_STEP):
            return
        ours = _summarize_state(parameters, optimizer)
        ours["who"] = self._label
        key = f"{replica.name}/{replica.steps}"
        theirs = json.loads(self._store.compare_set(key, "", json.dumps(ours)))
        is_local = self._config.parallel.sync_every is not None
        # With local steps, or a hook of the script's own, replicas may differ on purpose.
        may_differ = is_local or has_comm_hook(ddp)
        if replica.steps == _RECHECK_STEP or may_differ:
            del self._replicas[ddp]
        if ours["names"] != theirs["names"]:
            if is_local:
                self._reject_sharded(f"the script's {type(optimizer).__name__}")
        elif replica.steps == 1:
            replica.first = ours["weights"]
            self._check_same_initial_state(ours, theirs, may_differ)
        else:
            self._warn_on_drift(ours, theirs, replica.first)

    def _check_same_initial_state(self, ours: Any, theirs: Any, may_differ: bool) -> None:
        if ours["state"] != theirs["state"]:
            cause = f"the optimizer of {ours['who']} {ours['state']}, but that of {theirs['who']} "
            cause += theirs["state"]
        elif _distance(ours["weights"], theirs["weights"]) > _rounding_tolerance(ours):
            cause = f"{ours['who']} begins with other weights than {theirs['who']}"
        else:
            return
        problem = "the replicas seem to have resumed from different checkpoints"
        line = f"{problem}: {cause}; {_COPY_HINT}"
        if not may_differ:
            self._abort_run(line)
        self._announce(f"warning: {line}")

    def _warn_on_drift(self, ours: Any, theirs: Any, initial: list[float]) -> None:
        moved = _distance(ours["weights"], initial)
        drift = _distance(ours["weights"], theirs["weights"])
        if drift <= _MAX_DRIFT * moved + _rounding_tolerance(ours):
            return
        cause = "their optimizers' settings or states differ"
        if ours["lr"] != theirs["lr"]:
            cause = f"their learning rates are {ours['lr']:g} and {theirs['lr']:g}"
        self._announce(
            f"warning: the weights of {ours['who']} and {theirs['who']} are drifting apart, since "
            f"{cause}, as after resuming from different checkpoints; {_COPY_HINT}"
        )

    # The end.

    def record_clean_exit(self) -> None:
        """Record that the script has ended without an error."""
        self._publish_rank_state(_ENDED)
        self._store.set(f"thinwire/ended/{self._world.rank}", self._label)
        if not self._has_stepped and self._world.rank == 0:
            self._warn_if_unused()

    def explain_broken_link(self) -> str | None:
        """Return the cause of a broken link, if the script has simply ended on another rank."""
        with contextlib.suppress(LinkError):
            for rank in self._others:
                label = self._store.peek(f"thinwire/ended/{rank}")
                if label is not None:
                    return (
                        f"the script has ended on {label.decode()} while this rank still needed "
                        "it, as happens with different checkpoints or amounts of data"
                    )
        return None


def _summarize_state(parameters: dict[str, Tensor], optimizer: Optimizer) -> dict[str, Any]:
    """Describe some of the weights, and the optimizer that is about to update them."""
    weights = []
    for x in [*parameters.values()][:: max(1, len(parameters) // _TENSORS)]:
        if type(x.data) is Tensor:  # Reading a sharded tensor could be a collective.
            weights += x.detach().real.flatten()[:: max(1, x.numel() // _VALUES)].tolist()
    states = [state for state in optimizer.state.values() if isinstance(state, dict) and state]
    step = max((int(state.get("step", 0)) for state in states), default=0)
    state = "has an earlier state" if states else "is new"
    return {
        "names": [*parameters],
        "weights": weights,
        "state": f"has taken {step} steps" if step else state,
        "lr": float(optimizer.param_groups[0].get("lr") or 0),
    }


def _distance(first: list[float], second: list[float]) -> float:
    return math.dist(first, second) if len(first) == len(second) else 0.0


def _rounding_tolerance(summary: dict[str, Any]) -> float:
    return 1e-6 * math.hypot(*summary["weights"])
