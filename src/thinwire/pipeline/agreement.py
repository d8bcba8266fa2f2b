"""The agreement of all ranks on a step before it begins."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.pipeline.control import Control
from thinwire.pipeline.failures import Failures
from thinwire.pipeline.frozen import Frozen
from thinwire.pipeline.link import EdgeEnd
from thinwire.pipeline.link.boundary import MicroBatch, StepPlan
from thinwire.pipeline.request import (
    Request,
    context_digests,
    context_error,
    copy_context,
    extras_error,
    input_error,
    make_keys,
    row_lengths,
)
from thinwire.pipeline.stage import PipelineStage
from thinwire.utils import devices

_LONGEST_DEADLINE = 7 * 86400


@dataclasses.dataclass(frozen=True)
class Limits:
    """The constant parameters of a pipeline's steps.

    ``rows``: the maximum in a micro-batch. ``fixed``: an edge uses torch's own operations, which
    accept only the declared shape. ``schemes``: the plan's schemes, for error messages.
    ``required_context``: the tensors that they need in a context.
    """

    rows: int
    microbatches: int
    seed: int
    fixed: bool
    needs_keys: bool
    has_loss: bool
    schemes: str
    required_context: frozenset[str] = frozenset()


def check_deadline(seconds: float) -> None:
    """Raise ValueError for a timeout that is not usable."""
    if not isinstance(seconds, int | float) or not 0 < seconds <= _LONGEST_DEADLINE:
        raise ValueError(
            f"a deadline of {seconds} s: it must be over 0 and at most {_LONGEST_DEADLINE} s"
        )


def check_numbers(window: int, seed: int, max_grad_norm: float | None) -> None:
    """Raise ValueError for invalid settings of a pipeline."""
    if not isinstance(window, int) or window < 1:
        raise ValueError(
            f"window={window!r}: the number of receives to post ahead must be a positive integer"
        )
    if not isinstance(seed, int):
        raise ValueError(f"seed={seed!r} is not an integer")
    if max_grad_norm is not None and not (
        isinstance(max_grad_norm, int | float) and 0 < max_grad_norm < math.inf
    ):
        raise ValueError(f"max_grad_norm={max_grad_norm!r}: a number over 0, or None")


class Agreement:
    """Brings all ranks to the same plan of a step, or to the same ValueError.

    The first stage's rank announces the step; each other rank checks that its own arguments match.
    """

    def __init__(
        self,
        stages: Sequence[PipelineStage],
        control: Control,
        failures: Failures,
        ends: Sequence[EdgeEnd],
        frozen: Frozen,
        limits: Limits,
    ) -> None:
        self._first = next((s for s in stages if s.is_first), None)
        self._last = next((s for s in stages if s.is_last), None)
        self._rank: int = stages[0].group_rank
        self._control, self._failures, self._ends = control, failures, ends
        self._frozen, self._limits = frozen, limits
        #: The number of steps announced so far, including evaluations.
        self.step = 0
        self._mode: bool | None = None  # training, evaluation, or nothing yet

    def plan(self, request: Request) -> StepPlan:
        """Return the plan of the step for which this rank was called (collective)."""
        self._failures.check()
        with self._failures.broadcast_errors():
            devices.refuse_graph_capture()
        request = copy_context(request)
        announced = None if self._first is None else self._announcement(self._first, request)
        with self._failures.broadcast_errors():
            announced = self._control.broadcast_header(announced)
        self.step += 1
        if announced["error"]:
            raise ValueError(announced["error"])
        try:
            mismatch = self._mismatch(announced, request)
        except Exception as error:  # noqa: BLE001  reported to all ranks, like any mismatch
            mismatch = f"rank {self._rank}: its arguments cannot be read: {error}"
        if self._mode != announced["train"]:
            # torch's own set-up follows: make sure that all ranks will take part
            with self._failures.broadcast_errors():
                answers = self._control.gather_result(mismatch)
            mismatch = next((a for a in answers if a), None)
            if mismatch:
                raise ValueError(mismatch)
            self._mode = announced["train"]
        plan = self._step_plan(announced, request)
        if mismatch:
            with self._failures.broadcast_errors():
                for end in self._ends:
                    end.outgoing.begin_step(plan)  # so that the receivers hear of the error
                raise ValueError(mismatch)
        return plan

    def _step_plan(self, header: dict[str, Any], request: Request) -> StepPlan:
        """Return the plan that follows from a header."""
        shapes = header.get("shapes") or _even_shapes(header["rows"], self._limits.microbatches)
        microbatches = _split_batch(header, shapes, request.context)
        if "prefix_rows" in header:
            pairs = zip(microbatches, header["prefix_rows"], strict=True)
            microbatches = tuple(dataclasses.replace(one, prefix_rows=n) for one, n in pairs)
        return StepPlan(
            self.step,
            header["train"],
            microbatches,
            header["seq_len"],
            header["codec"],
            self._limits.seed,
            None if header["next"] is None else tuple(header["next"]),
            self._frozen.count,
            header["loss_scale"],
            header["dense"],
            header["measure"],
            tuple(header["positions_of"]),
            request.probe,
        )

    def _announcement(self, first: PipelineStage, request: Request) -> dict[str, Any]:
        """Return the step's header, or the error in the first stage's inputs."""
        limits = self._limits
        try:
            error = input_error(
                first.inputs, request, limits.rows, limits.microbatches, limits.fixed
            )
            if error is None and request.train and request.sample_ids is None and limits.needs_keys:
                error = f"plan {limits.schemes} needs sample_ids"
            missing = sorted(limits.required_context - set(request.context or ()))
            needed = request.train or request.context is not None
            if error is None and needed and missing:
                error = f"plan {limits.schemes} needs context with {', '.join(missing)}"
            if error is None and request.context is not None:
                error = self._context_error(request.context, *get_sizes(request))
            if error is not None:
                return {"error": error}
            return header(request, self._unchanged_rows(first, request))
        except Exception as error:  # noqa: BLE001  reported to all ranks, like any invalid input
            return {"error": f"the inputs cannot be read: {type(error).__name__}: {error}"}

    def _context_error(
        self, context: Mapping[str, Tensor], rows: int, seq_len: int | None
    ) -> str | None:
        """Return why this rank's schemes cannot use the context of ``rows`` rows; None if they
        can."""
        microbatch_rows = -(-rows // self._limits.microbatches)
        part = {name: tensor[:microbatch_rows] for name, tensor in context.items()}
        for end in self._ends:
            for link in end.links:
                try:
                    link.check_context(part, microbatch_rows, seq_len)
                except ValueError as error:
                    return f"context of {list(part)} at edge {link.place.edge}: {error}"
        return None

    def _unchanged_rows(self, first: PipelineStage, request: Request) -> str | None:
        """Return one digit for each row: 1 if its input is the same as at the sample's last
        visit."""
        if not request.train or request.sample_ids is None:
            return None
        lengths = None if request.lengths is None else row_lengths(request.lengths).tolist()
        keys = make_keys(request.sample_ids)
        return self._frozen.known(first.inputs, request.inputs, keys, lengths, _texts(request))

    def _mismatch(self, header: dict[str, Any], request: Request) -> str | None:
        """Return why this rank cannot take part in the announced step; None if it can."""
        ids, lengths, target = request.sample_ids, request.lengths, request.target
        if header["train"] != request.train:
            return (
                f"rank {self._rank} was called for another kind of step than the first stage's rank"
            )
        if ids is not None and not isinstance(ids, Tensor):
            return f"rank {self._rank} was given sample_ids that are not a tensor"
        if ids is not None and header["ids"] not in (None, make_keys(ids)):
            return f"rank {self._rank} was given other sample_ids than the first stage's rank"
        if lengths is not None and header["lengths"] != row_lengths(lengths).tolist():
            return f"rank {self._rank} was given other lengths than the first stage's rank"
        if request.loss_scale != header["loss_scale"]:
            return f"rank {self._rank} was given another loss_scale than the first stage's rank"
        for name, value in (("dense", request.dense), ("measure", request.measure)):
            if bool(value) != header[name]:
                return f"rank {self._rank} was given another {name} than the first stage's rank"
        if header["context"] or request.context:
            context_fault = context_error(request.context, header["rows"])
            if context_fault is not None or request.context is None:
                problem = context_fault or "without context"
                return (
                    f"rank {self._rank}: {problem}; all ranks need that of the first stage's rank"
                )
            if context_digests(request.context) != header["context"]:
                return f"rank {self._rank} was given another context than the first stage's rank"
            scheme_fault = self._context_error(request.context, header["rows"], header["seq_len"])
            if scheme_fault is not None:
                return f"rank {self._rank}: {scheme_fault}"
        if request.train and not torch.is_grad_enabled():
            return f"rank {self._rank} has gradients switched off; use eval, or enable them"
        if self._last is not None and self._limits.has_loss:
            if not isinstance(target, Tensor) or target.dim() == 0 or target.is_meta:
                return f"rank {self._rank} holds the last stage and needs target, a tensor of rows"
            if target.shape[0] != header["rows"]:
                return (
                    f"rank {self._rank} was given a target of {target.shape[0]} rows, "
                    f"the first stage {header['rows']}"
                )
            if extras_fault := extras_error(request.extras, header["rows"]):
                return f"rank {self._rank}: {extras_fault}"
        return self._frozen.changed() if request.train else None


def get_sizes(request: Request) -> tuple[int, int | None]:
    """Return the rows and positions of the first stage's inputs."""
    shape = request.inputs[0].shape
    return shape[0] if shape else 0, shape[1] if len(shape) > 1 else None


