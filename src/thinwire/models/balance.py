"""Computes the cost of a model's pieces from shapes alone, and balances them across stages."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models.adapter import Adapter
from thinwire.models.packing import to_tuple
from thinwire.models.stage import ModelStage, Part, build_stages
from thinwire.models.tracing.metering import Cost, measure
from thinwire.models.tracing.watched import Watched

_LENGTH = 128  # tokens of an example where none was given
_UNEVEN = 1.1  # the factor by which the highest cost may grow if less data crosses the cuts
_LEARNING = 16  # bytes of a parameter in fp32, its gradient and AdamW's two moments


def build_parts(
    model: nn.Module, adapter: Adapter, ranges: Sequence[tuple[int, int]]
) -> list[Part]:
    """Return the part of ``model`` for each range ``(first, stop)`` of its pieces."""
    if isinstance(adapter, Watched):
        parts = adapter.parts(model, ranges)
    else:
        parts = [adapter.part(model, *ends) for ends in ranges]
    return [part._replace(pieces=range(*ends)) for part, ends in zip(parts, ranges, strict=True)]


def compute_costs(
    model: nn.Module, adapter: Adapter, kind: str, example: Tensor | tuple[Tensor, ...] | None
) -> list[float]:
    """Return the cost of each piece: ``params``, ``time`` (operations of its forward) or ``memory``
    (bytes). Raises ValueError for another kind, or without an example where one is needed."""
    if kind not in ("params", "time", "memory"):
        raise ValueError(
            f"balance is {kind!r}; it is 'params', 'time', 'memory', or a list of pieces a stage"
        )
    if kind == "params" and isinstance(adapter, Watched):
        return [*map(float, adapter.sizes(model))]
    count = adapter.pieces(model)
    parts = build_parts(model, adapter, [(piece, piece + 1) for piece in range(count)])
    if kind == "params":
        return [float(sum(p.numel() for p in part.module.parameters())) for part in parts]
    stages = build_stages(model, parts, adapter.takes_lengths)
    if isinstance(example, Tensor):
        example = (example,)
    if isinstance(adapter, Watched):
        costs = adapter.costs(example)
    else:
        costs = _measure_stages(stages[0].meta_stages, example or _make_example(model))
    if kind == "time":
        return [float(cost.operations) for cost in costs]
    return [_count_held_bytes(stage) + cost.kept for stage, cost in zip(stages, costs, strict=True)]


def cut_evenly(cost: Sequence[float], n: int) -> list[tuple[int, int]]:
    """Cut pieces into ``n`` ranges ``(first, stop)`` that minimize the highest cost.

    Ties are broken by the second highest cost, and so on.
    """
    total = [0.0, *itertools.accumulate(cost)]
    count = len(cost)
    if n == count:
        return list(itertools.pairwise(range(count + 1)))
    # least[stop] is the cheapest way to cut the pieces before stop into the stages so far: the
    # costs of these stages in descending order, and their ends.
    least: dict[int, tuple[list[float], list[int]]] = {0: ([], [])}
    for _ in range(n):
        ways = [
            (sorted([*before, total[stop] - total[first]], reverse=True), [*stops, stop])
            for first, (before, stops) in least.items()
            for stop in range(first + 1, count + 1)
        ]
        least = {way[1][-1]: way for way in sorted(ways, reverse=True)}
    return list(itertools.pairwise([0, *least[count][1]]))


def cut_for_traffic(
    cost: Sequence[float], crossing: Sequence[int], n: int
) -> list[tuple[int, int]]:
    """Cut pieces like ``cut_evenly``, but prefer cuts that send less if no cost grows by much.

    ``crossing`` is the number of values that cross the cut after each piece but the last. It is
    empty if that is the same for all cuts.
    """
    ranges = cut_evenly(cost, n)
    if len(set(crossing)) < 2:
        return ranges
    total, sent = [0.0, *itertools.accumulate(cost)], [*crossing, 0]
    limit = _UNEVEN * max(total[stop] - total[first] for first, stop in ranges)
    # least[stop] has the fewest values with which the pieces before stop are cut into the stages so
    # far, the highest cost of these stages, and their ends.
    least: dict[int, tuple[int, float, list[int]]] = {0: (0, 0.0, [])}
    for _ in range(n):
        ways = [
            (values + sent[stop - 1], max(highest, total[stop] - total[first]), [*stops, stop])
            for first, (values, highest, stops) in least.items()
            for stop in range(first + 1, len(total))
            if total[stop] - total[first] <= limit
        ]
        least = {way[2][-1]: way for way in sorted(ways, reverse=True)}
    values, _, stops = least[len(cost)]
    if values == sum(sent[stop - 1] for _, stop in ranges):
        return ranges
    return list(itertools.pairwise([0, *stops]))


def _make_example(model: Any) -> tuple[Tensor, ...]:
    config = getattr(model, "config", None)
    if hasattr(config, "vocab_size"):
        length = min(_LENGTH, getattr(config, "max_position_embeddings", _LENGTH))
        return (torch.zeros(1, length, dtype=torch.int64),)
    raise ValueError(
        "balance by time or memory needs example=, one micro-batch as it enters the model"
    )


def _measure_stages(twins: Sequence[ModelStage], example: tuple[Tensor, ...]) -> list[Cost]:
    """Run the stages one after the other, without weights."""
    costs = []
    entering: tuple[Any, ...] = tuple(x.to("meta") for x in example)
    for twin in twins:
        output, cost = measure(twin, twin.parameters(), *entering)
        entering = to_tuple(output)
        costs.append(cost)
    return costs


def _count_held_bytes(stage: nn.Module) -> float:
    sizes = (
        p.numel() * (_LEARNING if p.requires_grad else p.element_size()) for p in stage.parameters()
    )
    return float(sum(sizes))
