"""The interface to torch's pipelining engine: its schedules by name, and a check of its hooks."""

from __future__ import annotations

import contextlib
import inspect
import typing
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed import pipelining
from torch.distributed.fsdp import FSDPModule
from torch.distributed.pipelining import schedules
from torch.nn.parallel import DistributedDataParallel

from thinwire.pipeline.ahead_schedule import AHEAD, ScheduleAhead1F1B
from thinwire.pipeline.loss import adds_up
from thinwire.pipeline.objective import Objective
from thinwire.pipeline.torch_internals import get_loss_fn as get_loss_fn
from thinwire.pipeline.torch_internals import get_microbatches as get_microbatches
from thinwire.pipeline.torch_internals import missing
from thinwire.pipeline.v_schedule import ScheduleV1F1B
from thinwire.utils.errors import EngineError
from thinwire.utils.spec import nearest

#: The first and last release that the tests cover.
TESTED_TORCH = ("2.13", "2.16")

SCHEDULES: dict[str, type[Any]] = {
    "GPipe": schedules.ScheduleGPipe,
    "1F1B": schedules.Schedule1F1B,
    "Interleaved1F1B": schedules.ScheduleInterleaved1F1B,
    "LoopedBFS": schedules.ScheduleLoopedBFS,
    "InterleavedZeroBubble": schedules.ScheduleInterleavedZeroBubble,
    "ZBV": schedules.ScheduleZBVZeroBubble,
    "V1F1B": ScheduleV1F1B,
    AHEAD: ScheduleAhead1F1B,
}
#: Schedules with one stage on each rank.
SINGLE = ("GPipe", "1F1B")
#: Schedules with two stages on each rank; the first rank has the first stage and the last.
V_SHAPED = ("ZBV", "V1F1B")
#: Schedules that split the backward pass, which bypasses the hooks of DDP and FSDP2.
_SPLIT_BACKWARD = ("InterleavedZeroBubble", "ZBV")

#: Each micro-batch has a channel of its own on each link.
MOST_MICROBATCHES = 1 << 16

_HOOKS = {
    "get_fwd_recv_ops": ["fwd_chunk_id"],
    "get_bwd_recv_ops": ["bwd_chunk_id"],
    "get_fwd_send_ops": ["fwd_chunk_id"],
    "get_bwd_send_ops": ["bwd_chunk_id"],
    "forward_one_chunk": ["fwd_chunk_id", "args", "kwargs"],
    "backward_one_chunk": ["bwd_chunk_id", "loss"],
    "set_local_fwd_input": ["prev_stage_outputs", "mb_index"],
    "set_local_bwd_input": ["next_stage_bwd_outputs", "mb_index"],
    "get_local_bwd_output": ["mb_index"],
}


def check_hooks() -> None:
    """Raise EngineError, in one line, if this release of torch lacks something that pipelines
    need."""
    for name, expected in _HOOKS.items():
        hook = getattr(pipelining.PipelineStage, name, None)
        parameters = list(inspect.signature(hook).parameters)[1:] if hook is not None else None
        if parameters is None or parameters[: len(expected)] != expected:
            refuse(f"PipelineStage.{name} takes {parameters}, {expected} is expected")
    step = inspect.signature(schedules.ScheduleGPipe.step).parameters
    options = inspect.signature(schedules.ScheduleGPipe).parameters
    if not hasattr(schedules.ScheduleGPipe, "eval") or "return_outputs" not in step:
        refuse("its schedules cannot evaluate")
    if "scale_grads" not in options:
        refuse("its schedules have no option scale_grads")
    if hasattr(pipelining.PipelineStage, "_validate_fwd_input"):
        refuse("its stages accept one fixed shape only")
    if (lacking := missing()) is not None:
        refuse(f"it has no {lacking}")


def is_tested() -> bool:
    """Return whether the tests cover this release of torch."""
    first, last, installed = (
        tuple(int(part) for part in release.split(".")[:2])
        for release in (*TESTED_TORCH, torch.__version__)
    )
    return first <= installed <= last


