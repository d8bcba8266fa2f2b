"""Recognizes the records that a run was trained on, by the hashes that it keeps.

A run that trains another run's result further holds out none of these.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from thinwire.app.config.config import Config, ConfigError, DataConfig
from thinwire.app.data import leaks
from thinwire.app.data.conversations import (
    ASSISTANT,
    COMPLETION,
    SYSTEM,
    TEMPLATE_ARGUMENTS,
    Message,
)
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.rows import add_system
from thinwire.app.data.stored import hash_records
from thinwire.app.runs import held_out, run_exports
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.split_hashes import SplitHashes, read_split
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained.documents import find_held_out_end, split_passages
from thinwire.utils.console.words import listed


def hash_trained(records: Sequence[Record]) -> np.ndarray:
    """Return the hashes that a run keeps of its records: of each, of its turns and its passages."""
    turns = [turn for x in records for side in x.sides for turn in leaks.hash_turns(side)]
    wholes = hash_records(RecordList([*records, *_iter_inner_passages(records)]))
    return np.union1d(wholes, np.array(turns, np.uint64))


@dataclasses.dataclass(frozen=True)
class TrainedRun:
    """What a stored run tells about its records.

    Attributes:
        folder: The run's folder.
        split: Its hashes.
        data: Its settings of the data.
        systems: The system prompts that it may have added to chats.
    """

    folder: Path
    split: SplitHashes
    data: DataConfig
    systems: Collection[str]

    @classmethod
    def read(cls, folder: Path) -> TrainedRun | None:
        """Return None if the run has kept no hashes. Raises ConfigError if they are damaged."""
        split = read_split(folder)
        if not len(split.trained):
            return None
        data = StoredRun(folder).read_config().data
        systems = {*filter(None, [data.system, RunInfo.read_if_any(folder).system])}
        return cls(folder, split, data, systems)

    def find_trained(self, records: Sequence[Record]) -> np.ndarray:
        """Return whether the run has had each record, also as the beginning of a longer chat."""
        numbers = []
        keys = []
        for number, record in enumerate(records):
            forms = RecordList(self._iter_forms(record))
            last_turns = [turn for form in forms for turn in leaks.hash_turns(form)[-1:]]
            numbers += [number] * (len(forms) + len(last_turns))
            keys += hash_records(forms).tolist() + last_turns
        are_known = np.isin(np.array(keys, np.uint64), self.split.trained)
        are_trained = np.zeros(len(records), bool)
        are_trained[np.array(numbers, np.int64)[are_known]] = True
        return are_trained

    def _iter_forms(self, record: Record) -> Iterator[Record]:
        if isinstance(record.content, str):
            yield from _iter_text_forms(record, self.data.held_out)
        else:
            for side in record.sides:
                yield from _iter_chat_forms(side, self.systems)


@dataclasses.dataclass(frozen=True)
class EarlierRuns:
    """The runs whose result a new run trains further, as far as they have kept their hashes."""

    runs: Sequence[TrainedRun] = ()

    @classmethod
    def find(cls, config: Config) -> EarlierRuns:
        """Return those of a run whose split is still to be chosen."""
        data = config.data
        # A user who validates on the training data has asked for a loss of trained records.
        is_own = data.validation_path is not None and data.validation_path == data.path
        if data.pinned or data.is_split or data.is_whole or is_own:
            return cls()
        return cls([*filter(None, map(TrainedRun.read, run_exports.list_earlier_runs(config)))])

    @property
    def names(self) -> str:
        """Their folders, as a message lists them."""
        return listed([str(run.folder) for run in self.runs])

    def find_trained(self, records: Sequence[Record], openings: Sequence[int]) -> np.ndarray:
        """Return whether each record has an answer that one of the runs was trained on.

        ``openings`` is the attribute of ``Families``; these answers do not count.
        """
        numbers = []
        beginnings = []
        for number, (record, opening) in enumerate(zip(records, openings, strict=True)):
            for beginning in _iter_beginnings(record, opening):
                numbers.append(number)
                beginnings.append(beginning)
        are_trained = np.zeros(len(records), bool)
        for run in self.runs:
            are_trained[np.array(numbers, np.int64)[run.find_trained(beginnings)]] = True
        return are_trained

    def find_held_out(self, records: Sequence[Record]) -> list[bool]:
        """Return whether each record begins like one that one of the runs has held out."""
        serialized = [run.split.held_out or "[]" for run in self.runs]
        held = [
            record for text in serialized for record in held_out.parse_records(json.loads(text))
        ]
        keys = {key for record in held for key in _hash_prompts(record)}
        return [not keys.isdisjoint(_hash_prompts(record)[-1:]) for record in records]

    def check_ends(self, documents: Sequence[Record], fraction: float) -> None:
        """Raise ConfigError if a run was trained on the last ``fraction`` of these documents."""
        for run in self.runs:
            has_kept_ends = run.data.validation_path is None and run.data.held_out >= fraction
            if not has_kept_ends and run.find_trained(documents).any():
                raise EarlierRuns([run]).refuse_validation(f"the ends of {documents[0].path}")

    def describe_shortfall(
        self, dataset: Records, held: Sequence[Record], fraction: float
    ) -> list[str]:
        """Return a note if far less than the ``fraction`` of the records is ``held`` out."""
        wanted = fraction * len(dataset.train) if dataset.validation is None else 0
        if not self.runs or not 0 < len(held) < wanted / 2:
            return []
        reason = f"most of the data were trained on in {self.names}"
        return [f"less is held out than usual, since {reason}"]

    def refuse_validation(self, subject: str) -> ConfigError:
        """Return the error for data of which nothing is left to validate on."""
        return ConfigError(
            f"{subject} can't be held out, since that was trained on in {self.names}; validate on "
            "other data with --data.validation FILE, or on nothing with --data.validation 0"
        )


def _iter_beginnings(record: Record, opening: int) -> Iterator[Record]:
    """Yield a record, and its chat up to each answer behind its ``opening`` and its prompt."""
    yield record
    if isinstance(record.content, str):
        return
    answers = [at for at, message in enumerate(record.content) if message["role"] == ASSISTANT]
    for place in answers[opening:]:
        if record.prompt_length <= place < len(record.content) - 1:
            yield dataclasses.replace(record, content=record.content[: place + 1], rejected=None)


def _hash_prompts(record: Record) -> list[Any]:
    """Return a key for each prompt of a chat, without the system prompt; of a text, that text."""
    if isinstance(record.content, str):
        return [record.content]
    messages = _remove_system(record.content)
    # A pair may have another answer to the prompt than the chat had.
    answers = [at for at, message in enumerate(messages) if message["role"] == ASSISTANT]
    return [tuple(x["content"] for x in messages[:at]) for at in answers or [len(messages)]]


def _iter_inner_passages(records: Sequence[Record]) -> Iterator[Record]:
    """Yield the passages of texts but the last, which may be a line that many texts end with."""
    return (passage for passage in split_passages(records) if passage.unfinished)


def _iter_text_forms(record: Record, fraction: float) -> Iterator[Record]:
    """Yield a text as training may have had it: whole, without its end, or in a mix's passages."""
    yield record
    head = record.content[: find_held_out_end(record.content, fraction)]
    yield dataclasses.replace(record, content=head)
    yield from _iter_inner_passages([record])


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
