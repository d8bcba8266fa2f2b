"""Estimate the references that a run stores, in RAM within a budget and then on disk.

Checked before the first step, so that days of training don't end with a full disk.
"""

from __future__ import annotations

import math
import shutil
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import torch

import thinwire as tw
from thinwire.app.config.config import KINDS, SEQ2SEQ, Config, ConfigError
from thinwire.app.config.plans import build_plan
from thinwire.app.config.quantities import parse_size
from thinwire.app.planning.estimate import step_time
from thinwire.app.planning.resolve import budgets
from thinwire.app.tasks.base import Model
from thinwire.app.tasks.batches import Samples
from thinwire.app.tasks.microbatches import Microbatching, estimate_run_lengths
from thinwire.app.tasks.stage import BuiltInStage
from thinwire.codecs.reference_format import REFERENCE_FORMATS
from thinwire.schemes import Delta
from thinwire.schemes.prediction import form_of
from thinwire.store.slots import slot_size
from thinwire.store.tier import STEPS_IN_RAM
from thinwire.utils import devices
from thinwire.utils.console.errors import NoSpaceError
from thinwire.utils.console.words import Detail, counted
from thinwire.utils.ram import available_memory
from thinwire.utils.units import bytes_text as bytes_text

#: Copies of a reference on disk at most: the current one, those of the two checkpoints that are
#: kept, and one of a checkpoint whose saving was interrupted.
COPIES = 4
RAM_SHARE = 0.4  # of the free RAM is taken unasked, since the model may be still to come
#: The bytes of references are estimates, so a store is bounded unless it has twice that space.
_AMPLE = 2
_DAY = 86400
_LARGE_TABLES = 100_000_000  # bytes


def has_references(spec: str) -> bool:
    """Return whether both ends of a link with this scheme store references of samples."""
    return spec != "off" and tw.scheme(spec).recalls


@dataclass(frozen=True)
class StorageNeed:
    """The references that one rank would store. Each variant of a sample counts as a sample.

    Attributes:
        ends: The number of link ends on this rank that store references.
        sample_bytes: The bytes of one sample, summed over these ends.
        sample_slots: The same, rounded up to slots on disk. Limits apply to this size.
        step_bytes: The bytes of all samples in a step.
    """

    samples: int
    ends: int
    sample_bytes: int
    sample_slots: int
    step_bytes: int
    variants: int = 1

    @property
    def samples_text(self) -> str:
        """The number of samples, as text."""
        return f"{self.samples:,} {'samples' if self.variants == 1 else 'variants of samples'}"

    @property
    def total(self) -> int:
        return self.samples * self.sample_bytes

    @property
    def slot_bytes(self) -> int:
        return self.samples * self.sample_slots


def estimate_ref_storage(
    config: Config, model: Model, rank: int, samples: int, variants: int = 1
) -> StorageNeed:
    """Return the storage that ``rank`` needs for ``samples`` samples with ``variants`` variants."""
    ends = total = slots = 0
    plan = build_plan(config.plan)
    for link in step_time.list_links(config):
        for backward, scheme in enumerate(plan.schemes(link.edge) or ()):
            keyed = scheme.keyed
            if keyed is None or keyed.by != "sample":
                continue  # references by batch position are few
            sender = link.lower if backward else link.upper
            receiver = link.upper if backward else link.lower
            count = 1 if rank == sender else 0
            if keyed.shared and rank == receiver:
                count += 1
            row = REFERENCE_FORMATS[keyed.kept].nbytes(model.boundary_numel(link.edge))
            ends += count
            total += count * row
            slots += count * slot_size(row)
    step_bytes = _reserved_rows_per_step(config) * total
    return StorageNeed(samples * variants, ends, total, slots, step_bytes, variants)


def _reserved_rows_per_step(config: Config) -> int:
    """Return the number of rows that a pipeline reserves in a step."""
    microbatching = Microbatching.from_config(config)
    return microbatching.count_schedule_slots() * microbatching.declared_rows


def estimate_default_storage(config: Config, model: Model, ends: int, samples: int) -> StorageNeed:
    """Return the storage for references in the default format at so many ends of links."""
    # The links of a decoder also carry the output of its encoder.
    values = max(map(model.boundary_numel, range(config.num_stages - 1)))
    row = REFERENCE_FORMATS[Delta.ref].nbytes(values)
    step_bytes = _reserved_rows_per_step(config) * ends * row
    return StorageNeed(samples, ends, ends * row, ends * slot_size(row), step_bytes)


