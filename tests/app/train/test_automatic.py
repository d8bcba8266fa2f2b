"""The plan that ``auto`` takes of what was measured."""

from __future__ import annotations

import dataclasses

import pytest

from tests.app.train_line import read_arguments
from thinwire.app.config.config import ConfigError
from thinwire.app.config.plans import build_plan, read_edges, write_edges
from thinwire.app.planning.resolve import consistency, spec_checks
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.planning.simulation.costs import MessageCost, Network, Route, StageTimes, StepSpec
from thinwire.app.planning.simulation.widths import OFF_PAIR, CodecChooser, nominal_bits
from thinwire.app.train.auto.automatic import (
    _ADAPTIVE_BITS,
    AutoPlanner,
    _filter_compatible_specs,
    _replace_exchange,
    candidate_schemes,
)
from thinwire.app.train.auto.measurements import (
    estimate_probe_time,
    pick_finest_fast_spec,
)
from thinwire.data_parallel.reducer import DEFAULT


def following(rate: float, pair: tuple[str, str], steps_s: float = 1.0) -> AutoPlanner:
    """Two stages of 15 ms a micro-batch on a link of so many bit/s, under a plan."""
    config = consistency.complete_config(read_arguments(["--forward=auto", "--backward=auto"]))
    config = dataclasses.replace(
        config, plan=dataclasses.replace(config.plan, forward="delta(int4)")
    )
    ways = {(0, 1): Route(0.0, rate, rate)}
    forward, backward = found = candidate_schemes(config)
    coded = {s: [MessageCost(100_000 * nominal_bits(s) / 8)] for s in (*forward, *backward)}
    job = StepSpec("GPipe", 2, 8, [StageTimes(0.005, 0.01)] * 2, [], Network.from_links(2, ways))
    widths = CodecChooser(job, found, coded, [MessageCost(400_000.0)])
    automatic = AutoPlanner(config, widths, ways, {0: pair})
    automatic.should_probe(0.0, steps_s)
    return automatic


def test_a_link_that_has_become_slower_gets_fewer_bits_the_second_time() -> None:
    automatic = following(1e9, ("delta(int8)", "bf16"))
    automatic.update_routes({(0, 1): Route(0.0, 0.9e9, 1.1e9)}, 1.0)
    assert automatic.routes[0, 1].out == 1e9  # chance
    assert automatic.propose_schemes(100) == (None, False)
    automatic.update_routes({(0, 1): Route(0.0, 5e6, 5e6)}, 1.0)
    assert automatic.propose_schemes(100)[0] is None
    changed, anew = automatic.propose_schemes(100)
    assert changed == {0: ("delta(int4)", "int4")}
    assert not anew


def test_links_are_probed_for_a_hundredth_of_the_time() -> None:
    automatic = following(1e8, ("delta(int4)", "int8"))
    takes = estimate_probe_time(automatic.routes)
    assert not automatic.should_probe(90 * takes, 1.0)
    assert automatic.should_probe(110 * takes, 1.0)
    assert automatic.should_probe(15 * takes, 1.5)  # steps have become slower: look sooner


def test_a_link_without_messages_of_ours_is_probed_only_if_steps_become_slower() -> None:
    automatic = following(1e10, OFF_PAIR)
    assert not automatic.should_probe(1e6, 1.1)
    assert automatic.should_probe(1e6, 1.5)


def test_a_run_begins_anew_where_a_link_needs_compression_after_all() -> None:
    automatic = following(1e10, OFF_PAIR)
    automatic.update_routes({(0, 1): Route(0.0, 1e7, 1e7)}, 1.0)
    assert automatic.propose_schemes(1000) == (None, True)
    pairs, anew = automatic.propose_schemes(1000)
    assert pairs is not None
    assert pairs[0][0].startswith("delta(int4")
    assert anew
    automatic.restarts = 9  # it has done so often: now it has to gain more
    assert automatic.propose_schemes(1000) == (None, False)


