"""Keeps the records that are validated or tested on out of those that are trained on."""

from __future__ import annotations

import json
from collections.abc import Sequence

import numpy as np

from thinwire.app.data.conversations import ASSISTANT, TEMPLATE_ARGUMENTS, Message
from thinwire.app.data.message_parts import REASONING
from thinwire.app.data.record import RecordList
from thinwire.app.data.rules import RULES, switches
from thinwire.app.data.splits import find_split
from thinwire.app.data.stored import StoredRecords, hash_records
from thinwire.app.data.table import LeftOut

_READ_FIELDS = ("role", "content", "name", "tools", TEMPLATE_ARGUMENTS)


def remove_held_out(
    train: RecordList | StoredRecords,
    held: Sequence[RecordList | StoredRecords],
    rules: int = RULES,
) -> list[LeftOut] | None:
    """Take the records of ``held`` out of ``train``; if that would leave none, return None instead.

    A file with such records that is not called ``train`` is probably the whole data set. Its copies
    of records in a file that is called so are taken out too.
    """
    if not held:
        return []
    keys = hash_records(train)
    leaks = np.isin(keys, np.concatenate([hash_records(part) for part in held]))
    if switches(rules).finds_leaked_chats and not train.are_texts:
        leaks |= _find_leaked_chats(train, held)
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


def _find_leaked_chats(
    train: RecordList | StoredRecords, held: Sequence[RecordList | StoredRecords]
) -> np.ndarray:
    """Return whether each record begins with a held-out conversation, whatever their ids are."""
    chats = [
        record.content
        for part in held
        for record in part
        if not isinstance(record.content, str)
        and any(message["role"] == ASSISTANT for message in record.content)
    ]
    leaks = np.zeros(len(train), bool)
    if not chats:
        return leaks
    written = {_write_without_ids(chat) for chat in chats}
    # Few beginnings end as a held-out chat does, and only these have to be written.
    endings = {(len(chat), chat[-1]["content"]) for chat in chats}
    for index, record in enumerate(train):
        if not isinstance(record.content, str):
            leaks[index] = any(
                _write_without_ids(record.content[:length]) in written
                for length, message in enumerate(record.content, 1)
                if (length, message["content"]) in endings
            )
    return leaks


def _write_without_ids(chat: Sequence[Message]) -> str:
    """Return all that a model reads of a conversation, apart from the ids of messages and calls."""
    messages = []
    for message in chat:
        fields = [message.get(key) or None for key in _READ_FIELDS]
        thought = next(filter(None, map(message.get, REASONING)), None)
        functions = [call.get("function", {}) for call in message.get("tool_calls") or ()]
        calls = [(function.get("name"), function.get("arguments")) for function in functions]
        messages.append([fields, thought, calls])
    return json.dumps(messages, sort_keys=True, default=str)
