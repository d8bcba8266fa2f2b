"""Reduce-scatter and all-gather with compressed messages, for replicas that each hold a shard.

Reduce-scatter: every rank sends part r, coded, to rank r, which decodes all ranks' parts, its own
included, in rank order and sums them in full precision. All-gather: every rank decodes what all
ranks have sent, its own message included, so that all have the same values.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.data_parallel.exchanges.coding import BlockCoding, laid_out, summed, with_presence
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.frame import Kind, Section

_SCATTER, _GATHER = 1, 2

#: The places of the tensors in each rank's row; values between them are zero.
Pieces = Sequence[Sequence[slice]]


class Rows:
    """Codes one row for each rank, each of its ``pieces`` separately."""

    def __init__(self, codec: Codec, pieces: Pieces) -> None:
        self._pieces, self._layouts = pieces, []
        for row in pieces:
            sizes = [piece.stop - piece.start for piece in row]
            self._layouts.append(laid_out(codec, sizes, range(len(sizes)), 1))
        self.codings = [BlockCoding(codec, layout.blocks[0]) for layout in self._layouts]

    def pack(self, row: Tensor, rank: int) -> Tensor:
        """Copy the pieces of a rank's row into the layout in which they are coded."""
        tensors = [row[piece] for piece in self._pieces[rank]]
        return self._layouts[rank].gather(tensors, row.dtype, row.device)[0]

    def unpack(self, buffer: Tensor, rank: int, width: int) -> Tensor:
        """Copy the pieces back into a row of ``width`` values."""
        row = buffer.new_zeros(width)
        self._layouts[rank].scatter([buffer], [row[piece] for piece in self._pieces[rank]])
        return row


class Scatter:
    """Reduce-scatters of one buffer; ``kept``: the dtype of residuals, or None for no error
    feedback.

    ``residuals`` has one for each tensor that has been sent, by its key, with a row for each rank.
    """

    def __init__(self, peers: Peers, bucket: int, codec: Codec, kept: torch.dtype | None) -> None:
        self.peers, self._bucket, self._codec, self._kept = peers, bucket, codec, kept
        self.residuals: dict[int, Tensor] = {}
        self._proposed: dict[int, Tensor] = {}

    def commit(self) -> None:
        self.residuals |= self._proposed
        self._proposed = {}

    def discard(self) -> None:
        self._proposed = {}

    def sum(
        self, parts: Tensor, seed: int, pieces: Pieces | None, columns: Mapping[int, slice]
    ) -> Tensor | None:
        """Sum ``parts`` [ranks, n] over the ranks and return this rank's row, in float32 or
        float64.

        None on all ranks if any value is not finite. ``pieces``: None for whole rows. ``columns``:
        the place of each tensor in all rows, by its key.
        """
        peers, width = self.peers, parts.shape[1]
        dtype = torch.float64 if parts.dtype == torch.float64 else torch.float32
        values = parts.to(dtype, copy=True)
        for key in columns.keys() & self.residuals.keys():
            values[:, columns[key]] += self.residuals[key].to(values.device)
        rows = Rows(self._codec, pieces or [[slice(0, width)]] * peers.size)
        max_nbytes = rows.codings[peers.rank].max_nbytes(dtype)
        scattering = peers.round(_SCATTER, self._bucket, [max_nbytes] * peers.size)
        buffers = [rows.pack(row, rank) for rank, row in enumerate(values)]
        pairs = zip(rows.codings, buffers, strict=True)
        coded = [sections for coding, x in pairs if (sections := coding.encode(x, seed))]
        finite = len(coded) == len(buffers)
        for other in peers.others:
            sections, count = (coded[other], rows.codings[other].values) if finite else (None, 0)
            scattering.send(other, with_presence(sections, ()), count)
        if finite and self._kept is not None:
            for rank, coding in enumerate(rows.codings):
                error = coding.take_out(buffers[rank].clone(), coded[rank])
                values[rank] = rows.unpack(error, rank, width)
            for key, where in columns.items():
                self._proposed[key] = values[:, where].to(self._kept, copy=True)
        own_sections = coded[peers.rank] if finite else None
        total, _ = summed(
            rows.codings[peers.rank], own_sections, (), buffers[peers.rank], scattering
        )
        return None if total is None else rows.unpack(total, peers.rank, width)


def gather(
    peers: Peers, bucket: int, codec: Codec, x: Tensor, seed: int, pieces: Pieces | None = None
) -> Tensor:
    """Gather every rank's 1-D ``x``, end to end, as all ranks decode it.

    ``pieces``: as for ``Scatter.sum``. Raises ValueError on a value that is not finite.
    """
    rows = Rows(codec, pieces or [[slice(0, x.numel())]] * peers.size)
    max_nbytes = [coding.max_nbytes(x.dtype) for coding in rows.codings]
    gathering = peers.round(_GATHER, bucket, max_nbytes)
    own_coding, sections = rows.codings[peers.rank], []
    for (
        block
    ) in own_coding.blocks:  # not coded(), which refuses infinities that a codec may support
        values = block.of(rows.pack(x, peers.rank))
        payload = codec.encode(values, lengths=block.lengths, seed=seed).cpu()
        sections.append(Section(Kind.VALUE, str(codec), x.dtype, tuple(values.shape), payload))
    for other in peers.others:
        gathering.send(other, sections, own_coding.values)
    gathered = []
    for source, coding in enumerate(rows.codings):
        received = sections if source == peers.rank else gathering.receive(source)
        buffer = coding.decode(received, x, gathering, source)
        gathered.append(rows.unpack(buffer, source, x.numel()))
    gathering.close()
    return torch.cat(gathered)
