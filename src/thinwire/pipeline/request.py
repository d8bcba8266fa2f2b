"""The arguments of a step on one rank, and their validation."""

from __future__ import annotations

import dataclasses
import itertools
import operator
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Self

import xxhash
from torch import Tensor

from thinwire.pipeline.link.boundary import Boundary
from thinwire.pipeline.link.probing import ProbePass
from thinwire.store.reference import to_signed

MAX_PREFIX_ROWS = 8  # of a micro-batch


class SharedShape(tuple[int, ...]):
    """An entry of ``microbatch_shapes`` whose first ``prefix_rows`` rows are no samples.

    They hold a prefix end to end, which each of the other rows continues.
    """

    prefix_rows: int

    def __new__(cls, rows: int, width: int, prefix_rows: int) -> Self:
        shape = super().__new__(cls, (rows, width))
        shape.prefix_rows = prefix_rows
        return shape


@dataclasses.dataclass(frozen=True)
class Request:
    """The arguments of ``Pipeline.step`` or ``eval``."""

    train: bool
    inputs: Sequence[Any]
    target: Any = None
    sample_ids: Any = None
    lengths: Any = None
    next_ids: Any = None
    loss_scale: Any = None
    codec: bool = True
    dense: bool = False
    measure: bool = False
    context: Any = None
    shapes: Any = None
    extras: Any = None
    probe: ProbePass | None = None

    @property
    def prefix_rows(self) -> list[int]:
        """The prefix rows of each micro-batch, or nothing if prefixes are not shared."""
        return [x.prefix_rows for x in self.shapes or () if isinstance(x, SharedShape)]


def input_error(
    boundaries: Sequence[Boundary],
    request: Request,
    max_rows: int,
    n_microbatches: int,
    fixed: bool,
) -> str | None:
    """Return a one-line error message for the first stage's inputs, or None if they are valid.

    ``fixed`` is whether an edge uses torch's own operations, which accept only the declared shape.
    """
    inputs, next_ids = request.inputs, request.next_ids
    if len(inputs) != len(boundaries):
        return f"the first stage takes {len(boundaries)} inputs, {len(inputs)} were given"
    for boundary, x in zip(boundaries, inputs, strict=True):
        if not isinstance(x, Tensor) or x.is_meta:
            return f"input {boundary.index} is {_name_kind(x)}; a tensor with values is needed"
    sizes = list(inputs[0].shape)
    rows = sizes[0] if sizes else 0
    if request.shapes is not None:
        if fixed:
            return "microbatch_shapes need links of thinwire; use raw for an edge that is off"
        if error := _shapes_error(request, n_microbatches):
            return error
    elif rows < n_microbatches:
        return (
            f"a batch of {rows} rows cannot fill {n_microbatches} micro-batches; "
            "use fewer micro-batches, or leave the rest of the epoch out"
        )
    if request.prefix_rows:
        max_rows += MAX_PREFIX_ROWS
    for boundary, x in zip(boundaries, inputs, strict=True):
        most = boundary.shape_for(max_rows * n_microbatches, None)
        if x.dim() != len(most) or any(d > m for d, m in zip(x.shape, most, strict=True)):
            return (
                f"input {boundary.index} has shape {tuple(x.shape)}; at most {most} was declared "
                "(input_args of the stages, times the micro-batches)"
            )
        if fixed and tuple(x.shape) != most:
            return (
                f"input {boundary.index} has shape {tuple(x.shape)}; with an edge that is off, "
                f"torch's operations take {most} only: use raw there, or fill the batch up"
            )
        if x.dtype.is_floating_point != boundary.dtype.is_floating_point:
            return f"input {boundary.index} is {x.dtype}; {boundary.dtype} was declared"
    error = _ids_error("sample_ids", request.sample_ids, rows)
    error = error or _ids_error("next_sample_ids", next_ids, None)
    if error is None and next_ids is not None and len(next_ids) > max_rows * n_microbatches:
        error = f"{len(next_ids)} next_sample_ids; a step has at most {max_rows * n_microbatches}"
    error = error or _lengths_error(request.lengths, sizes, bool(request.prefix_rows))
    error = error or _scale_error(request.loss_scale) or _truncation_error(request)
    return error or context_error(request.context, rows)


