"""A pipeline's part of a checkpoint: the references of each link end, one file each, and everything
else."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

from thinwire.counters import LinkCounters, link_name
from thinwire.data_parallel.exchanges import exchange
from thinwire.pipeline.frozen import Frozen
from thinwire.pipeline.references import LinkReferences, name_rows
from thinwire.pipeline.tied import TiedGradients
from thinwire.schemes import scheme
from thinwire.store import checkpoint
from thinwire.utils.spec import respell_spec

_FROZEN_FILE = "frozen.safetensors"
_TIED_FILE = "tied.safetensors"

#: A whole number that JSON carries exactly.
Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]


# ``Tally.add_all`` takes every key for the name of a field.
class _SavedTally(msgspec.Struct, forbid_unknown_fields=True):
    messages: Count
    payload_bytes: Count
    header_bytes: Count
    values: Count


class SavedCounters(TypedDict):
    """The result of ``LinkCounters.state``."""

    edge: int
    direction: str
    codec: str
    rested: Count
    rested_values: Count
    side_values: NotRequired[Count]
    gained: dict[str, tuple[float, float]]
    training: _SavedTally
    steady: _SavedTally
    evaluation: _SavedTally
    kinds: dict[str, _SavedTally]


class _SavedLinkEnd(TypedDict):
    edge: Count
    direction: str
    tensor: Count
    role: str
    scheme: str


class _SavedReferences(_SavedLinkEnd):
    keys: Count
    bytes: Count
    precision: str


class _SavedFrozen(TypedDict):
    broken: Count | None
    weights: dict[str, str]
    inputs: Count


class SavedPipeline(TypedDict):
    """The result of ``Pipeline.checkpoint``."""

    step: Count
    counters: list[SavedCounters]
    references: list[_SavedReferences]
    learned: list[_SavedLinkEnd]
    plugins: NotRequired[list[_SavedLinkEnd]]
    frozen: _SavedFrozen
    tied: NotRequired[str | None]


def fresh(step: int) -> dict[str, Any]:
    """Return the state of a pipeline after ``step`` steps, without any references."""
    frozen: dict[str, Any] = {"broken": None, "weights": {}, "inputs": 0}
    return {"step": step, "counters": [], "references": [], "learned": [], "frozen": frozen}


def read(saved: Any) -> dict[str, Any]:
    """Return a result of ``Pipeline.checkpoint`` with all of today's keys.

    Raises:
        ValueError: If ``saved`` is not such a result.
    """
    try:
        # Earlier releases saved no state of plugins or of tied gradients.
        state = {"plugins": [], "tied": None, **saved}
        msgspec.convert(state, SavedPipeline)
    except (TypeError, ValueError) as error:
        raise ValueError(f"not a pipeline's state, as checkpoint returns it: {error}") from None
    return state


def save_references(references: LinkReferences, folder: Path) -> list[dict[str, Any]]:
    """Write every end's references to ``folder``, and return a description as JSON values.

    Rows on disk stay in their slots, unchanged until ``release`` of ``folder``. ``keys``: the
    number of samples, ``bytes``: of their references, ``precision``: the storage format.
    """
    written = []
    for where, link, store in references.placed:
        tensors = checkpoint.save(store)
        save_file(
            {key: tensor.cpu() for key, tensor in tensors.items()}, folder / name_link_file(where)
        )
        references.pin(_token(folder), store, tensors)
        written.append(
            {
                **where,
                "scheme": str(link.scheme),
                "keys": len(store),
                "bytes": store.nbytes,
                "precision": store.ref_format.name,
            }
        )
    return written


def load_references(
    references: LinkReferences, folder: Path, written: Sequence[Mapping[str, Any]]
) -> dict[str, str]:
    """Restore every end's references from ``save_references``; returns by link why some start
    without."""
    by_place = {name_rows(entry): entry for entry in written}
    reasons = {}
    for where, link, store in references.placed:
        entry = by_place.get(name_rows(where))
        name = link_name(where["edge"], where["direction"])
        store.clear()
        if entry is None:
            reasons[name] = "the checkpoint holds none"
        elif scheme(entry["scheme"]).keyed != link.scheme.keyed:
            reasons[name] = f"saved for {entry['scheme']}, not {link.scheme}"
        else:
            try:
                tensors = checkpoint.restore(
                    store, load_file(folder / name_link_file(where)), link.device
                )
            except (ValueError, OSError, SafetensorError) as error:
                reasons[name] = str(error)
            else:
                references.pin(_token(folder), store, tensors)
                if len(store) < entry["keys"]:
                    lost = entry["keys"] - len(store)
                    reasons[name] = f"{lost:,} of {entry['keys']:,} are not on the disk"
    return reasons


def hold_references(
    references: LinkReferences, folder: Path, written: Sequence[Mapping[str, Any]]
) -> None:
    """Protect the rows that another checkpoint, in ``folder``, needs."""
    places = set(map(name_rows, written))
    for where, _, store in references.placed:
        if name_rows(where) in places:
            with contextlib.suppress(ValueError, OSError, SafetensorError):  # nothing can be read
                tensors = checkpoint.hold(store, load_file(folder / name_link_file(where)))
                references.pin(_token(folder), store, tensors)


def release_references(references: LinkReferences, folder: Path) -> None:
    """Free the rows that only the deleted checkpoint in ``folder`` needed."""
    for store, tensors in references.pinned.pop(_token(folder), []):
        checkpoint.release(store, tensors)


def save_frozen(frozen: Frozen, folder: Path) -> dict[str, Any]:
    """Write the hashes of inputs to ``folder``, and return the rest as JSON values."""
    inputs = frozen.inputs
    if inputs is not None:
        save_file(inputs, folder / _FROZEN_FILE)
    return {**frozen.state(), "inputs": 0 if inputs is None else len(inputs["keys"])}


def load_frozen(frozen: Frozen, folder: Path, written: Mapping[str, Any]) -> str | None:
    """Restore ``frozen`` from ``save_frozen``; returns why samples must run again, if they must."""
    frozen.expect(written["weights"])
    if not written["inputs"]:
        return None
    try:
        frozen.load_inputs(load_file(folder / _FROZEN_FILE))
    except (ValueError, OSError, SafetensorError) as error:
        return f"{folder / _FROZEN_FILE}: {error}"
    return None


def save_tied(tied: TiedGradients, folder: Path) -> str | None:
    """Write the error feedback of tied gradients to ``folder``; returns the exchange's spec, or
    None if there is none."""
    state = tied.state()
    if not state:
        return None
    save_file({name: x.cpu().contiguous() for name, x in state.items()}, folder / _TIED_FILE)
    return str(tied.exchange)


def load_tied(tied: TiedGradients, folder: Path, written: str | None) -> str | None:
    """Restore ``tied`` from ``save_tied``; returns a line if that is not possible."""
    if written is None or not tied.state():
        return None
    reason = f"saved for {written}, not {tied.exchange}"
    if respell_spec(written, exchange) == str(tied.exchange):
        try:
            tied.load(load_file(folder / _TIED_FILE))
            return None
        except (ValueError, OSError, SafetensorError) as error:
            reason = str(error)
    return f"the error feedback of tied gradients is dropped ({reason})"


@dataclasses.dataclass(frozen=True)
class Restoration:
    """The state that the links could not restore. It is the same on all ranks.

    Attributes:
        lines: The messages that ``Pipeline.restore`` returns.
        has_dropped_references: Whether a link starts without some of its references.
        has_dropped_predictions: Whether a link learns its predictions from scratch.
    """

    lines: list[str]
    has_dropped_references: bool
    has_dropped_predictions: bool


def explain_no_references(reasons: Mapping[str, str]) -> list[str]:
    """Return a line for each reason why links start without references; ``reasons`` by link."""
    links_of: dict[str, list[str]] = {}
    for link, reason in sorted(reasons.items()):
        links_of.setdefault(reason, []).append(link)
    return [
        f"references of {', '.join(links)} are dropped ({reason}): samples are sent as first visits"
        for reason, links in links_of.items()
    ]


def restore_counters(counters: Sequence[LinkCounters], saved: Sequence[Mapping[str, Any]]) -> None:
    """Continue counting from ``saved``; a link with a changed codec starts from zero."""
    # The gradients of borrowed rows and of other tied parameters may have counters that are alike.
    by_link = collections.defaultdict(list)
    for one in saved:
        by_link[one["edge"], one["direction"], respell_spec(one["codec"])].append(one)
    for counter in counters:
        before = by_link[counter.edge, counter.direction, respell_spec(counter.codec)]
        if before:
            counter.add(before.pop(0))


def name_link_file(where: Mapping[str, Any]) -> str:
    """Return the name of the file with the state of a link's end."""
    return f"link-{name_rows(where)}.safetensors"


def _token(folder: Path) -> str:
    """Return the final name of a checkpoint's folder, which begins with a dot until it is
    complete."""
    return str(folder.resolve().with_name(folder.name.removeprefix(".")))
