"""Named entity recognition: finds entities from the tags of words, and computes the F1 score."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

import thinwire as tw
from thinwire.pipeline.objective import MetricSums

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

    In evaluation it also reports the F1 score of whole entities.
    """

    def __init__(self, names: Sequence[str], ignore_index: int = -100) -> None:
        self._names = names
        super().__init__(ignore_index)

    def sum_loss(
        self, output: Tensor, target: Tensor, extras: Mapping[str, Tensor]
    ) -> tuple[Tensor, MetricSums]:
        """``output`` [rows, positions, tags] logits, ``target`` [rows, positions] int64."""
        total, metrics = super().sum_loss(output, target, extras)
        if torch.is_grad_enabled():
            return total, metrics
        correct = 0
        named = 0  # the predicted and the true entities together
        for predicted, gold in zip(output.argmax(-1), target, strict=True):
            mask = gold != self.ignore_index
            expected, detected = (
                extract_entities([self._names[tag] for tag in row[mask].tolist()])
                for row in (gold, predicted)
            )
            correct += len(expected & detected)
            named += len(expected) + len(detected)
        return total, {**metrics, "f1": (2 * correct, named)}
