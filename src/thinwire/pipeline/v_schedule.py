"""1F1B on a V: every rank has one stage on the way down and one on the way back up.

The first rank has both ends of the model, so that tied parameters never cross a link. The backward
pass is not split, so that it supports wrappers that reduce gradients in it, weights that are used
twice, and compiled stages; and any number of micro-batches.
"""

from __future__ import annotations

import functools
import math

from thinwire.pipeline.torch_internals import OrderedSchedule

#: The relative durations for which the order is optimized: a stage's forward and backward pass, and
#: a message that compute should hide.
_SECONDS = {"F": 1.0, "B": 2.0}
_TRANSFER_S = 1.5


@functools.lru_cache(maxsize=16)
def make_order(ranks: int, microbatches: int) -> tuple[tuple[str, ...], ...]:
    """Return each rank's actions, in the form of ``OrderedSchedule.order``.

    Each rank does whatever it can do first, preferring backward passes and later stages. It starts
    nothing new while it holds the activations of ``4 * ranks - 1`` stages and micro-batches, half a
    stage more than with Interleaved1F1B.
    """
    count, most = 2 * ranks, 4 * ranks - 1
    owner = [min(stage, count - 1 - stage) for stage in range(count)]
    ended: dict[str, list[list[float]]] = {kind: [[] for _ in owner] for kind in "FB"}
    free, in_flight = [0.0] * ranks, [0] * ranks
    order: list[list[str]] = [[] for _ in owner[:ranks]]

    def ready(kind: str, stage: int) -> float:
        """Return when a stage's next micro-batch is available; infinity if not yet."""
        number, source = len(ended[kind][stage]), stage + (1 if kind == "B" else -1)
        is_new = kind == "F" and stage < ranks
        if number == microbatches or (is_new and in_flight[owner[stage]] >= most):
            return math.inf
        if source < 0:
            return 0.0
        is_turn = source == count  # from its last forward to its first backward
        ready_times = ended["F"][stage] if is_turn else ended[kind][source]
        if number >= len(ready_times):
            return math.inf
        crosses = not is_turn and owner[source] != owner[stage]
        return ready_times[number] + _TRANSFER_S if crosses else ready_times[number]

    while True:
        start, kind, place = min(
            (max(free[owner[stage]], ready(kind, stage)), kind, -stage)
            for stage in range(count)
            for kind in "BF"
        )
        if start == math.inf:
            return tuple(map(tuple, order))
        stage, rank = -place, owner[-place]
        order[rank].append(f"{stage}{kind}{len(ended[kind][stage])}")
        free[rank] = start + _SECONDS[kind]
        in_flight[rank] += 1 if kind == "F" else -1
        ended[kind][stage].append(free[rank])


class ScheduleV1F1B(OrderedSchedule):
    """The schedule with the order of ``make_order``."""

    order = staticmethod(make_order)
