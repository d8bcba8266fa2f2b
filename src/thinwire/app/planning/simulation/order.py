"""The order of each rank's actions in a step, recorded by running torch's schedules on dummy
stages.

The result therefore follows the installed release of torch: when a receive is posted, which
operations start together, and where a schedule waits for them.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from thinwire.pipeline.engine import SINGLE, build_schedule, stages_of_rank
from thinwire.pipeline.torch_internals import run_on

FORWARD = 0
BACKWARD = 1
_NO_LOSS = torch.zeros(())


class ActionKind(Enum):
    """The kinds of actions."""

    #: Compute on a micro-batch. The last two are the halves of a split backward pass.
    FORWARD = auto()
    BACKWARD = auto()
    BACKWARD_INPUT = auto()
    BACKWARD_WEIGHT = auto()
    #: The schedule requests a receive or a send, at which point a compressed link acts.
    RECEIVE = auto()
    SEND = auto()
    #: torch's own operations: started, and waited for.
    BEGUN_RECEIVE = auto()
    BEGUN_SEND = auto()
    AWAITED_RECEIVE = auto()
    AWAITED_SEND = auto()


class Transfer(NamedTuple):
    """A micro-batch's message over an edge, which is named by its upper stage.

    ``direction``: ``FORWARD`` or ``BACKWARD``.
    """

    edge: int
    direction: int
    microbatch: int


class Action(NamedTuple):
    """One action of a rank: compute of a stage on a micro-batch, or a transfer."""

    kind: ActionKind
    stage: int
    microbatch: int
    transfer: Transfer | None = None


@functools.lru_cache(maxsize=64)
def order(
    schedule: str,
    ranks: int,
    num_stages: int,
    microbatches: int,
    in_memory: bool = False,
    ahead: int | None = None,
) -> tuple[tuple[Action, ...], ...]:
    """Return, by rank, the actions of a training step under this schedule.

    Raises ValueError if the schedule does not support these numbers.
    """
    rank_stages = [stages_of_rank(schedule, rank, ranks, num_stages) for rank in range(ranks)]
    owner = {stage: rank for rank, stages in enumerate(rank_stages) for stage in stages}
    by_rank = []
    engine_schedule = None
    for indices in rank_stages:
        actions: list[Action] = []
        stages = [_DummyStage(index, owner, actions, in_memory) for index in indices]
        if engine_schedule is None or schedule in SINGLE:
            engine_schedule = build_schedule(
                schedule, stages, microbatches, lambda *_: _NO_LOSS, ahead
            )
        run_on(engine_schedule, stages)
        has_last = any(stage.is_last for stage in stages)
        target = torch.zeros(microbatches) if has_last else None
        with torch.enable_grad(), _record_p2p_ops():
            engine_schedule.step(target=target, return_outputs=False)
        by_rank.append(tuple(actions))
    return tuple(by_rank)


def peak_in_flight(actions: Sequence[Action]) -> dict[int, int]:
    """Return, by stage, the most micro-batches whose activations a rank holds at once."""
    stored: dict[int, int] = {}
    peak: dict[int, int] = {}
    for action in actions:
        if action.kind is ActionKind.FORWARD:
            stored[action.stage] = stored.get(action.stage, 0) + 1
            peak[action.stage] = max(peak.get(action.stage, 0), stored[action.stage])
        elif action.kind in (ActionKind.BACKWARD, ActionKind.BACKWARD_WEIGHT):
            stored[action.stage] -= 1
    return peak


class _DummyStage:
    """A stage that only records the actions that a schedule requests."""

    device = torch.device("cpu")
    submod = None
    has_backward = True

    def __init__(
        self, index: int, owner: dict[int, int], actions: list[Action], in_memory: bool
    ) -> None:
        self.stage_index = index
        self.num_stages = len(owner)
        self.group_rank = owner[index]
        self.group_size = max(owner.values()) + 1
        self.is_first = index == 0
        self.is_last = index == len(owner) - 1
        self.stage_index_to_group_rank = owner
        self.output_chunks: list[Any] = []
        self._owner = owner
        self._actions = actions
        self._in_memory = in_memory

    def _record_transfer(self, kind: ActionKind, neighbor: int, microbatch: int) -> list[_Op]:
        """Return the operation that moves a micro-batch to or from a neighbour on another rank."""
        index = self.stage_index
        if not 0 <= neighbor < self.num_stages or self._owner[neighbor] == self.group_rank:
            return []
        is_forward = (neighbor > index) == (kind is ActionKind.SEND)
        direction = FORWARD if is_forward else BACKWARD
        transfer = Transfer(min(index, neighbor), direction, microbatch)
        action = Action(kind, index, microbatch, transfer)
        self._actions.append(action)
        return [_Op(action, self._owner[neighbor], self._actions)]

    def get_fwd_recv_ops(self, microbatch: int) -> list[_Op]:
        return self._record_transfer(ActionKind.RECEIVE, self.stage_index - 1, microbatch)

    def get_fwd_send_ops(self, microbatch: int) -> list[_Op]:
        return self._record_transfer(ActionKind.SEND, self.stage_index + 1, microbatch)

    def get_bwd_recv_ops(self, microbatch: int) -> list[_Op]:
        return self._record_transfer(ActionKind.RECEIVE, self.stage_index + 1, microbatch)

    def get_bwd_send_ops(self, microbatch: int) -> list[_Op]:
        return self._record_transfer(ActionKind.SEND, self.stage_index - 1, microbatch)

    def forward_one_chunk(self, microbatch: int, *_: Any, **__: Any) -> None:
        self._actions.append(Action(ActionKind.FORWARD, self.stage_index, microbatch))

    def backward_one_chunk(
        self, microbatch: int, *_: Any, full_backward: bool = True, **__: Any
    ) -> None:
        kind = ActionKind.BACKWARD if full_backward else ActionKind.BACKWARD_INPUT
        self._actions.append(Action(kind, self.stage_index, microbatch))

    def backward_weight_one_chunk(self, microbatch: int, **_: Any) -> None:
        self._actions.append(Action(ActionKind.BACKWARD_WEIGHT, self.stage_index, microbatch))

    def set_local_fwd_input(self, _: Any, microbatch: int) -> None:
        self._record_handover(self.stage_index - 1, FORWARD, microbatch)

    def set_local_bwd_input(self, _: Any, microbatch: int) -> None:
        self._record_handover(self.stage_index + 1, BACKWARD, microbatch)

    def _record_handover(self, neighbor: int, direction: int, microbatch: int) -> None:
        """Record that a neighbour on the same rank hands over its result."""
        if self._in_memory:
            transfer = Transfer(min(self.stage_index, neighbor), direction, microbatch)
            self._actions.append(Action(ActionKind.SEND, neighbor, microbatch, transfer))
            self._actions.append(Action(ActionKind.RECEIVE, self.stage_index, microbatch, transfer))

    def _ignore(self, *_: Any, **__: Any) -> None:
        """Ignore other requests of the schedule."""

    clear_runtime_states = perform_reduce_grad = release_fwd_send_outputs = _ignore
    get_local_bwd_output = _ignore


class _Group:
    """The process group of all operations, since torch batches those of one group."""

    group_name = ""


class _Op:
    """One of torch's operations, and the work handle that it returns."""

    op = tensor = None
    group = _Group()
    tag = 0

    def __init__(self, action: Action, peer: int, actions: list[Action]) -> None:
        self._action = action
        self.peer = peer
        self.group_peer = peer
        self._actions = actions

    def record_start(self) -> _Op:
        sends = self._action.kind is ActionKind.SEND
        kind = ActionKind.BEGUN_SEND if sends else ActionKind.BEGUN_RECEIVE
        self._actions.append(self._action._replace(kind=kind))
        return self

    def wait(self) -> None:
        sends = self._action.kind is ActionKind.SEND
        kind = ActionKind.AWAITED_SEND if sends else ActionKind.AWAITED_RECEIVE
        self._actions.append(self._action._replace(kind=kind))


@contextlib.contextmanager
def _record_p2p_ops() -> Iterator[None]:
    """Record torch's batched operations instead of starting them."""
    engine: Any = dist
    real = engine.batch_isend_irecv
    engine.batch_isend_irecv = lambda ops: [op.record_start() for op in ops]
    try:
        yield
    finally:
        engine.batch_isend_irecv = real