def _shapes_error(request: Request, n_microbatches: int) -> str | None:
    """Return an error message for ``microbatch_shapes``, or None if they divide the inputs."""
    shapes = [tuple(shape) for shape in request.shapes]
    if not 1 <= len(shapes) <= n_microbatches:
        return f"{len(shapes)} microbatch_shapes; the schedule runs 1 to {n_microbatches}"
    if any(x.dim() < 2 for x in request.inputs):
        return "microbatch_shapes need inputs of the shape [rows, positions, ...]"
    whole = (len(request.inputs[0]), *(x.shape[1] for x in request.inputs))
    for shape in shapes:
        are_numbers = len(shape) == len(whole) and all(type(size) is int for size in shape)
        if not are_numbers or min(shape) < 1 or any(map(operator.gt, shape, whole)):
            return (
                f"microbatch_shapes has {shape}; give the rows and the positions of each input, "
                f"from 1 up to {whole}"
            )
    rows = sum(shape[0] for shape in shapes)
    if rows != whole[0]:
        return f"microbatch_shapes have {rows} rows in all, but the batch has {whole[0]}"
    return None


def _truncation_error(request: Request) -> str | None:
    """Return an error message if a micro-batch is narrower than one of its rows."""
    if request.shapes is None or request.lengths is None:
        return None
    parts = row_lengths(request.lengths).split([shape[0] for shape in request.shapes])
    for lengths, shape in zip(parts, request.shapes, strict=True):
        if lengths.max() > shape[1]:
            return f"microbatch_shapes has {tuple(shape)} for a row of {lengths.max()} positions"
    return None


def context_error(context: Any, rows: int | None) -> str | None:
    """Return an error message for the ``context`` of ``rows`` rows (None for any number), or None
    if it is valid."""
    if context is None:
        return None
    if not isinstance(context, Mapping):
        return f"context must be a dictionary of tensors, not {_name_kind(context)}"
    for name, tensor in context.items():
        what = f"context[{name!r}]"
        if not isinstance(name, str):
            return f"context has the name {name!r}; names are text"
        if not isinstance(tensor, Tensor) or tensor.is_meta:
            return f"{what} is {_name_kind(tensor)}; int64 tensors by name are needed"
        shape_fits = tensor.dim() in (1, 2) and rows in (None, tensor.shape[0])
        if str(tensor.dtype) != "torch.int64" or not shape_fits:
            return (
                f"{what} must be int64 of shape ({rows},) or ({rows}, positions), not "
                f"{tensor.dtype} of shape {tuple(tensor.shape)}"
            )
    return None


def extras_error(extras: Any, rows: int) -> str | None:
    """Return an error message for the ``extras`` of ``rows`` rows, or None if they are valid."""
    if not isinstance(extras, Mapping | None):
        return f"extras must be a dictionary of tensors, not {_name_kind(extras)}"
    for name, tensor in (extras or {}).items():
        if not isinstance(tensor, Tensor) or tensor.is_meta or tensor.shape[:1] != (rows,):
            return f"extras[{name!r}] must be a tensor with {rows} rows, like the target"
    return None


def copy_context(request: Request) -> Request:
    """Return the request with a copy of its context on the host, where predictions are made; later
    changes of the inputs have no effect on it."""
    context = request.context
    if not isinstance(context, Mapping) or context_error(context, None) is not None:
        return request  # _announcement or _mismatch will refuse it
    copies = {name: tensor.detach().to("cpu", copy=True) for name, tensor in context.items()}
    return dataclasses.replace(request, context=copies)


def context_digests(context: Mapping[str, Tensor] | None) -> dict[str, str]:
    """Return a hash of each tensor of a context, to compare ranks."""
    return {
        name: f"{list(tensor.shape)} {xxhash.xxh3_64_hexdigest(tensor.cpu().numpy().tobytes())}"
        for name, tensor in sorted((context or {}).items())
    }


