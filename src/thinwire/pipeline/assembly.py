"""Connect the ranks of a pipeline: compare their arguments, and create the ends of their links."""

from __future__ import annotations

import dataclasses
import json
import logging
import math
import os
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import nn

from thinwire.counters import Timers
from thinwire.frame import Direction, Place
from thinwire.network import Transport
from thinwire.pipeline import placement
from thinwire.pipeline.control import Control
from thinwire.pipeline.engine import MOST_MICROBATCHES
from thinwire.pipeline.frozen import why_unfrozen
from thinwire.pipeline.link import EdgeEnd, LinkReceiver, LinkSender, Names
from thinwire.pipeline.link.boundary import Boundary
from thinwire.pipeline.plan import Plan
from thinwire.pipeline.stage import PipelineStage
from thinwire.schemes import Scheme, Value
from thinwire.schemes.base import RAW

_LOG = logging.getLogger(__name__)
CHANNELS_A_LINK = MOST_MICROBATCHES


@dataclasses.dataclass(frozen=True)
class Tie:
    """A parameter that several ranks own; ``slot`` is its number on all of them."""

    name: str
    slot: int
    owners: list[int]
    parameter: nn.Parameter


@dataclasses.dataclass(frozen=True)
class Setup:
    """The setup on which all ranks have agreed: the largest micro-batch, and this rank's tied
    parameters, of which ``ties`` has those that are trained.

    ``why_not_constant`` has, for each stage, the reason why its output may differ at a sample's
    next visit, or None. ``outputs`` has the number of output tensors of each stage. ``mean_loss``
    is whether the last stage averages the losses of the micro-batches. ``ranks`` has the result of
    ``placement.describe`` for each rank.
    """

    max_rows: int
    ties: list[Tie]
    frozen_ties: list[Tie]
    why_not_constant: list[str | None]
    outputs: list[int]
    mean_loss: bool
    ranks: Sequence[Mapping[str, Any]] = ()
    max_positions: int = 0

    def refuse_unfrozen_ties(self) -> None:
        """Raise ValueError if a tied parameter is trained whose gradients nobody sums."""
        for tie in self.frozen_ties:
            if tie.parameter.requires_grad:
                raise ValueError(
                    f"the tied parameter {tie.name!r} was frozen when the pipeline was created, so "
                    "its copies would drift apart; create the pipeline again"
                )


def group_ranks(group: Any) -> list[int]:
    """Return the global ranks of a process group (None: the default group), in order."""
    return dist.get_process_group_ranks(group or dist.group.WORLD)


def rank_names(rank_of: Mapping[int, int]) -> list[str]:
    """Return names of the ranks for error messages, by their stages: ``stage 2 (rank 1)``."""
    names = []
    for rank in range(max(rank_of.values()) + 1):
        stages = [str(stage) for stage, owner in sorted(rank_of.items()) if owner == rank]
        what = "stage" if len(stages) == 1 else "stages"
        names.append(f"{what} {', '.join(stages)} (rank {rank})")
    return names


def compare(
    control: Control,
    stages: Sequence[PipelineStage],
    plan: Plan,
    settings: dict[str, Any],
    tied: Mapping[str, nn.Parameter],
    mean_loss: bool,
) -> Setup:
    """Compare the arguments of all ranks, and agree on a random number for the run (collective).

    ``settings`` are JSON values that must be equal on all ranks.

    Marks the dimensions of the stages' boundary tensors that vary, and sets their ``mean_loss``.
    Raises the same ValueError on every rank if the arguments differ, or stages do not fit together.
    """
    num_stages = stages[0].num_stages
    by_rank = control.gather_setup(
        {
            "run": int.from_bytes(os.urandom(8), "little"),
            **settings,
            "mean_loss": mean_loss,
            "placement": placement.describe(stages),
            "plan": [plan.forward, plan.backward, sorted(plan.edges.items()), plan.tied],
            "stages": {
                str(s.stage_index): [_describe(s.inputs), _describe(s.outputs), why_unfrozen(s)]
                for s in stages
            },
            "tied": {
                name: [list(p.shape), p.requires_grad, _digest(p)] for name, p in tied.items()
            },
        }
    )
    control.run = by_rank[0]["run"]
    by_stage = _check(by_rank, num_stages, ["plan", *settings])
    mean_loss = next(o["mean_loss"] for o in by_rank if str(num_stages - 1) in o["stages"])
    first_input = by_stage[0][0][0]
    max_rows = first_input["shape"][0] if first_input["shape"] else 1
    max_len = _longest(first_input["shape"], first_input["dtype"])
    for stage in stages:
        stage.inputs = _mark_all(stage.inputs, max_rows, max_len)
        stage.outputs = _mark_all(stage.outputs, max_rows, max_len)
        stage.mean_loss = mean_loss
    by_number = [by_stage[index] for index in range(num_stages)]
    reasons = [reason for _, _, reason in by_number]
    outputs = [len(outputs) for _, outputs, _ in by_number]
    ranks = [other["placement"] for other in by_rank]
    ties = _ties(by_rank, tied)
    trained = [tie for tie in ties if tie.parameter.requires_grad]
    frozen = [tie for tie in ties if not tie.parameter.requires_grad]
    return Setup(max_rows, trained, frozen, reasons, outputs, mean_loss, ranks, max_len or 0)


