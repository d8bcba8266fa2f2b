"""The undocumented parts of torch's pipeline schedules that thinwire uses.

Nothing else in thinwire refers to an undocumented name of torch's engine, so that a different
release needs changes only here. ``missing`` finds attributes that a release lacks.
"""

from __future__ import annotations

import contextlib
import functools
import typing
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.distributed.pipelining import schedules, stage

#: By class, the attributes that its constructor sets and that are used here.
_ATTRIBUTES: dict[type[Any], tuple[str, ...]] = {
    schedules.PipelineScheduleSingle: (
        "_stage",
        "_stage_forward_initialized",
        "_stage_backward_initialized",
    ),
    schedules.PipelineScheduleMulti: (
        "_stages",
        "rank",
        "_stages_forward_initialized",
        "_stages_backward_initialized",
    ),
    schedules.PipelineScheduleSingle.__mro__[1]: ("_n_microbatches", "_loss_fn", "scale_grads"),
}


#: The method with which a schedule prepares its ranks, up to torch 2.15 and from 2.16 on.
_STARTS = ("_warmup_p2p", "_initialize_pipeline_distributed_state")


def missing() -> str | None:
    """Return the first attribute that this release's schedules lack, as ``Class.name``, or None."""
    for owner, names in _ATTRIBUTES.items():
        code = owner.__init__.__code__
        for name in names:
            if name not in code.co_names:
                return f"{owner.__name__}.{name}"
    for owner in (schedules.ScheduleLoopedBFS, schedules.ScheduleInterleaved1F1B):
        for name in ("_calculate_single_rank_operations", "_prepare_schedule_with_comms"):
            if not hasattr(owner, name):
                return f"{owner.__name__}.{name}"
    return None


def start_without_messages(schedule: Any) -> bool:
    """Keep a schedule from exchanging messages before its first step; returns whether it can be.

    torch's ranks vote on whether shapes are static, which ours always are. They do so with a tensor
    on the stage's device, which gloo cannot send, and in a way that depends on the release.
    """

    def start(stages: Sequence[Any], *args: Any, **kwargs: Any) -> None:
        for one in stages:
            one._inference_mode = vars(stage)["InferenceMode"].STATIC

    names = [name for name in _STARTS if hasattr(schedule, name)]
    for name in names:
        setattr(schedule, name, start)
    return bool(names)


def start_on_host(schedule: Any) -> None:
    """Make a schedule send the messages before its first step from the CPU.

    torch's ranks vote and exchange shapes in tensors on the stages' device, which gloo cannot send.
    """
    stages = list_stages(schedule)
    devices = [one.device for one in stages]

    def call_on_host(method: Any, *args: Any, **kwargs: Any) -> Any:
        for one in stages:
            one.device = torch.device("cpu")
        try:
            return method(*args, **kwargs)
        finally:
            for one, device in zip(stages, devices, strict=True):
                one.device = device

    for owner in (schedule, *stages):
        for name in (*_STARTS, "_send_meta", "_recv_meta"):
            if hasattr(owner, name):
                setattr(owner, name, functools.partial(call_on_host, getattr(owner, name)))


def announce_start(schedule: Any, meet_all: Callable[[], None]) -> None:
    """Make a schedule call ``meet_all`` just before its ranks prepare a step together."""

    def start(method: Any, *args: Any, **kwargs: Any) -> Any:
        meet_all()
        return method(*args, **kwargs)

    for name in _STARTS:
        if hasattr(schedule, name):
            setattr(schedule, name, functools.partial(start, getattr(schedule, name)))


def announce_shapes(of: Any, meet: Callable[[int], None]) -> None:
    """Make a stage call ``meet`` with a rank of its group just before they exchange shapes."""

    def send_shapes(method: Any, meta: Any, dst_stage: int) -> Any:
        meet(of.stage_index_to_group_rank[dst_stage])
        return method(meta, dst_stage)

    def receive_shapes(method: Any, src_stage: int) -> Any:
        meet(of.stage_index_to_group_rank[src_stage])
        return method(src_stage)

    for name, wrapper in (("_send_meta", send_shapes), ("_recv_meta", receive_shapes)):
        if hasattr(of, name):
            setattr(of, name, functools.partial(wrapper, getattr(of, name)))


def skip_recv_buffers(of: Any) -> None:
    """Keep a stage from allocating buffers for the edges that bring their own tensors.

    torch would allocate one of the largest shape for each micro-batch before the first step.
    """

    alive = weakref.ref(of)  # A cycle would keep the stage, and its process group, from ending.

    def on_meta(edge: str, name: str, *args: Any, **kwargs: Any) -> Any:
        one: Any = alive()
        device = one.device
        one.device = device if getattr(one, edge) is None else torch.device("meta")
        try:
            return getattr(type(one), name)(one, *args, **kwargs)
        finally:
            one.device = device

    for edge, name in (
        ("previous", "_setup_forward_recv_info"),
        ("next", "_create_grad_recv_info"),
    ):
        if hasattr(of, name):
            setattr(of, name, functools.partial(on_meta, edge, name))


def release_inputs(of: Any) -> None:
    """Free the buffers in which a stage would receive the inputs of all its micro-batches."""
    _release(getattr(of, "args_recv_info", {}))


