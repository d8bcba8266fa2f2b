"""Chooses the records that a run holds out for validation."""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import numpy as np
import torch

from thinwire.app.config.config import CAUSAL, KINDS, ConfigError, DataConfig
from thinwire.app.data import leaks
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.stored import StoredRecords, hash_records
from thinwire.app.data.table import LeftOut
from thinwire.app.tasks.pretrained.documents import hold_out_ends
from thinwire.app.tasks.pretrained.earlier_runs import EarlierRuns
from thinwire.app.tasks.pretrained.parts import SplitBuilder, TextSplit
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.utils.console.words import counted

#: From this many on, whole texts are held out; otherwise the end of the joined texts is.
_MIN_TEXTS = 10
_MIN_GROUPS = 10  # With fewer, the records of one prompt or image would be too much to hold out.
_TRAINED_EARLIER = "trained on by an earlier run"


def split_validation(
    records: Sequence[Record], data: DataConfig, earlier: EarlierRuns
) -> tuple[list[Record], list[Record]]:
    """Return the training and validation records. Raises ConfigError if none can be held out.

    Equal texts, and the chats of a family, are always in the same split. So are pairs with equal
    prompts and chats with a common image, unless these make few groups.
    """
    are_held = _find_pinned(records, data.pinned) or _draw_held_out(records, data, earlier)
    return _separate(records, are_held)


def drop_trained(dataset: Records, data: DataConfig, earlier: EarlierRuns) -> Records:
    """Return a data set whose held-out splits lack what the ``earlier`` runs were trained on.

    Raises ConfigError if that leaves nothing to validate on.
    """
    if not (earlier.runs or data.pinned):
        return dataset
    for name, part in dataset.parts.items():
        if name == "train":
            continue
        if data.pinned:
            are_kept = np.array(_find_pinned(part, data.pinned) or [True] * len(part))
        else:
            # A few chats may not show a common opening, and large data hold out many.
            others = dataset.train if isinstance(dataset.train, RecordList) else ()
            openings = leaks.find_families(part, others).openings[: len(part)]
            are_kept = ~earlier.find_trained(part, openings.tolist())
        if are_kept.all():
            continue
        if name == "validation" and not are_kept.any():
            raise earlier.refuse_validation(part[0].path)
        rest: RecordList | StoredRecords
        if isinstance(part, RecordList):
            rest = RecordList(itertools.compress(part, are_kept))
        else:
            rest = part.select(np.flatnonzero(are_kept))
        dropped = LeftOut(f"the {name} split", _TRAINED_EARLIER, len(part) - len(rest))
        changes: dict[str, Any] = {name: rest or None, "left_out": (*dataset.left_out, dropped)}
        dataset = dataclasses.replace(dataset, **changes)
    return dataset


def pin_held_out(
    data: DataConfig, earlier: EarlierRuns, *held: Sequence[Record] | None
) -> Sequence[int]:
    """Return the ``data.pinned`` that gives the same splits where the earlier runs are missing."""
    if not earlier.runs:
        return [*data.pinned]
    records = RecordList(record for part in held for record in part or ())
    return sorted({*hash_records(records).tolist()})


def _separate(records: Sequence[Record], are_held: list[bool]) -> tuple[list[Record], list[Record]]:
    return (
        [record for record, is_held in zip(records, are_held, strict=True) if not is_held],
        [record for record, is_held in zip(records, are_held, strict=True) if is_held],
    )


def _find_pinned(records: Sequence[Record], pinned: Sequence[int]) -> list[bool] | None:
    """Return whether each record has one of these hashes; None if that would split nothing."""
    if not pinned:
        return None
    are_pinned = np.isin(hash_records(RecordList(records)), np.array(pinned, np.uint64))
    return are_pinned.tolist() if 0 < are_pinned.sum() < len(records) else None


def _are_all_among(pinned: Sequence[int], records: Sequence[Record]) -> bool:
    """Return whether a run has pinned only whole records, and so holds out no ends of documents."""
    return bool(pinned) and {*hash_records(RecordList(records)).tolist()} >= {*pinned}


def _draw_held_out(records: Sequence[Record], data: DataConfig, earlier: EarlierRuns) -> list[bool]:
    """Return whether each record is among the groups whose seeded hashes are the lowest."""
    families = leaks.find_families(records)
    groups = _group_records(records, families.leaders.tolist(), data)
    if len(set(groups)) == 1:
        raise ConfigError(leaks.describe_one_family(records))
    choices = set(groups).difference(itertools.compress(groups, families.are_openings))
    held = _select_lowest(choices or set(groups), data.held_out)
    if earlier.runs:
        held = _avoid_trained(held, choices, groups, records, families.openings, earlier)
    return [group in held for group in groups]


def _group_records(records: Sequence[Record], leaders: list[int], data: DataConfig) -> list[bytes]:
    """Return the seeded hash of each record's group, which includes the family of its leader."""

    def hash_content(content: object) -> bytes:
        text = f"{data.seed}:{json.dumps(content, sort_keys=True)}"
        return hashlib.sha256(text.encode()).digest()

    keys = [hash_content(records[leader].content) for leader in leaders]
    lowest = _select_lowest(set(keys), data.held_out)
    if records[0].rejected is not None:
        prompts = [hash_content(x.content[: x.prompt_length] or x.content) for x in records]
        groups = _connect(prompts, [[*pair] for pair in zip(keys, prompts, strict=True)])
    elif _count_trained_images(*_separate(records, [key in lowest for key in keys])):
        groups = _connect(
            keys, [[x, *list_images([y])] for x, y in zip(keys, records, strict=True)]
        )
    else:
        return keys
    return groups if len(set(groups)) >= _MIN_GROUPS else keys


