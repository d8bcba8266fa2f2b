"""The sending end of AQ-SGD, which applies ``algorithm.send`` to the rows of a micro-batch.

Each row is a sample. Rows of one kind, such as first visits or changes, become one section.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.codecs.base import Codec, RowQuantizer, unfit_value
from thinwire.frame import Kind, Section
from thinwire.schemes.aq_sgd import algorithm
from thinwire.schemes.aq_sgd.changes import send_changes
from thinwire.schemes.aq_sgd.config import CHANGES, is_measured, negligible_share
from thinwire.schemes.aq_sgd.end import AQSGDEnd, CodedRows
from thinwire.schemes.base import Sender, Visit
from thinwire.schemes.rows import (
    PayloadWriter,
    hash_keys,
    keys_at,
    lengths_at,
    rows_at,
    seeds_at,
    to_rows,
    zero_padding,
)
from thinwire.utils.errors import NonFiniteError


@dataclasses.dataclass
class Message:
    """A micro-batch's tensor, and the output space for its payloads."""

    shape: tuple[int, ...]
    values: Tensor  # [rows, n]
    microbatch: int
    visit: Visit
    writer: PayloadWriter

    def describe_unfit(self, codec: Codec) -> NonFiniteError:
        """Return the error that names a value of the tensor which ``codec`` can't encode."""
        x = self.values.reshape(self.shape)
        return unfit_value(x, codec, self.visit.valid, len(self.values))

    def append_side_section(self, kind: Kind, payload: Tensor) -> Section:
        """Return a section that belongs to no row, with its payload behind the others."""
        payload = self.writer.append(payload)
        return Section(kind, "", self.values.dtype, self.shape, payload, rows=[])


class AQSGDSender(AQSGDEnd, Sender):
    """The paper's machine a."""

    def encode(
        self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None = None
    ) -> list[Section]:
        message = Message(tuple(x.shape), to_rows(x), microbatch, visit, PayloadWriter(out))
        return self.encode_message(message)

    def encode_message(self, message: Message) -> list[Section]:
        """Encode all rows, and only then replace their references."""
        visit = message.visit
        kinds = self.get_kinds(message.microbatch, visit)
        groups: list[CodedRows] = []
        try:
            for kind in sorted(set(kinds)):
                rows = [row for row, row_kind in enumerate(kinds) if row_kind == kind]
                groups += self._encode_kind(kind, rows, message)
        except NonFiniteError:
            raise message.describe_unfit(self.get_codec(kind)) from None
        sections = [self.make_section(group, message) for group in groups]
        if self.measuring:
            self.sent = self._decode_as_receiver(groups, message)
        self.commit(groups, visit)
        return sections

    def encode_rows(self, kind: Kind, rows: list[int], message: Message) -> CodedRows:
        """Encode some rows as ``kind``, without changing any state."""
        x = rows_at(message.values, rows)
        q = self.make_quantizer(kind, rows, message)
        if kind in CHANGES:  # These samples were seen before.
            stored = self.get_stored_rows(rows, message.visit)
            payload, energies = send_changes(x, stored, q)
            return CodedRows(kind, rows, payload, stored.after, energies=energies)
        if kind == Kind.VALUE:  # These leave no reference.
            return CodedRows(kind, rows, q.encode(x))
        # References are float32 at first, and some codecs' bytes depend on the dtype.
        payload, m = algorithm.send(x.to(torch.float32), None, q)
        references = self.to_references(kind, m, q, payload)
        return CodedRows(kind, rows, payload, references, m)

    def make_quantizer(self, kind: Kind, rows: list[int], message: Message) -> RowQuantizer:
        """Return the Q for some rows, which writes to the start of the free space."""
        codec = self.get_codec(kind).for_shape(message.shape)
        shape = len(rows), message.values.shape[1]
        lengths = lengths_at(message.visit, rows)
        seeds = seeds_at(message.visit, rows)
        return RowQuantizer(codec, shape, lengths, seeds, message.writer.free)

    def _encode_kind(self, kind: Kind, rows: list[int], message: Message) -> list[CodedRows]:
        """Encode ``rows`` as one section, or several if some changes are too large or zero."""
        coded = self.encode_rows(kind, rows, message)
        too_large = []
        unchanged = []
        if kind in CHANGES:
            negligible = negligible_share(message.values.dtype)
            for row, (change, value) in zip(rows, coded.energies, strict=True):
                if not is_measured(value):
                    change, value = self._measure_in_float64(row, message)
                if change > value and self.config.resends_values:
                    too_large.append(row)
                elif change <= negligible * value and coded.may_skip_rows:
                    unchanged.append(row)
        if not too_large and not unchanged:
            message.writer.advance_past(coded.payload)
            return [coded]
        others = sorted(set(rows).difference(too_large, unchanged))
        groups = self._encode_kind(kind, others, message) if others else []
        if too_large:
            groups += self._encode_kind(Kind.RESEED, too_large, message)
        if unchanged:
            groups.append(CodedRows(Kind.SAME, unchanged, coded.payload[:0]))
        return groups

    def _measure_in_float64(self, row: int, message: Message) -> tuple[float, float]:
        """Return the sums of squares of a row's change, and of its value."""
        values = zero_padding(message.values[row, None], lengths_at(message.visit, [row]))
        a = values.cpu().double()
        m = self.read_references([row], message.visit, a.shape[1]).cpu()
        return float((a - m).square().sum()), float(a.square().sum())

    def make_section(self, coded: CodedRows, message: Message) -> Section:
        """Return the section of some rows, with the versions of their present references."""
        keys = keys_at(self.get_keys(message.visit), coded.rows)
        is_stateful = self.store is not None and coded.kind != Kind.VALUE
        return Section(
            coded.kind,
            self.get_codec_name(coded.kind),
            message.values.dtype,
            message.shape,
            coded.payload,
            rows=None if len(keys) == message.shape[0] else coded.rows,
            versions=self.references.versions(keys) if is_stateful else None,
            keys=hash_keys(message.visit, keys) if is_stateful else 0,
            predicted=coded.is_predicted,
        )

    def _decode_as_receiver(self, groups: Sequence[CodedRows], message: Message) -> Tensor:
        """Return the values as the receiver will decode them, before any reference changes."""
        values = message.values
        sent = torch.empty(values.shape, dtype=torch.float32, device=values.device)
        for group in groups:
            codec = self.get_codec(group.kind)
            shape = len(group.rows), values.shape[1]
            lengths = lengths_at(message.visit, group.rows)
            if group.decoded is not None:
                y = group.decoded
            elif group.kind in CHANGES or group.kind == Kind.SAME:
                y = self.read_references(group.rows, message.visit, shape[1])
                if group.kind != Kind.SAME:
                    y = algorithm.receive(group.payload, y, RowQuantizer(codec, shape, lengths))
            else:
                y = codec.decode(group.payload, shape, values.dtype, shape[0], lengths)
            sent[group.rows] = y.to(torch.float32)
        return sent
