"""Named entity recognition: finds entities from the tags of words, and computes the F1 score."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

import thinwire as tw

Entity = tuple[int, int, str]
_LAST = ("E", "L", "S", "U")  # prefixes of an entity's last word, in tags that mark it
_FIRST = ("B", "S", "U")


def extract_entities(tags: Sequence[str]) -> set[Entity]:
    """Return the entities that tags such as ``B-PER``, ``I-PER`` and ``O`` mark.

    Each entity is its first word, the word after its last, and its type. As in conlleval and
    seqeval, an entity may begin without a ``B``.
    """
    spans: set[Entity] = set()
    first, kind, previous = 0, "", "O"
    for index, tag in enumerate([*tags, "O"]):
        prefix, _, name = tag.rpartition("-") if tag != "O" else ("O", "", "")
        begins = prefix in _FIRST or previous in _LAST or name != kind
        if kind and begins:
            spans.add((first, index, kind))
        if begins:
            first = index
        kind, previous = name, prefix
    return spans


class EntityLoss(tw.ClassLoss):
    """A ``ClassLoss`` with one tag for each word; ``names`` are the names of the tags.

    In evaluation it also counts the correct, the predicted and the true entities.
    """

    def __init__(self, names: Sequence[str], ignore_index: int = -100) -> None:
        self._names = names
        super().__init__(ignore_index)

    def reset(self) -> None:
        super().reset()
        self._entities = [0, 0, 0]

    @property
    def counts(self) -> list[int]:
        return [*super().counts, *self._entities]

    def __call__(self, output: Tensor, target: Tensor) -> Tensor:
        """``output`` [rows, positions, tags] logits, ``target`` [rows, positions] int64."""
        if not torch.is_grad_enabled():
            for predicted, gold in zip(output.argmax(-1), target, strict=True):
                mask = gold != self.ignore_index
                expected, detected = (
                    extract_entities([self._names[tag] for tag in row[mask].tolist()])
                    for row in (gold, predicted)
                )
                numbers = len(expected & detected), len(detected), len(expected)
                self._entities = [a + b for a, b in zip(self._entities, numbers, strict=True)]
        return super().__call__(output, target)


def f1_score(counts: Sequence[float]) -> float | None:
    """Return the F1 score from the counts of ``EntityLoss``, or None if there are no counts."""
    if not counts:
        return None
    correct, predicted, expected = counts
    return 2 * correct / max(1, predicted + expected)
