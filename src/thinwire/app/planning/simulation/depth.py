"""Choose how far ``Ahead1F1B`` runs ahead, by simulating its depths.

Deeper is not always faster: activations that run ahead hold up gradients on a host's one upstream.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

from thinwire.app.planning.simulation.costs import StepSpec
from thinwire.app.planning.simulation.run import simulate
from thinwire.pipeline.ahead_schedule import AHEAD, USUAL_DEPTH

_TOLERANCE = 1.005  # a depth that takes less memory is preferred within this
_DEPTHS = (USUAL_DEPTH, 3, 4, 5, 6, 8, 12, 16, 24, 32, 64)


def choose_depth(
    job: StepSpec, capacity: Sequence[float] | None = None, margin: int = 0
) -> StepSpec:
    """Return ``job`` at the smallest depth that is about as fast as the best one.

    A job without a depth to choose is returned unchanged. ``capacity`` is the number of
    micro-batches for which each stage has memory. Up to ``margin`` is added to the depth, as far as
    that fits and is as fast.
    """
    if job.schedule != AHEAD or not 1 < job.ranks == len(job.compute):
        return job
    seconds: dict[int, float] = {}
    # A run that has begun below the usual depth may have no memory for more.
    least = min(job.ahead or USUAL_DEPTH, USUAL_DEPTH)
    for depth in dict.fromkeys((least, *_DEPTHS)):
        step = simulate(dataclasses.replace(job, ahead=depth))
        pairs = zip(step.in_flight, capacity or [math.inf] * job.ranks, strict=True)
        if seconds and any(held > limit for held, limit in pairs):
            break
        seconds[depth] = step.seconds
        if depth >= job.microbatches - 1:
            break
    enough = _TOLERANCE * min(seconds.values())
    fast = [depth for depth in seconds if seconds[depth] <= enough]
    return dataclasses.replace(job, ahead=max(depth for depth in fast if depth <= fast[0] + margin))
