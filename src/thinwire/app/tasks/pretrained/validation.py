"""Chooses the records that a run holds out for validation."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Iterable, Sequence

import numpy as np
import torch

from thinwire.app.config.config import CAUSAL, KINDS, ConfigError, DataConfig
from thinwire.app.data.record import Record, RecordList
from thinwire.app.data.records import Records
from thinwire.app.data.rules import switches
from thinwire.app.data.stored import hash_records
from thinwire.app.tasks.pretrained.documents import hold_out_ends
from thinwire.app.tasks.pretrained.parts import SplitBuilder, TextSplit
from thinwire.app.tasks.pretrained.token_lists import Tokens
from thinwire.utils.console.words import counted

#: From this many on, whole texts are held out; otherwise the end of the joined texts is.
_MIN_TEXTS = 10
_MIN_GROUPS = 10  # With fewer, the records of one prompt or image would be too much to hold out.


def split_validation(
    records: Sequence[Record], data: DataConfig
) -> tuple[list[Record], list[Record]]:
    """Return the training and validation records. Equal texts are always in the same split.

    So are pairs with equal prompts and chats with a common image, unless these make few groups.
    """
    return _separate(records, _find_pinned(records, data.pinned) or _draw_held_out(records, data))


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


def _draw_held_out(records: Sequence[Record], data: DataConfig) -> list[bool]:
    """Return whether each record is among the groups whose seeded hashes are the lowest."""

    def hash_content(content: object) -> bytes:
        text = f"{data.seed}:{json.dumps(content, sort_keys=True)}"
        return hashlib.sha256(text.encode()).digest()

    keys = [hash_content(record.content) for record in records]
    if len(set(keys)) == 1:
        repeats = f", {len(records)} times" if len(records) > 1 else ""
        raise ConfigError(
            f"{records[0].where}: there is one text only{repeats}; give more, so that some can "
            "be kept for validation, or others with --data.validation, or set that to 0"
        )
    are_held = _select_lowest(keys, data.held_out)
    if records[0].rejected is not None:
        groups = [hash_content(x.content[: x.prompt_length] or x.content) for x in records]
    elif _count_trained_images(*_separate(records, are_held)):
        groups = _group_by_images(records, keys)
    else:
        return are_held
    return _select_lowest(groups, data.held_out) if len(set(groups)) >= _MIN_GROUPS else are_held


def _select_lowest(keys: list[bytes], fraction: float) -> list[bool]:
    """Return whether each key is in the lowest ``fraction`` of the distinct ones."""
    distinct = sorted(set(keys))
    held_keys = set(distinct[: min(max(1, round(fraction * len(distinct))), len(distinct) - 1)])
    return [key in held_keys for key in keys]


def _group_by_images(records: Sequence[Record], keys: list[bytes]) -> list[bytes]:
    """Give all chats that common images connect the key of the first of them."""
    leaders = [*range(len(records))]  # a union-find structure

    def find_leader(index: int) -> int:
        while leaders[index] != index:
            leaders[index] = leaders[leaders[index]]
            index = leaders[index]
        return index

    first_chats: dict[str, int] = {}
    for index, record in enumerate(records):
        for image in record.images:
            other = first_chats.setdefault(image.digest, index)
            first, later = sorted([find_leader(index), find_leader(other)])
            leaders[later] = first
    return [keys[find_leader(index)] for index in range(len(records))]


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
    builder: SplitBuilder, dataset: Records, is_by_text: bool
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
    if is_causal and switches(data.rules).splits_documents and not is_alone:
        heads, tails, others = hold_out_ends(train, data.held_out)
        if heads and len(others) >= _MIN_TEXTS:
            others, whole_texts = split_validation(others, data)
            tails += whole_texts
        if tails:
            return [*heads, *others], tails
    if len(train) < _MIN_TEXTS and not is_by_text:
        return train, None
    return split_validation(train, data)


def hold_out_tail(
    split: TextSplit, fraction: float, separate: bool, bos: int | None
) -> tuple[TextSplit, TextSplit]:
    """Split off the last ``fraction`` of the tokens for validation, and return both splits.

    Each split is a single text, unless ``separate`` keeps the boundaries between texts. The tail
    begins with ``bos``, if that is given.
    """
    ids, mask = split.tokens.ids, split.tokens.loss_mask
    cut = len(ids) - round(fraction * len(ids))
    starts = split.tokens.starts[1:-1].tolist() if separate else []
    if bos is not None and cut < len(ids) and cut not in starts:
        ids = torch.cat([ids[:cut], ids.new_tensor([bos]), ids[cut:]])
        mask = None if mask is None else torch.cat([mask[: cut + 1], mask[cut:]])
        starts = [at + 1 if at > cut else at for at in starts]

    def slice_split(span: slice) -> TextSplit:
        counted = None if mask is None else mask[span]
        inner = [at - span.start for at in starts if span.start < at < span.stop]
        return TextSplit(Tokens(ids[span], torch.tensor([0, *inner, len(ids[span])]), counted))

    head = dataclasses.replace(
        slice_split(slice(0, cut)), places=split.places if separate else None
    )
    return head, slice_split(slice(cut, len(ids)))