def _ids_error(what: str, ids: Any, rows: int | None) -> str | None:
    """Return an error message for the ids of ``rows`` rows (None for any number), or None if they
    are valid."""
    if ids is None:
        return None
    row_count = "rows" if rows is None else rows
    expected = (
        f"{what} must be int64 of shape ({row_count},), or ({row_count}, 2) with a seed beside "
        "each id"
    )
    if not isinstance(ids, Tensor) or ids.is_meta:
        return f"{expected}, not {_name_kind(ids)}"
    shape_fits = ids.dim() == 1 or (ids.dim() == 2 and ids.shape[1] == 2)
    if str(ids.dtype) != "torch.int64" or not shape_fits or rows not in (None, ids.shape[0]):
        return f"{expected}, not {ids.dtype} of shape {tuple(ids.shape)}"
    return None


def _scale_error(loss_scale: Any) -> str | None:
    """Return an error message for a loss scale, or None if it is valid."""
    if loss_scale is None:
        return None
    if isinstance(loss_scale, int | float) and 0 < loss_scale <= sys.float_info.max:
        return None
    return f"loss_scale={loss_scale!r}: a finite number above 0, or None"


def make_keys(ids: Tensor) -> list[int]:
    """Return a key for each id, [rows] int64, or for each pair of an id and a seed, [rows, 2].

    A pair's key is a 64-bit hash of both, as a signed number.
    """
    if ids.dim() == 1:
        keys: list[int] = ids.tolist()
        return keys
    packed = [struct.pack("<2q", *pair) for pair in ids.tolist()]
    return [to_signed(xxhash.xxh3_64_intdigest(pair)) for pair in packed]


def row_lengths(lengths: Tensor) -> Tensor:
    """Return the valid positions of each row, which may be packed with several texts."""
    return lengths.clamp(min=0).sum(1) if lengths.dim() == 2 else lengths


def iter_texts(sizes: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield how many tokens each text of a packed row shares, and how many it has in the row.

    A positive size is a text. After a size of -n, the next text is a branch: it begins with the
    first n tokens of the text before it, which the row has only once. Zeros fill the row up.
    """
    shared = 0
    for size in sizes:
        if size > 0:
            yield shared, size
        shared = max(0, -size)


def _per_row_error(what: str, values: Any, rows: int) -> str | None:
    if values is None:
        return None
    if not isinstance(values, Tensor):
        return f"{what} must be an int64 tensor of shape ({rows},), not {_name_kind(values)}"
    if str(values.dtype) != "torch.int64" or values.shape != (rows,):
        return (
            f"{what} must be int64 of shape ({rows},), "
            f"not {values.dtype} of shape {tuple(values.shape)}"
        )
    return None


def _lengths_error(lengths: Any, sizes: Sequence[int], has_prefix: bool) -> str | None:
    is_packed = isinstance(lengths, Tensor) and lengths.dim() == 2 and lengths.shape[1] > 0
    error = _per_row_error("lengths", lengths[:, 0] if is_packed else lengths, sizes[0])
    if lengths is None or error:
        return error
    longest = sizes[1] if len(sizes) > 1 else 1
    low = int((lengths[:, 0] if is_packed else lengths).min())
    high = int(row_lengths(lengths).max())
    if low < 0 or high > longest:
        return f"lengths must be within 0 … {longest}, found {low} … {high}"
    # Behind a prefix, a text shares the tokens of other rows too.
    for row in lengths.tolist() if is_packed and not has_prefix else ():
        if any(shared > sum(text) for text, (shared, _) in itertools.pairwise(iter_texts(row))):
            return f"lengths has the row {row}, in which a text shares more tokens than there are"
    return None


def _name_kind(value: Any) -> str:
    return "a meta tensor" if isinstance(value, Tensor) else f"a {type(value).__name__}"
