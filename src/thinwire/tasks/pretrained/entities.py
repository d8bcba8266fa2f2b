"""Named entity recognition: finds entities from the tags of words, and computes the F1 score."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

import thinwire as tw

Entity = tuple[int, int, str]
_LAST = ("E", "L", "S", "U")  # prefixes of an entity's last word, in tags that mark it
_FIRST = ("B", "S", "U")


def entities(tags: Sequence[str]) -> set[Entity]:
    """Return the entities that tags such as ``B-PER``, ``I-PER`` and ``O`` mark.

    Each entity is its first word, the word after its last, and its type. As in conlleval and
    seqeval, an entity may begin without a ``B``.
    """
    found: set[Entity] = set()
    first, kind, before = 0, "", "O"
    for place, tag in enumerate([*tags, "O"]):
        prefix, _, name = tag.rpartition("-") if tag != "O" else ("O", "", "")
        begins = prefix in _FIRST or before in _LAST or name != kind
        if kind and begins:
            found.add((first, place, kind))
        if begins:
            first = place
        kind, before = name, prefix
    return found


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
            for predicted, right in zip(output.argmax(-1), target, strict=True):
                counts = right != self.ignore_index
                there, those = (
                    entities([self._names[tag] for tag in row[counts].tolist()])
                    for row in (right, predicted)
                )
                numbers = len(there & those), len(those), len(there)
                self._entities = [a + b for a, b in zip(self._entities, numbers, strict=True)]
        return super().__call__(output, target)


def f1(counts: Sequence[float]) -> float | None:
    """Return the F1 score from the counts of ``EntityLoss``, or None if there are no counts."""
    if not counts:
        return None
    right, predicted, there = counts
    return 2 * right / max(1, predicted + there)
