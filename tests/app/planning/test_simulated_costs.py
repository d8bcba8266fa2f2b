"""The seconds and the bytes that the planner predicts for a run, by arithmetic."""

from __future__ import annotations

from dataclasses import replace

import pytest

from thinwire.app.planning.arrange.candidates import OFF, Candidate, Constraints
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.work import (
    BlockTiming,
    BlockWork,
    CodingTimes,
    ModelWorkload,
    PlanCosts,
)
from thinwire.app.planning.measure.coding import CodingCost
from thinwire.app.planning.simulation.costs import EdgeCost, Host, MessageCost, Network, Route
from thinwire.app.tasks.base import ActivationBytes
from thinwire.app.tasks.batches import SampleLengths

#: Four blocks have a million parameters together, and each puts out 2,048 values for a sample.
BLOCK = BlockWork(250_000, 1_000_000, (64, 32), lambda load: ActivationBytes(10, 10, 10))
WORK = ModelWorkload([BLOCK] * 4, batch=9, steps=10, first_steps=3)
TIMES = [BlockTiming(fixed=(1, 2), sample=(10, 20), update=5)] * 4
DELTA = ("delta(int4)", "int4")
FIRST, CHANGE = 2144, 1120  # bytes of 2,048 values in int8 and int4

#: Each of three replicas computes three samples in four blocks, and updates those.
REPLICA_S = 4 * (3 + 3 * 30) + 4 * 5
#: Each sends two thirds of its float32 gradient to be summed, and as much of the sums.
REPLICA_BYTES = 2 * (2 / 3) * 4e6
#: The only micro-batch passes all blocks, and then both stages update two blocks.
PIPELINE_S = 4 * (3 + 9 * 30) + 2 * 5