def test_gradients_get_fewer_bits_where_their_exchange_holds_steps_up() -> None:
    automatic = following(1e9, ("delta(int8)", "bf16"))
    replicated = read_arguments(["--gradients=auto", "--parallel.data=2"])
    plan = dataclasses.replace(replicated.plan, gradients="raw")
    automatic.config = dataclasses.replace(replicated, plan=plan)
    assert not automatic.vote_to_coarsen(0.05, 1.0, 1000)
    assert not automatic.vote_to_coarsen(0.5, 1.0, 1000)
    assert automatic.vote_to_coarsen(0.5, 1.0, 1000)
    coarse = dataclasses.replace(plan, gradients="int4:symmetric,round=stochastic")
    automatic.config = dataclasses.replace(replicated, plan=coarse)
    assert not any(automatic.vote_to_coarsen(0.5, 1.0, 1000) for _ in range(3))


def test_a_resumed_run_keeps_its_exchange_unless_another_is_clearly_faster() -> None:
    seconds = {"raw": 1.3, "bf16": 1.08, "int4": 1.0}
    assert pick_finest_fast_spec(seconds, None) == "int4"
    assert pick_finest_fast_spec(seconds, "bf16") == "bf16"
    assert pick_finest_fast_spec(seconds, "raw") == "int4"
    assert pick_finest_fast_spec(dict.fromkeys(seconds, 1.0), "int4") == "int4"
    assert pick_finest_fast_spec(dict.fromkeys(seconds, 1.0), "topk") == "raw"


def test_edges_are_spelled_in_settings() -> None:
    text = "0: off; 2: delta(int2,first=int4) / int4"
    edges = read_edges(text)
    assert edges == {0: ("off", "off"), 2: ("delta(int2,first=int4)", "int4")}
    assert write_edges(edges) == text
    assert write_edges({}) is None
    config = consistency.complete_config(read_arguments(["--nproc=4", f"--plan.edges={text}"]))
    spec_checks.check_plan(config)
    assert build_plan(dataclasses.replace(config.plan, forward="tile")).schemes(0) is None
    for wrong, says in (
        ("0", "is not an edge"),
        ("0: int4", "is not an edge"),
        ("7: off", "names edge 7"),
    ):
        with pytest.raises(ConfigError, match=says):
            spec_checks.check_plan(
                consistency.complete_config(read_arguments(["--nproc=4", f"--plan.edges={wrong}"]))
            )


def test_auto_stands_for_defaults_until_links_are_known() -> None:
    config = read_arguments(["--forward=auto", "--gradients=auto", "--backward=int4"])
    assert config.plan.auto == "forward gradients layers"
    assert (config.plan.forward, config.plan.backward) == ("default", "int4")


def test_a_policy_of_auto_is_an_exchange_by_itself() -> None:
    config = read_arguments(["--gradients=auto:lgreco"])
    assert (config.plan.gradients, config.plan.auto) == (f"lgreco({DEFAULT})", "")
    with pytest.raises(ConfigError, match="unknown policy 'gravca'; did you mean 'gravac'"):
        read_arguments(["--gradients=auto:gravca"])


@pytest.mark.parametrize("words", [["--gradients=atuo"], ["--forward=Auto"], ["--backward=auot"]])
def test_a_misspelled_auto_is_not_taken_for_a_codec(words: list[str]) -> None:
    with pytest.raises(ConfigError, match="did you mean 'auto'"):
        resolve(read_arguments(words))


def test_auto_is_refused_where_it_can_choose_nothing() -> None:
    for words, says in (
        (["--link.transport=memory"], "plan measures links between processes"),
        (["--plan.edges=0: off"], "auto chooses the schemes of every edge"),
    ):
        with pytest.raises(ConfigError, match=says):
            resolve(read_arguments(["--forward=auto", *words]))


def test_a_shared_matrix_keeps_its_few_bits_where_links_are_left_to_torch() -> None:
    plan = build_plan(following(1e10, OFF_PAIR).plan)
    assert plan.backward == "off"
    assert str(plan.tied_exchange) == "ef(int4:symmetric)"


def test_what_replicas_may_send_goes_with_when_they_exchange() -> None:
    def last(*words: str) -> str:
        return [
            *_filter_compatible_specs(
                resolve(read_arguments(["--parallel.data=2", *words])), _ADAPTIVE_BITS
            )
        ][-1]

    assert last().startswith("local(sparseloco:")
    assert last("--parallel.sync-every=5").startswith("adaptive(")
    assert last("--checkpoint.every=3") == last()  # A checkpoint waits for the next exchange.
    config = _replace_exchange(resolve(read_arguments(["--parallel.data=2"])), last())
    assert (config.parallel.sync_every, config.plan.gradients) == (
        2,
        "sparseloco:0.25/sign2,decay=0.95",
    )
