"""Applies ``algorithm.py`` to stored references, unless the codec has a fused kernel for that."""

from __future__ import annotations

from torch import Tensor

from thinwire.codecs.base import Codec, Energies, RowQuantizer, receive_rows, send_rows
from thinwire.codecs.stored_rows import StoredRows
from thinwire.schemes.aq_sgd import algorithm


def send_changes(x: Tensor, stored: StoredRows, q: RowQuantizer) -> tuple[Tensor, Energies]:
    """Return the payload of the changes of ``x`` [rows, n], and write the new references."""
    if type(q.codec).encode_change is Codec.encode_change:
        return send_rows(x, stored, q, algorithm.send)
    return q.codec.encode_change(x, q.lengths, q.seeds, *stored, q.out)


def receive_changes(payload: Tensor, stored: StoredRows, q: RowQuantizer, y: Tensor) -> None:
    """Write the new references, and into ``y`` [rows, n] their values before they are rounded."""
    if type(q.codec).decode_change is Codec.decode_change:
        receive_rows(payload, stored, q, y, algorithm.receive)
    else:
        q.codec.decode_change(payload, q.lengths, *stored, y)
