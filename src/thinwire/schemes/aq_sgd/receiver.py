"""The receiving end of AQ-SGD, which applies ``algorithm.receive`` to each section of a tensor."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from thinwire.codecs.base import RowQuantizer, saturated
from thinwire.frame import Kind, Section
from thinwire.schemes.aq_sgd import algorithm
from thinwire.schemes.aq_sgd.changes import receive_changes
from thinwire.schemes.aq_sgd.config import CHANGES, KINDS
from thinwire.schemes.aq_sgd.end import AQSGDEnd, CodedRows
from thinwire.schemes.base import Receiver, Visit, expect_sections
from thinwire.schemes.rows import hash_keys, keys_at, lengths_at
from thinwire.utils.errors import FrameError

#: By the kind of a section, the kinds that the receiver may have planned for its rows. Only an end
#: that has dropped a sample knows that a first visit is a repair; the other may never have had it.
_PLANNED = {kind: (kind,) for kind in KINDS} | {
    Kind.RESEED: CHANGES,
    Kind.SAME: CHANGES,
    Kind.REPAIR: (Kind.FIRST, Kind.REPAIR),
    Kind.FIRST: (Kind.FIRST, Kind.REPAIR),
}


class AQSGDReceiver(AQSGDEnd, Receiver):
    """The paper's machine b."""

    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        result, groups = self.decode_sections(sections, microbatch, visit)
        self.commit(groups, visit)
        return result

    def decode_sections(
        self, sections: list[Section], microbatch: int, visit: Visit
    ) -> tuple[Tensor, list[CodedRows]]:
        """Return the tensor and the new references of its rows, without changing any state."""
        count = len(visit.lengths)
        shape = expect_sections(sections, KINDS, count, "a delta-coded tensor")
        self.check_sections(sections, self.get_kinds(microbatch, visit), visit)
        head = sections[0]
        result = torch.empty(shape, dtype=head.dtype, device=head.payload.device)
        result = result.view(count, result.numel() // max(count, 1))
        groups = []
        for section in sections:
            rows = list(range(count)) if section.rows is None else section.rows
            y = result if section.rows is None else result.new_empty((len(rows), result.shape[1]))
            try:
                groups.append(self.decode_rows(section, rows, microbatch, visit, y))
            except ValueError as error:
                raise FrameError(f"a {section.kind.name} section: {error}") from None
            if section.rows is not None:
                result[rows] = y
        return result.view(shape), groups

    def decode_rows(
        self, section: Section, rows: list[int], microbatch: int, visit: Visit, y: Tensor
    ) -> CodedRows:
        """Decode a section into ``y`` [rows, n]. Raises ValueError if it is invalid."""
        if section.predicted:
            raise ValueError("the other end predicts it, this one does not")
        coded = CodedRows(section.kind, rows, section.payload)
        q = RowQuantizer(self.get_codec(section.kind), y.shape, lengths_at(visit, rows))
        if section.kind in CHANGES:  # These samples were seen before.
            stored = self.get_stored_rows(rows, visit)
            receive_changes(section.payload, stored, q, y)
            coded.references = stored.after
        elif section.kind == Kind.SAME:
            if size := section.payload.numel():
                raise ValueError(f"{size} payload bytes where none are expected")
            y.copy_(saturated(self.read_references(rows, visit, y.shape[1]), y.dtype))
        elif section.kind == Kind.VALUE:  # These leave no reference.
            q.codec.decode(section.payload, y.shape, y.dtype, len(rows), q.lengths, out=y)
        else:
            m = receive_values(section.payload, q, y)
            coded.references = self.to_references(section.kind, m, q, section.payload)
        return coded

    def recall(self, visit: Visit, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        m = self.read_references(range(len(visit.lengths)), visit, math.prod(shape[1:]))
        return saturated(m, dtype).to(dtype).view(shape)

    def check_sections(self, sections: list[Section], planned: list[Kind], visit: Visit) -> None:
        """Refuse sections that were coded relative to another state, before any state changes."""
        keys = self.get_keys(visit)
        for section in sections:
            rows = range(len(keys)) if section.rows is None else section.rows
            section_keys = keys_at(keys, rows)
            allowed = _PLANNED[section.kind]
            if section.codec != self.get_codec_name(section.kind):
                raise FrameError(
                    f"{section.kind.name} coded as {section.codec!r}; "
                    f"this end uses {self.config.name}"
                )
            if section.kind == Kind.VALUE:
                continue
            if self.store is None:
                if any(planned[r] != section.kind for r in rows):
                    raise FrameError(f"{section.kind.name} where a value is expected")
                continue
            if section.keys != hash_keys(visit, section_keys):
                raise FrameError("the two ends hold different sample ids for this micro-batch")
            versions = self.references.versions(section_keys)
            if section.versions != versions or any(planned[r] not in allowed for r in rows):
                sent = section.versions or [-1] * len(section_keys)
                index = next((index for index, v in enumerate(sent) if v != versions[index]), 0)
                raise FrameError(
                    f"sample {section_keys[index]}: sent as {section.kind.name} against version "
                    f"{sent[index]} of its reference, this end holds version {versions[index]}"
                )


def receive_values(payload: Tensor, q: RowQuantizer, y: Tensor) -> Tensor:
    """Decode rows that were not seen before into ``y``, and return them in float32."""
    m = algorithm.receive(payload, None, q)
    if not bool(torch.isfinite(m).all()):
        raise ValueError(f"codec {q.codec}: the payload holds values that are not finite")
    y.copy_(saturated(m, y.dtype))
    return m
