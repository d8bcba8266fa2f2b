"""Applies ``algorithm.py`` to stored references, unless the codec has a fused kernel for that."""

from __future__ import annotations

import dataclasses

import torch
from torch import Tensor

from thinwire.codecs.base import Codec, check_finite, row_sizes, saturated
from thinwire.codecs.finite import all_finite
from thinwire.codecs.stored_rows import StoredRows
from thinwire.schemes.aq_sgd import algorithm
from thinwire.schemes.base import RAW
from thinwire.utils.errors import NonFiniteError

#: The sums of squares of each row's change, and of its value.
Energies = list[tuple[float, float]]


@dataclasses.dataclass
class RowQuantizer:
    """A codec as the Q of the algorithm, for rows [rows, n]; see ``Codec.encode``."""

    codec: Codec
    shape: tuple[int, ...]
    lengths: list[int] | None
    seeds: Tensor | int = 0
    out: Tensor | None = None

    def encode(self, values: Tensor) -> Tensor:
        if self.codec == RAW:
            check_finite(values, RAW, self.lengths)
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


def send_changes(x: Tensor, stored: StoredRows, q: RowQuantizer) -> tuple[Tensor, Energies]:
    """Return the payload of the changes of ``x`` [rows, n], and write the new references."""
    if type(q.codec).encode_change is Codec.encode_change:
        return send_unfused(x, stored, q)
    return q.codec.encode_change(x, q.lengths, q.seeds, *stored, q.out)


def receive_changes(payload: Tensor, stored: StoredRows, q: RowQuantizer, y: Tensor) -> None:
    """Write the new references, and into ``y`` [rows, n] their values before they are rounded."""
    if type(q.codec).decode_change is Codec.decode_change:
        receive_unfused(payload, stored, q, y)
    else:
        q.codec.decode_change(payload, q.lengths, *stored, y)


def send_unfused(x: Tensor, stored: StoredRows, q: RowQuantizer) -> tuple[Tensor, Energies]:
    """Do ``send_changes`` in plain torch. Raises NonFiniteError for what can't be coded."""
    lengths = row_sizes(q.lengths, *x.shape)
    a = x.detach().to(torch.float32, copy=lengths is not None)
    for row, length in enumerate(lengths or ()):
        a[row, length:] = 0
    m = stored.ref_format.read(stored.before, lengths, x.shape[1])
    q = _ChangeQuantizer(**vars(q))
    payload, m = algorithm.send(a, m, q)
    energies = list(zip(q.energies, q.codec.row_energies(a), strict=True))
    if not all_finite(m):
        raise NonFiniteError("a reference would exceed float32")
    stored.write(m, lengths)
    return payload, energies


def receive_unfused(payload: Tensor, stored: StoredRows, q: RowQuantizer, y: Tensor) -> None:
    """Do ``receive_changes`` in plain torch. Raises ValueError for an invalid payload."""
    lengths = row_sizes(q.lengths, *y.shape)
    m = stored.ref_format.read(stored.before, lengths, y.shape[1])
    m = algorithm.receive(payload, m, q)
    if not all_finite(m):
        raise ValueError(f"codec {q.codec}: the payload takes a reference beyond float32")
    stored.write(m, lengths)
    y.copy_(saturated(m, y.dtype))
