"""One option for each of many things, so that all cost least and lose no more than a limit."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

#: Partial choices that are followed. Where there are more, they are thinned out evenly by loss.
_MOST = 1000


def fewest_bytes(
    nbytes: Sequence[Sequence[float]],
    errors: Sequence[Sequence[float]],
    usual: Sequence[int],
    tolerance: float = 1e-12,
) -> list[int]:
    """By row the number of an option, such that the sum of ``nbytes`` is least and that of
    ``errors`` no larger than under the choice ``usual``, which is returned where nothing is better.
    ``tolerance``: by which share it may be larger; by default only as another order of it is.

    Exact for few rows; for many it is near the best. What does not fit is never chosen.
    """
    limit = sum(row[k] for row, k in zip(errors, usual, strict=True))
    limit *= 1 + tolerance
    lost, cost = np.zeros(1), np.zeros(1)
    parents: list[tuple[np.ndarray, np.ndarray]] = []
    for sizes, losses in zip(nbytes, errors, strict=True):
        lost = np.add.outer(lost, np.asarray(losses, dtype=np.float64)).ravel()
        cost = np.add.outer(cost, np.asarray(sizes, dtype=np.float64)).ravel()
        kept = _thin_out(_drop_dominated(lost, cost, limit), lost, limit)
        parents.append((kept // len(sizes), kept % len(sizes)))
        lost, cost = lost[kept], cost[kept]
    usual_cost = sum(row[k] for row, k in zip(nbytes, usual, strict=True))
    if not len(cost) or cost.min() >= usual_cost:
        return list(usual)
    place, choice = int(cost.argmin()), []
    for parent, option in reversed(parents):
        choice.append(int(option[place]))
        place = int(parent[place])
    return choice[::-1]


def _drop_dominated(lost: np.ndarray, cost: np.ndarray, limit: float) -> np.ndarray:
    """Those within the limit of which no other both costs and loses less, by rising cost."""
    order = np.lexsort((lost, cost))
    order = order[lost[order] <= limit]
    least = np.minimum.accumulate(lost[order])
    return order[np.concatenate(([True], lost[order][1:] < least[:-1]))[: len(order)]]


def _thin_out(kept: np.ndarray, lost: np.ndarray, limit: float) -> np.ndarray:
    """At most ``_MOST`` of them: the cheapest of each range of losses."""
    if len(kept) <= _MOST:
        return kept
    ranges = np.floor(lost[kept] * (_MOST / limit))
    return kept[np.concatenate(([True], ranges[1:] != ranges[:-1]))]
