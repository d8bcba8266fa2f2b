"""Keeps the records that are validated or tested on out of those that are trained on."""

from __future__ import annotations

import collections
import itertools
import json
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import xxhash

from thinwire.app.data.conversations import ASSISTANT, TEMPLATE_ARGUMENTS, Message
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.rules import RULES, switches
from thinwire.app.data.splits import find_split
from thinwire.app.data.stored import StoredRecords, hash_records
from thinwire.app.data.table import LeftOut

_READ_FIELDS = ("role", "name", "tools", TEMPLATE_ARGUMENTS)
#: A turn that a fifth of the chats share, within these bounds, is an opening, such as a greeting or
#: a few-shot example. New chats will have it too, so it is no leak.
_FEWEST_BRANCHES = 3
_MOST_BRANCHES = 20


class Families(NamedTuple):
    """Groups of chats that share a prompt with its answer, as the rows of one conversation do.

    Attributes:
        leaders: For each record, the index of the first one of its family.
        openings: For each record, the number of its first answers that are a common opening.
        are_openings: Whether a record has no other answer, so that it can't be held out.
    """

    leaders: np.ndarray
    openings: np.ndarray
    are_openings: np.ndarray


def find_families(*parts: Sequence[Record], most: int = _MOST_BRANCHES) -> Families:
    """Return the families among the records of all ``parts``, which are numbered together.

    A family has up to ``most`` different conversations.
    """
    # Only chats with the same first answer can be related, and most have one of their own.
    firsts = np.fromiter(map(_hash_first_answer, itertools.chain(*parts)), np.int64)
    _, places, counts = np.unique(firsts, return_inverse=True, return_counts=True)
    may_be_related = (counts[places] > 1) & (firsts != 0)
    turns: dict[int, list[int]] = {}
    start = 0
    for part in parts:
        for index in np.flatnonzero(may_be_related[start : start + len(part)]).tolist():
            turns[start + index] = hash_turns(part[index])
        start += len(part)

    # A conversation counts once, however many of its beginnings are rows too.
    continued = {turn for chat in turns.values() for turn in chat[:-1]}
    whole = {chat[-1]: chat for chat in turns.values() if chat[-1] not in continued}
    branches = collections.Counter(turn for chat in whole.values() for turn in chat)
    total = len(firsts) - len(turns) + len(whole)
    limit = min(max(total // 5, _FEWEST_BRANCHES), most, max(1, total - 1))

    leaders = np.arange(len(firsts))
    openings = np.zeros(len(firsts), np.int32)
    are_openings = np.zeros(len(firsts), bool)
    first_chats: dict[int, int] = {}
    for index, chat in turns.items():
        own = [turn for turn in chat if branches[turn] <= limit]
        openings[index] = len(chat) - len(own)
        are_openings[index] = not own
        # Chats that share any later turn share this one too.
        leaders[index] = first_chats.setdefault(own[0] if own else chat[-1], index)
    return Families(leaders, openings, are_openings)


def hash_turns(record: Record) -> list[int]:
    """Return a hash of each answer of a chat with all that precedes it, whatever the ids are."""
    if isinstance(record.content, str):
        return []
    digest = xxhash.xxh3_64()
    hashes = []
    for message in record.content:
        digest.update(_write_without_ids(message).encode())
        if message["role"] == ASSISTANT:
            hashes.append(digest.intdigest())
    return hashes


def remove_held_out(
    train: RecordList | StoredRecords,
    held: Sequence[RecordList | StoredRecords],
    rules: int = RULES,
) -> list[LeftOut] | None:
    """Take the families of ``held`` out of ``train``; if that would leave none, return None.

    A file with such records that is not called ``train`` is probably the whole data set. Its copies
    of records in a file that is called so are taken out too.
    """
    if not held:
        return []
    keys = hash_records(train)
    leaks = np.isin(keys, np.concatenate([hash_records(part) for part in held]))
    if switches(rules).finds_leaked_chats and not train.are_texts:
        leaks |= _find_relatives(train, held)
    if not leaks.any():
        return []
    if leaks.all():
        return None
    paths, files = train.files()
    is_named = np.array([find_split(path.rpartition("/")[2]) == "train" for path in paths])[files]
    copies = np.isin(files, files[leaks]) & ~is_named & ~leaks & np.isin(keys, keys[is_named])
    train.keep(~(leaks | copies))
    reasons = {"also validated or tested on": leaks, "also in the file to train on": copies}
    return [
        LeftOut(paths[file], why, int(count))
        for why, rows in reasons.items()
        for file, count in zip(*np.unique(files[rows], return_counts=True), strict=True)
    ]


def _find_relatives(train: Sequence[Record], held: Sequence[Sequence[Record]]) -> np.ndarray:
    """Return whether each training chat is in the family of a held-out one."""
    count = len(train)
    # These families are lost for training, so those that a rare greeting would make stay.
    small = find_families(train, *held, most=_FEWEST_BRANCHES)
    are_related = np.isin(small.leaders[:count], small.leaders[count:])
    are_beginnings = small.are_openings[count:]  # Several chats continue these.
    if are_beginnings.any():
        leaders = find_families(train, *held).leaders
        are_related |= np.isin(leaders[:count], leaders[count:][are_beginnings])
    return are_related


def _hash_first_answer(record: Record) -> int:
    """Return a quick hash of the texts up to a chat's first answer, or 0 if there is none."""
    if not isinstance(record.content, str):
        for place, message in enumerate(record.content):
            if message["role"] == ASSISTANT:
                return hash(tuple(map(_get_bare_text, record.content[: place + 1])))
    return 0


def _get_bare_text(message: Message) -> str:
    """Return a message's text as a later row of a log has it: trimmed, and without its thought."""
    text: str = message["content"]
    if message["role"] == ASSISTANT:
        text = text.rpartition("</think>")[2]
    return text.strip()


def _write_without_ids(message: Message) -> str:
    """Return what a model reads of a message, apart from its thought, its id and its calls' ids."""
    fields = [message.get(key) or None for key in _READ_FIELDS]
    functions = [call.get("function", {}) for call in message.get("tool_calls") or ()]
    calls = [(function.get("name"), function.get("arguments")) for function in functions]
    return json.dumps([fields, _get_bare_text(message), calls], sort_keys=True, default=str)
