"""Timings that other programs have disturbed do not decide an arrangement."""

from dataclasses import replace

import pytest

from tests.app.planning.test_arrangements import BLOCK, SLOW, WORK, network
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.estimate.work import BlockTiming
from thinwire.app.planning.measure.like_devices import DeviceTiming, settle_timings

#: The fixed part is so large that a single micro-batch looks best.
TIMING = BlockTiming((16.0, 32.0), (1.0, 2.0), 0.5)
LAYERS = 30


def settle(*rounds, products="aa"):
    """Return the sites after these rounds of slowdowns, all of which have to be asked for."""
    left = [*rounds]

    def time_all():
        pairs = zip(products, left.pop(0), strict=True)
        return [DeviceTiming(name, [TIMING.scale(factor)] * LAYERS) for name, factor in pairs]

    sites = settle_timings([SLOW] * len(products), time_all)
    assert not left
    return sites


@pytest.mark.parametrize(
    ("products", "rounds", "expected"),
    [
        ("aa", [(1, 1.25)], (1.125, 1.125)),
        ("ab", [(1, 8)], (1, 8)),
        ("aa", [(1, 8), (4, 1)], (1, 1)),
        ("aa", [(8, 1), (4, 2), (1, 3)], (1, 1)),
        ("aa", [(1, 2)] * 3, (1, 2)),
        ("aaab", [(1, 1.25, 30, 0.875)] * 3, (1.125, 1.125, 2.25, 0.875)),
    ],
)
def test_like_devices_are_timed_again_while_they_disagree(products, rounds, expected):
    sites = settle(*rounds, products=products)
    assert [site.times[0] for site in sites] == [TIMING.scale(factor) for factor in expected]


def test_a_little_more_than_noise_moves_the_plan_only_a_little():
    for measured, planned in [(1.31, 1.014), (1.44, 1.2), (1.93, 1.9)]:
        fast, slow = settle(*[(1, measured)] * 3)
        assert slow.times[0].update / fast.times[0].update == pytest.approx(planned, abs=1e-3)


@pytest.mark.parametrize(("slowdowns", "cut"), [((30, 1), 10), ((1, 30), 20), ((1.65, 1), 12)])
def test_a_machine_that_stays_busy_gets_fewer_layers_and_the_stages_overlap(slowdowns, cut):
    sites = network(*settle(*[slowdowns] * 3))
    work = replace(WORK, blocks=[BLOCK] * LAYERS)
    fixed = Constraints(replicas=1, starter=True, uses_all=True)
    search = Search(work, sites, [("raw", "raw")], fixed=fixed)
    best = search.choose_simplest(search.find_candidates())
    assert best.cuts == (cut,)
    assert best.microbatches > 1
