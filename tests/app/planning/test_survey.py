"""How the links and the codecs of a run's machines are measured before it is arranged."""

import json
import math
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from tests.app.planning.test_simulated_costs import DELTA, WORK
from tests.network import endpoints
from thinwire.app.planning.arrange.candidates import OFF, Constraints
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.work import CodingTimes
from thinwire.app.planning.measure import link, survey
from thinwire.app.planning.measure.coding import CodingCost
from thinwire.app.planning.simulation.costs import EdgeCost, MessageCost
from thinwire.network import TransportError
from thinwire.pipeline.single_process import own_group
from thinwire.utils.errors import LinkError

PAYLOAD = 1448 / 1514  # of an Ethernet frame
#: The second machine has two devices.
SITES = Sites([Site("a"), Site("b"), Site("b", index=1)], [[0.0] * 3] * 3)


def routes_of(ends):
    with ThreadPoolExecutor() as threads:
        return [*threads.map(link.measure_sustained_link, ends, (1, 0))]


@pytest.mark.long
def test_both_ends_find_the_bandwidth_and_the_latency_of_an_emulated_link():
    first, second = routes_of(endpoints.emulated(endpoints.gloo(), 20e6, 0.01))
    latency, there, back = first
    assert second == [latency, back, there]
    assert 0.01 <= latency < 0.03
    assert [there, back] == pytest.approx([20e6 * PAYLOAD] * 2, rel=0.25)


@pytest.mark.long
def test_a_stall_at_the_start_does_not_lower_the_measured_bandwidth():
    ends = endpoints.emulated(endpoints.gloo(), 100e6)
    stalls = [0.3, 0.3]  # as long as TCP waits before it repeats a lost packet
    send = ends[0].send

    def stalling(target, channel, parts):
        if len(parts[0]) > 1000 and stalls:
            time.sleep(stalls.pop())
        send(target, channel, parts)

    with mock.patch.object(ends[0], "send", stalling):
        (_, there, _), _ = routes_of(ends)
    assert not stalls
    assert 0.5 < there / (100e6 * PAYLOAD) < 2


@pytest.mark.parametrize(
    ("trials", "is_full"),
    [
        ([(1, 5), (1, 19), (1, 18), (4, 18), (4, 19)], True),
        ([(1, 19), (1, 18), (4, 18)], False),  # One stream may have lost a packet.
        ([(1, 20), (1, 3), (4, 3), (4, 15)], False),
        ([(1, 3), (1, 15), (4, 14), (4, 15)], False),  # One connection was lucky once.
        ([(8, 30), (16, 30)], False),
    ],
)
def test_a_line_is_full_once_two_streams_gain_nothing_from_more_connections(trials, is_full):
    assert link._is_saturated(trials) == is_full


@pytest.mark.parametrize("answer", [b"[NaN]", b"[-1.0]", b"[]", b'["1"]', b"{}", b"\xff"])
def test_invalid_numbers_from_the_other_end_are_refused(answer):
    own, other = endpoints.memory()
    other.send(0, link._PROBE_CHANNEL, [answer])
    with pytest.raises(TransportError, match="1 has sent"):
        link._LinkEnd([own], 1).swap_numbers(1.0)


def timed_codecs(rank, world_size):
    """Rank 1 knows no plans, and takes 40 times as long for each."""
    slower = 40.0 if rank else 1.0
    edge = EdgeCost(MessageCost(100, slower, 2 * slower), MessageCost(100, 3 * slower, 4 * slower))
    cost = CodingCost(edge, 5 * slower)
    with mock.patch("thinwire.app.planning.estimate.work.measure_coding", return_value=cost):
        return (
            survey.Surveyor()
            .time_codecs(WORK, SITES, [] if rank else [OFF, DELTA], Constraints(), None)
            .site_times
        )


def test_each_device_has_the_times_of_its_machine_for_the_plans_of_the_first_rank(pool):
    slow = CodingTimes(40, 80, 120, 160, 200)
    assert pool.run(timed_codecs)[0] == {DELTA: [CodingTimes(1, 2, 3, 4, 5), slow, slow]}


def really_timed_codecs(rank, world_size):
    with own_group() as group:
        return (
            survey.Surveyor()
            .time_codecs(WORK, SITES, [] if rank else [DELTA], Constraints(), group)
            .site_times
        )


@pytest.mark.long
def test_a_rank_other_than_the_first_can_time_real_codecs(pool):
    starter, joiner, _ = pool.run(really_timed_codecs)[0][DELTA]
    assert min(joiner[:4]) > 0
    assert joiner != starter


def test_a_single_machine_times_no_codec_in_advance():
    alone = Sites([Site("a"), Site("a", index=1)], [[0.0] * 2] * 2)
    with mock.patch("thinwire.app.planning.estimate.work.measure_coding") as coding:
        survey.Surveyor().time_codecs(WORK, alone, [DELTA], Constraints(), None)
    coding.assert_not_called()


@pytest.mark.parametrize(
    ("plans", "times"),
    [
        *(([DELTA], [1.0] * 4 + [last]) for last in (math.nan, math.inf, -1.0, "1", None)),
        ([DELTA], [1.0] * 4),
        ([DELTA], 1.0),
        ([["int8"]], [1.0] * 5),
        ([["int8", 8]], [1.0] * 5),
        (None, [1.0] * 5),
    ],
)
def test_invalid_plans_and_times_of_another_rank_are_refused(plans, times):
    gathered = json.loads(json.dumps([[plans, []], [[1.0] * 5, times]]))
    cost = CodingCost(EdgeCost(MessageCost(1), MessageCost(1)), 0.0)
    with (
        mock.patch.object(survey.ranks, "gather_json", side_effect=gathered),
        mock.patch("thinwire.app.planning.estimate.work.measure_coding", return_value=cost),
        pytest.raises(LinkError, match="has sent invalid"),
    ):
        survey.Surveyor().time_codecs(WORK, SITES, [DELTA], Constraints(), None)
