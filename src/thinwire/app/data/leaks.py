"""Keeps the records that are validated or tested on out of those that are trained on."""

from __future__ import annotations

import collections
import itertools
import json
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import xxhash

from thinwire.app.data.conversations import ASSISTANT, TEMPLATE_ARGUMENTS, USER, Message
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.splits import find_split
from thinwire.app.data.stored import StoredRecords, hash_records
from thinwire.app.data.table import LeftOut

_READ_FIELDS = ("role", "name", "tools", TEMPLATE_ARGUMENTS)
#: A turn that a fifth of the chats share, within these bounds, is an opening, such as a greeting or
#: a few-shot example. New chats will have it too, so it is no leak.
_FEWEST_BRANCHES = 3
_MOST_BRANCHES = 20
#: A conversation that has most rows of a log is cut into so many pieces, unless they get too short.
_PIECES = 20
_MIN_PIECE = 5
_NO_ENDINGS = (0, 0, 0)
_MIN_ANSWER = 40  # characters; unrelated chats may well share a shorter answer, such as a number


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


class _Hashes(NamedTuple):
    """The hashes by which chats are compared.

    Attributes:
        turns: The result of ``hash_turns`` by index, for the chats that begin like another one.
        last: For each record, the hashes of the endings of its last answer, or zeros.
        previous: The same for the answers with which its previous row in a log would end.
    """

    turns: dict[int, list[int]]
    last: np.ndarray
    previous: np.ndarray