def refuse(why: str) -> typing.NoReturn:
    """Raise EngineError, in one line that says which release to install instead."""
    raise EngineError(
        f"torch {torch.__version__} has another pipelining engine than thinwire's pipelines are "
        f"written for: {why}; install torch {' to '.join(TESTED_TORCH)} (codecs work with this one "
        "too)"
    )


def check_name(name: str) -> None:
    """Raise ValueError, with the nearest match, if no schedule has this name."""
    if name not in SCHEDULES:
        raise ValueError(f"unknown schedule {name!r}{nearest(name, SCHEDULES)}")


def stages_of_rank(schedule: str, rank: int, world_size: int, num_stages: int) -> list[int]:
    """Return the indices of the stages that a rank holds under a schedule.

    Args:
        schedule: The name of the schedule, a key of ``SCHEDULES``.
        rank: The rank within the pipeline.
        world_size: The number of ranks in the pipeline.
        num_stages: The total number of stages.

    Returns:
        The indices ``rank + k * world_size``. The V-shaped schedules ``ZBV`` and ``V1F1B`` place
        one stage on each arm of the V instead: ``[rank, num_stages - 1 - rank]``.

    Raises:
        ValueError: If the schedule is unknown, or cannot distribute the stages over the ranks.

    Example::

        tw.stages_of_rank("Interleaved1F1B", 0, 2, 4)  # [0, 2]
        tw.stages_of_rank("V1F1B", 0, 2, 4)  # [0, 3]
    """
    check_name(schedule)
    if num_stages % world_size or num_stages < world_size:
        raise ValueError(
            f"{num_stages} stages cannot be spread over {world_size} ranks; "
            f"use a multiple of {world_size}"
        )
    if schedule in SINGLE and num_stages != world_size:
        raise ValueError(
            f"{schedule} has one stage a rank: {world_size} stages for {world_size} ranks, "
            f"not {num_stages}; Interleaved1F1B takes more"
        )
    if schedule in V_SHAPED:
        if num_stages != 2 * world_size:
            raise ValueError(
                f"{schedule} has two stages a rank: {2 * world_size} stages for {world_size} "
                f"ranks, not {num_stages}"
            )
        return [rank, num_stages - 1 - rank]
    return list(range(rank, num_stages, world_size))


