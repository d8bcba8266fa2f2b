"""Finds the scored records that a run was trained on, by the hashes that it keeps."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import numpy as np

from thinwire.app.config.config import Config
from thinwire.app.data.conversations import COMPLETION, SYSTEM, TEMPLATE_ARGUMENTS, Message
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.rows import add_system
from thinwire.app.data.stored import hash_records
from thinwire.app.runs import held_out, run_exports
from thinwire.app.runs.kept_samples import KEPT_SAMPLES, OWNED
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.pretrained import sample_file
from thinwire.app.tasks.pretrained.documents import find_held_out_end
from thinwire.app.tasks.pretrained.mix import split_passages
from thinwire.app.tasks.pretrained.texts import read_records
from thinwire.utils.console.words import counted, listed


@dataclasses.dataclass(frozen=True)
class Overlap:
    """The number of scored records that are training data, and the notes that say so."""

    count: int = 0
    notes: Sequence[str] = ()


def find_overlap(config: Config, data: Data, folder: Path, split: str) -> Overlap:
    """Find the records of a split that the run in ``folder``, or one that it continues, has had."""
    earlier = run_exports.list_continued_runs(folder)
    # A run's own splits are apart, but an earlier run may have split the same file otherwise.
    runs = [folder, *earlier] if config.data.is_whole else earlier
    runs = [run for run in runs if (run / KEPT_SAMPLES / OWNED).exists()]
    records = _read_scored_records(config, data, split) if runs else ()
    trained: set[int] = set()
    learners = []
    notes = [] if earlier else _note_stray_export(config, folder)
    notes = notes or _note_lost_run([folder, *earlier][-1])
    for run in runs:
        try:
            numbers = _find_trained(records, run)
        except sample_file.DamagedSamplesError as error:
            notes.append(f"note: {error}; the records that it was trained on are not recognized")
            continue
        trained |= numbers
        if numbers:
            learners.append("the run" if run == folder else run.name)
    if trained:
        share = f"{len(trained):,} of {counted(len(records), 'record')}"
        notes.append(f"note: {listed(learners)} had {share} in training, so the score flatters")
    return Overlap(len(trained), notes)


def _note_stray_export(config: Config, folder: Path) -> list[str]:
    """Return a note if the model is an export that has left its run, which alone has the hashes."""
    source = config.lora.adapter or config.model.path or ""
    card = run_exports.read_card_metadata(source) if run_exports.is_loadable(Path(source)) else {}
    if not card or RunInfo.read_if_any(folder).continues not in ("", card.get("run")):
        return []
    return [f"note: {source} is not in its run's folder, so its training data are not recognized"]


def _note_lost_run(oldest: Path) -> list[str]:
    """Return a note if the ``oldest`` run that was found has itself continued a run."""
    if RunInfo.read_if_any(oldest).continues:
        cause = f"{oldest.name} continues a run that was moved, deleted or replaced"
        return [f"note: {cause}, so that run's training data are not recognized"]
    # The releases up to 3d215059 have recorded only the path of the adapter.
    adapter = Path(StoredRun(oldest).read_config().lora.adapter or "")
    if adapter.is_absolute() and not adapter.exists():
        cause = f"{oldest.name} continues {adapter}, which is gone"
        return [f"note: {cause}, so that adapter's training data are not recognized"]
    return []


def _read_scored_records(config: Config, data: Data, split: str) -> Sequence[Record]:
    """Return the records of other data as their files have them, or else the held-out ones."""
    if not config.data.is_whole:
        serialized = data.held_out if split == "val" else ""
        return held_out.parse_records(json.loads(serialized or "[]"))
    dataset = read_records(config.replace_data(dataclasses.replace(config.data, system=None)))
    return (dataset.validation if split == "val" else dataset.test) or ()


def _find_trained(records: Sequence[Record], run: Path) -> set[int]:
    """Return the numbers of the records that a run has had. Raises DamagedSamplesError."""
    hashes = sample_file.read_file(run / KEPT_SAMPLES / OWNED).hashes
    if hashes is None:
        return set()
    trained = StoredRun(run).read_config().data
    systems = {*filter(None, [trained.system, RunInfo.read_if_any(run).system])}
    numbers = []
    keys = []
    for number, record in enumerate(records):
        if isinstance(record.content, str):
            forms = RecordList(_iter_text_forms(record, trained.held_out))
        else:
            forms = RecordList(x for side in record.sides for x in _iter_chat_forms(side, systems))
        numbers += [number] * len(forms)
        keys += hash_records(forms).tolist()
    are_trained = np.isin(np.array(keys, np.uint64), hashes)
    return {*np.array(numbers, np.int64)[are_trained].tolist()}


def _iter_text_forms(record: Record, fraction: float) -> Iterator[Record]:
    """Yield a text as training may have had it: whole, without its end, or in a mix's passages."""
    yield record
    head = record.content[: find_held_out_end(record.content, fraction)]
    yield dataclasses.replace(record, content=head)
    # The last passage may be a line that many texts end with.
    yield from (passage for passage in split_passages([record]) if passage.unfinished)


def _iter_chat_forms(record: Record, systems: Collection[str]) -> Iterator[Record]:
    """Yield a chat as it is, without a system prompt, and with each of the ``systems``."""
    unmarked = [{key: x for key, x in m.items() if key != COMPLETION} for m in record.content]
    for chat in (record.content, unmarked) if unmarked != record.content else (unmarked,):
        yield dataclasses.replace(record, content=chat)
        bare = _remove_system(chat)
        yield dataclasses.replace(record, content=bare)
        for system in systems:
            prompted = dataclasses.replace(record, content=bare)
            add_system(prompted, system)
            yield prompted


def _remove_system(chat: list[Message]) -> list[Message]:
    """Undo ``add_system``."""
    if chat[0]["role"] != SYSTEM or len(chat) == 1:
        return chat
    moved = {key: x for key, x in chat[0].items() if key in ("tools", TEMPLATE_ARGUMENTS)}
    return [chat[1] | moved, *chat[2:]]
