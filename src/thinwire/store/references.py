"""The references of one end of a link: by key, each with its number of visits."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import Tensor

from thinwire.codecs.reference_format import REFERENCE_FORMATS, ReferenceFormat
from thinwire.store.plan import EvictionPolicy, Microbatches, StepVisits, plan_step
from thinwire.store.reference import Reference
from thinwire.store.slots import slot_size
from thinwire.store.tier import Tier

#: Digests are compared in this many parts; if one differs, only its keys are sent again.
DIGEST_BUCKETS = 64
#: The RAM that the objects of a reference take beside its values, in bytes, as measured.
ROW_OVERHEAD = 768
_MASK = (1 << 64) - 1


class ReferenceStore:
    """Maps keys (int64) to references with their versions.

    ``ref_format``: the storage format of references. Both ends of a link have the same capacity,
    and hence the same keys; each end decides by itself which rows are on disk.
    """

    def __init__(self, ref_format: ReferenceFormat = REFERENCE_FORMATS["fp32"]) -> None:
        self.ref_format = ref_format
        self.eviction: EvictionPolicy | None = None
        #: The bytes that each reference counts beyond its slot. Set it while the store is empty.
        self.row_overhead = 0
        self.tier: Tier | None = None
        self._held: dict[int, Reference] = {}
        self._lengths: dict[int, int] = {}
        self._bytes = 0
        self._used: list[Reference] = []  # in the last step

    def set_capacity(self, capacity: int) -> None:
        """Limit references to ``capacity`` bytes; call it before the first step.

        Each counts as much as its slot on disk would, wherever it is stored: both ends must count
        alike.
        """
        self.eviction = EvictionPolicy(capacity, self._slot_nbytes)

    def _slot_nbytes(self, values: int) -> int:
        return slot_size(self.ref_format.nbytes(values)) + self.row_overhead

    # Access.

    def __len__(self) -> int:
        return len(self._held)

    @property
    def lengths(self) -> Mapping[int, int]:
        """The number of values in each key's reference."""
        return self._lengths

    @property
    def nbytes(self) -> int:
        """The bytes of all references, in RAM and on disk."""
        return self._bytes

    def versions(self, keys: Sequence[int]) -> list[int]:
        """Return the number of visits of each key; 0 if there was none."""
        return [reference.version if (reference := self._held.get(key)) else 0 for key in keys]

    def held(self, keys: Sequence[int]) -> list[Reference]:
        """Return the ``Reference`` objects of ``keys``, which are valid until the key is
        dropped."""
        return [self._held[key] for key in keys]

    def rows(self, keys: Sequence[int]) -> list[Tensor]:
        """Return the references of ``keys`` in their storage format, without a copy: read-only."""
        rows = []
        for key in keys:
            row = self._held[key].row
            assert row is not None, "the step did not announce this key"
            rows.append(row)
        return rows

    def read(self, keys: Sequence[int]) -> Tensor:
        """Return the references of ``keys``, of equal length, as [keys, n] float32."""
        return self.ref_format.read(self.rows(keys), None, self._lengths[keys[0]])

    # Steps, equal at both ends.

    def acquire(self, keys: Iterable[int], following: Iterable[int] = ()) -> None:
        """Load the references of ``keys`` for this step into RAM, and write back those of the last
        step.

        ``following``: the keys of the next step. Drops references that are lost.
        """
        if self.tier is None:
            return
        stored = self._list_stored(keys)
        needed = {reference.key for reference in stored}.union(following)
        self.tier.offload(self._used, needed)
        self.drop([reference.key for reference in self.tier.load(stored)])

    def fetch(self, keys: Iterable[int]) -> None:
        """Start reading the references of ``keys`` for the next step."""
        if self.tier is not None:
            self.tier.fetch(self._list_stored(keys))

    def _list_stored(self, keys: Iterable[int]) -> list[Reference]:
        """Return the stored references among ``keys``."""
        return [self._held[key] for key in keys if key in self._held]

    def wait_for_reads(self) -> None:
        """Wait for pending reads, and drop references that are lost."""
        if self.tier is not None:
            self.drop([reference.key for reference in self.tier.collect_reads(wait=True)])

    def keys_digest(self, keys: Sequence[int]) -> int:
        """Return a hash of the versions and numbers of values of ``keys``, in order."""
        references = [self._held.get(key, _NOTHING) for key in keys]
        numbers = [n for reference in references for n in (reference.version, reference.length)]
        return xxhash.xxh3_64_intdigest(struct.pack(f"<{len(numbers)}q", *numbers))

    def plan(self, microbatches: Microbatches) -> StepVisits:
        """Return the step's visits; equal at both ends."""
        return plan_step(self._lengths, microbatches, self.eviction)

    def begin(self, microbatches: Microbatches, plan: StepVisits) -> None:
        """Start the planned step, and drop the references that it evicts."""
        self.drop(plan.evicted)
        if self.eviction is not None:
            self.eviction.advance(microbatches, plan)
        if self.tier is not None:
            self._used = self._list_stored({key for keys, _ in microbatches for key in keys})

    def put(
        self, keys: Sequence[int], rows: Sequence[Tensor], values: Sequence[int]
    ) -> list[Tensor]:
        """Store ``rows``, which belong to the store from now on, as the references of ``keys``.

        ``values``: the number of values in each. Versions advance. Returns the replaced tensors,
        which the caller may reuse.
        """
        displaced = []
        for key, row, n in zip(keys, rows, values, strict=True):
            reference = self._held.get(key)
            if reference is not None and reference.length == n:
                old = reference.row
                if reference.renew(row) and old is not None:
                    displaced.append(old)
            else:
                self._replace(
                    reference,
                    Reference(key, row, n, 1 if reference is None else reference.version + 1),
                )
        return displaced

    def touch(self, keys: Sequence[int]) -> None:
        """Advance the versions of ``keys``, whose references were confirmed."""
        for key in keys:
            self._held[key].version += 1

    def drop(self, keys: Iterable[int]) -> None:
        """Forget ``keys``: their next visit is a first one."""
        for key in keys:
            reference = self._held.pop(key, None)
            if reference is None:
                continue
            self._lengths.pop(key)
            self._free(reference)
            if self.eviction is not None:
                self.eviction.forget(key)

    def _free(self, reference: Reference) -> None:
        """Free the capacity, memory and slot of a reference that leaves the store."""
        self._bytes -= self.ref_format.nbytes(reference.length)
        if self.eviction is not None:
            self.eviction.used -= self._slot_nbytes(reference.length)
        if self.tier is not None:
            self.tier.forget(reference)

    def _replace(self, old: Reference | None, new: Reference) -> None:
        """Store ``new`` in place of ``old``, which has another length."""
        if old is not None:
            self._free(old)
        self._held[new.key] = new
        self._lengths[new.key] = new.length
        self._bytes += self.ref_format.nbytes(new.length)
        if self.eviction is not None:
            self.eviction.used += self._slot_nbytes(new.length)
        if self.tier is not None:
            self._used.append(new)

    # Digests and checkpoints.

    def digest(self) -> int:
        """Return a 64-bit hash of all keys, versions and references, equal at both ends of a
        link."""
        return sum(self.digests()) & _MASK

    def digests(self) -> list[int]:
        """Return ``digest`` as a sum over buckets; key k belongs to bucket k % DIGEST_BUCKETS."""
        parts = [0] * DIGEST_BUCKETS
        for key, reference in self._held.items():
            entry = _PACK(key, reference.version, reference.length, reference.content_hash)
            parts[key % DIGEST_BUCKETS] += xxhash.xxh3_64_intdigest(entry)
        return [part & _MASK for part in parts]

    @property
    def references(self) -> list[Reference]:
        """All stored references."""
        return list(self._held.values())

    @property
    def clock(self) -> list[int]:
        """The current time of ``eviction``, and the longest interval between two visits."""
        return [0, 0] if self.eviction is None else [self.eviction.now, self.eviction.longest]

    def clear(self) -> None:
        """Forget all keys."""
        self.drop(list(self._held))
        if self.eviction is not None:
            self.set_capacity(self.eviction.capacity)

    def table(self, references: Sequence[Reference]) -> dict[str, Tensor]:
        """Return everything but the rows as int64 columns, one value for each reference, and
        ``clock``."""
        last = {} if self.eviction is None else self.eviction.last
        columns = {
            "keys": [h.key for h in references],
            "versions": [h.version for h in references],
            "values": [h.length for h in references],
            "last": [last.get(h.key, 0) for h in references],
        }
        columns["clock"] = self.clock
        return {name: torch.tensor(column, dtype=torch.int64) for name, column in columns.items()}

    def state_dict(self) -> dict[str, Any]:
        """Return plain tensors: the ``table`` of all references, and their rows end to end
        (uint8)."""
        references = self.references
        if self.tier is not None:
            self.tier.load(references)
        rows = [
            reference.row.cpu().view(torch.uint8)  # joined on a device, they would fill it twice
            for reference in references
            if reference.row is not None
        ]
        if len(rows) < len(references):
            raise ValueError(
                f"{len(references) - len(rows)} references cannot be read from the disk"
            )
        concatenated = torch.cat(rows) if rows else torch.empty(0, dtype=torch.uint8)
        return {**self.table(references), "rows": concatenated}

    def load_state_dict(self, state: Mapping[str, Any], device: torch.device | None = None) -> None:
        """Replace the contents by those of a ``state_dict``, with rows on ``device``."""
        sizes = [self.ref_format.nbytes(n) for n in state["values"].tolist()]
        if sum(sizes) != state["rows"].numel():
            raise ValueError(f"{state['rows'].numel()} bytes of references, not {sum(sizes)}")
        rows = state["rows"].split(sizes) if sizes else ()
        self.fill(state, [row.to(device, copy=True).view(self.ref_format.dtype) for row in rows])

    def fill(self, state: Mapping[str, Any], rows: Sequence[Tensor | None]) -> list[Reference]:
        """Replace the contents by the references of a ``table`` with these rows, and return
        them."""
        self.clear()
        names = ("keys", "versions", "values", "last")
        columns = [state[name].tolist() for name in names]
        references = []
        for key, version, values, _, row in zip(*columns, rows, strict=True):
            references.append(Reference(key, row, values, version))
            self._replace(None, references[-1])
        self._used = []
        if self.tier is not None:
            self.tier.take(references)
        if self.eviction is not None:
            self.eviction.now, self.eviction.longest = state["clock"].tolist()
            order = sorted(zip(columns[3], columns[0], strict=True))
            self.eviction.last = {key: last_visit for last_visit, key in order}
        return references


_NOTHING = Reference(0, None, 0, 0)
_PACK = struct.Struct("<qQQQ").pack