def check_microbatches(schedule: str, num_stages: int, ranks: int, n_microbatches: int) -> None:
    """Raise ValueError if the schedule does not support this number of micro-batches."""
    check_name(schedule)
    if not 1 <= n_microbatches <= MOST_MICROBATCHES:
        raise ValueError(
            f"{n_microbatches} micro-batches; 1 to {MOST_MICROBATCHES} can be numbered"
        )
    if schedule == "1F1B" and n_microbatches < num_stages:
        raise ValueError(
            f"1F1B needs at least as many micro-batches as stages: {n_microbatches} < "
            f"{num_stages}; use more micro-batches, or GPipe"
        )
    is_interleaved = schedule == AHEAD and num_stages > ranks
    if is_interleaved or schedule in ("Interleaved1F1B", "InterleavedZeroBubble"):
        rounds = max(1, n_microbatches // ranks)
        if n_microbatches % rounds:
            raise ValueError(
                f"{schedule} on {ranks} ranks cannot divide {n_microbatches} micro-batches into "
                f"{rounds} rounds; use a multiple of {ranks}"
            )


def build_schedule(
    name: str,
    stages: Sequence[Any],
    n_microbatches: int,
    loss_fn: Callable[..., torch.Tensor] | None,
    ahead: int | None = None,
) -> Any:
    """Create a PyTorch pipeline schedule over the stages of this rank.

    The gradients are those of the batch's mean loss, regardless of ``n_microbatches``. With an
    ``Objective`` such as ``TokenLoss``, or a loss with ``reduction="sum"``, the losses of the
    micro-batches are summed instead.

    Args:
        name: The name of the schedule, a key of ``SCHEDULES``.
        stages: The stages of this rank, in the order given by ``stages_of_rank``.
        n_microbatches: The number of micro-batches in a batch.
        loss_fn: The loss function, called as ``loss_fn(output, target)``, or None.
        ahead: The number of forward passes that a stage runs ahead for each stage after it. Only
            ``Ahead1F1B`` accepts it. Default: 2.

    Returns:
        The schedule, to be passed to ``Pipeline``.

    Raises:
        ValueError: If the name is unknown, or if the schedule does not support the stages, the
            number of micro-batches or ``ahead``. Also if a stage uses DDP or FSDP2 and the schedule
            splits the backward pass, because PyTorch then silently computes wrong gradients.

    Example::

        schedule = tw.build_schedule("1F1B", stages, n_microbatches=4, loss_fn=tw.TokenLoss())
        pipeline = tw.Pipeline(schedule, stages)
    """
    check_name(name)
    stages = list(stages)
    first = stages[0]
    expected = stages_of_rank(name, first.group_rank, first.group_size, first.num_stages)
    indices = [s.stage_index for s in stages]
    if indices != expected:
        raise ValueError(
            f"{name}: rank {first.group_rank} should hold stages {expected}, not {indices}"
        )
    check_microbatches(name, first.num_stages, first.group_size, n_microbatches)
    check_modules(name, [s.submod for s in stages])
    target: Any = stages[0] if name in SINGLE else stages
    schedule = SCHEDULES[name](
        target, n_microbatches, loss_fn=loss_fn, scale_grads=not adds_up(loss_fn)
    )
    if ahead is not None:
        if name != AHEAD:
            raise ValueError(f"ahead={ahead} is an option of {AHEAD}, not of {name}")
        schedule.run_ahead(ahead)
    return schedule


def check_modules(name: str, modules: Sequence[nn.Module]) -> None:
    """Refuse data-parallel wrappers if torch would leave their gradients unreduced."""
    for module in modules:
        if name in _SPLIT_BACKWARD and isinstance(module, (DistributedDataParallel, FSDPModule)):
            raise ValueError(
                f"{name} splits the backward pass, which leaves the gradients of "
                f"{type(module).__name__} unreduced; use Interleaved1F1B, or reduce after the step"
            )


def find_tied(modules: Iterable[nn.Module]) -> dict[str, nn.Parameter]:
    """Return the parameters that modules declare as shared with other stages, by name.

    Raises ValueError if two modules have separate copies of one.
    """
    tied: dict[str, nn.Parameter] = {}
    for module in modules:
        inner = module.module if isinstance(module, DistributedDataParallel) else module
        for name, parameter in getattr(inner, "tied", {}).items():
            if tied.setdefault(name, parameter) is not parameter:
                raise ValueError(
                    f"two stages of this rank have copies of {name!r}: load them together, so that "
                    "they share it"
                )
    return tied


def schedule_name(schedule: Any) -> str:
    """Return the name of a schedule object; raises ValueError if it is not supported."""
    for name, cls in SCHEDULES.items():
        if type(schedule) is cls:
            return name
    raise ValueError(
        f"schedule {type(schedule).__name__} is not supported; use one of {', '.join(SCHEDULES)}"
    )


def has_mean_loss(schedule: Any) -> bool:
    """Return whether a step's loss is the mean over its micro-batches, not the sum."""
    return schedule.scale_grads and not isinstance(get_loss_fn(schedule), Objective)


@contextlib.contextmanager
def skip_division(schedule: Any) -> Iterator[None]:
    """Keep a schedule from dividing gradients inside the block.

    torch would divide everything that parameters have accumulated, including earlier steps, and
    parameters that two stages share twice.
    """
    before, schedule.scale_grads = schedule.scale_grads, False
    try:
        yield
    finally:
        schedule.scale_grads = before