def release_gradients(of: Any) -> None:
    """Free the buffers in which a stage would receive the gradients of all its micro-batches."""
    _release(getattr(of, "grad_recv_info", {}))


def release_forward(of: object, microbatch: int) -> None:
    """Free the inputs and outputs that a stage keeps for a backward pass that will not come."""
    for name in ("fwd_cache", "_forward_chunk_states"):  # The name depends on torch's release.
        getattr(of, name, {}).pop(microbatch, None)


def _release(receives: Mapping[int, Sequence[Any]]) -> None:
    for receive in (one for of_microbatch in receives.values() for one in of_microbatch):
        if (buffer := getattr(receive, "buffer", None)) is not None and buffer.numel():
            receive.buffer = buffer.detach().new_empty(0)


class OrderedSchedule(schedules.ScheduleLoopedBFS):
    """torch's runtime for several stages on each rank, in an order of our own."""

    @staticmethod
    def order(ranks: int, microbatches: int) -> Sequence[Sequence[str]]:
        """Return each rank's actions: ``0F3`` is stage 0's forward pass of micro-batch 3, ``0B3``
        its backward pass."""
        raise NotImplementedError

    def _calculate_single_rank_operations(self, rank: int) -> list[Any]:
        order = self.order(self.pp_group_size, self._n_microbatches)
        return [schedules._Action.from_str(action) for action in order[rank]]


class ReorderedSchedule(schedules.ScheduleInterleaved1F1B):
    """torch's Interleaved1F1B, in an order of our own where each rank has one stage."""

    def __init__(self, stages: list[Any], n_microbatches: int, *args: Any, **kwargs: Any) -> None:
        if len(stages) > 1:
            super().__init__(stages, n_microbatches, *args, **kwargs)
            return
        # torch insists on equal rounds of micro-batches, which only interleaved stages need.
        super().__init__(stages, 1, *args, **kwargs)
        self._n_microbatches = n_microbatches
        self.reorder()

    def order(self, rank: int, ranks: int, microbatches: int) -> Sequence[str]:
        """Return a rank's actions, in the form of ``OrderedSchedule.order``."""
        raise NotImplementedError

    def reorder(self) -> None:
        """Ask for the order again."""
        ranks = range(self.pp_group_size)
        self.pipeline_order = {r: self._calculate_single_rank_operations(r) for r in ranks}
        self._prepare_schedule_with_comms(self.pipeline_order)

    def _calculate_single_rank_operations(self, rank: int) -> list[Any]:
        if len(self._stages) > 1:
            return super()._calculate_single_rank_operations(rank)
        order = self.order(rank, self.pp_group_size, self._n_microbatches)
        return [schedules._Action.from_str(action) for action in order]


def get_microbatches(schedule: Any) -> int:
    """Return the number of micro-batches of a schedule object."""
    return typing.cast(int, schedule._n_microbatches)


def list_stages(schedule: Any) -> list[Any]:
    """Return this rank's stages of a schedule object, and none for any other object."""
    if isinstance(schedule, schedules.PipelineScheduleSingle):
        return [schedule._stage]
    return list(schedule._stages) if isinstance(schedule, schedules.PipelineScheduleMulti) else []


def list_sent_outputs(of: Any) -> list[int]:
    """Return the index of the output that each of a stage's ``get_fwd_send_ops`` sends."""
    receivers = sorted(of.act_send_info.items())
    return [index for index, stages in receivers for one in stages if one is not None]


def list_received_inputs(of: Any) -> dict[int, int]:
    """Return the stage that sends each input of a stage's ``get_fwd_recv_ops``, by its index."""
    inputs = {index: one for index, one in enumerate(of.args_recv_info[0]) if not one.is_root_arg}
    return {index: one.source for index, one in inputs.items() if one.tensor_meta is not None}


def list_answered_inputs(of: Any) -> list[int]:
    """Return the index of the input whose gradient each of the last ``get_bwd_send_ops`` sent."""
    answered = [index for index, to in enumerate(of.grad_send_info) if to is not None]
    return [index for index in answered if of._get_grad_send_meta(index) is not None]


def get_loss_fn(schedule: Any) -> Any:
    """Return the loss function of a schedule object."""
    return schedule._loss_fn


@contextlib.contextmanager
def replace_loss(schedule: Any, loss_fn: Any) -> Iterator[None]:
    """Replace the loss function of a schedule object inside the block."""
    before = schedule._loss_fn
    schedule._loss_fn = loss_fn
    try:
        yield
    finally:
        schedule._loss_fn = before


def run_on(schedule: Any, stages: Sequence[Any]) -> None:
    """Make a schedule use these dummy stages, without torch's preparation.

    A schedule for several stages on each rank has the actions of all ranks, which take long to
    create; this way it can be reused for another rank.
    """
    if isinstance(schedule, schedules.PipelineScheduleSingle):
        (schedule._stage,) = stages
        schedule._stage_forward_initialized = schedule._stage_backward_initialized = True
    else:
        schedule._stages, schedule.rank = list(stages), stages[0].group_rank
        schedule._stages_forward_initialized = schedule._stages_backward_initialized = True
