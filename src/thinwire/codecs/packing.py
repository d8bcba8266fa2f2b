"""The byte layout of the named tensors that a ``TensorCodec`` returns.

Each row holds its share of all parts, in their order: a tensor's bytes, little-endian, or the
packed bits of ``Bits``. For a ``Ragged`` part the row's number of entries comes first, in as few
bytes as the maximum needs.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs import bits


@dataclasses.dataclass(frozen=True, eq=False)
class Bits:
    """A part of a ``TensorCodec`` payload whose integers are packed to a fixed number of bits.

    ``TensorCodec.decode`` receives it as a bool tensor if ``width`` is 1, and as an int64 tensor
    otherwise.

    Attributes:
        tensor: The values in ``[0, 2**width)``, of shape [rows, ...]. It may have any integer
            dtype, or bool if ``width`` is 1.
        width: The number of bits per value, from 1 to 63.

    Example::

        x = torch.randn(4, 64)
        parts = {"negative": tw.Bits(x < 0, 1)}  # 8 bytes per row
    """

    tensor: Tensor
    width: int


@dataclasses.dataclass(frozen=True, eq=False)
class Ragged:
    """A part of a ``TensorCodec`` payload whose number of entries differs from row to row.

    Only the first ``counts[i]`` entries of row ``i`` are sent. ``TensorCodec.decode`` receives a
    ``Ragged`` whose ``values`` is a tensor with zeros beyond these entries, and whose ``counts`` is
    int64. The codec must declare the part in ``TensorCodec.max_counts``.

    Attributes:
        values: The entries, as a tensor or ``Bits`` of shape [rows, entries, ...].
        counts: The number of entries to send for each row, an integer tensor of shape [rows].

    Example::

        x = torch.randn(4, 64)
        parts = {"positive": tw.Ragged(x.sort(1, descending=True).values, (x > 0).sum(1))}
    """

    values: Tensor | Bits
    counts: Tensor


Part = Tensor | Bits | Ragged


@dataclasses.dataclass(frozen=True)
class Form:
    """The layout of a part, which depends only on the number of values.

    ``shape``: of a row, or of a single entry if the part is ragged, with at most ``most`` entries.
    ``width``: bits of a value; None: those of ``dtype``.
    """

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]
    width: int | None
    most: int | None

    @classmethod
    def of(cls, name: str, part: object, rows: int, most: int | None) -> Form:
        """Return the form of a part with this many rows; raises ValueError if it is invalid."""
        inner = part.values if isinstance(part, Ragged) else part
        tensor = inner.tensor if isinstance(inner, Bits) else inner
        width = inner.width if isinstance(inner, Bits) else None
        if not isinstance(tensor, Tensor):
            kind = type(tensor).__name__
            raise ValueError(f"part {name!r} is a {kind}, not a tensor, tw.Bits or tw.Ragged")
        if isinstance(part, Ragged) != (most is not None):
            raise ValueError(
                f"part {name!r}: a part must be tw.Ragged if max_counts names it, and only then"
            )
        leading_dims = 1 if most is None else 2
        if tensor.dim() < leading_dims or tensor.shape[0] != rows:
            raise ValueError(
                f"part {name!r} has the shape {tuple(tensor.shape)}; its first dimension is that "
                f"of the rows, {rows}{' its second that of the entries' if most else ''}"
            )
        dtype = tensor.dtype
        if width is not None:
            if type(width) is not int or not 1 <= width <= bits.WIDEST:
                raise ValueError(f"part {name!r}: a width of {width} bits, not 1 to {bits.WIDEST}")
            if dtype.is_floating_point or dtype.is_complex:
                raise ValueError(f"part {name!r}: tw.Bits of {dtype}, not of integers")
            dtype = torch.bool if width == 1 else torch.int64
        return cls(name, dtype, tuple(tensor.shape[leading_dims:]), width, most)

    def __str__(self) -> str:
        kind = str(self.dtype) if self.width is None else f"{self.width}-bit integers"
        return f"{'ragged ' if self.most is not None else ''}{kind} of {self.shape} a row"

    def values(self, count: int = 1) -> int:
        """Return the number of values of ``count`` entries, or of a row that is not ragged."""
        return count * math.prod(self.shape)

    def nbytes(self, count: int = 1) -> int:
        """Return the bytes of ``count`` entries, or of a row that is not ragged."""
        if self.width is None:
            return self.values(count) * self.dtype.itemsize
        return bits.nbytes(self.values(count), self.width)

    @property
    def prefix(self) -> int:
        """The bytes that hold the number of entries."""
        return 0 if self.most is None else -(-self.most.bit_length() // 8)

    @property
    def least(self) -> int:
        """The fewest bytes of a row."""
        return self.nbytes() if self.most is None else self.prefix

    @property
    def largest(self) -> int:
        """The most bytes of a row."""
        return self.nbytes() if self.most is None else self.prefix + self.nbytes(self.most)

    def to_bytes(self, part: Tensor | Bits, count: int = 1) -> Tensor:
        """Convert a part with ``count`` entries a row to [rows, nbytes] uint8."""
        tensor = part.tensor if isinstance(part, Bits) else part
        tensor = tensor.detach().reshape(tensor.shape[0], self.values(count))
        if self.width is None:
            # a copy: a dimension of size 1 hides a stride from contiguous()
            data = tensor.clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)
            return data.view(tensor.shape[0], self.nbytes(count))
        if tensor.dtype != torch.bool:
            tensor = tensor.to(torch.int64)
            if bool(((tensor < 0) | (tensor >> self.width > 0)).any()):
                raise ValueError(f"part {self.name!r} has values outside [0, 2**{self.width})")
        return bits.pack(tensor, self.width)

    def from_bytes(self, data: Tensor, count: int = 1) -> Tensor:
        """Convert bytes back to [rows, *shape], or [rows, count, *shape] if ragged."""
        if self.width is not None:
            values = bits.unpack(data, self.values(count), self.width)
        elif self.dtype == torch.bool:
            values = data != 0  # other bytes are not valid as bool
        else:  # a copy: received bytes may not be aligned for the dtype
            aligned = data.clone(memory_format=torch.contiguous_format)
            values = aligned.view(-1).view(self.dtype)
        entries = () if self.most is None else (count,)
        return values.view(data.shape[0], *entries, *self.shape)


def put(parts: Mapping[str, Part], forms: Sequence[Form], out: Tensor) -> None:
    """Write rows of parts that are not ragged to ``out`` [rows, nbytes] uint8."""
    offset = 0
    for form in forms:
        part = parts[form.name]
        assert not isinstance(part, Ragged)
        out[:, offset : offset + form.largest].copy_(form.to_bytes(part))
        offset += form.largest


def take(data: Tensor, forms: Sequence[Form]) -> dict[str, Tensor]:
    """Read the parts that ``put`` has written."""
    pieces = data.split([form.largest for form in forms], 1)
    return {form.name: form.from_bytes(p) for form, p in zip(forms, pieces, strict=True)}


def put_ragged(parts: Mapping[str, Part], forms: Sequence[Form]) -> list[Tensor]:
    """Return the bytes of each row, 1-D uint8, if some parts are ragged."""
    pieces, present = [], []
    for form in forms:
        part = parts[form.name]
        if isinstance(part, Ragged):
            counts = _counts(form, part)
            byte_index = torch.arange(form.prefix, device=counts.device)
            pieces.append((counts[:, None] >> 8 * byte_index).to(torch.uint8))
            present.append(torch.ones_like(pieces[-1], dtype=torch.bool))
            pieces.append(_entries(form, part, counts))
            sizes = counts * form.nbytes()
            if form.width is not None:
                sizes = (counts * form.values() * form.width + 7) // 8
            byte_index = torch.arange(pieces[-1].shape[1], device=counts.device)
            present.append(byte_index < sizes[:, None])
        else:
            pieces.append(form.to_bytes(part))
            present.append(torch.ones_like(pieces[-1], dtype=torch.bool))
    mask = torch.cat(present, 1)
    return list(torch.cat(pieces, 1)[mask].split(mask.sum(1).tolist()))


def _counts(form: Form, part: Ragged) -> Tensor:
    """Check and return the number of entries in each row, int64."""
    tensor = part.values.tensor if isinstance(part.values, Bits) else part.values
    counts, capacity = part.counts, tensor.shape[1]
    if counts.shape != tensor.shape[:1] or counts.dtype.is_floating_point:
        raise ValueError(f"part {form.name!r}: counts must be integers, one for each row")
    counts = counts.to(torch.int64)
    assert form.most is not None
    most = min(capacity, form.most)
    if bool(((counts < 0) | (counts > most)).any()):
        raise ValueError(
            f"part {form.name!r} has counts outside 0 … {most}: there are {capacity} entries, and "
            f"at most {form.most} by max_counts"
        )
    return counts


def _entries(form: Form, part: Ragged, counts: Tensor) -> Tensor:
    """Return the bytes of all rows' entries; packed bits are zero beyond each row's count."""
    tensor = part.values.tensor if isinstance(part.values, Bits) else part.values
    rows, capacity = tensor.shape[:2]
    if not isinstance(part.values, Bits):
        return form.to_bytes(tensor, capacity)
    is_used = torch.arange(capacity, device=tensor.device) < counts[:, None]
    flat = tensor.to(torch.int64).reshape(rows, capacity, form.values())
    return form.to_bytes(Bits(flat * is_used[:, :, None], part.values.width), capacity)


def skip_ragged(data: memoryview, at: int, forms: Sequence[Form]) -> tuple[int, list[int]]:
    """Return the end of the row that starts at ``at``, and its entry counts by ragged part.

    Raises ValueError if a count is too large, or the row exceeds the data.
    """
    counts = []
    for form in forms:
        if form.most is None:
            at += form.nbytes()
            continue
        count = int.from_bytes(data[at : at + form.prefix], "little")
        if count > form.most:
            raise ValueError(f"{count} entries of {form.name!r}, of at most {form.most}")
        at += form.prefix + form.nbytes(count)
        counts.append(count)
    if at > len(data):
        raise ValueError("a row runs past its end")
    return at, counts


def take_ragged(
    rows: Sequence[Tensor], counts: Sequence[Sequence[int]], forms: Sequence[Form]
) -> dict[str, Tensor | Ragged]:
    """Read the parts that ``put_ragged`` has written, from each row's bytes and entry counts."""
    parts: dict[str, Tensor | Ragged] = {}
    starts, ragged = [0] * len(rows), 0
    for form in forms:
        sizes = [1] * len(rows)
        if form.most is not None:
            sizes = [row[ragged] for row in counts]
            starts = [start + form.prefix for start in starts]
            ragged += 1
        count = max(sizes)
        data = rows[0].new_zeros((len(rows), form.nbytes(count)))
        for index, (row, start) in enumerate(zip(rows, starts, strict=True)):
            size = form.nbytes(sizes[index])
            data[index, :size] = row[start : start + size]
            starts[index] += size
        values = form.from_bytes(data, count)
        parts[form.name] = values
        if form.most is not None:
            parts[form.name] = Ragged(values, torch.tensor(sizes, device=data.device))
    return parts
