"""Reconciles the timings of devices of one product, which other programs may have disturbed."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import NamedTuple

from thinwire.app.planning.arrange.sites import Site
from thinwire.app.planning.estimate.work import BlockTiming

_NOISE = 1.3  # Short timings of equal devices differ by up to this factor.
_REPEATS = 2
#: Some seconds of other work say little about the next hours, so no larger factor is believed.
_MAX_SLOWDOWN = 2.0


class DeviceTiming(NamedTuple):
    """The name of a device's product, and the seconds of each block on it."""

    product: str
    times: Sequence[BlockTiming]

    @property
    def seconds(self) -> float:
        """The seconds of one sample in all blocks."""
        return sum(sum(block.fixed) + sum(block.sample) for block in self.times)


def settle_timings(
    sites: Sequence[Site], time_all: Callable[[], Sequence[DeviceTiming]]
) -> list[Site]:
    """Return the sites with their times. ``time_all`` is repeated while like devices disagree.

    Those that agree get their mean. One that stays slower is planned as somewhat slower.
    It is marked as busy, so that its pipeline gets several micro-batches if the batch allows it.
    """
    timings = time_all()
    for _ in range(_REPEATS):
        if not any(_is_outlier(timing, timings) for timing in timings):
            break
        # Other work only ever adds time, so the faster timing is the better one.
        pairs = zip(timings, time_all(), strict=True)
        timings = [min(pair, key=lambda timing: timing.seconds) for pair in pairs]
    settled = []
    for site, timing in zip(sites, timings, strict=True):
        alike = [x for x in timings if x.product == timing.product and not _is_outlier(x, timings)]
        by_block = zip(*(other.times for other in alike), strict=True)
        usual = timing._replace(times=[BlockTiming.average(block) for block in by_block])
        is_busy = _is_outlier(timing, timings)
        slowdown = _discount_slowdown(timing.seconds / usual.seconds) if is_busy else 1.0
        times = [block.scale(slowdown) for block in usual.times]
        settled.append(dataclasses.replace(site, times=times, is_busy=is_busy))
    return settled


def _discount_slowdown(measured: float) -> float:
    """Return the factor to plan with. One that is just beyond the noise is mostly noise."""
    share = (measured - _NOISE) / (_MAX_SLOWDOWN - _NOISE)
    return 1 + min(max(share, 0), 1) * (_MAX_SLOWDOWN - 1)


def _is_outlier(timing: DeviceTiming, timings: Sequence[DeviceTiming]) -> bool:
    """Return whether a device was slower than another of its product, by more than noise."""
    fastest = min(other.seconds for other in timings if other.product == timing.product)
    return timing.seconds > _NOISE * fastest