def find_families(*parts: Sequence[Record]) -> Families:
    """Return the families among the records of all ``parts``, which are numbered together."""
    hashes = _hash_chats(parts)
    return _group_chats(hashes, _MOST_BRANCHES, max(len(hashes.last) // _PIECES, _MIN_PIECE))


def describe_one_family(records: Sequence[Record]) -> str:
    """Return why nothing can be held out of records that must all stay together."""
    repeats = f", in {len(records)} rows" if len(records) > 1 else ""
    return (
        f"{records[0].where}: there is one text only{repeats}; give more, so that some can be kept "
        "for validation, or others with --data.validation, or set that to 0"
    )


def join_groups(
    leaders: np.ndarray, pairs: Iterable[tuple[int, int]], max_size: float = math.inf
) -> np.ndarray:
    """Return the first record of each record's group, after the groups of each pair are joined.

    Two groups stay apart if they have more than ``max_size`` records together.
    """
    leaders = leaders.copy()  # a union-find structure
    sizes = np.bincount(leaders)

    def find_leader(index: int) -> int:
        while leaders[index] != index:
            leaders[index] = leaders[leaders[index]]
            index = leaders[index]
        return index

    for pair in pairs:
        first, later = sorted(map(find_leader, pair))
        if first != later and sizes[first] + sizes[later] <= max_size:
            leaders[later] = first
            sizes[first] += sizes[later]
    while (leaders[leaders] != leaders).any():
        leaders = leaders[leaders]
    return leaders


def _hash_chats(parts: Sequence[Sequence[Record]]) -> _Hashes:
    """Hash the records of all ``parts``. Large data are read once, but for related chats."""
    width = len(_NO_ENDINGS)
    rows = map(_hash_answers, itertools.chain(*parts))
    hashes = np.fromiter(rows, np.dtype((np.int64, 1 + 3 * width)), sum(map(len, parts)))
    firsts, last, previous = np.split(hashes, [1, 1 + width], axis=1)

    # Only chats with the same first answer can share turns, and most have one of their own.
    _, places, counts = np.unique(firsts[:, 0], return_inverse=True, return_counts=True)
    may_be_related = (counts[places] > 1) & (firsts[:, 0] != 0)
    turns: dict[int, list[int]] = {}
    start = 0
    for part in parts:
        for index in np.flatnonzero(may_be_related[start : start + len(part)]).tolist():
            turns[start + index] = hash_turns(part[index])
        start += len(part)
    return _Hashes(turns, last, previous)


def _group_chats(hashes: _Hashes, most: int, piece_size: int = 0) -> Families:
    """Return the families, in which up to ``most`` different conversations share an answer.

    If most rows continue each other, only up to ``piece_size`` of them are joined for that.
    """
    turns = hashes.turns
    count = len(hashes.last)

    # A conversation counts once, however many of its beginnings are rows too.
    continued = {turn for chat in turns.values() for turn in chat[:-1]}
    whole = {chat[-1]: chat for chat in turns.values() if chat[-1] not in continued}
    branches = collections.Counter(turn for chat in whole.values() for turn in chat)
    total = count - len(turns) + len(whole)
    limit = min(max(total // 5, _FEWEST_BRANCHES), most, max(1, total - 1))

    leaders = np.arange(count)
    openings = np.zeros(count, np.int32)
    are_openings = np.zeros(count, bool)
    first_chats: dict[int, int] = {}
    for index, chat in turns.items():
        own = [turn for turn in chat if branches[turn] <= limit]
        openings[index] = len(chat) - len(own)
        are_openings[index] = not own
        # Chats that share any later turn share this one too.
        leaders[index] = first_chats.setdefault(own[0] if own else chat[-1], index)

    pairs = [*_iter_continuations(hashes, leaders, are_openings, limit)]
    joined = join_groups(leaders, pairs)
    are_in_longest = np.bincount(joined)[joined] > count / 2
    if are_in_longest.any():
        joined = np.where(are_in_longest, join_groups(leaders, pairs, piece_size), joined)
    return Families(joined, openings, are_openings)


def _iter_continuations(
    hashes: _Hashes, leaders: np.ndarray, are_openings: np.ndarray, limit: int
) -> Iterator[tuple[int, int]]:
    """Yield the families of two rows of a log, of which the second goes on where the first ends.

    They may begin differently, as with the time in the system prompt, or a shortened history.
    """
    endings = np.where(are_openings[:, None], 0, hashes.last)
    common = np.setdiff1d(np.intersect1d(endings, hashes.previous), [0])

    def list_families(keys: np.ndarray) -> dict[int, set[int]]:
        families = collections.defaultdict(set)
        is_common = np.isin(keys, common)
        owners = leaders[np.nonzero(is_common)[0]]
        for key, leader in zip(keys[is_common].tolist(), owners.tolist(), strict=True):
            families[key].add(leader)
        return families

    continuing = list_families(hashes.previous)
    for key, (first, *others) in list_families(endings).items():
        # An ending of several families is a stock phrase, and one that many continue an opening.
        if not others and len(continuing[key]) <= limit:
            yield from ((first, later) for later in continuing[key])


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
) -> list[LeftOut] | None:
    """Take the families of ``held`` out of ``train``; if that would leave none, return None.

    A file with such records that is not called ``train`` is probably the whole data set. Its copies
    of records in a file that is called so are taken out too.
    """
    if not held:
        return []
    keys = hash_records(train)
    leaks = np.isin(keys, np.concatenate([hash_records(part) for part in held]))
    if not train.are_texts:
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
    hashes = _hash_chats([train, *held])
    small = _group_chats(hashes, _FEWEST_BRANCHES)
    are_related = np.isin(small.leaders[:count], small.leaders[count:])
    are_beginnings = small.are_openings[count:]  # Several chats continue these.
    if are_beginnings.any():
        leaders = _group_chats(hashes, _MOST_BRANCHES).leaders
        are_related |= np.isin(leaders[:count], leaders[count:][are_beginnings])
    return are_related


def _hash_answers(record: Record) -> tuple[int, ...]:
    """Return quick hashes of a chat up to its first answer, and of three answers' endings.

    These answers are the last, the one before it, and the one before the last question, since a log
    with tools has a row for each call or for each question. A missing one gives zeros.
    """
    texts: list[str] = []
    first = 0
    last = before_last = before_question = _NO_ENDINGS
    for message in () if isinstance(record.content, str) else record.content:
        texts.append(_get_bare_text(message))
        if message["role"] == USER:
            before_question = last
        elif message["role"] == ASSISTANT:
            first = first or hash(tuple(texts))
            before_last = last
            last = _hash_endings(tuple(texts[-3:]))
    return first, *last, *before_last, *before_question


def _hash_endings(texts: tuple[str, ...]) -> tuple[int, int, int]:
    """Hash an answer alone, with the text before it, and with all ``texts`` before it."""
    alone = hash(texts[-1]) if len(texts[-1]) >= _MIN_ANSWER else 0
    return alone, hash(texts[-2:]), hash(texts)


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
