"""A store's part of a checkpoint: the slots of its rows if these are on disk, else the rows."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from thinwire.store.reference import to_signed, to_unsigned
from thinwire.store.references import ReferenceStore
from thinwire.store.slots import Slot, SlotFiles, slot_size

_MOST_VALUES = 1 << 40  # of a reference


def save(store: ReferenceStore) -> dict[str, Tensor]:
    """Return plain tensors from which ``restore`` recreates the store.

    Rows on disk stay in their slots, unchanged until ``release`` of these tensors.
    """
    tier = store.tier
    if tier is None:
        return store.state_dict()
    tier.write_all(store.references)
    references = [reference for reference in store.references if reference.slot is not None]
    slots = [reference.slot for reference in references if reference.slot is not None]
    tier.files.pin(slots)
    hashes = [reference.content_hash for reference in references]
    return {
        **store.table(references),
        "slots": torch.tensor(slots, dtype=torch.int64).reshape(-1, 2),
        "hashes": torch.tensor([to_signed(h) for h in hashes], dtype=torch.int64),
    }


def restore(
    store: ReferenceStore, saved: Mapping[str, Tensor], device: torch.device | None = None
) -> Mapping[str, Tensor]:
    """Restore a new ``store`` from the tensors of ``save``; rows on disk are read on demand.

    ``device``: where rows are used. Returns the tensors to ``release`` later. Rows beyond the
    end of the files on disk are lost.
    Raises ValueError, with the store unchanged, if the tensors are invalid, or name rows on disk
    and this store has no disk.
    """
    _check(saved)
    if "slots" not in saved:
        store.load_state_dict(saved, device)
        return saved
    if store.tier is None:
        raise ValueError("these references are on disk; this store keeps them in RAM alone")
    _check_slots(store, saved)
    saved = _present(store.tier.files, saved)
    slots = _slots(saved)
    store.clear()
    store.tier.files.adopt(slots, live=True)
    references = store.fill(saved, [None] * len(slots))
    for reference, slot, hash_ in zip(references, slots, saved["hashes"].tolist(), strict=True):
        reference.slot, reference.hash, reference.clean = slot, to_unsigned(hash_), True
    return saved


def hold(store: ReferenceStore, saved: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Protect the rows of another existing checkpoint until ``release`` of the returned tensors.

    Rows that are missing on disk are left out. Raises ValueError if the tensors are invalid.
    """
    _check(saved)
    if store.tier is None or "slots" not in saved:
        return saved
    _check_slots(store, saved)
    saved = _present(store.tier.files, saved)
    store.tier.files.adopt(_slots(saved), live=False)
    return saved


def release(store: ReferenceStore, saved: Mapping[str, Tensor]) -> None:
    """Free the rows of a deleted checkpoint, of which ``saved`` is a part."""
    if store.tier is not None and "slots" in saved:
        store.tier.files.unpin(_slots(saved))


def _slots(saved: Mapping[str, Tensor]) -> list[Slot]:
    return [Slot(size, number) for size, number in saved["slots"].tolist()]


# Tensors read from disk are not trusted: their digest detects damage, not forgery.

_COLUMNS = ("keys", "versions", "values", "last")


def _check(saved: Mapping[str, Tensor]) -> None:
    """Raise ValueError if ``saved`` has no valid table of references."""
    count = saved["keys"].numel() if "keys" in saved else 0
    column: tuple[torch.dtype, tuple[int, ...]] = (torch.int64, (count,))
    columns = dict.fromkeys(_COLUMNS, column) | {"clock": (torch.int64, (2,))}
    if "slots" in saved:
        columns |= {"slots": (torch.int64, (count, 2)), "hashes": (torch.int64, (count,))}
    else:
        rows = saved["rows"].numel() if "rows" in saved else 0
        columns["rows"] = (torch.uint8, (rows,))
    for name, form in columns.items():
        if name not in saved:
            raise ValueError(f"{name} is missing")
        if (saved[name].dtype, tuple(saved[name].shape)) != form:
            raise ValueError(f"{name} is not of the form {form[0]} {form[1]}")
    if saved["keys"].unique().numel() != count:
        raise ValueError("a sample occurs twice")
    for name, low, high in (("versions", 1, 1 << 32), ("values", 0, _MOST_VALUES)):
        if bool(((saved[name] < low) | (saved[name] >= high)).any()):
            raise ValueError(f"{name} are not within {low} … {high - 1}")


def _check_slots(store: ReferenceStore, saved: Mapping[str, Tensor]) -> None:
    """Raise ValueError if the rows of ``saved`` cannot be in its slots."""
    needed = {n: store.ref_format.nbytes(n) for n in set(saved["values"].tolist())}
    slots, values = _slots(saved), saved["values"].tolist()
    large_enough = all(slot.size >= needed[n] for slot, n in zip(slots, values, strict=True))
    valid = all(slot.number >= 0 and slot_size(slot.size) == slot.size for slot in set(slots))
    if not large_enough or not valid or len(set(slots)) < len(slots):
        raise ValueError("the slots on disk are not those of its rows")


def _present(files: SlotFiles, saved: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Return ``saved`` without rows beyond the end of the files."""
    slots = _slots(saved)
    ends = {size: files.extent(size) for size in {slot.size for slot in slots}}
    is_present = torch.tensor([s.number * s.size < ends[s.size] for s in slots], dtype=torch.bool)
    return {name: t if name == "clock" else t[is_present] for name, t in saved.items()}
