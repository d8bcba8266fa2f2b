"""``topk:0.1,mask=shared``: send gradients at the positions that the forward link has transmitted.

Rudakov et al. 2024 ("index reuse"). In the forward direction ``topk`` sets most values of a row to
zero, and their gradient is therefore zero. Only the gradients at the other positions are sent back;
both ends know these positions, so they are not sent. The result is the exact gradient of the masked
network. A position counts if it was transmitted, even with the value zero.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.codecs.base import check_finite, within
from thinwire.codecs.topk import TopK
from thinwire.frame import Kind, Section
from thinwire.schemes.base import RAW, End, Receiver, Scheme, Sender, Visit, expect_sections
from thinwire.schemes.rows import to_rows
from thinwire.schemes.value import Value
from thinwire.utils.errors import FrameError


@dataclasses.dataclass(frozen=True)
class SharedMask(Scheme):
    """The scheme for a codec with ``mask=shared``; prints like the codec."""

    codec: TopK

    def __str__(self) -> str:
        return str(self.codec)

    @property
    def own(self) -> TopK:
        """The codec with positions of its own."""
        return TopK(self.codec.share)

    @property
    def stochastic(self) -> bool:
        return self.codec.stochastic

    def sender(self) -> Sender:
        return _MaskSender(self.own, str(self))

    def receiver(self) -> Receiver:
        return _MaskReceiver(self.own, str(self))

    @property
    def shared_mask(self) -> TopK:
        return self.codec

    def stateless(self) -> Scheme:
        return Value(self.own)

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return self.codec.values.most_row_nbytes(self.codec.kept(n), dtype)


class MaskEnd(End):
    """One end of the backward link. ``masks`` has, by micro-batch, the positions that the forward
    link has transmitted."""

    def __init__(self, codec: TopK, name: str) -> None:
        self._codec, self._name = codec, name
        self.masks: dict[int, Tensor] = {}
        self._dense = False

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        self._dense = dense
        self.masks.clear()

    def _mask(self, microbatch: int, visit: Visit, width: int) -> tuple[Tensor, list[int]]:
        """Return which values of a micro-batch are sent, bool [rows, width], and their number in
        each row."""
        mask = self.masks.pop(microbatch, None)
        if mask is None or mask.shape != (len(visit.lengths), width):
            raise FrameError(f"{self._name}: the forward link has no mask for this micro-batch")
        return mask, [self._codec.kept(n) for n in visit.lengths]


def _spread(part: Tensor, mask: Tensor, kept: Sequence[int], y: Tensor) -> None:
    """Write the values ``part`` [rows, most kept] to the positions of ``mask`` in ``y`` [rows,
    n]."""
    y[mask.to(y.device)] = part[within(kept, part.shape[1], y.device)]


class _MaskSender(MaskEnd, Sender):
    def encode(
        self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None = None
    ) -> list[Section]:
        if self._dense:
            return [self.as_it_is(x, microbatch, visit, out)]
        coder, values = self._codec.values, to_rows(x)
        mask, kept = self._mask(microbatch, visit, values.shape[1])
        check_finite(x, self._name, visit.valid)
        part, lengths = _gather(values, mask.to(values.device), kept)
        payload = coder.encode(part, len(part), lengths, visit.seeds, out)
        if self.measuring:
            decoded = coder.decode(payload, part.shape, x.dtype, len(part), lengths)
            self.sent = torch.zeros_like(values)
            _spread(decoded, mask, kept, self.sent)
        return [Section(Kind.VALUE, self._name, x.dtype, tuple(x.shape), payload)]


class _MaskReceiver(MaskEnd, Receiver):
    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        rows = len(visit.lengths)
        kind = Kind.DENSE if self._dense else Kind.VALUE
        shape = expect_sections(sections, (kind,), rows, "a masked value")
        (section,) = sections
        coder, name = self._codec.values, self._name
        if self._dense:
            coder, name = RAW, str(RAW)
        if section.codec != name:
            raise FrameError(f"coded as {section.codec!r}, this end expects {name}")
        if self._dense:
            return coder.decode(section.payload, shape, section.dtype, rows, visit.valid)
        y = torch.zeros(shape, dtype=section.dtype, device=section.payload.device).view(rows, -1)
        mask, kept = self._mask(microbatch, visit, y.shape[1])
        most = max(kept, default=0)
        lengths = None if min(kept, default=0) == most else kept
        part = coder.decode(section.payload, (rows, most), section.dtype, rows, lengths)
        _spread(part, mask, kept, y)
        return y.view(shape)


def _gather(x: Tensor, mask: Tensor, kept: Sequence[int]) -> tuple[Tensor, list[int] | None]:
    """Return the values of ``x`` at ``mask`` as [rows, most kept], and lengths if they differ."""
    most = max(kept, default=0)
    part = x.new_zeros((len(kept), most))
    part[within(kept, most, x.device)] = x[mask]
    return part, None if min(kept, default=0) == most else list(kept)
