"""Who exchanges with whom in gossip: a ring, a torus, everybody, or a list of pairs."""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterable, Sequence

from thinwire.utils.errors import SpecError

NAMED = ("ring", "torus", "full")
_PAIRS = re.compile(r"\d{1,5}-\d{1,5}(/\d{1,5}-\d{1,5})*")


def check_gossip(graph: str, gamma: float) -> None:
    """Raise SpecError for what is no graph, whatever the number of ranks, and for a ``gamma`` with
    which neighbours would move apart."""
    if graph not in NAMED and not _PAIRS.fullmatch(graph):
        raise SpecError(f"{graph} is no graph; write {', '.join(NAMED)}, or pairs as 0-1/1-2")
    if not 0 < gamma < 2:
        raise SpecError(f"gamma={gamma} is not between 0 and 2")


def fitting(graph: str, ranks: int) -> str:
    """Return ``graph`` if it joins so many ranks, and a ring otherwise."""
    try:
        neighbours(graph, ranks)
    except SpecError:
        return "ring"
    return graph


def neighbours(graph: str, ranks: int) -> list[dict[int, float]]:
    """By rank its neighbours, and how far it moves towards each (Metropolis weights: a third on a
    ring). Raises SpecError where the graph doesn't fit so many ranks, or doesn't join them all."""
    if ranks < 2:
        raise SpecError(f"gossip on a {graph} needs 2 replicas or more; there is {ranks}")
    partners: list[set[int]] = [set() for _ in range(ranks)]
    for a, b in _edges(graph, ranks):
        if a == b or not max(a, b) < ranks:
            raise SpecError(f"the pair {a}-{b} is not of two of the {ranks} replicas, from 0 on")
        partners[a].add(b)
        partners[b].add(a)
    apart = find_unreached(partners)
    if apart:
        raise SpecError(f"the graph {graph} joins replica 0 with all but {_format(apart)}")
    return [
        {other: 1 / (1 + max(len(partners[other]), len(own))) for other in sorted(own)}
        for own in partners
    ]


def _edges(graph: str, ranks: int) -> Iterable[tuple[int, int]]:
    if graph == "full":
        return itertools.combinations(range(ranks), 2)
    if graph == "ring":
        return [(rank, (rank + 1) % ranks) for rank in range(ranks)]
    if graph == "torus":
        columns = next((n for n in range(int(ranks**0.5), 1, -1) if ranks % n == 0), 0)
        if not columns:
            raise SpecError(f"a torus needs rows and columns; {ranks} replicas make a ring")
        right = [(r, r - r % columns + (r + 1) % columns) for r in range(ranks)]
        return right + [(rank, (rank + columns) % ranks) for rank in range(ranks)]
    pairs = (pair.split("-") for pair in graph.split("/"))
    return [(int(a), int(b)) for a, b in pairs]


def find_unreached(partners: Sequence[Iterable[int]], lost: Collection[int] = ()) -> set[int]:
    """Return the ranks that the first one doesn't reach through others, ``lost`` ones left out."""
    rest = set(range(len(partners))) - set(lost)
    new = {min(rest)}
    while new:
        rest -= new
        new = rest & {other for rank in new for other in partners[rank]}
    return rest


def _format(ranks: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(ranks)))