def subtract_padding(
    need: StorageNeed, config: Config, model: Model, samples: Samples
) -> StorageNeed:
    """Count texts by their mean length instead of the context, since no padding is stored."""
    if not (need.total and config.has_own_widths) or KINDS[config.model.kind] == SEQ2SEQ:
        return need
    extent = estimate_run_lengths(config, samples, model)
    tokens: float = extent.usual
    if Microbatching.from_config(config, model).estimate_prefix_saving(extent):
        # A prefix is stored for each micro-batch that has it, and may be cut in several ways.
        copies = min(1.0, 2 * config.replica_batch / need.samples)
        tokens -= (1 - copies) * statistics.fmean(map(len, extent.prefixes))
    share = min(1.0, tokens / model.meta_boundary(0, 1).shape[1])
    return replace(
        need,
        sample_bytes=math.ceil(share * need.sample_bytes),
        sample_slots=math.ceil(share * need.sample_slots),
    )


class Allowance(NamedTuple):
    """The bytes of references that each end of a link may store, and the ends on this machine."""

    capacity: int
    local_ends: int


def parse_limits(config: Config) -> tuple[int | None, int | None]:
    """Return the bytes of RAM and of disk space to which the user has limited the references."""
    ram = None if config.ref.budget is None else parse_size(config.ref.budget, "--ref.budget")
    disk = None if config.ref.disk is None else parse_size(config.ref.disk, "--ref.disk")
    return ram, disk


