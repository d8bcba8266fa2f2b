"""``ef(codec)``, ``efmixed(topk:…)``: error feedback, which adds a row's coding error to its next
value.

Seide et al. 2014, "1-Bit Stochastic Gradient Descent". The sender holds a residual e for each row,
initially zero; y <- decode(codec.encode(x + e)); e <- x + e - y. The receiver computes on y, and
has no state. ``efmixed`` (Rudakov et al. 2024) splits the share of ``topk`` between x and e, so
that an old e does not displace x: y <- top(x) + top(e).

Rows are identified by sample, so that e comes from the same sample's last visit. With ``key=slot``,
the paper's variant, it comes from the last row in the same slot of the batch.

Residuals are updated once a step, if all ranks complete it. A sample's second occurrence in a step,
a sample for which there is no room, and evaluation have no error feedback.
"""

from __future__ import annotations

import dataclasses
import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.codecs.base import check_finite, saturated
from thinwire.codecs.reference_format import REFERENCE_FORMATS
from thinwire.codecs.topk import TopK
from thinwire.frame import Kind, Section
from thinwire.schemes.base import (
    Keyed,
    Receiver,
    Scheme,
    Sender,
    Visit,
    check_standalone,
    expect_sections,
)
from thinwire.schemes.rows import PayloadWriter, get_keys, lengths_at, rows_at, seeds_at, to_rows
from thinwire.schemes.value import Value, ValueReceiver
from thinwire.store.plan import Visit as Mode
from thinwire.store.references import ReferenceStore
from thinwire.utils.errors import FrameError, SpecError
from thinwire.utils.spec import register


@dataclasses.dataclass(frozen=True)
class Feedback(Scheme):
    """Base of ``ef`` and ``efmixed``; ``residual``: the storage format of residuals."""

    codec: Codec
    key: Literal["sample", "slot"] = "sample"
    residual: Literal["fp32", "bf16", "int8", "int4"] = "fp32"

    def __post_init__(self) -> None:
        check_standalone("error feedback", self.codec)

    @property
    def keyed(self) -> Keyed:
        return Keyed(self.key, shared=False, kept=self.residual)

    @property
    def sparse(self) -> bool:
        return self.codec.sparse

    @property
    def stochastic(self) -> bool:
        return self.codec.stochastic

    def stateless(self) -> Scheme:
        return Value(self.codec)


@register("scheme", "ef")
@dataclasses.dataclass(frozen=True)
class ErrorFeedback(Feedback):
    """Codes the sum of value and residual."""

    @property
    def support(self) -> TopK | None:
        return self.codec if isinstance(self.codec, TopK) else None

    def codec_at(self, visit: int) -> Codec:
        return self.codec

    def for_gradients(self) -> tuple[Codec, str]:
        if self.key != "sample":
            raise SpecError(f"{self}: gradients have no samples and no slots; leave key out")
        return self.codec, self.residual

    def sender(self) -> Sender:
        return _Sender(self)

    def receiver(self) -> Receiver:
        return ValueReceiver(self.codec)

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return self.codec.most_row_nbytes(n, dtype)