def _select_lowest(keys: set[bytes], fraction: float) -> set[bytes]:
    """Return the lowest ``fraction`` of the keys: at least one, and not all of several."""
    count = min(round(fraction * len(keys)), len(keys) - 1)
    return set(sorted(keys)[: max(1, count)])


def _avoid_trained(
    drawn: set[bytes],
    choices: set[bytes],
    groups: list[bytes],
    records: Sequence[Record],
    openings: np.ndarray,
    earlier: EarlierRuns,
) -> set[bytes]:
    """Return up to as many groups as were ``drawn``, on which no ``earlier`` run has trained.

    Those that the earlier runs have held out come first, since not even their prompts were trained.
    Records that were not drawn come last: a few that were added to a file are meant to be learned.
    """

    def list_untrained(some: set[bytes]) -> list[bytes]:
        members = [index for index, group in enumerate(groups) if group in some]
        are_trained = earlier.find_trained([records[k] for k in members], [*openings[members]])
        return sorted(some.difference(groups[k] for k in itertools.compress(members, are_trained)))

    held_before = choices.intersection(itertools.compress(groups, earlier.find_held_out(records)))
    held = list_untrained(held_before) + list_untrained(drawn - held_before)
    held = held[: len(drawn)] or list_untrained(choices)[:1]
    if not held:
        raise earlier.refuse_validation(f"a part of {records[0].path}")
    return set(held)


def _connect(keys: list[bytes], links: list[list[Hashable]]) -> list[bytes]:
    """Give all records that common ``links`` connect the key of the first of them."""
    first_records: dict[Hashable, int] = {}
    pairs = [
        (first_records.setdefault(link, index), index)
        for index, own_links in enumerate(links)
        for link in own_links
    ]
    return [keys[leader] for leader in leaks.join_groups(np.arange(len(keys)), pairs)]


def list_images(records: Iterable[Record]) -> set[str]:
    """Return the digests of the images that some records show."""
    return {image.digest for record in records for image in record.images}


def _count_trained_images(train: Sequence[Record], validation: Sequence[Record]) -> int:
    """Return the number of validation chats with an image that is trained on."""
    trained = list_images(train)
    return sum(not trained.isdisjoint(list_images([chat])) for chat in validation)


def describe_trained_images(train: Sequence[Record], validation: Sequence[Record]) -> list[str]:
    """Return a note if validation chats show images that are trained on."""
    count = _count_trained_images(train, validation)
    if not count:
        return []
    chats = counted(len(validation), "validation chat")
    return [f"an image that is trained on is in {count:,} of {chats}, so their loss may flatter"]


def split_records(
    builder: SplitBuilder, dataset: Records, earlier: EarlierRuns, is_by_text: bool
) -> tuple[Sequence[Record], Sequence[Record] | None]:
    """Return the training and validation records; the latter are None for a few joined texts, which
    are split later."""
    data = builder.config.data
    if dataset.validation is not None or data.validation == 0:
        return dataset.train, dataset.validation or ()
    train: Sequence[Record] = dataset.train
    if data.long_texts == "drop" or builder.config.train.dpo:
        train = builder.drop_long(train)  # so that no text is held out that is then left out
        if not train:
            return train, ()
    if builder.config.train.dpo and len(train) == 1:
        dropped = "".join(f" ({note})" for note in builder.list_notes())
        raise ConfigError(
            f"--data.path: {data.path} has only one pair to train on{dropped}; give more, so that "
            "some can be kept for validation, or set --data.validation 0"
        )
    is_causal = KINDS[builder.config.model.kind] == CAUSAL and not builder.config.train.dpo
    is_alone = len(train) == 1 and not is_by_text
    if is_causal and not is_alone and not _are_all_among(data.pinned, train):
        heads, tails, others = hold_out_ends(train, data.held_out)
        if tails:
            whole = {id(record) for record in (*heads, *others)}
            earlier.check_ends([x for x in train if id(x) not in whole], data.held_out)
        if heads and len(others) >= _MIN_TEXTS:
            others, whole_texts = split_validation(others, data, earlier)
            tails += whole_texts
        if tails:
            return [*heads, *others], tails
    if len(train) < _MIN_TEXTS and not is_by_text:
        earlier.check_ends(train[-1:], data.held_out)
        return train, None
    return split_validation(train, data, earlier)


def hold_out_tail(
    split: TextSplit, fraction: float, bos: int | None
) -> tuple[TextSplit, TextSplit]:
    """Split off the last ``fraction`` of the tokens for validation, and return both splits.

    Both keep the boundaries between texts. The tail begins with ``bos``, if that is given.
    """
    ids, mask = split.tokens.ids, split.tokens.loss_mask
    cut = len(ids) - round(fraction * len(ids))
    starts = split.tokens.starts[1:-1].tolist()
    if bos is not None and cut < len(ids) and cut not in starts:
        ids = torch.cat([ids[:cut], ids.new_tensor([bos]), ids[cut:]])
        mask = None if mask is None else torch.cat([mask[: cut + 1], mask[cut:]])
        starts = [at + 1 if at > cut else at for at in starts]

    def slice_split(span: slice) -> TextSplit:
        counted = None if mask is None else mask[span]
        inner = [at - span.start for at in starts if span.start < at < span.stop]
        return TextSplit(Tokens(ids[span], torch.tensor([0, *inner, len(ids[span])]), counted))

    head = dataclasses.replace(slice_split(slice(0, cut)), places=split.places)
    return head, slice_split(slice(cut, len(ids)))
