"""The common part of both ends of AQ-SGD: the references, and how each row of a step is sent."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.codecs.base import Energies, RowQuantizer
from thinwire.codecs.reference_format import REFERENCE_FORMATS
from thinwire.codecs.stored_rows import StoredRows
from thinwire.frame import Kind
from thinwire.native.delta_reference import StorageFormat
from thinwire.schemes.aq_sgd.config import CHANGES, KIND_OF, KINDS, AQSGDConfig
from thinwire.schemes.aq_sgd.prepared import FAST_MESSAGES, FastFormat
from thinwire.schemes.aq_sgd.spares import Spares
from thinwire.schemes.base import RAW, End, FastMessage, Visit, limit_cache
from thinwire.schemes.rows import get_keys, keys_at, lengths_at
from thinwire.store.references import ReferenceStore

_DENSE = (Kind.VALUE, Kind.DENSE)


@dataclasses.dataclass
class CodedRows:
    """The contents of a section, and what it changes at an end once the whole tensor is coded.

    Attributes:
        references: The new references of the rows, in their storage format.
        decoded: Their values as the receiver has them, float32 [rows, n], if these are at hand.
        may_skip_rows: Whether the reference alone is enough for a row with a negligible change.
        on_commit: Is called when the references have been replaced.
    """

    kind: Kind
    rows: list[int]
    payload: Tensor
    references: Sequence[Tensor] | None = None
    decoded: Tensor | None = None
    energies: Energies = dataclasses.field(default_factory=list)
    is_predicted: bool = False
    may_skip_rows: bool = True
    on_commit: Callable[[], None] | None = None


class AQSGDEnd(End):
    """Holds the references, which are the paper's m, and the kind of each row of the step.

    New references are written beside the old ones, and replace them when the whole tensor is coded,
    so that an error changes nothing. The replaced tensors are reused for the next message.
    """

    def __init__(self, config: AQSGDConfig) -> None:
        self.config = config
        self.ref_format = REFERENCE_FORMATS[config.ref or "fp32"]
        self.store = None if config.ref is None else ReferenceStore(self.ref_format)
        self._kinds: list[list[Kind]] = []  # by micro-batch
        self.spares = Spares(self.ref_format)
        self._visits: tuple[Visit, ...] = ()
        self._fast_formats: dict[tuple[Any, ...], FastFormat | None] = {}
        self._repaired: set[int] = set()
        self.is_dense = False  # whether this step is sent uncompressed
        self.measuring = False
        self._codec_names = {kind: str(config.get_codec(kind)) for kind in KINDS}

    def get_codec(self, kind: Kind) -> Codec:
        """Return the codec for sections of ``kind`` in this step."""
        return RAW if self.is_dense and kind in _DENSE else self.config.get_codec(kind)

    def get_codec_name(self, kind: Kind) -> str:
        """Return the name of ``get_codec``."""
        return str(RAW) if self.is_dense and kind in _DENSE else self._codec_names[kind]

    @property
    def references(self) -> ReferenceStore:
        """The stored references, for schemes that have any."""
        assert self.store is not None
        return self.store

    def get_keys(self, visit: Visit) -> tuple[int, ...]:
        """Return the keys of a visit's rows, or their indices if nothing is stored."""
        return get_keys(visit) if self.store is not None else tuple(range(len(visit.lengths)))

    # Which samples were seen before.

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        if self.store is None:
            self._kinds = [[Kind.DENSE if dense else Kind.VALUE] * len(v.lengths) for v in visits]
        else:
            self._plan_visits(self.store, visits, dense)
        self.is_dense = dense
        self._visits = tuple(visits)
        limit_cache(self.spares.by_length)
        limit_cache(self._fast_formats)

    def _plan_visits(self, store: ReferenceStore, visits: Sequence[Visit], dense: bool) -> None:
        microbatches = [(get_keys(v), v.lengths) for v in visits]
        plan = store.plan(microbatches)
        store.begin(microbatches, plan)
        self._kinds = [[KIND_OF[mode] for mode in modes] for modes in plan.visits]
        if self.config.second != self.config.change:
            self._mark_second_visits(visits)
        if self._repaired:
            self._mark_repairs(visits)
        if dense:
            self._kinds = [[k if k == Kind.VALUE else Kind.DENSE for k in ks] for ks in self._kinds]

    def _mark_second_visits(self, visits: Sequence[Visit]) -> None:
        for kinds, visit in zip(self._kinds, visits, strict=True):
            for row, version in enumerate(self.references.versions(get_keys(visit))):
                if kinds[row] == Kind.CHANGE and version == 1:
                    kinds[row] = Kind.SECOND

    def _mark_repairs(self, visits: Sequence[Visit]) -> None:
        for kinds, visit in zip(self._kinds, visits, strict=True):
            for row, key in enumerate(get_keys(visit)):
                if kinds[row] == Kind.FIRST and key in self._repaired:
                    kinds[row] = Kind.REPAIR
                    self._repaired.discard(key)

    def get_kinds(self, microbatch: int, visit: Visit) -> list[Kind]:
        """Return the kind of each row: as planned, unless its length has changed.

        A sender may still turn changes into RESEED or SAME.
        """
        kinds = list(self._kinds[microbatch])
        if visit is self._visits[microbatch]:
            return kinds
        lengths_of = self.references.lengths if self.store is not None else {}
        for row, (key, n) in enumerate(zip(self.get_keys(visit), visit.lengths, strict=True)):
            if kinds[row] in CHANGES and lengths_of.get(key) != n:
                kinds[row] = Kind.FIRST
        return kinds

    def remembers(self, microbatch: int) -> bool:
        kinds = self._kinds[microbatch]
        return bool(kinds) and all(kind in CHANGES for kind in kinds)

    def repair(self, keys: Sequence[int]) -> None:
        self.references.drop(keys)
        self._repaired.update(keys)

    def inherit_state(self, other: End) -> None:
        assert isinstance(other, AQSGDEnd)
        self.store = other.store
        self._repaired = other._repaired  # noqa: SLF001

    # Reading and replacing references.

    def read_references(self, rows: Sequence[int], visit: Visit, width: int) -> Tensor:
        """Return a copy of the references of some rows, float32 [rows, width]."""
        stored = self.references.rows(keys_at(get_keys(visit), rows))
        return self.ref_format.read(stored, lengths_at(visit, rows), width)

    def get_stored_rows(self, rows: Sequence[int], visit: Visit) -> StoredRows:
        """Return the references of some rows, with a tensor like each for its new value."""
        before = self.references.rows(keys_at(get_keys(visit), rows))
        after = []
        for row in before:
            spare = self.spares.by_length.get(row.numel())
            after.append(spare.pop() if spare else torch.empty_like(row))
        return StoredRows(before, after, self.ref_format)

    def to_references(
        self, kind: Kind, m: Tensor, q: RowQuantizer, payload: Tensor | None
    ) -> list[Tensor] | None:
        """Return ``m`` float32 [rows, n] in the storage format, if ``kind`` leaves references.

        ``payload``, if given, decodes to ``m``, and is used directly if it has that format.
        """
        if kind == Kind.VALUE or self.store is None:
            return None
        if payload is not None and self.ref_format.matches_codec(q.codec):
            return self.ref_format.split(payload, q.lengths or [m.shape[1]] * len(m))
        return self.ref_format.keep(m, q.lengths)

    def commit(self, groups: Sequence[CodedRows], visit: Visit) -> None:
        """Store the references that the sections of a tensor leave."""
        for group in groups:
            keys = keys_at(self.get_keys(visit), group.rows)
            if group.kind == Kind.SAME:
                self.references.touch(keys)
            elif group.references is not None:
                lengths = [visit.lengths[row] for row in group.rows]
                self.spares.store_references(self.references, keys, group.references, lengths)
            if group.on_commit is not None:
                group.on_commit()

    # Prepared messages.

    def prepare_fast_path(
        self, microbatch: int, visit: Visit, shape: tuple[int, ...], dtype: torch.dtype
    ) -> FastMessage | None:
        kind = self.get_common_kind(microbatch, visit)
        if kind not in FAST_MESSAGES:
            return None
        key = (kind, shape, dtype)
        if key not in self._fast_formats:
            self._fast_formats[key] = FastFormat.of(self.get_codec(kind), self.ref_format, *key)
        fast_format = self._fast_formats[key]
        if fast_format is None:
            return None
        return FAST_MESSAGES[kind](fast_format, self.references, self.spares, get_keys(visit))

    def get_common_kind(self, microbatch: int, visit: Visit) -> Kind | None:
        """Return the kind of all rows of a micro-batch, if it is fit for the fast path."""
        kinds = self._kinds[microbatch]
        if visit.padded or self.measuring or not kinds or kinds.count(kinds[0]) < len(kinds):
            return None
        return kinds[0]

    # What the backward link and checkpoints see.

    def transmitted(self, microbatch: int, width: int) -> Tensor | None:
        rows = self._get_sent_references(microbatch)
        if rows is None:
            return None
        return self.ref_format.read(rows, self._visits[microbatch].valid, width)

    def transmitted_rows(
        self, microbatch: int, width: int
    ) -> tuple[Sequence[Tensor], StorageFormat] | None:
        storage = self.ref_format.storage
        rows = None if storage == torch.bfloat16 else self._get_sent_references(microbatch)
        if rows is None or any(row.numel() != self.ref_format.numel(width) for row in rows):
            return super().transmitted_rows(microbatch, width)
        return rows, storage

    def _get_sent_references(self, microbatch: int) -> list[Tensor] | None:
        """Return the references of a micro-batch of this step; None unless all rows have one."""
        if self.store is None or Kind.VALUE in self._kinds[microbatch]:
            return None
        visit = self._visits[microbatch]
        keys = get_keys(visit)
        if [self.store.lengths.get(key) for key in keys] != list(visit.lengths):
            return None
        return self.store.rows(keys)

    def digest(self) -> int:
        return 0 if self.store is None else self.store.digest()

    def state_dict(self) -> dict[str, Any]:
        return {} if self.store is None else self.store.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.store is not None:
            self.store.load_state_dict(state)