def header(request: Request, known: str | None) -> dict[str, Any]:
    """Return the header with which the first stage's rank announces a step, as JSON values.

    ``known`` has a digit for each row, which is 1 if its input is the same as at the sample's last
    visit.
    """
    rows, seq_len = get_sizes(request)
    ids, following, lengths = request.sample_ids, request.next_ids, request.lengths
    return {
        "error": None,
        "train": request.train,
        "codec": request.codec,
        "rows": rows,
        "seq_len": seq_len,
        "ids": None if ids is None else make_keys(ids),
        "next": None if following is None else make_keys(following),
        "lengths": None if lengths is None else row_lengths(lengths).tolist(),
        **({"texts": texts} if (texts := _texts(request)) else {}),
        **({"shapes": [list(shape) for shape in request.shapes]} if request.shapes else {}),
        **({"prefix_rows": request.prefix_rows} if request.prefix_rows else {}),
        "known": known,
        "loss_scale": request.loss_scale,
        "dense": bool(request.dense),
        "measure": bool(request.measure),
        "context": context_digests(request.context),
        "positions_of": _list_positions(request.inputs),
    }


def _texts(request: Request) -> list[list[int]]:
    """Return the lengths of the texts in each row, or nothing if rows are not packed."""
    if request.lengths is None or request.lengths.dim() == 1:
        return []
    return [[size for size in row if size] for row in request.lengths.tolist()]


