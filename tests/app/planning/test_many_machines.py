"""The survey, the simulation and the search, for more than two machines."""

import itertools
import json
import math
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

import pytest
import transformers

from tests.app.cli.test_plan import PLANS, TIMES, WORK
from tests.app.tasks.pretrained.finetuning import prepare
from tests.network import endpoints
from thinwire.app.cli import main
from thinwire.app.planning.arrange import search as searching
from thinwire.app.planning.arrange.candidates import Candidate, Constraints, Layout
from thinwire.app.planning.arrange.cuts import Cutter
from thinwire.app.planning.arrange.nearness import estimate_untimed_routes
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Site, Sites, from_measurements
from thinwire.app.planning.measure import link
from thinwire.app.planning.measure.network import NetworkSurvey, plan_rounds
from thinwire.app.planning.simulation.costs import (
    EdgeCost,
    MessageCost,
    Network,
    Route,
    StageTimes,
    StepSpec,
    Uplink,
)
from thinwire.app.planning.simulation.run import simulate
from thinwire.utils.errors import LinkError

NEAR = 0.0002
FAR = 0.04


def pairs_of(count):
    return [*itertools.combinations(range(count), 2)]


def ring_of(count):
    return [*itertools.pairwise(range(count)), (0, count - 1)]


def survey(places, known=None):
    """Survey machines that stand at places on a line; return the routes and the timed pairs."""
    timed = []

    def ping(transport, peers):
        return {peer: FAR * abs(places[transport.address] - places[peer]) for peer in peers}

    def time_link(transport, peer):
        own = transport.address
        timed.extend([(own, peer)] * (own < peer))
        return [ping(transport, [peer])[peer], 1e6 * (own + 1), 1e6 * (peer + 1)]

    def measure(transport):
        made = NetworkSurvey([transport], 10, is_detailed=False)
        made.routes |= known or {}
        return made.measure_all()

    with (
        mock.patch.multiple(link, measure_latencies=ping, measure_sustained_link=time_link),
        ThreadPoolExecutor(len(places)) as threads,
    ):
        first, *others = threads.map(measure, endpoints.memory(len(places)))
    assert all(routes == first for routes in others)
    return first, sorted(timed)


def test_all_pairs_are_pinged_and_only_a_ring_of_near_ones_is_timed():
    places = [1, 5, 2, 6, 3, 7, 4]
    routes, timed = survey(places)
    assert timed == [(0, 2), (0, 5), (1, 3), (1, 6), (2, 4), (3, 5), (4, 6)]
    for a, b in pairs_of(7):
        assert routes[a, b].latency == pytest.approx(FAR * abs(places[a] - places[b]))
        assert routes[a, b][1:3] == ((1e6 * (a + 1), 1e6 * (b + 1)) if (a, b) in timed else (0, 0))


def test_after_a_change_only_the_links_of_the_new_machine_are_timed():
    known, _ = survey([1, 2, 4, 5, 6])
    routes, timed = survey([1, 2, 4, 5, 6, 3], known)
    assert timed == [(1, 5), (2, 5)]
    assert routes.items() > known.items()


def test_the_pings_of_all_pairs_find_the_latency_of_emulated_links():
    def ping(transport):
        return link.measure_latencies(transport, [k for k in range(4) if k != transport.address])

    with ThreadPoolExecutor(4) as threads:
        found = [*threads.map(ping, endpoints.emulated(endpoints.memory(4), latency=0.01))]
    assert all(len(latencies) == 3 for latencies in found)
    assert min(found[0].values()) >= 0.01


@pytest.mark.parametrize("report", [None, {}, {"1": [1.0]}, {"1": [math.inf] * 6}])
def test_an_invalid_route_of_another_rank_is_refused(report):
    made = NetworkSurvey([endpoints.memory()[1]], 10, is_detailed=False)
    with (
        mock.patch.object(made._control, "gather_setup", return_value=[report, {}]),
        pytest.raises(LinkError, match="rank 0 has sent an invalid route"),
    ):
        made._share([(0, 1)], {})