def choose_storage(
    config: Config,
    need: StorageNeed,
    folder: Path,
    local_ranks: int,
    is_on_disk: bool = False,
    saved_bytes: int | None = None,
    allowance: Allowance | None = None,
) -> tw.Storage:
    """Choose where this rank stores its references, for ``tw.Pipeline``.

    ``folder`` belongs to this rank. ``is_on_disk`` means that a resumed run has references in
    another folder. ``saved_bytes`` is the space that a resumed run takes on this disk, and None for
    a new run. The limit for the disk applies to references in RAM too, so that the RAM budget
    doesn't change results. An ``allowance`` lowers the user's limits. Raises ConfigError with the
    setting to change if they don't fit.
    """
    if not need.ends:
        return tw.Storage()
    if not need.samples:  # no sample recurs, so none is stored
        return tw.Storage(ram=0)
    ram, disk = parse_limits(config)
    if disk and disk // COPIES < need.sample_slots:
        raise ConfigError(
            f"--ref.disk {config.ref.disk} has room for no sample: one takes "
            f"{bytes_text(need.sample_slots)} at this rank, up to {COPIES} times; raise it, or "
            "cache nothing, as with --forward tile"
        )
    disk_ranks: float = local_ranks
    if allowance is not None and need.ends * allowance.capacity < _AMPLE * need.slot_bytes:
        capacity = need.ends * allowance.capacity
        if capacity < need.sample_slots:
            return tw.Storage(ram=0)
        if disk == 0:
            return tw.Storage(capacity)
        disk = COPIES * capacity if disk is None else min(disk, COPIES * capacity)
        disk_ranks = allowance.local_ends / need.ends  # The other ranks may have more or fewer.
    if ram is None and disk != 0:
        ram = _default_ram_budget(config, need, local_ranks)
    ram_needed = need.total if not disk else min(need.total, disk // COPIES)
    if ram is None:
        _check_ram(need, ram_needed, local_ranks)
    if disk == 0:
        return tw.Storage(ram)
    spills = ram is not None and ram < ram_needed + STEPS_IN_RAM * need.step_bytes
    earlier = is_on_disk or list_reference_files(folder)  # from before the run was resumed
    if not (spills or config.checkpoint.every or disk or earlier):
        return tw.Storage()
    if spills and ram is not None and ram < STEPS_IN_RAM * need.step_bytes:
        raise ConfigError(
            f"--ref.budget {config.ref.budget} is less than the references of {STEPS_IN_RAM} "
            f"steps, which are in RAM at once: {bytes_text(STEPS_IN_RAM * need.step_bytes)} a rank"
        )
    _check_disk(need, disk, folder, disk_ranks, saved_bytes)
    return tw.Storage(ram, folder, disk, COPIES)


def _default_ram_budget(config: Config, need: StorageNeed, local_ranks: int) -> int | None:
    """Return the RAM budget for the references of a default plan, if the user has set none.

    The result is None for other plans, and if all references fit.
    """
    available = available_memory()
    if available is None or not budgets.is_caching_budget(config.plan.forward):
        return None
    share = int(RAM_SHARE * available / local_ranks)
    return None if need.total <= share else max(share, STEPS_IN_RAM * need.step_bytes)


def _check_ram(need: StorageNeed, needed: int, local_ranks: int) -> None:
    available = available_memory()
    if available is None or needed * local_ranks <= available // 2:
        return
    raise ConfigError(
        f"the references of {need.samples_text} take {bytes_text(needed)} on each of "
        f"{local_ranks} ranks here, more than half of the {bytes_text(available)} of RAM that "
        "are available; set --ref.budget, as 2gb: the rest then goes to disk"
    )


def check_refs_fit_device(need: StorageNeed, storage: tw.Storage, device: torch.device) -> None:
    """Raise ConfigError if references that are kept on an accelerator would crowd out the model."""
    memory = devices.memory(device)
    needed = estimate_cached_share(need, storage) * need.total
    if memory is not None and storage.ram is None and needed > memory.free // 2:
        raise ConfigError(
            f"the references of {need.samples_text} take {bytes_text(needed)}, more than half of "
            f"the {bytes_text(memory.free)} that are free on {device}; leave --pipeline.coding "
            "out, or set --ref.budget"
        )


def check_table_memory(config: Config, model: Model, rank: int, local_ranks: int) -> str | None:
    """Describe the prediction tables of ``rank`` if they are large.

    Raises ConfigError if they cannot fit into this machine's RAM.
    """
    plan = build_plan(config.plan)
    total = 0
    for link in step_time.list_links(config):
        for scheme in plan.schemes(link.edge) or ():
            if rank not in (link.upper, link.lower):
                continue
            learned = scheme.sender().learned
            if learned:
                ids = {"token": model.vocab_size, "target": model.meta_output(1).shape[-1]}
                width = form_of(model.meta_boundary(link.edge, 1).shape)[2]
                total += (link.upper, link.lower).count(rank) * learned.most_bytes(ids, width)
    available = available_memory()
    if available is not None and total * local_ranks > available:
        raise ConfigError(
            f"the prediction tables take up to {bytes_text(total)} on each of {local_ranks} ranks "
            f"here, but {bytes_text(available)} of RAM are available; --forward tile needs none"
        )
    if total < _LARGE_TABLES:
        return None
    return f"predictions: their tables take up to {bytes_text(total)} of RAM a rank"


def _check_disk(
    need: StorageNeed, disk: int | None, folder: Path, local_ranks: float, saved_bytes: int | None
) -> None:
    free = free_disk_bytes(folder)
    needed = need.slot_bytes * COPIES if disk is None else min(need.slot_bytes * COPIES, disk)
    # What a run has saved was free when it began, and is written over as it goes on.
    missing = needed * local_ranks - free - (saved_bytes or 0)
    if missing <= 0:
        return
    if saved_bytes is not None:  # It is too late for --ref.disk.
        raise NoSpaceError(
            f"the disk of {folder} lacks {bytes_text(missing)} for the references of "
            f"{need.samples_text}; free that much, or name another disk with --checkpoint.dir"
        )
    raise ConfigError(
        f"the references of {need.samples_text} take up to {bytes_text(needed)} of disk, "
        f"{COPIES} times for the checkpoints, on each of {local_ranks:.3g} ranks here, but "
        f"{folder} has {bytes_text(free)} free; set --ref.disk to less, as 10gb: samples for "
        "which there is no room are sent as values"
    )


def describe_references(
    config: Config,
    model: Model,
    need: StorageNeed,
    storage: tw.Storage,
    stages: Sequence[BuiltInStage],
    device: torch.device,
    ref_device: torch.device = devices.CPU,
) -> str | None:
    """Describe a rank's references, their location and its daily writes; None if it has none.

    The rank's ``stages`` are timed on ``device``. The references are stored on ``ref_device``.
    """
    if not need.ends or not need.samples:
        return None
    ends = "one end of a link" if need.ends == 1 else f"{need.ends} ends of links"
    text = f"references: {need.samples_text} at {ends}, {bytes_text(need.total)} a rank"
    on_device = devices.memory(ref_device)
    available = available_memory() if ref_device.type == "cpu" else on_device and on_device.free
    memory = "in RAM" if ref_device.type == "cpu" else f"on {ref_device}"
    if available:
        memory += f" ({bytes_text(available)} available)"
    cached = estimate_cached_share(need, storage)
    limit = "" if cached >= 1 else f"; there is room for {100 * cached:.0f} % of the samples"
    is_spilled = _spilled_share(need, storage) > 0
    if not is_spilled and not config.checkpoint.every:
        text += f"{limit}. They are {memory}; they go to disk only with a checkpoint"
        # References matter to the user where they wear a disk, or lack space.
        return Detail(text) if cached >= 1 else text
    location = _describe_location(config, storage, is_spilled, memory)
    step_s = step_time.min_step_seconds(config, model, cached, stages, device)
    bytes_per_day = disk_bytes_per_step(config, need, storage) * _DAY / step_s
    return (
        f"{text}{limit}. {location}. At most {bytes_text(bytes_per_day)} a day are written, with "
        f"steps of {1e3 * step_s:.0f} ms or more"
    )


def _describe_location(config: Config, storage: tw.Storage, is_spilled: bool, memory: str) -> str:
    """Describe where references are stored, for a run that writes some to disk."""
    if storage.folder is None:
        return f"They are {memory}, each checkpoint has a copy"
    on_disk = f"in {storage.folder} ({bytes_text(free_disk_bytes(storage.folder))} free)"
    if not is_spilled or storage.ram is None:
        return f"They are {memory}, and the copies for checkpoints {on_disk}"
    rest = "the others and the copies for checkpoints" if config.checkpoint.every else "the others"
    return f"Up to {bytes_text(storage.ram)} of them are {memory}, {rest} {on_disk}"


def disk_bytes_per_step(config: Config, need: StorageNeed, storage: tw.Storage) -> float:
    """Return an upper bound of the bytes of references written to disk per step, on average."""
    cached = estimate_cached_share(need, storage)
    spilled = _spilled_share(need, storage)
    changed = cached * need.step_bytes
    interval = config.checkpoint.every
    if storage.folder is None:  # a checkpoint has them all
        return 0.0 if interval is None else cached * need.total / interval
    # A checkpoint writes those references in RAM that have changed since the previous one.
    saved = 0.0 if interval is None else min(cached * need.total, interval * changed) / interval
    return spilled * changed + (1 - spilled) * saved


def estimate_cached_share(need: StorageNeed, storage: tw.Storage) -> float:
    """Return the share of the samples whose references fit."""
    return 1.0 if storage.capacity is None else min(1.0, storage.capacity / max(need.slot_bytes, 1))


def _spilled_share(need: StorageNeed, storage: tw.Storage) -> float:
    """Return the share of the references that exceeds the RAM budget."""
    if storage.ram is None or storage.folder is None:
        return 0.0
    resident = max(0, storage.ram - STEPS_IN_RAM * need.step_bytes)
    return 1.0 - min(1.0, resident / max(estimate_cached_share(need, storage) * need.total, 1))


def slow_disk_warning(reports: Sequence[dict[str, Any]], step_s: float) -> str | None:
    """Return a warning if steps waited for the disk for over 5 % of their time."""
    worst = max(reports, key=lambda r: r["stalled_s"], default=None)
    if worst is None or worst["stalled_s"] <= 0.05 * step_s:
        return None
    moved = worst["read_bytes"] + worst["written_bytes"]
    return (
        f"The disk does not keep up: a rank waited {worst['stalled_s']:.1f} s of {step_s:.1f} s "
        f"for references ({bytes_text(moved)} read and written); raise --ref.budget, or name a "
        "faster disk with --checkpoint.dir."
    )


def describe_disk_writes(summary: Mapping[str, Any]) -> str:
    """Describe the total written to disk by all ranks."""
    saved = summary["checkpoints"]
    checkpoints = f"{bytes_text(saved['bytes'])} in {counted(saved['count'], 'checkpoint')}"
    rows = sum(store["written_bytes"] for store in summary["references"])
    return f"Written to disk: {checkpoints}{f', {bytes_text(rows)} of references' if rows else ''}."


def full_cache_warning(summary: Mapping[str, Any]) -> str | None:
    """Return a warning if some samples could not be stored; None if there was always space."""
    plan = summary["config"]["plan"]
    if summary["config"]["data"]["augment"] != "none" and not summary["config"]["data"]["variants"]:
        return None  # nothing that was sent could have been of use again
    shares = []
    for link in summary["links"]:
        if has_references(plan[link["direction"]]) and "value" in link["kinds"]:
            side = link["side_values"]  # These are always sent as values.
            shares.append((link["kinds"]["value"]["values"] - side) / (link["values"] - side))
    if not any(shares):
        return None
    disk = summary["config"]["ref"]["disk"]
    uses_disk = disk is not None and parse_size(disk, "--ref.disk") != 0
    remedy = "raise --ref.disk" if uses_disk else "raise --ref.budget"
    if disk is None and budgets.is_caching_budget(plan["forward"]):
        remedy = "free more disk space"
    return (
        f"There was no room to cache the sample at {100 * max(shares):.1f} % of visits, which "
        f"were sent as values; {remedy} for a new run."
    )


def list_reference_files(folder: Path) -> list[Path]:
    """List the files in ``folder`` that store references."""
    return sorted(folder.glob("*.rows"))


def free_disk_bytes(folder: Path) -> int:
    """Return the free bytes on the disk of ``folder``, which need not exist yet."""
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    return shutil.disk_usage(folder).free
