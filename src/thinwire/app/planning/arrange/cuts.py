"""Finds the cuts with which the ranks of a pipeline fit their memory, and are equally busy."""

from __future__ import annotations

import bisect
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from thinwire.app.tasks.cuts import stage_blocks

Stops = tuple[int, ...]  # the number of blocks before the end of each stage
Spans = tuple[range, ...]  # the blocks of each stage of one rank
_PRECISION = 0.02  # of the bisection, whose result single moves then refine


@dataclass(frozen=True)
class Cutter:
    """Moves the cuts of a pipeline, which all its replicas share.

    Attributes:
        stages: The stages of each position in the pipeline.
        first_blocks: The fewest blocks of the first stage.
        seconds: Returns the seconds that a position computes with some blocks, in each replica.
        missing: Returns the bytes that the devices at a position lack with some blocks.
    """

    stages: Sequence[Sequence[int]]
    first_blocks: int
    seconds: Callable[[int, Spans], Sequence[float]]
    missing: Callable[[int, Spans], float]

    def balance(self, stops: Stops) -> Stops:
        """Bisect on the time of the slowest stage; return ``stops`` if no better ones fit."""
        if len(stops) > len(self.stages):  # The two stages of a rank share its time and memory.
            return stops
        spans = self._list_spans(stops)
        if any(itertools.starmap(self.missing, spans)):
            spans = [(position, (range(stops[-1]),)) for position, _ in spans]
        low = 0.0
        high = max(map(max, itertools.starmap(self.seconds, spans)))
        while high - low > _PRECISION * high:
            limit = (low + high) / 2
            if filled := self._fill(stops[-1], limit):
                stops = filled
                high = limit
            else:
                low = limit
        return stops

    def _fill(self, blocks: int, limit: float) -> Stops | None:
        """Give each stage in turn as many blocks as it can take; return None if some are left."""

        def is_too_much(stage: int, start: int, stop: int) -> bool:
            spans = (range(start, stop),)
            return max(self.seconds(stage, spans)) > limit or self.missing(stage, spans) > 0

        stops = [0]
        for stage in range(len(self.stages)):
            later = len(self.stages) - 1 - stage  # Each of these stages needs a block.
            ends = range(stops[-1] + (1 if stage else self.first_blocks), blocks - later + 1)
            count = bisect.bisect(ends, False, key=functools.partial(is_too_much, stage, stops[-1]))
            if not count:
                return None
            stops.append(ends[count - 1])
        return tuple(stops[1:]) if stops[-1] == blocks else None

    def refine(self, stops: Stops, rate: Callable[[Sequence[Sequence[float]]], Any]) -> Stops:
        """Move one block at a time, as long as that lowers the missing bytes, or else ``rate``.

        ``rate`` is given the seconds of the ranks of each replica.
        """

        def cost(option: Stops) -> tuple[float, Any]:
            spans = self._list_spans(option)
            by_replica = zip(*itertools.starmap(self.seconds, spans), strict=True)
            return sum(itertools.starmap(self.missing, spans)), rate([*by_replica])

        best_cost = cost(stops)
        has_moved = True
        while has_moved:
            has_moved = False
            for source, target in self._list_moves(stops):
                while len(stage_blocks(stops, source)) > (1 if source else self.first_blocks):
                    moved = _move_block(stops, source, target)
                    moved_cost = cost(moved)
                    if moved_cost >= best_cost:
                        break
                    stops = moved
                    best_cost = moved_cost
                    has_moved = True
        return stops

    def _list_spans(self, stops: Stops) -> list[tuple[int, Spans]]:
        blocks = [*map(range, (0, *stops), stops)]
        return [(k, tuple(blocks[stage] for stage in held)) for k, held in enumerate(self.stages)]

    def _list_moves(self, stops: Stops) -> list[tuple[int, int]]:
        """Return the stages between which to move a block. Of like ones, only two are tried."""
        alike: dict[Any, list[int]] = {}
        for position, spans in self._list_spans(stops):
            load = f"{max(self.seconds(position, spans)):.2g}", self.missing(position, spans) > 0
            for stage, blocks in zip(self.stages[position], spans, strict=True):
                alike.setdefault((len(blocks), load), []).append(stage)
        # Later stages hold fewer micro-batches, and so have more memory to spare.
        sources = sorted(map(min, alike.values()))
        targets = sorted(map(max, alike.values()))
        return [(source, target) for source in sources for target in targets if source != target]


def _move_block(stops: Stops, source: int, target: int) -> Stops:
    """Return the ends of the stages if ``source`` has one block less, and ``target`` one more."""
    moved = list(stops)
    for stage in range(source, target):
        moved[stage] -= 1
    for stage in range(target, source):
        moved[stage] += 1
    return tuple(moved)
