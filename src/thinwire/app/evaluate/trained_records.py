"""Finds the scored records that a run was trained on, by the hashes that it keeps."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.record import Record
from thinwire.app.runs import held_out, run_exports
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.pretrained.earlier_runs import TrainedRun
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
    notes = [] if earlier else _note_stray_export(config, folder)
    notes = notes or _note_lost_run([folder, *earlier][-1])
    runs: list[TrainedRun] = []
    # A run's own splits are apart, but an earlier run may have split the same file otherwise.
    for path in [folder, *earlier] if config.data.is_whole else earlier:
        try:
            runs += filter(None, [TrainedRun.read(path)])
        except ConfigError as error:
            notes.append(f"note: {error}; the records that it was trained on are not recognized")

    records = _read_scored_records(config, data, split) if runs else ()
    are_trained = np.zeros(len(records), bool)
    learners = []
    for run in runs:
        are_known = run.find_trained(records)
        are_trained |= are_known
        if are_known.any():
            learners.append("the run" if run.folder == folder else run.folder.name)
    count = int(are_trained.sum())
    if count:
        share = f"{count:,} of {counted(len(records), 'record')}"
        notes.append(f"note: {listed(learners)} had {share} in training, so the score flatters")
    return Overlap(count, notes)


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
    # An adapter whose card names no run is known only by its path.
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