@pytest.fixture(autouse=True)
def known_coding_costs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the measurement of codecs, whose times differ from run to run."""
    cost = CodingCost(
        EdgeCost(MessageCost(CHANGE, 0.5, 0.25), MessageCost(CHANGE, 2, 1)), overhead=7
    )
    monkeypatch.setattr("thinwire.app.planning.estimate.work.measure_coding", lambda *_: cost)


def replicas(every: int | None = None) -> Candidate:
    """Three replicas, of which one receives 1 Mbit/s. The farthest two are 3 seconds apart."""
    machines = [Site("a", 4e6, 8e6), Site("b", 2e6, 1e6), Site("c", 5e6, 5e6)]
    sites = Sites(machines, [[0, 1, 3], [1, 0, 2], [3, 2, 0]]).replace_all(times=TIMES)
    fixed = Constraints(microbatches=1, replicas=3, every=every)
    ways = Search(WORK, sites, [OFF], "raw", fixed).find_candidates()
    (found,) = (way for way in ways if way.every == (every or 1))
    return found


def pipeline(plan: tuple[str, str], work: ModelWorkload = WORK) -> Candidate:
    """Two stages. Activations travel at 8,000 bit/s, and gradients at 2,000 bit/s."""
    machines = [Site("first", up=8000), Site("last", up=2000)]
    sites = Sites(machines, [[0, 0], [0, 0]]).replace_all(times=TIMES)
    fixed = Constraints(microbatches=1, schedule="GPipe", replicas=1, starter=True)
    ways = Search(work, sites, [plan], fixed=fixed).find_candidates()
    (found,) = (way for way in ways if way.cuts)
    return found


def test_replicas_wait_for_the_slowest_link_and_twice_for_the_longest_latency() -> None:
    waiting = replicas().step - REPLICA_S
    assert waiting == pytest.approx(8 * REPLICA_BYTES / 1e6 + 2 * 3, rel=1e-3)


def test_local_steps_share_the_time_of_one_exchange() -> None:
    waiting = replicas(every=7).step - REPLICA_S
    assert waiting == pytest.approx((8 * REPLICA_BYTES / 1e6 + 2 * 3) / 7, rel=1e-3)


@pytest.mark.parametrize(("every", "exchanges"), [(None, 10), (5, 2)])
def test_the_traffic_of_a_run_counts_each_replica_in_each_exchange(
    every: int | None, exchanges: int
) -> None:
    assert replicas(every).nbytes == pytest.approx(exchanges * 3 * REPLICA_BYTES, rel=1e-3)


def test_the_waiting_of_a_step_is_divided_into_bandwidth_and_latency() -> None:
    sending = 8 * REPLICA_BYTES / 1e6
    step = REPLICA_S + sending + 6
    found = replicas()
    shares = found.bytes_share, found.latency_share
    assert shares == pytest.approx((sending / step, 6 / step), rel=1e-3)


def test_an_uncompressed_pipeline_sends_float32_at_the_bandwidth_of_each_direction() -> None:
    bits = 9 * 2048 * 32
    assert pipeline(OFF).step == pytest.approx(PIPELINE_S + bits / 8000 + bits / 2000)


@pytest.mark.parametrize(("steps", "first", "later"), [(10, 3, 7), (2, 2, 0)])
def test_only_the_steps_of_the_first_epoch_send_whole_activations(
    steps: int, first: int, later: int
) -> None:
    of_a_row = first * (FIRST + CHANGE) + later * (CHANGE + CHANGE)
    assert pipeline(DELTA, replace(WORK, steps=steps)).nbytes == pytest.approx(9 * of_a_row)


def test_a_run_takes_longer_by_the_larger_messages_of_its_first_epoch() -> None:
    found = pipeline(DELTA)
    longer = 8 * 9 * (FIRST - CHANGE) / 8000
    assert found.seconds == pytest.approx(10 * found.step + 3 * longer)


def test_coding_costs_grow_with_the_rows_and_leave_out_the_padding() -> None:
    costs = PlanCosts(replace(WORK, extent=SampleLengths(valid=0.75)))
    edge = costs.build_edge_cost(DELTA, cut=2, rows=4, first=False)
    assert edge == EdgeCost(MessageCost(3 * CHANGE, 1.5, 0.75), MessageCost(3 * CHANGE, 6, 3))


def test_each_end_of_an_edge_codes_at_the_speed_of_its_own_machine() -> None:
    costs = PlanCosts(WORK)
    costs.site_times[DELTA] = [CodingTimes(1, 2, 3, 4, 5), CodingTimes(10, 20, 30, 40, 50)]
    edge = costs.build_edge_cost(DELTA, cut=2, rows=1, first=False, ends=(1, 0))
    assert edge == EdgeCost(MessageCost(CHANGE, 10, 2), MessageCost(CHANGE, 3, 40))


def test_a_machine_with_slow_codecs_slows_only_the_pipelines_that_it_is_part_of() -> None:
    sites = Sites([Site("a"), Site("slow"), Site("c")], [[0] * 3] * 3).replace_all(times=TIMES)
    costs = PlanCosts(WORK)
    fast = CodingTimes(0, 0, 0, 0, 0)
    costs.site_times[DELTA] = [fast, CodingTimes(1, 2, 3, 4, 5), fast]
    fixed = Constraints(microbatches=1, schedule="GPipe", replicas=1, starter=True)
    ways = Search(WORK, sites, [DELTA], fixed=fixed, costs=costs).find_candidates()
    (of_two,) = (way for way in ways if len(way.layout.order) == 2)
    assert of_two.layout.order == (0, 2)
    assert of_two.step == pytest.approx(PIPELINE_S)


def test_a_cut_sends_the_output_of_the_block_before_it() -> None:
    work = replace(WORK, blocks=[BLOCK, BLOCK._replace(shape=(5, 7)), BLOCK])
    edge = PlanCosts(work).build_edge_cost(OFF, cut=2, rows=3, first=False)
    assert edge.forward.nbytes == 3 * 5 * 7 * 4


def test_no_compressed_gradient_is_sent_to_frozen_blocks() -> None:
    work = replace(WORK, blocks=[BLOCK._replace(has_gradients=False), BLOCK])
    assert PlanCosts(work).build_edge_cost(
        DELTA, cut=1, rows=3, first=False
    ).backward == MessageCost(0)


def test_a_tied_matrix_counts_once_among_the_parameters() -> None:
    assert replace(WORK, ties=[(30, 7)]).parameters == 1_000_000 - 210


def test_a_host_has_the_bandwidth_of_its_fastest_connection_in_each_direction() -> None:
    network = Network.from_links(3, {(0, 1): Route(0.1, 10, 70), (1, 2): Route(0.2, 30, 50)})
    assert network.hosts == [Host(up=10, down=70), Host(up=70, down=50), Host(up=50, down=30)]


def test_a_direction_counts_as_slowed_by_the_other_only_below_70_percent() -> None:
    route = Route(0.1, out=100, back=200, out_busy=71, back_busy=139)
    assert Network.from_links(2, {(0, 1): route}).busy == {(1, 0): 139}


@pytest.mark.parametrize(("share", "chosen"), [(0.01, "raw"), (0.035, "bf16")])
def test_finer_codecs_have_to_be_as_fast_on_a_slower_link(share: float, chosen: str) -> None:
    """Float32 takes ``share`` of a step to send, and so loses half of that to bfloat16."""
    rate = 8 * REPLICA_BYTES / (share * REPLICA_S)
    sites = Sites([Site("a", rate, rate, times=TIMES)] * 3, [[0] * 3] * 3)
    search = Search(WORK, sites, [OFF], fixed=Constraints(microbatches=1, replicas=3))
    casts = [way for way in search.find_candidates() if way.gradients in ("raw", "bf16")]
    assert search.choose_simplest(casts).gradients == chosen
