"""Keep the references at both ends of each link equal, and within their capacity.

Every frame names the versions of the references that it is coded against, so that a difference is
always detected; but a receiver that detects it in the middle of a step cannot continue. The ends
therefore compare one step ahead: the message with which each rank ends a step has a hash of its
references for the next step's samples. If two ends differ, they exchange the versions, and drop the
samples that differ, whose next visit is then a first one. At intervals they compare digests of
everything in the same way.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from thinwire.counters import Timers
from thinwire.pipeline.link import EdgeEnd, LinkReceiver, LinkSender
from thinwire.pipeline.link.boundary import StepPlan
from thinwire.store.background import Background
from thinwire.store.references import ReferenceStore
from thinwire.store.slots import SlotFiles
from thinwire.store.tier import STEPS_IN_RAM, DiskTraffic, Tier
from thinwire.utils.lock import FolderInUseError, FolderLock

_LOG = logging.getLogger(__name__)
#: Training steps between two comparisons of all references.
COMPARE_EVERY = 100
#: The default limit in bytes of the cache that an end of a link keeps for an activation.
RAM = 1 << 30

Gather = Callable[[Any], list[Any]]
End = LinkSender | LinkReceiver


@dataclasses.dataclass(frozen=True)
class Storage:
    """The location and size limits of the references that a rank stores for its links.

    The limits count slots, which are up to an eighth larger than their contents. Both ends of a
    link use the capacity of the smaller one.

    Attributes:
        ram: The limit in RAM, in bytes, or None for no limit. Without a ``folder``, it limits the
            number of samples that have references, and the other samples are sent as plain values.
        folder: The folder for references that exceed ``ram``, and for checkpoints. No other
            pipeline or rank may use it. If None, only RAM is used.
        disk: The limit on disk, in bytes, or None for no limit. It applies to all references,
            including those in RAM.
        copies: The number of slots that one reference may take on disk, since checkpoints keep old
            versions.

    Raises:
        ValueError: If ``ram`` or ``disk`` is not a non-negative integer, ``copies`` is not a
            positive integer, or ``folder`` is not a path.

    Example::

        storage = tw.Storage(ram=2 * 2**30, folder=Path(f"references/rank{rank}"))
        pipeline = tw.Pipeline(schedule, stages, references=storage)
    """

    ram: int | None = None
    folder: Path | None = None
    disk: int | None = None
    copies: int = 1

    def __post_init__(self) -> None:
        for name, least in (("ram", 0), ("disk", 0), ("copies", 1)):
            value = getattr(self, name)
            if (value is None and name != "copies") or (type(value) is int and value >= least):
                continue
            raise ValueError(f"{name}={value!r}: a whole number from {least}")
        folder: Any = self.folder
        if not isinstance(folder, str | Path | None):
            raise ValueError(f"folder={folder!r} is not a path")
        object.__setattr__(self, "folder", None if folder is None else Path(folder))

    @property
    def capacity(self) -> int | None:
        """The number of bytes of references that can be stored, or None if there is no limit."""
        if self.folder is None:
            return self.ram
        if self.disk is None:
            return None
        return self.disk // self.copies


class LinkReferences:
    """The references of a rank's links."""

    def __init__(
        self,
        ends: Sequence[EdgeEnd],
        storage: Storage,
        rows: int,
        timers: Timers,
        agrees: bool = True,
    ) -> None:
        """``agrees``: whether any link of the pipeline stores references at both of its ends."""
        links = [link for end in ends for link in end.links]
        #: (name, end) of each link end with references on this rank.
        self.ends: list[tuple[str, End]] = [
            (f"{link.place.edge} {link.place.direction.name.lower()}", link)
            for link in links
            if link.stores
        ]
        self._link_stores = [(link, store) for link in links for store in link.stores.values()]
        self.storage = storage
        self.background = Background()
        self._lock: FolderLock | None = None
        self._rows, self._timers, self._agrees = rows, timers, agrees
        self._agreed: tuple[int, ...] | None = None
        self._steps = 0
        #: By a checkpoint's folder, the references that it needs.
        self.pinned: dict[str, list[tuple[ReferenceStore, Mapping[str, Tensor]]]] = {}
        #: The number of references that this rank has dropped because two ends differed.
        self.repairs = 0

    @property
    def _bounded(self) -> list[tuple[str, End]]:
        """The ends whose stores can grow; those by slot in the batch stay small, and in RAM."""
        return [(name, link) for name, link in self.ends if not link.by_slot]

    @property
    def placed(self) -> Iterator[tuple[dict[str, Any], End, ReferenceStore]]:
        """Every store with its link, and its place as JSON values."""
        for _, link in self.ends:
            for index, store in link.stores.items():
                yield get_place(link, index), link, store

    @functools.cached_property
    def stores(self) -> list[tuple[str, ReferenceStore]]:
        """The name and store of each tensor of each end."""
        return [
            (f"edge {name} {index} {link.role}", store)
            for name, link in self.ends
            for index, store in link.stores.items()
        ]

    # Capacity.

    def get_capacities(self) -> dict[str, int | None] | str:
        """Return the capacity in bytes of each link end on this rank, by name, or an error
        message."""
        total = sum(link.reference_bytes for _, link in self.ends)
        shares: dict[str, int | None] = {}
        for name, link in self._bounded:
            row = link.reference_bytes
            share = _part(self.storage.capacity, row, total)
            ram = _part(self.storage.ram, row, total)
            minimum = STEPS_IN_RAM * self._rows * row
            if self.storage.folder is not None and ram is not None and ram < minimum:
                needed = STEPS_IN_RAM * self._rows * total
                return (
                    f"{self.storage.ram:,} bytes of RAM for references are too few: those of "
                    f"{STEPS_IN_RAM} steps take {needed:,} at this rank"
                )
            shares[name] = share  # the same for both ends, where both are here
        return self._take_folder() or shares

    def _take_folder(self) -> str | None:
        """Lock the folder for this rank; returns an error message if that fails."""
        folder = self.storage.folder
        if folder is None:
            return None
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._lock = FolderLock(folder)
        except FolderInUseError as error:
            return f"{error}: each rank of each pipeline needs a folder of its own, until close()"
        except OSError as error:
            return f"can't keep references in {folder}: {error.strerror}"
        return None

    def settle_capacity(self, shares: Iterable[dict[str, int | None]]) -> None:
        """Limit each link to the smaller capacity of its two ends, from all ranks' shares."""
        smallest: dict[str, int] = {}
        for share in shares:
            for name, capacity in share.items():
                if capacity is not None:
                    smallest[name] = min(capacity, smallest.get(name, capacity))
        for name, link in self._bounded:
            if name in smallest:
                for store in link.stores.values():
                    store.set_capacity(smallest[name] // len(link.stores))
        self._open()

    def _open(self) -> None:
        """Create the stores' files on disk."""
        folder = self.storage.folder
        if folder is None:
            return
        total = sum(link.reference_bytes for _, link in self.ends)
        for _, link in self._bounded:
            ram = _part(self.storage.ram, link.reference_bytes, total)
            disk = _part(self.storage.disk, link.reference_bytes, total)
            for index, store in link.stores.items():
                file = name_rows(get_place(link, index))
                share = None if ram is None else ram // len(link.stores)
                limit = None if disk is None else disk // len(link.stores)
                files = SlotFiles(folder, file, limit)
                store.tier = Tier(files, self.background, store.ref_format, share, link.device)

    # Steps.

    def acquire(self, plan: StepPlan, gather: Gather) -> None:
        """Load the references for the step into RAM, and compare them unless the last step did."""
        keys = plan.keys
        with self._count_time():
            for link, store in self._link_stores:
                store.acquire(link.own_keys(keys), link.own_keys(plan.next_keys or ()))
        # The caller may have put the announced samples into another order.
        if self._agrees and (self._agreed is None or sorted(self._agreed) != sorted(keys)):
            self._agree(keys, gather([self.keys_digest(keys), None]), gather)
        self._agreed = None

    def fetch(self, plan: StepPlan) -> None:
        """Start reading the references for the next step."""
        if plan.next_keys:
            with self._count_time():
                for link, store in self._link_stores:
                    store.fetch(link.own_keys(plan.next_keys))

    def keys_digest(self, keys: tuple[int, ...] | None) -> dict[str, list[str]]:
        """Return hashes of the references of ``keys``, by link, one for each end on this rank."""
        if keys is None:
            return {}
        for _, store in self.stores:
            store.wait_for_reads()
        return self._map_links(lambda link, store: f"{store.keys_digest(link.own_keys(keys)):x}")

    def report(self, plan: StepPlan) -> list[Any]:
        """Return this rank's part of a step's result: digests for the next step's samples, and at
        intervals for all."""
        self._steps += 1
        with self._count_time():
            all_digests = self._digests() if self._steps % COMPARE_EVERY == 0 else None
            return [self.keys_digest(plan.next_keys), all_digests]

    @contextlib.contextmanager
    def _count_time(self) -> Iterator[None]:
        """Count the CPU time of the block as encoding."""
        start = time.thread_time()
        yield
        self._timers.encode_s += time.thread_time() - start

    def _digests(self) -> dict[str, list[str]]:
        """Return digests of all references, by link, one for each end on this rank."""
        return self._map_links(lambda link, store: f"{store.digest():x}")

    def _map_links(self, what: Callable[[End, ReferenceStore], str]) -> dict[str, list[str]]:
        """Return the results of ``what`` for the stores of shared links, by link, one for each end
        on this rank."""
        results: dict[str, list[str]] = {}
        for name, link in self.ends:
            if link.has_shared_references:
                results.setdefault(name, []).append(
                    ".".join(what(link, s) for s in link.stores.values())
                )
        return results

    def repair_unequal(self, plan: StepPlan, reports: list[list[Any]], gather: Gather) -> None:
        """Compare all ranks' reports, and repair differences."""
        differing = unequal([all_digests for _, all_digests in reports if all_digests])
        if differing:
            self._repair_parts(differing, gather)
            reports = gather([self.keys_digest(plan.next_keys), None])
        self._agree(plan.next_keys, reports, gather)

    def compare(self, gather: Gather) -> bool:
        """Compare all references of all links, and drop those that differ; returns whether all were
        equal."""
        # the clocks too, as they decide on evictions
        by_rank = gather([self._digests(), self._map_links(lambda link, store: f"{store.clock}")])
        unequal_clocks = unequal(clocks for _, clocks in by_rank)
        for name, link in self.ends:
            if name in unequal_clocks:
                for store in link.stores.values():
                    store.clear()
        unequal_digests = unequal(digests for digests, _ in by_rank)
        if unequal_digests - unequal_clocks:
            self._repair_parts(unequal_digests - unequal_clocks, gather)
        self._agreed = None
        return not unequal_digests | unequal_clocks

    def _agree(
        self, keys: tuple[int, ...] | None, reports: list[list[Any]], gather: Gather
    ) -> None:
        differing = unequal([digests for digests, _ in reports])
        if differing and keys is not None:
            self._repair_keys(keys, differing, gather)
        self._agreed = keys

    def _repair_keys(self, keys: tuple[int, ...], links: set[str], gather: Gather) -> None:
        """Drop those of ``keys`` whose references differ between the ends of a link."""

        def versions_and_lengths(link: End, store: ReferenceStore) -> list[Any]:
            own_keys = link.own_keys(keys)
            return [[store.versions([key])[0], store.lengths.get(key, -1)] for key in own_keys]

        for name, link, indices in self._differing(links, versions_and_lengths, gather):
            own_keys = link.own_keys(keys)
            self._repair(name, link, [own_keys[k] for k in indices])

    def _repair_parts(self, links: set[str], gather: Gather) -> None:
        """Drop the keys in those parts of a link's digests that differ."""

        def digests(link: End, store: ReferenceStore) -> list[Any]:
            return [f"{part:x}" for part in store.digests()]

        for name, link, parts in self._differing(links, digests, gather):
            self._repair(name, link, link.list_keys_in_buckets(parts))

    def _differing(
        self, links: set[str], what: Callable[[End, ReferenceStore], list[Any]], gather: Gather
    ) -> Iterator[tuple[str, End, list[int]]]:
        """Compare the lists that ``what`` returns at both ends of ``links``.

        Yields, for each end on this rank, its link's name, the end, and the indices at which any of
        its stores differs.
        """
        own_lists: dict[str, list[Any]] = {}
        ends = [(name, link) for name, link in self.ends if name in links]
        for name, link in ends:
            own_lists.setdefault(name, []).append([what(link, s) for s in link.stores.values()])
        by_link = _merge_ranks(gather(own_lists))
        for name, link in ends:
            first_end, second_end = by_link[name]
            places = {
                place
                for first, second in zip(first_end, second_end, strict=True)
                for place, (a, b) in enumerate(zip(first, second, strict=True))
                if a != b
            }
            yield name, link, sorted(places)

    def _repair(self, name: str, link: End, keys: Sequence[int]) -> None:
        link.repair(keys)
        self.repairs += len(keys)
        if isinstance(link, LinkSender):
            _LOG.warning(
                "link %s: the references of %d samples differed at the two ends; resending them",
                name,
                len(keys),
            )

    def drop_shared(self, keys: Sequence[int]) -> None:
        """Drop the shared references of a step's samples, as all other ranks do."""
        for _, link in self.ends:
            if link.has_shared_references:
                link.repair(link.own_keys(keys))

    def pin(self, folder: str, store: ReferenceStore, saved: Mapping[str, Tensor]) -> None:
        """Note that the checkpoint in ``folder`` needs the tensors ``saved`` of a store."""
        self.pinned.setdefault(folder, []).append((store, saved))

    def facts(self) -> list[dict[str, Any]]:
        """Return numbers and sizes for each end, as plain numbers; bytes on disk are those of its
        files."""
        facts = []
        for where, _, store in self.placed:
            tier = store.tier
            traffic = DiskTraffic() if tier is None else tier.traffic
            in_ram = [
                reference.row.nbytes for reference in store.references if reference.row is not None
            ]
            facts.append(
                {
                    **where,
                    "precision": store.ref_format.name,
                    "samples": len(store),
                    "bytes": store.nbytes,
                    "ram_bytes": sum(in_ram),
                    "disk_bytes": 0 if tier is None else tier.files.nbytes,
                    "capacity": None if store.eviction is None else store.eviction.capacity,
                    **dataclasses.asdict(traffic),
                }
            )
        return facts

    def close(self) -> None:
        self.background.close()
        for _, store in self.stores:
            if store.tier is not None:
                store.tier.files.close()
        if self._lock is not None:
            self._lock.release()


def name_rows(where: Mapping[str, Any]) -> str:
    """Return the prefix of a store's file names."""
    return "{edge}-{direction}-{tensor}-{role}".format(**where)


def get_place(link: End, index: int) -> dict[str, Any]:
    """Return the place of a store at a link's end, as JSON values."""
    return {
        "edge": link.place.edge,
        "direction": link.place.direction.name.lower(),
        "tensor": index,
        "role": link.role,
    }


def _part(total: int | None, weight: int, total_weight: int) -> int | None:
    return None if total is None else total * weight // max(total_weight, 1)


def _merge_ranks(by_rank: Iterable[dict[str, list[Any]]]) -> dict[str, list[Any]]:
    """Merge the ranks' lists by link."""
    merged: dict[str, list[Any]] = {}
    for lists in by_rank:
        for name, values in lists.items():
            merged.setdefault(name, []).extend(values)
    return merged


def unequal(by_rank: Iterable[dict[str, list[str]]]) -> set[str]:
    """Return the links whose two ends reported different values."""
    return {name for name, values in _merge_ranks(by_rank).items() if len(set(values)) > 1}