def _describe(boundaries: Sequence[Boundary]) -> list[dict[str, Any]]:
    return [
        {"shape": list(b.shape), "dtype": str(b.dtype), "requires_grad": b.requires_grad}
        for b in boundaries
    ]


def _digest(parameter: nn.Parameter) -> int:
    data = parameter.detach().cpu().contiguous().view(-1).view(torch.uint8)  # numpy has no bf16
    return xxhash.xxh3_64_intdigest(data.numpy().data)


def _check(by_rank: list[dict[str, Any]], num_stages: int, same: list[str]) -> dict[int, Any]:
    """Return (inputs, outputs, reason) by stage; raises ValueError if the ranks do not fit
    together."""
    for rank, other in enumerate(by_rank):
        for key in same:
            if json.dumps(other[key]) != json.dumps(by_rank[0][key]):
                raise ValueError(
                    f"rank {rank} has {key} {other[key]}, rank 0 {by_rank[0][key]}: "
                    "all ranks need the same"
                )
    stages = {int(k): v for other in by_rank for k, v in other["stages"].items()}
    for edge in (int(e) for e, _ in by_rank[0]["plan"][2]):
        if not 0 <= edge < num_stages - 1:
            raise ValueError(f"the plan names edge {edge}; there are {num_stages - 1}, from 0")
    for index in range(num_stages):
        if index not in stages:
            raise ValueError(f"no rank holds stage {index} of {num_stages}")
    for edge in range(num_stages - 1):
        _check_edge(edge, stages[edge][1], stages[edge + 1][0])
    return stages


def _check_edge(edge: int, outputs: list[Any], inputs: list[Any]) -> None:
    """Check that the outputs of one stage are the inputs of the next; float dtypes may differ."""
    where = f"stage {edge} to stage {edge + 1}"
    if len(outputs) != len(inputs):
        raise ValueError(
            f"{where}: output_args has {len(outputs)} tensors, input_args {len(inputs)}"
        )
    for index, (out, into) in enumerate(zip(outputs, inputs, strict=True)):
        for key in ("shape", "requires_grad"):
            if out[key] != into[key]:
                raise ValueError(
                    f"{where}, tensor {index}: output_args has {key} {out[key]}, "
                    f"input_args {into[key]}"
                )


def _longest(shape: Sequence[int], dtype: str) -> int | None:
    """Return the longest sequence if the first stage's input is declared as [rows, positions, …],
    else None.

    In images [rows, channels, height, width] the second dimension is not one of positions.
    """
    is_image = len(shape) >= 4 and getattr(torch, dtype.removeprefix("torch.")).is_floating_point
    return None if len(shape) < 2 or is_image else shape[1]


def _mark_all(tensors: Sequence[Boundary], max_rows: int, max_len: int | None) -> list[Boundary]:
    """Mark the inputs or the outputs of a stage, and find the rows of their activations."""
    marked = [_mark(boundary, max_rows, max_len) for boundary in tensors]
    if any(_could_be_activation(other, marked[0]) for other in marked[1:]):
        marked[0] = dataclasses.replace(marked[0], is_doubtful=True)
    for boundary in marked:
        is_activation = boundary.requires_grad or not (boundary.index or boundary.is_doubtful)
        has_no_rows = not boundary.batched and boundary.layout is None
        if is_activation and boundary.dtype.is_floating_point and has_no_rows:
            rows_first = _find_rows(boundary, max_rows, max_len)
            marked[boundary.index] = dataclasses.replace(boundary, rows_first=rows_first)
    return marked


def _could_be_activation(other: Boundary, first: Boundary) -> bool:
    """Return whether a stage's ``first`` tensor may be positions or targets, beside ``other``."""
    # A mask has the positions twice. The activation has them too, but not as its last dimension.
    is_mask = len(first.shape) > 2 and other.shape[-2:] == (first.shape[1],) * 2
    is_as_large = math.prod(other.shape) >= math.prod(first.shape)
    is_alike = is_as_large or len(other.shape) >= len(first.shape)
    return other.requires_grad or (other.dtype.is_floating_point and is_alike and not is_mask)


def _find_rows(boundary: Boundary, max_rows: int, max_len: int | None) -> Boundary | None:
    """Return an activation as it is with its rows first, or None if its shape shows no rows."""
    shape = boundary.shape
    view = dataclasses.replace(boundary, batched=True, declared=boundary)
    if len(shape) >= 3 and shape[1] == max_rows:
        swapped = (max_rows, shape[0], *shape[2:])
        view = dataclasses.replace(view, shape=swapped, sequence=shape[0] == max_len)
    elif len(shape) >= 2 and shape[:-2] in ((), (1,)) and shape[-2] > max_rows:
        unfolded = (max_rows, math.ceil(shape[-2] / max_rows), shape[-1])
        is_sequence = max_len is not None and shape[-2] == max_rows * max_len
        view = dataclasses.replace(view, shape=unfolded, sequence=is_sequence, is_folded=True)
    else:
        return None
    return view if view.sequence or view.requires_grad else None