def _list_positions(inputs: Sequence[Tensor]) -> list[int | None]:
    """Return the number of positions of each input, or nothing for a single input, for which
    ``seq_len`` suffices."""
    lengths = [x.shape[1] if x.dim() > 1 else None for x in inputs]
    return lengths if len(lengths) > 1 else []


def _even_shapes(rows: int, n_microbatches: int) -> list[list[int]]:
    """Return the rows of each micro-batch as in ``torch.tensor_split``, without widths."""
    least, extra = divmod(rows, n_microbatches)
    return [[least + 1 if k < extra else least] for k in range(n_microbatches)]


def _split_batch(
    header: Mapping[str, Any], shapes: Sequence[Sequence[int]], context: Mapping[str, Tensor] | None
) -> tuple[MicroBatch, ...]:
    """Return the micro-batches of these ``shapes``, which take the batch's rows in order."""
    ids, lengths, known = header["ids"], header["lengths"], header["known"]
    batch_widths = header["positions_of"] or [header["seq_len"]]
    texts = header.get("texts", ())
    microbatches = []
    start = 0
    for rows, *widths in shapes:
        cut = slice(start, start + rows)
        own_context = {
            name: narrow_like_input(tensor[cut], batch_widths, widths)
            for name, tensor in (context or {}).items()
        }
        microbatches.append(
            MicroBatch(
                rows,
                None if ids is None else tuple(ids[cut]),
                None if lengths is None else tuple(lengths[cut]),
                known is not None and "0" not in known[cut],
                own_context,
                tuple(map(tuple, texts[cut])),
                tuple(widths),
            )
        )
        start += rows
    return tuple(microbatches)


def narrow_like_input(
    x: Tensor, batch_widths: Sequence[int | None], widths: Sequence[int]
) -> Tensor:
    """Narrow a target or a context like the model's last input, if it has the same positions."""
    if not widths or x.dim() < 2 or x.shape[1] != batch_widths[-1]:
        return x
    return x[:, : widths[-1]].contiguous()