@register("scheme", "efmixed")
@dataclasses.dataclass(frozen=True)
class MixedFeedback(Feedback):
    """Codes value and residual separately, each with half the share."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.codec, TopK):
            raise SpecError(f"efmixed halves the share of topk, and {self.codec} has none")

    @property
    def half(self) -> Codec:
        """The codec for a value that has a residual, and for that residual."""
        assert isinstance(self.codec, TopK)
        return self.codec.halved()

    def sender(self) -> Sender:
        return _MixedSender(self)

    def receiver(self) -> Receiver:
        return _MixedReceiver(self)

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return max(self.codec.most_row_nbytes(n, dtype), 2 * self.half.most_row_nbytes(n, dtype))


class _FeedbackSender(Sender):
    """Holds the residuals, and the new ones of the current step."""

    store: ReferenceStore

    def __init__(self, scheme: Feedback) -> None:
        self._codec, self._ref_format = scheme.codec, REFERENCE_FORMATS[scheme.residual]
        self.store = ReferenceStore(self._ref_format)
        self._kept: list[list[bool]] = []  # rows whose residual is kept, by micro-batch
        self._dense = False
        self._next: dict[int, tuple[Tensor, int]] = {}
        self._dropped: list[int] = []

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        self._next, self._dropped = {}, []
        microbatches = [(get_keys(visit), visit.lengths) for visit in visits]
        plan = self.store.plan(microbatches)
        self.store.begin(microbatches, plan)
        self._kept = [[m in (Mode.FIRST, Mode.AGAIN) for m in modes] for modes in plan.visits]
        self._dense = dense

    def encode(
        self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None = None
    ) -> list[Section]:
        keys = get_keys(visit)
        kept = [row for row, is_kept in enumerate(self._kept[microbatch]) if is_kept]
        if self._dense:
            section = self.as_it_is(x, microbatch, visit, out)
            self._dropped += [keys[row] for row in kept]
            return [section]
        check_finite(x, self._codec, visit.valid)
        values = to_rows(x)
        stored_lengths = self.store.lengths
        revisited = [row for row in kept if stored_lengths.get(keys[row]) == visit.lengths[row]]
        residual = torch.zeros(values.shape, device=values.device)
        if revisited:
            before = self.store.rows([keys[row] for row in revisited])
            residual[revisited] = self._ref_format.read(
                before, lengths_at(visit, revisited), values.shape[1]
            ).to(values.device)
        writer = PayloadWriter(out)
        sections, sent = self._code(values, residual, revisited, microbatch, visit, writer)
        for section in sections:
            section.shape = tuple(x.shape)
        self.sent = sent if self.measuring else None
        residuals = self._ref_format.keep(residual.add_(values).sub_(sent), visit.valid)
        self._next |= {keys[row]: (residuals[row], visit.lengths[row]) for row in kept}
        return sections

    @abstractmethod
    def _code(
        self,
        values: Tensor,
        residual: Tensor,
        later: Sequence[int],
        microbatch: int,
        visit: Visit,
        writer: PayloadWriter,
    ) -> tuple[list[Section], Tensor]:
        """Return sections without their shape, and the values that the receiver will decode.

        ``values`` [rows, n]; ``residual`` the same in float32, zero except in the rows ``later``.
        """

    def end_step(self) -> None:
        self.store.drop(self._dropped)
        keys = list(self._next)
        self.store.put(keys, [self._next[k][0] for k in keys], [self._next[k][1] for k in keys])
        self._next, self._dropped = {}, []

    def state_dict(self) -> dict[str, Any]:
        return self.store.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.store.load_state_dict(state)


def _encode(
    coder: Codec, x: Tensor, visit: Visit, rows: Sequence[int], writer: PayloadWriter
) -> tuple[Tensor, Tensor]:
    """Encode ``rows`` of ``x`` [all rows, n]; return the payload and its decoded values."""
    part, lengths = rows_at(x, rows), lengths_at(visit, rows)
    payload = coder.encode(part, len(rows), lengths, seeds_at(visit, rows), writer.free)
    writer.advance_past(payload)
    return payload, coder.decode(payload, part.shape, x.dtype, len(rows), lengths)


class _Sender(_FeedbackSender):
    def _code(
        self,
        values: Tensor,
        residual: Tensor,
        later: Sequence[int],
        microbatch: int,
        visit: Visit,
        writer: PayloadWriter,
    ) -> tuple[list[Section], Tensor]:
        total = saturated(values.to(torch.float32) + residual, values.dtype).to(values.dtype)
        payload, sent = _encode(self._codec, total, visit, range(len(values)), writer)
        section = Section(Kind.VALUE, str(self._codec), values.dtype, tuple(values.shape), payload)
        self.note_support(self._codec, section, microbatch, visit)
        return [section], sent


class _MixedSender(_FeedbackSender):
    def __init__(self, scheme: MixedFeedback) -> None:
        super().__init__(scheme)
        self._half = scheme.half

    def _code(
        self,
        values: Tensor,
        residual: Tensor,
        later: Sequence[int],
        microbatch: int,
        visit: Visit,
        writer: PayloadWriter,
    ) -> tuple[list[Section], Tensor]:
        sent = torch.empty_like(values)
        revisited = set(later)
        first = [row for row in range(len(values)) if row not in revisited]
        sections = []
        if first:
            payload, sent[first] = _encode(self._codec, values, visit, first, writer)
            sections.append(self._section(Kind.VALUE, self._codec, values, first, payload))
        if later:
            payload, value_part = _encode(self._half, values, visit, later, writer)
            sections.append(self._section(Kind.VALUE, self._half, values, later, payload))
            rest = saturated(residual, values.dtype).to(values.dtype)
            payload, residual_part = _encode(self._half, rest, visit, later, writer)
            sections.append(self._section(Kind.RESIDUAL, self._half, values, later, payload))
            sent[list(later)] = _together(value_part, residual_part)
        return sections, sent

    def _section(
        self, kind: Kind, coder: Codec, values: Tensor, rows: Sequence[int], payload: Tensor
    ) -> Section:
        where = None if len(rows) == len(values) else list(rows)
        return Section(kind, str(coder), values.dtype, payload=payload, rows=where)


def _together(one: Tensor, other: Tensor) -> Tensor:
    """Return the sum that both ends compute, in the inputs' dtype."""
    return saturated(one.to(torch.float32) + other.to(torch.float32), one.dtype).to(one.dtype)


