"""Finds the scores in the summary of a run, whatever the objective has named them."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any

SHOWN_METRICS = 2  # An objective names its most telling metrics first.


def is_share(name: str) -> bool:
    """Return whether a metric lies between 0 and 1, and is shown as a percentage."""
    return name == "f1" or name.endswith(("accuracy", "accuracies"))


def select_shares(scores: Mapping[str, float]) -> dict[str, float]:
    """Return the percentages among the metrics that are shown beside a loss."""
    names = itertools.islice((name for name in scores if name != "loss"), SHOWN_METRICS)
    return {name: scores[name] for name in names if is_share(name)}


def read_scores(summary: Mapping[str, Any], split: str, suffix: str = "") -> dict[str, float]:
    """Return the scores of ``val``, ``test`` or ``train`` by name.

    ``suffix`` is ``_codec`` for those over compressed links, or ``_before`` for those before
    training.
    """
    scores = {}
    for key, value in summary.items():
        name = key.removeprefix(f"{split}_")
        ending = next((x for x in ("_codec", "_before") if name.endswith(x)), "")
        is_score = name != key and key != "train_s" and isinstance(value, int | float)
        if is_score and ending == suffix:
            scores[name.removesuffix(suffix)] = value
    return scores
