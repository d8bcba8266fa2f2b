"""Links are dialled when they are first needed, and gathers need only those of the first rank."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.network import endpoints
from thinwire.app.planning.measure.network import NetworkSurvey
from thinwire.pipeline.control import Control
from thinwire.utils.errors import LinkError


def list_connected(ends):
    pairs = itertools.combinations(range(len(ends)), 2)
    return [(a, b) for a, b in pairs if ends[a].node.links[ends[a].names[b]].connections]


def on_all(ends, function):
    with ThreadPoolExecutor(len(ends)) as threads:
        return [*threads.map(function, ends)]


def control_of(end, deadline=20):
    control = Control(end, end.address, range(end.size))
    control.deadline = deadline
    return control


def pass_message(ends, source, target):
    handle = ends[target].post_receive(source, 7, 1)
    ends[source].send(target, 7, [b"x"])
    assert bytes(ends[target].wait(handle, 20)) == b"x"


@pytest.mark.long_except("4-*")
@pytest.mark.parametrize("is_relayed", [False, True])
@pytest.mark.parametrize("count", [4, 32])
def test_a_pipeline_connects_only_neighbours_and_the_first_rank(count, is_relayed):
    ends = endpoints.sealed(count, is_relayed)
    assert list_connected(ends) == []
    for pair in itertools.pairwise(range(count)):
        pass_message(ends, *pair)
    gathered = on_all(ends, lambda end: control_of(end).gather_result(0.1 * end.address))
    assert gathered == [[0.1 * rank for rank in range(count)]] * count
    needed = {*itertools.pairwise(range(count)), *((0, rank) for rank in range(1, count))}
    assert list_connected(ends) == sorted(needed)


@pytest.mark.long_except("3")
@pytest.mark.parametrize("count", [3, 32])
def test_relayed_links_are_hung_up_after_their_pings_and_can_be_used_again(count):
    def ping_all(end):
        survey = NetworkSurvey([end], 60, is_detailed=False)
        survey._ping([*itertools.combinations(range(count), 2)])
        return survey.routes

    ends = endpoints.sealed(count, relayed=True)
    routes = on_all(ends, ping_all)[0]
    assert len(routes) == count * (count - 1) // 2
    assert all(route.is_relayed and route.latency for route in routes.values())
    give_up = time.monotonic() + 10
    while len(list_connected(ends)) >= count and time.monotonic() < give_up:
        time.sleep(0.01)
    assert list_connected(ends) == [(0, rank) for rank in range(1, count)]
    pass_message(ends, 1, 2)


def test_all_ranks_learn_which_one_is_missing_from_a_gather():
    def gather(end):
        # Only the first rank is to run into its deadline.
        with pytest.raises(LinkError, match="no control message from rank 2"):
            control_of(end, 10 if end.address else 0.1).gather_result(1)

    on_all(endpoints.memory(3)[:2], gather)