class _MixedReceiver(Receiver):
    def __init__(self, scheme: MixedFeedback) -> None:
        self._whole, self._half = scheme.codec, scheme.half
        self._dense = ValueReceiver(scheme.codec)

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        self._dense.begin_step(visits, dense)

    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        if self._dense.dense:
            return self._dense.decode(sections, microbatch, visit)
        count = len(visit.lengths)
        values = [s for s in sections if s.kind == Kind.VALUE]
        shape = expect_sections(values, (Kind.VALUE,), count, "a value")
        with_residual = [s for s in values if s.codec == str(self._half)]
        residuals = [s for s in sections if s.kind != Kind.VALUE]
        if (
            len(with_residual) > 1
            or len(values) - len(with_residual) > 1
            or len(residuals) != len(with_residual)
        ):
            raise FrameError("a residual without a value, or a value without its residual")
        head = values[0]
        y = torch.empty((count, math.prod(shape[1:])), dtype=head.dtype, device=head.payload.device)
        for section in values:
            coder = self._half if section in with_residual else self._whole
            rows, part = self._decode(section, coder, head, visit)
            if section in with_residual:
                (residual,) = residuals
                where, lost = self._decode(residual, self._half, head, visit)
                if where != rows or residual.kind != Kind.RESIDUAL:
                    raise FrameError("a residual has other rows than its value")
                part = _together(part, lost)
            y[rows] = part
        return y.view(shape)

    def _decode(
        self, section: Section, coder: Codec, head: Section, visit: Visit
    ) -> tuple[list[int], Tensor]:
        """Return the rows of a section, and their values."""
        rows = list(range(len(visit.lengths))) if section.rows is None else section.rows
        fits = section.codec == str(coder) and section.dtype == head.dtype
        if not fits or section.shape != head.shape:
            raise FrameError(f"coded as {section.codec!r}, this end expects {coder}")
        shape = len(rows), math.prod(section.shape[1:])
        lengths = lengths_at(visit, rows)
        return rows, coder.decode(section.payload, shape, head.dtype, len(rows), lengths)