@pytest.mark.parametrize(("count", "expected"), [(4, 2), (7, 3), (8, 2), (32, 2)])
def test_a_ring_of_direct_links_is_timed_in_two_or_three_rounds(count, expected):
    rounds = plan_rounds(ring_of(count), dict.fromkeys(pairs_of(count), Route(FAR, 0, 0)))
    assert len(rounds) == expected
    assert sorted(itertools.chain(*rounds)) == sorted(ring_of(count))
    assert all(len({*itertools.chain(*pairs)}) == 2 * len(pairs) for pairs in rounds)


def test_links_that_share_a_line_are_timed_in_turn():
    relayed = dict.fromkeys(pairs_of(6), Route(FAR, 0, 0, is_relayed=True))
    assert plan_rounds(ring_of(6), relayed) == [[pair] for pair in ring_of(6)]
    offices = {(a, b): Route(NEAR if a // 2 == b // 2 else FAR, 0, 0) for a, b in pairs_of(4)}
    assert plan_rounds([(0, 2), (1, 3)], offices) == [[(0, 2)], [(1, 3)]]


def test_a_link_that_was_only_pinged_is_as_fast_as_others_of_its_kind():
    routes = {(a, b): Route(NEAR if a // 3 == b // 3 else FAR, 0, 0) for a, b in pairs_of(6)}
    for a, b in ring_of(6):
        routes[a, b] = Route(NEAR, 1e9, 1e9) if a // 3 == b // 3 else Route(FAR, 1e6, 2e6)
    estimated = estimate_untimed_routes(routes)
    assert estimated[0, 2][:3] == (NEAR, 1e9, 1e9)
    assert estimated[1, 4][:3] == (FAR, 1e6, 2e6)


def test_a_doctor_s_report_without_links_is_refused():
    with pytest.raises(ValueError, match="it has no links"):
        from_measurements({"ranks": [{"host": "a", "speed": 1}] * 2, "links": []})


def test_a_machine_that_relays_links_is_not_advised_to_give_up_its_place():
    machines = [Site(name, 1e9, speed=k + 1, times=TIMES) for k, name in enumerate("abc")]
    uplink = Uplink(1e6, frozenset({(1, 2), (2, 1)}))
    search = Search(WORK, Sites(machines, [[FAR] * 3] * 3, uplink=uplink), PLANS)
    assert {way.layout.order for way in search.add_other_starts([])} == {(1,), (2,)}


@pytest.mark.parametrize("count", [3, 4, 8])
def test_relayed_links_put_2n_minus_3_streams_through_the_first_upload(count):
    def simulate_step(is_relayed):
        route = Route(FAR, 8e3, 8e3, is_relayed=is_relayed)
        network = Network.from_links(count, dict.fromkeys(pairs_of(count), route))
        edges = [EdgeCost(MessageCost(1000), MessageCost(1000))] * (count - 1)
        return simulate(StepSpec("GPipe", count, 64, [StageTimes(0, 0)] * count, edges, network))

    # A message takes a second, and in GPipe all go forward before any goes back.
    # A tenth of the upload is taken by acknowledgements.
    relayed_s = 64 * (2 * count - 3) / 0.9
    assert simulate_step(True).seconds == pytest.approx(relayed_s, rel=0.02, abs=count)
    assert simulate_step(False).seconds == pytest.approx(2 * (64 + count - 2), rel=0.02)


def test_the_exchange_of_relayed_replicas_passes_through_the_first_upload():
    direct = Sites([Site(name, 1e6, times=TIMES) for name in "abcd"], [[0.0] * 4] * 4)
    users = frozenset(pair for pair in itertools.permutations(range(4), 2) if pair[1])
    replicas = Candidate(Layout((0, 1, 2, 3), 4), "GPipe", 1, (4,) * 4, (8,), gradients="raw")

    def exchange_s(sites):
        search = Search(WORK, sites, PLANS)
        with_exchange = search.simulate_run(replace(replicas, every=1))
        return with_exchange.step - search.simulate_run(replicas).step

    # Each of the 12 directions carries half of the 40 MB of gradients.
    assert exchange_s(direct) == pytest.approx(3 * 8 * 20e6 / 1e6)
    relayed = replace(direct, uplink=Uplink(1e6, users))
    assert exchange_s(relayed) == pytest.approx(9 * 8 * 20e6 / 1e6)


@pytest.mark.parametrize("seed", range(20))
def test_bisection_finds_cuts_as_good_as_the_best_of_all(seed):
    draw = random.Random(seed)
    blocks = [draw.uniform(1, 2) for _ in range(12)]
    speeds = [draw.uniform(1, 4) for _ in range(4)]
    limits = [draw.randint(3, 6) for _ in range(4)]

    def seconds(stage, spans):
        return [sum(blocks[k] for k in spans[0]) / speeds[stage]]

    def missing(stage, spans):
        return max(0, len(spans[0]) - limits[stage])

    def rate(stops):
        spans = [(range(*ends),) for ends in itertools.pairwise((0, *stops))]
        return sum(map(missing, range(4), spans)), max(map(seconds, range(4), spans))[0]

    _, best_s = min(rate((*cuts, 12)) for cuts in itertools.combinations(range(1, 12), 3))
    stops = Cutter([[0], [1], [2], [3]], 1, seconds, missing).balance((9, 10, 11, 12))
    assert rate(stops) == (0, pytest.approx(best_s, rel=0.021))


@pytest.mark.parametrize("names", ["ababab", "abcabcab", "aabbbaba"])
def test_a_pipeline_passes_through_each_office_once(names):
    pairs = itertools.permutations(range(len(names)), 2)
    rates = {(a, b): 1e6 for a, b in pairs if names[a] != names[b]}
    latency = [[NEAR if a == b else FAR for b in names] for a in names]
    sites = Sites([Site(name, 1e9, 1e9, times=TIMES) for name in names], latency, rates)
    fixed = Constraints(microbatches=4, replicas=1, starter=True, uses_all=True)
    search = Search(WORK, sites, PLANS[:1], fixed=fixed)
    order = search.choose_simplest(search.find_candidates()).layout.order
    assert len([*itertools.groupby(names[k] for k in order)]) == len({*names})


def test_a_search_whose_effort_is_spent_still_names_each_kind_of_arrangement():
    sites = Sites([Site(f"{k}", 20e6, times=TIMES) for k in range(8)], [[0.005] * 8] * 8)
    with mock.patch.object(searching, "_EFFORT", 16):
        ways = Search(WORK, sites, PLANS, fixed=Constraints(starter=True)).find_candidates()
    kinds = {way.kind for way in ways if way.every <= 1}
    assert kinds == {"one machine", "pipeline", "data parallel", "data parallel × pipeline"}
    assert max(len(way.layout.order) for way in ways) == 8


def test_plan_starts_a_run_on_the_card_that_is_much_faster(tmp_path, monkeypatch, capfd):
    prepare(tmp_path)
    config = transformers.AutoConfig.from_pretrained(tmp_path / "base")
    config.update({"hidden_size": 4096, "intermediate_size": 16384})
    config.save_pretrained(tmp_path / "base")
    monkeypatch.chdir(tmp_path)
    words = ["base", "chats.jsonl", "--cards=GTX 1060, H100, T4", "--upload=100kbit"]
    assert main(["plan", *words, "--forward=int4", "--json"]) == 0
    plan = json.loads(capfd.readouterr().out)
    assert plan["chosen"]["machines"] == ["H100"]
    assert [way["machines"] for way in plan["alone"]] == [["GTX 1060"], ["H100"], ["T4"]]
    assert plan["chosen"]["hours"] < plan["all"]["hours"]