def _mark(boundary: Boundary, max_rows: int, max_len: int | None) -> Boundary:
    """Mark which dimensions of a boundary tensor vary with the number of rows and the sequence
    length.

    The second dimension of a float matrix is its features, whatever its size.
    """
    shape, layout = boundary.shape, boundary.layout
    has_positions = len(shape) >= (3 if boundary.dtype.is_floating_point else 2)
    return dataclasses.replace(
        boundary,
        batched=bool(shape) and shape[0] == max_rows,
        sequence=has_positions and shape[1] == max_len if layout is None else layout.input == 0,
    )


def _ties(by_rank: list[dict[str, Any]], tied: Mapping[str, nn.Parameter]) -> list[Tie]:
    ties = []
    for slot, name in enumerate(sorted({n for rank_args in by_rank for n in rank_args["tied"]})):
        owners = [rank for rank, rank_args in enumerate(by_rank) if name in rank_args["tied"]]
        copies = [by_rank[rank]["tied"][name] for rank in owners]
        if any(copy != copies[0] for copy in copies):
            raise ValueError(f"the copies of tied parameter {name!r} are not equal")
        if len(owners) > 1 and name in tied:
            ties.append(Tie(name, slot, owners, tied[name]))
    return ties


def _warn_if_uncompressed(edge: int, boundaries: Sequence[Boundary]) -> None:
    shapes = [str(list(b.shape)) for b in boundaries if b.requires_grad]
    if shapes and not any(b.coded for b in boundaries):
        _LOG.warning(
            "edge %d compresses nothing, because no rows were found in the shape %s: hand over "
            "[rows, ...], [positions, rows, ...] or [tokens, width]",
            edge,
            " or ".join(shapes),
        )


class Connector:
    """Creates the ends of a rank's links over one transport."""

    def __init__(
        self,
        transport: Transport,
        plan: Plan,
        rank_of: Mapping[int, int],
        run: int,
        window: int,
        coding: str = placement.HOST,
    ) -> None:
        self.transport, self.plan, self.rank_of = transport, plan, rank_of
        self.run, self.window, self.coding = run, window, coding

    def connect(self, stages: Sequence[PipelineStage]) -> list[EdgeEnd]:
        """Connect each stage to its neighbours, and return the ends.

        A neighbour on the same rank is left to the schedule, unless all stages share one process.
        """
        ends: dict[tuple[int, int], EdgeEnd] = {}
        local = {s.stage_index for s in stages}
        for stage in stages:
            own_index = stage.stage_index
            for neighbour in (own_index - 1, own_index + 1):
                if not 0 <= neighbour < stage.num_stages:
                    continue
                schemes = self.plan.schemes(min(own_index, neighbour))
                if schemes is None or (neighbour in local and not self.transport.in_process):
                    continue
                ends[own_index, neighbour] = end = self._end(stage, neighbour, schemes)
                if neighbour < own_index:
                    stage.previous = end
                else:
                    stage.next = end
        if self.transport.in_process:
            for (own_index, neighbour), end in ends.items():
                end.peer = ends[neighbour, own_index]
        return list(ends.values())

    def address(self, stage: int) -> int:
        """Return the transport address of a stage."""
        return stage if self.transport.in_process else self.rank_of[stage]

    def _end(self, stage: PipelineStage, neighbour: int, schemes: tuple[Scheme, Scheme]) -> EdgeEnd:
        own_index = stage.stage_index
        edge = min(own_index, neighbour)
        downstream = neighbour > own_index
        names = Names(self._name(own_index), self._name(neighbour))
        boundaries = [b.rows_first or b for b in (stage.outputs if downstream else stage.inputs)]
        if downstream and any(one != Value(RAW) for one in schemes):
            _warn_if_uncompressed(edge, boundaries)
        transport = self.transport.endpoint(self.address(own_index))
        own_schemes = filter(None, (b.own_scheme(one) for b in boundaries for one in schemes))
        device = placement.coding_device(stage, [*schemes, *own_schemes], self.coding)

        def link(kind: type[Any], direction: Direction) -> Any:
            return kind(
                transport,
                self.address(neighbour),
                Place(self.run, 0, 0, edge, direction),
                (1 + 2 * edge + int(direction)) * CHANNELS_A_LINK,
                schemes[int(direction)],
                boundaries,
                Timers(),
                names,
                device,
            )

        out = Direction.FORWARD if downstream else Direction.BACKWARD
        back = Direction.BACKWARD if downstream else Direction.FORWARD
        end = EdgeEnd(link(LinkSender, out), link(LinkReceiver, back))
        end.incoming.window = self.window
        codes_apart = device.type == "cpu" and stage.device.type != "cpu"
        end.incoming.decodes_ahead = codes_apart and transport.waits_in_threads
        return end

    def _name(self, stage: int) -> str:
        return f"stage {stage} (rank {self.rank_of[stage]})"
