"""The interface of codecs: a tensor to payload bytes and back, without state.

Subclasses code float or raw rows of equal length, or all rows at once. The base class handles rows,
lengths, dtypes, shapes, checks and output buffers.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import operator
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar

import torch
from torch import Tensor

from thinwire.codecs.finite import all_finite
from thinwire.codecs.stored_rows import RowFormat, StoredRows
from thinwire.codecs.valid import row_major
from thinwire.native import Bound, delta_reference
from thinwire.native.delta_reference import StorageFormat
from thinwire.utils import devices
from thinwire.utils.errors import NonFiniteError
from thinwire.utils.internal import Internal, internal
from thinwire.utils.spec import Named

Lengths = Sequence[int] | Tensor
#: The sums of squares of each row's change, and of its value.
Energies = list[tuple[float, float]]
#: Tensors of other devices are coded on the host: MPS lacks float64, and flushes subnormal numbers.
_CODED_IN_PLACE = ("cpu", "cuda", "meta")


@dataclasses.dataclass(frozen=True)
class Codec(Named):
    """Base class of stateless codecs, which encode a tensor as a 1-D uint8 payload and decode it.

    A *row* is ``x[i]`` if the tensor has two or more dimensions, and the whole tensor otherwise,
    unless the argument ``rows`` gives the number of rows. The payload is the concatenation of the
    rows' bytes. Each row is encoded independently of the others, unless the codec compresses all
    rows together, as ``int4:zstd`` does, or shares a budget among them, as ``entropy`` and
    ``tokenwise`` do. Only the first ``lengths[i]`` values of the flattened row ``i`` are encoded,
    and the rest decode to zero.

    A subclass implements ``row_nbytes`` and either ``_encode_rows`` and ``_decode_rows``, or
    ``_encode_all`` and ``_decode_all`` to process rows of different lengths at once. To write a
    codec without laying out bytes, derive from ``TensorCodec`` instead.

    Example::

        codec = tw.codec("int8")
        x = torch.randn(2, 128)
        payload = codec.encode(x, lengths=[128, 64])
        y = codec.decode(payload, x.shape, x.dtype, lengths=[128, 64])  # y[1, 64:] is zero
    """

    #: Describes the invalid contents of a payload of valid size, for the error message.
    invalid_reason: ClassVar[Internal[str]] = "an invalid scale or offset"

    @property
    def stochastic(self) -> bool:
        """Whether encoding uses the seed."""
        return False

    @property
    def sparse(self) -> bool:
        """Whether the codec sets some values to zero and keeps the others."""
        return False

    @property
    def alone(self) -> bool:
        """Whether payloads can be decoded without the frames of another link."""
        return True

    def variants(self) -> Sequence[Codec]:
        """Return this codec at all of its bit widths or sparsity levels.

        Returns:
            The variants, including this codec, ordered from the largest payload to the smallest.
            By default, the list holds only this codec.
        """
        return [self]

    @property
    def encodes_rows_jointly(self) -> bool:
        """Whether a row's bytes or decoded values depend on the other rows."""
        return False

    @property
    def fixed_size(self) -> bool:
        """Whether a row's size in bytes depends only on its length and dtype."""
        return True

    @property
    def keeps_non_finite(self) -> bool:
        """Whether NaN and infinity are encoded instead of raising ``NonFiniteError``."""
        return False

    @property
    @internal
    def is_raw(self) -> bool:
        """Whether this is the codec ``raw``, which copies values without looking at them."""
        return False

    @property
    def weighs_sinks(self) -> bool:
        """Whether this gradient codec treats tokens with huge activations (sinks) specially.

        If so, the link tells it about these tokens by ``for_activations``.
        """
        return False

    def for_shape(self, shape: Sequence[int]) -> Codec:
        """Return the codec for flattened rows of a tensor of ``shape``.

        It is equal to this one and decodes alike. The default is this codec itself.
        """
        return self

    def for_activations(self, activations: Tensor) -> Codec:
        """Return the codec for the gradients of ``activations``, after ``for_shape``.

        Args:
            activations: The valid values of all rows, 1-D on the CPU.

        Returns:
            A codec that is equal to this one and decodes alike. The default is this codec itself.
        """
        return self

    @abstractmethod
    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        """Return the size of one encoded row.

        Args:
            n: The number of values in the row.
            dtype: The dtype of the values.

        Returns:
            The size in bytes. If ``fixed_size`` is False, this is the maximum size.
        """

    def most_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        """Return the maximum size in bytes of an encoded row of up to ``n`` values of ``dtype``.

        The default is ``row_nbytes``. Override it if a shorter row can take more bytes.
        """
        return self.row_nbytes(n, dtype)

    def _encode_rows(self, x: Tensor, seeds: Tensor, out: Tensor) -> bool:
        """Encode rows of equal length. Subclasses override this method.

        Args:
            x: The values, a contiguous tensor of shape [rows, n].
            seeds: The seeds for stochastic rounding, int64 [rows]. They must not be modified.
            out: The buffer to write to, uint8 [rows, row_nbytes].

        Returns:
            True on success, or False if a value cannot be encoded.
        """
        raise NotImplementedError(f"{type(self).__name__} has no _encode_rows")

    def _decode_rows(self, payload: Tensor, n: int, dtype: torch.dtype) -> Tensor | None:
        """Decode rows of equal length. Subclasses override this method.

        Args:
            payload: The encoded rows, uint8 [rows, row_nbytes].
            n: The number of values in each row.
            dtype: The dtype of the tensor that is being decoded.

        Returns:
            The values, of shape [rows, n], or None if the payload holds invalid parameters.
        """
        raise NotImplementedError(f"{type(self).__name__} has no _decode_rows")

    def _encode_all(
        self, x2: Tensor, sizes: list[int] | None, seeds: Tensor, out: Tensor
    ) -> int | None:
        """Encode rows of any lengths. By default, ``_encode_rows`` is called for each length.

        Args:
            x2: The values, of shape [rows, n], with any strides.
            sizes: The number of leading values to encode in each row, or None for whole rows.
            seeds: The seeds for stochastic rounding, int64 [rows]. They must not be modified.
            out: The buffer to write to, a contiguous 1-D uint8 tensor of the maximum size.

        Returns:
            The number of bytes written. If a value cannot be encoded, the result is
            ``-1 - (row * n + index)``, or None if the position of that value is unknown.
        """
        count, n = x2.shape
        for size, rows, spans in self._runs(count, n, sizes, x2.dtype):
            values = _concat(x2[:, :size], rows)
            rows_out = _concat(out, spans).view(len(values), self.row_nbytes(size, x2.dtype))
            if not self._encode_rows(row_major(values), _concat(seeds, rows), rows_out):
                return None
            if len(spans) > 1:
                _spread(rows_out.flatten(), out, spans)
        return out.numel()

    def _decode_all(self, payload: Tensor, y2: Tensor, sizes: list[int] | None) -> bool:
        """Decode rows of any lengths. By default, ``_decode_rows`` is called for each length.

        Args:
            payload: The encoded rows, 1-D uint8. It has exactly the size that ``row_nbytes`` gives
                for these rows, or at most that size if ``fixed_size`` is False.
            y2: The tensor to write to, of shape [rows, n], with contiguous rows. Values beyond the
                size of a row must be set to zero.
            sizes: The number of encoded values in each row, or None for whole rows.

        Returns:
            True on success, or False if the payload cannot be decoded. ``y2`` is then undefined.
        """
        count, n = y2.shape
        if sizes is not None:
            y2.zero_()
        for size, rows, spans in self._runs(count, n, sizes, y2.dtype):
            if size == 0:
                continue
            n_rows = sum(run.stop - run.start for run in rows)
            rows_bytes = _concat(payload, spans).view(n_rows, self.row_nbytes(size, y2.dtype))
            values = self._decode_rows(rows_bytes, size, y2.dtype)
            if values is None:
                return False
            _spread(saturated(values, y2.dtype), y2[:, :size], rows)
        return True

    def check_dtype(self, dtype: torch.dtype) -> None:
        """Raise ValueError if tensors of ``dtype`` cannot be coded."""
        if not dtype.is_floating_point:
            raise ValueError(f"codec {self} takes floating-point tensors, not {dtype}; use raw")

    def max_nbytes(self, shape: Sequence[int], dtype: torch.dtype, rows: int | None = None) -> int:
        """Return the maximum size of the payload that ``encode`` produces for whole rows.

        Args:
            shape: The shape of the tensor.
            dtype: The dtype of the tensor.
            rows: The number of rows, as in ``encode``.

        Returns:
            The size in bytes.
        """
        count, n = layout(shape, rows)
        return count * self.row_nbytes(n, dtype)

    def encode(
        self,
        x: Tensor,
        rows: int | None = None,
        lengths: Lengths | None = None,
        seed: int | Tensor = 0,
        out: Tensor | None = None,
    ) -> Tensor:
        """Encode a tensor as a payload of bytes.

        Args:
            x: A tensor of any floating-point dtype, shape and strides. It is not modified.
            rows: The number of equal rows into which ``x`` is divided. Default: ``x.shape[0]``, or
                1 if ``x`` has fewer than two dimensions.
            lengths: The number of leading values to encode in each flattened row. Default: all.
            seed: The seed of stochastic rounding, either one integer or an int64 tensor [rows].
            out: An optional buffer for the payload, 1-D uint8 on ``x.device``, with at least
                ``max_nbytes`` elements.

        Returns:
            The payload, 1-D uint8 on ``x.device``. With ``out``, it is a view of the start of
            ``out``.

        Raises:
            NonFiniteError: If a value cannot be encoded. The message gives its index.
            ValueError: If the dtype, ``rows``, ``lengths``, ``seed`` or ``out`` is invalid.
        """
        _check_tensor(self, x)
        self.check_dtype(x.dtype)
        count, n = layout(x.shape, rows)
        x2 = _to_rows(x, count, n)
        sizes = row_sizes(lengths, count, n)
        out = self.payload_buffer(x2, sizes, out)
        if out.numel() == 0:  # no values, in any number of rows
            return out
        if x.device.type not in _CODED_IN_PLACE:
            x2 = x2.cpu()
        fits = out.is_contiguous() and out.device == x2.device
        contiguous = out if fits else torch.empty_like(out, device=x2.device)
        written = self._encode_all(x2, sizes, row_seeds(seed, count, x2.device), contiguous)
        if written is None or written < 0:
            raise unfit_value(x, self, lengths, count, written)
        if contiguous is not out:
            out[:written] = contiguous[:written]
        return _first(out, written)

    def decode(
        self,
        payload: Tensor,
        shape: Sequence[int],
        dtype: torch.dtype,
        rows: int | None = None,
        lengths: Lengths | None = None,
        out: Tensor | None = None,
    ) -> Tensor:
        """Decode a payload into a tensor.

        Args:
            payload: The result of ``encode``, 1-D uint8.
            shape: The shape of the encoded tensor.
            dtype: The dtype of the result. For ``raw``, it must be that of the encoded tensor.
            rows: The value that was passed to ``encode``.
            lengths: The value that was passed to ``encode``.
            out: An optional tensor to write to, of ``shape`` and ``dtype`` on ``payload.device``.

        Returns:
            A tensor of ``shape`` and ``dtype`` on ``payload.device``, which is ``out`` if given.

        Raises:
            ValueError: If the payload has the wrong size or holds invalid parameters, or if another
                argument is invalid.
        """
        _check_tensor(self, payload)
        self.check_dtype(dtype)
        count, n = layout(shape, rows)
        sizes = row_sizes(lengths, count, n)
        max_nbytes = self.total_nbytes(count, n, sizes, dtype)
        min_nbytes = max_nbytes
        if not self.fixed_size:
            min_nbytes = self._sum_over_rows(self.min_row_nbytes, count, n, sizes, dtype)
        self.check_payload_size(payload, shape, min_nbytes, max_nbytes)
        if out is None:
            out = torch.empty(tuple(shape), dtype=dtype, device=payload.device)
        elif out.shape != tuple(shape) or out.dtype != dtype or out.device != payload.device:
            raise ValueError(
                f"out must be {dtype} of shape {tuple(shape)} on {payload.device}, "
                f"not {out.dtype} of {tuple(out.shape)} on {out.device}"
            )
        if max_nbytes == 0:
            return out.zero_()
        if payload.device.type not in _CODED_IN_PLACE:
            payload = payload.cpu()
        fits = out.is_contiguous() and not out.is_neg() and out.device == payload.device
        y = out if fits else torch.empty(out.shape, dtype=dtype, device=payload.device)
        y2 = y if y.shape == (count, n) else y.view(count, n)
        if not self._decode_all(payload, y2, sizes):
            raise ValueError(f"codec {self}: the payload holds {self.invalid_reason}")
        if y is not out:
            out.copy_(y)
        return out

    def transmitted(
        self,
        payload: Tensor,
        shape: Sequence[int],
        dtype: torch.dtype,
        rows: int,
        lengths: Lengths | None,
    ) -> Tensor:
        """Return a mask of the values that a valid payload transmits.

        The arguments are those of ``decode``.

        Returns:
            A bool tensor of shape [rows, n]. By default, all of its entries are True.
        """
        return torch.ones((rows, math.prod(shape) // max(rows, 1)), dtype=torch.bool)

    def encode_change(
        self,
        x: Tensor,
        lengths: Lengths | None,
        seed: int | Tensor,
        before: Sequence[Tensor],
        after: Sequence[Tensor],
        ref_format: RowFormat,
        out: Tensor | None = None,
    ) -> tuple[Tensor, list[tuple[float, float]]]:
        """Encode the difference between rows and their references, and update the references.

        This is the sender's side of the AQ-SGD step. Override it, and ``decode_change``, only to
        fuse the step into a kernel that gives the same bits.

        Args:
            x: The values, of shape [rows, n].
            lengths: The number of leading values to encode in each row, or None for whole rows.
            seed: The seed of stochastic rounding, as in ``encode``.
            before: The current references in ``ref_format``, one for each row and of its length.
            after: Tensors like ``before``, which are set to ``before + decode(payload)`` in
                ``ref_format``.
            ref_format: The storage format of the references.
            out: An optional buffer for the payload, as in ``encode``.

        Returns:
            The payload, and a list with a pair for each row: the energy (the sum of squares, in
            float32) of its difference and the energy of its value.

        Raises:
            NonFiniteError: If a difference cannot be encoded or a new reference cannot be stored.
                ``after`` is then undefined.
        """
        q = RowQuantizer(self, x.shape, row_sizes(lengths, *x.shape), seed, out)
        return send_rows(x, StoredRows(before, after, ref_format), q, _send_change)

    @internal
    def encode_fused(
        self, x: Tensor, stored: StoredRows, q: RowQuantizer
    ) -> tuple[Tensor, Energies] | None:
        """Do ``encode_change`` in one kernel, or return None if no kernel applies."""
        return None

    @internal
    def row_energies(self, x: Tensor) -> list[float]:
        """Return the sum of squares of each row of ``x``, with the same bits on all machines."""
        return delta_reference.energies(x).tolist()

    def decode_change(
        self,
        payload: Tensor,
        lengths: Lengths | None,
        before: Sequence[Tensor],
        after: Sequence[Tensor],
        ref_format: RowFormat,
        y: Tensor,
    ) -> None:
        """Add a payload of ``encode_change`` to the references, on the receiver's side.

        Args:
            payload: The encoded differences, 1-D uint8.
            lengths: The number of encoded values in each row, or None for whole rows.
            before: The current references in ``ref_format``, one for each row and of its length.
            after: Tensors like ``before``, which are set to the new references in ``ref_format``.
            ref_format: The storage format of the references.
            y: A tensor of shape [rows, n] with contiguous rows and any floating-point dtype. It is
                set to the new references before they are rounded to ``ref_format``, and to zero
                beyond the length of each row.

        Raises:
            ValueError: If the payload is invalid. ``after`` and ``y`` are then undefined.
        """
        q = RowQuantizer(self, y.shape, row_sizes(lengths, *y.shape))
        receive_rows(payload, StoredRows(before, after, ref_format), q, y, _receive_change)

    @internal
    def decode_fused(self, payload: Tensor, stored: StoredRows, q: RowQuantizer, y: Tensor) -> bool:
        """Do ``decode_change`` in one kernel, or return False if no kernel applies."""
        return False

    def bound(
        self, dtype: torch.dtype, rows: int, n: int, how: StorageFormat = torch.float32
    ) -> Bound | None:
        """Return native kernels for contiguous CPU tensors of shape [rows, n].

        The kernels process whole rows and do not use stochastic rounding.

        Args:
            dtype: The dtype of the tensors.
            rows: The number of rows.
            n: The number of values in each row.
            how: The storage format of references.

        Returns:
            The kernels, or None if the codec has none or its payload size varies.
        """
        return None

    @internal
    def payload_buffer(self, x2: Tensor, sizes: list[int] | None, out: Tensor | None) -> Tensor:
        """Return memory for the payload of ``x2`` [rows, n], from ``out`` if given."""
        count, n = x2.shape
        total = self.total_nbytes(count, n, sizes, x2.dtype)
        if out is None:
            return torch.empty(total, dtype=torch.uint8, device=x2.device)
        fits = out.dtype == torch.uint8 and out.dim() == 1 and out.numel() >= total
        if not fits or out.device != x2.device:
            raise ValueError(
                f"out must be 1-D uint8 with at least {total} bytes on {x2.device}, not "
                f"{out.dtype} of shape {tuple(out.shape)} on {out.device}"
            )
        return _first(out, total)

    @internal
    def check_payload_size(
        self, payload: Tensor, shape: Sequence[int], least: int, total: int
    ) -> None:
        """Raise ValueError unless ``payload`` has ``least`` to ``total`` bytes.

        This happens before any memory is allocated for the tensor.
        """
        size = payload.numel()
        if payload.dtype != torch.uint8 or payload.dim() != 1 or not least <= size <= total:
            bounds = f"{total}" if least == total else f"{least} to {total}"
            raise ValueError(
                f"codec {self}: a tensor of shape {tuple(shape)} takes {bounds} payload "
                f"bytes, found {size} of {payload.dtype}"
            )

    @internal
    def total_nbytes(self, count: int, n: int, sizes: list[int] | None, dtype: torch.dtype) -> int:
        return self._sum_over_rows(self.row_nbytes, count, n, sizes, dtype)

    @internal
    def min_row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        """Return the fewest bytes of a row of ``n`` values, if its size varies."""
        return 0

    @staticmethod
    def _sum_over_rows(
        nbytes: Callable[[int, torch.dtype], int],
        count: int,
        n: int,
        sizes: list[int] | None,
        dtype: torch.dtype,
    ) -> int:
        if sizes is None:
            return count * nbytes(n, dtype)
        return sum([nbytes(size, dtype) for size in sizes])

    def _runs(
        self, count: int, n: int, sizes: list[int] | None, dtype: torch.dtype
    ) -> Iterator[tuple[int, list[slice], list[slice]]]:
        """Yield each length of a row, with the runs of such rows and their places in the payload.

        Slices need no index tensor, which would be eight times the payload and copied to a GPU.
        """
        by_size: dict[int, tuple[list[slice], list[slice]]] = {}
        runs = (
            [(n, count)] if sizes is None else [(k, len([*g])) for k, g in itertools.groupby(sizes)]
        )
        row = place = 0
        for size, length in runs if count else ():
            nbytes = length * self.row_nbytes(size, dtype)
            rows, spans = by_size.setdefault(size, ([], []))
            rows.append(slice(row, row + length))
            spans.append(slice(place, place + nbytes))
            row, place = row + length, place + nbytes
        for size in sorted(by_size):
            yield size, *by_size[size]


@dataclasses.dataclass
class RowQuantizer:
    """A codec as the Q of AQ-SGD, for rows [rows, n]; see ``Codec.encode``."""

    codec: Codec
    shape: tuple[int, ...]
    lengths: list[int] | None
    seeds: Tensor | int = 0
    out: Tensor | None = None

    def encode(self, values: Tensor) -> Tensor:
        if self.codec.is_raw:
            check_finite(values, self.codec, self.lengths)
        return self.codec.encode(values, self.shape[0], self.lengths, self.seeds, self.out)

    def decode(self, payload: Tensor) -> Tensor:
        return self.codec.decode(payload, self.shape, torch.float32, self.shape[0], self.lengths)


class _ChangeQuantizer(RowQuantizer):
    """Also measures the change that it encodes, and decodes into its memory, which saves time."""

    def encode(self, values: Tensor) -> Tensor:
        payload = super().encode(values)
        self.energies = self.codec.row_energies(values)
        self._change = values
        return payload

    def decode(self, payload: Tensor) -> Tensor:
        out = self._change
        return self.codec.decode(payload, self.shape, out.dtype, len(out), self.lengths, out)


def send_rows(
    x: Tensor,
    stored: StoredRows,
    q: RowQuantizer,
    send: Callable[[Tensor, Tensor, RowQuantizer], tuple[Tensor, Tensor]],
) -> tuple[Tensor, Energies]:
    """Do ``encode_change`` with the codec's fused kernel, or else with the step ``send``."""
    fused = q.codec.encode_fused(x, stored, q)
    if fused is not None:
        return fused
    lengths = row_sizes(q.lengths, *x.shape)
    a = x.detach().to(torch.float32, copy=lengths is not None)
    for row, length in enumerate(lengths or ()):
        a[row, length:] = 0
    m = stored.ref_format.read(stored.before, lengths, x.shape[1])
    q = _ChangeQuantizer(**vars(q))
    payload, m = send(a, m, q)
    energies = list(zip(q.energies, q.codec.row_energies(a), strict=True))
    if not all_finite(m):
        raise NonFiniteError("a reference would exceed float32")
    stored.write(m, lengths)
    return payload, energies


def receive_rows(
    payload: Tensor,
    stored: StoredRows,
    q: RowQuantizer,
    y: Tensor,
    receive: Callable[[Tensor, Tensor, RowQuantizer], Tensor],
) -> None:
    """Do ``decode_change`` with the codec's fused kernel, or else with the step ``receive``."""
    if q.codec.decode_fused(payload, stored, q, y):
        return
    lengths = row_sizes(q.lengths, *y.shape)
    m = stored.ref_format.read(stored.before, lengths, y.shape[1])
    m = receive(payload, m, q)
    if not all_finite(m):
        raise ValueError(f"codec {q.codec}: the payload takes a reference beyond float32")
    stored.write(m, lengths)
    y.copy_(saturated(m, y.dtype))


def _send_change(a: Tensor, m: Tensor, q: RowQuantizer) -> tuple[Tensor, Tensor]:
    """Do the sender's step for ``encode_change``. Links run ``schemes/aq_sgd/algorithm.py``."""
    payload = q.encode(a - m)
    m += q.decode(payload)
    return payload, m


def _receive_change(payload: Tensor, m: Tensor, q: RowQuantizer) -> Tensor:
    """Do the receiver's step for ``decode_change``."""
    m += q.decode(payload)
    return m


def _concat(x: Tensor, parts: Sequence[slice]) -> Tensor:
    """Return ``parts`` of the first dimension end to end; a single one is a view."""
    return x[parts[0]] if len(parts) == 1 else torch.cat([x[part] for part in parts])


def _spread(values: Tensor, target: Tensor, parts: Sequence[slice]) -> None:
    """Write ``values`` into ``parts`` of the first dimension of ``target``, in order."""
    pieces = values.split([part.stop - part.start for part in parts])
    for part, piece in zip(parts, pieces, strict=True):
        target[part] = piece


def check_finite(x: Tensor, coder: object, lengths: Sequence[int] | None) -> None:
    """Raise NonFiniteError unless all values of ``x`` [rows, …] that are sent are finite.

    ``raw`` itself would accept any.
    """
    rows = x.reshape(x.shape[0], -1) if x.dim() else x.reshape(1, 1)
    valid = [rows] if lengths is None else [r[:n] for r, n in zip(rows, lengths, strict=True)]
    if not all(all_finite(part) for part in valid):
        raise unfit_value(x, coder, lengths, len(rows))


def unfit_value(
    x: Tensor, codec: object, lengths: Lengths | None, rows: int, written: int | None = None
) -> NonFiniteError:
    """Return the error for a value of ``x`` that is not finite, or outside the range of ``codec``.

    ``written`` is the result of ``_encode_all``. If it does not say which value, the error names
    the first one that is not finite, or else the largest. Values beyond each row's length are
    ignored.
    """
    values = x.detach().reshape(-1)
    flat = _first_unfit(x, lengths, rows) if written is None else -1 - written
    value = float(values[flat])
    what = f"{value}" if not math.isfinite(value) else f"{value}, which {codec} cannot hold,"
    index = tuple(int(i) for i in torch.unravel_index(torch.tensor(flat), x.shape))
    return NonFiniteError(f"{what} at index {index} of a tensor of shape {tuple(x.shape)}")


def _first_unfit(x: Tensor, lengths: Lengths | None, rows: int) -> int:
    valid = x.detach().reshape(rows, -1)
    valid = valid.cpu().to(torch.float64, copy=True)  # isfinite does not support 8-bit floats
    for row, size in enumerate(row_sizes(lengths, *valid.shape) or ()):
        valid[row, size:] = 0
    bad = torch.nonzero(~torch.isfinite(valid.flatten()))
    return int(bad[0]) if len(bad) else int(valid.flatten().abs().argmax())


def layout(shape: Sequence[int], rows: int | None) -> tuple[int, int]:
    """Return (rows, values in a row) of a tensor."""
    numel = math.prod(shape)
    if any(d < 0 for d in shape):
        raise ValueError(f"the shape {tuple(shape)} has a negative size")
    if rows is None:
        rows = shape[0] if len(shape) >= 2 else 1
        return rows, (math.prod(shape[1:]) if len(shape) >= 2 else numel)
    if rows < 0 or (rows == 0 and numel) or (rows and numel % rows):
        raise ValueError(f"{numel} values cannot be cut into {rows} equal rows")
    return rows, (numel // rows if rows else 0)


def row_sizes(lengths: Lengths | None, count: int, n: int) -> list[int] | None:
    """Check ``lengths`` and return them as a list; None if every row is whole."""
    if lengths is None:
        return None
    raw = lengths.tolist() if isinstance(lengths, Tensor) else list(lengths)
    sizes = [operator.index(v) for v in raw]
    if len(sizes) != count:
        raise ValueError(f"{len(sizes)} lengths for {count} rows")
    for row, size in enumerate(sizes):
        if not 0 <= size <= n:
            raise ValueError(f"length {size} of row {row} is not within 0 … {n}")
    return sizes if any(size != n for size in sizes) else None


def within(sizes: Sequence[int], width: int, device: torch.device) -> Tensor:
    """Return which values of rows of ``width`` are among the first ``sizes[i]``, bool [rows,
    width]."""
    ends = torch.tensor(sizes, dtype=torch.int64, device=device)
    return torch.arange(width, device=device) < ends[:, None]


def _to_rows(x: Tensor, count: int, n: int) -> Tensor:
    # only the views that change something: with cold caches each takes tens of microseconds
    if x.requires_grad or x.is_neg():
        x = x.detach().resolve_neg()
    return x if x.shape == (count, n) else x.reshape(count, n)


def _first(buffer: Tensor, nbytes: int) -> Tensor:
    return buffer if buffer.numel() == nbytes else buffer[:nbytes]


def _check_tensor(coder: Codec, x: object) -> None:
    if not isinstance(x, Tensor):
        raise TypeError(f"codec {coder} takes a torch tensor, not {type(x).__qualname__}")


def row_seeds(seed: int | Tensor, count: int, device: torch.device) -> Tensor:
    """Return one seed for each row, int64; not to be written to."""
    if isinstance(seed, Tensor):
        if seed.dtype != torch.int64 or seed.shape != (count,):
            raise ValueError(f"seed must be an int or an int64 tensor of {count} values, one a row")
        return devices.upload(seed, device)
    return _same_seeds(int(seed), count, device)


@functools.lru_cache(maxsize=64)
def _same_seeds(seed: int, count: int, device: torch.device) -> Tensor:
    wrapped = (seed + 2**63) % 2**64 - 2**63
    # a blocking copy: the cached tensor may be used on another stream next
    return torch.full((count,), wrapped, dtype=torch.int64).to(device)


def saturated(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Clamp ``values`` to the range of ``dtype``.

    A decoded grid may end just above the largest value, and 65504 must not come back as infinity.
    """
    if values.dtype == dtype or dtype.itemsize >= 4:
        return values
    limit = torch.finfo(dtype).max
    if dtype.itemsize == 2:  # Rounding first gives the same result, with half the memory.
        return values.to(torch.float32).to(dtype).clamp_(-limit, limit)
    return values.to(torch.float32).clamp(-limit, limit).to(dtype)
