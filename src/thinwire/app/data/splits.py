"""Maps names to the splits of a data set: train, validation and test."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Literal

Part = Literal["train", "validation", "test"]
PARTS: tuple[Part, ...] = ("train", "validation", "test")

_WORDS: dict[str, Part] = {
    **dict.fromkeys(("train", "training", "trn", "trainings"), "train"),
    **dict.fromkeys(
        ("validation", "valid", "val", "validate", "dev", "development", "eval", "evaluation"),
        "validation",
    ),
    **dict.fromkeys(("test", "testing", "tst"), "test"),
}
_MORE = re.compile(r"(?<=.)(set|split|data|daten)$")
#: Between two words: anything but letters, or the step to a capital, as in ``trainData``.
_BETWEEN = re.compile(r"[\W\d_]+|(?<=[a-z])(?=[A-Z])")
_TOKENS = re.compile(r"[\W_]+|(?<=[a-z])(?=[A-Z])|(?<=\d)(?=\D)|(?<=\D)(?=\d)")
_ENDING = re.compile(r"(\.[a-z]\w*)?(\.(gz|bz2|xz|zstd?|zip))?$", re.IGNORECASE)
_FILLERS = ("", "of", "set", "split", "data", "daten", "dataset")


def find_split(name: str) -> Part | None:
    """Return the split that a folder name, a file name or a value of a split column names.

    The split has to be a word of its own, in any case. ``reviews_test.csv``, ``Valid``, ``val2017``
    and ``traindata`` name one, but ``latest`` and ``trainer.txt`` do not. The first such word
    counts.
    """
    words = (_MORE.sub("", word.lower()) for word in _BETWEEN.split(name))
    return next((_WORDS[word] for word in words if word in _WORDS), None)


def find_plain_split(name: str) -> Part | None:
    """Return the split of a name that says nothing else, as ``test.csv`` or ``val_set-001``."""
    return find_split(name) if all(map(str.isdigit, _strip_split(name))) else None


def assign_splits(names: Collection[str]) -> dict[str, Part | None]:
    """Return the split of each of some files or folders that are siblings.

    A name with other words in it, such as ``web_dev.jsonl``, is held out only if a sibling is named
    as the training split, or has the same name without that word.
    """
    parts = {name: find_split(name) for name in names}
    if "train" in parts.values() or not any(parts.values()):
        return parts
    unmarked = {_strip_split(name) for name in names if parts[name] is None}
    return {
        name: part if part and _strip_split(name) in unmarked else find_plain_split(name)
        for name, part in parts.items()
    }


def are_twins(one: str, other: str) -> bool:
    """Return whether two names are the same but for the word of a split."""
    return _strip_split(one) == _strip_split(other)


def _strip_split(name: str) -> tuple[str, ...]:
    """Return the words and numbers of a name, without its ending and the words of splits."""
    words = (word.lower() for word in _TOKENS.split(_ENDING.sub("", name, count=1)))
    return tuple(w for w in words if w not in _FILLERS and _MORE.sub("", w) not in _WORDS)
