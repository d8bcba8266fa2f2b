"""The codecs that suit links: as few bits as hide behind compute, and no fewer."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence

from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.simulation.costs import Host, MessageCost, Network, StageTimes, StepSpec
from thinwire.app.planning.simulation.widths import (
    CHANGES,
    GRADIENTS,
    GRADIENTS_FAR,
    OFF_PAIR,
    CodecChooser,
    nominal_bits,
)

VALUES = 100_000
FEWEST = "delta(int4,first=int4)"


def measured(*rates: float, forward_s: float = 0.005) -> CodecChooser:
    """Stages of 15 ms a micro-batch joined by links of these rates in bit/s."""
    stages = len(rates) + 1
    backward = GRADIENTS if stages == 2 else GRADIENTS_FAR
    ways = {(k, k + 1): rate for k, rate in enumerate(rates)}
    ways |= {(k + 1, k): rate for k, rate in enumerate(rates)}
    job = StepSpec(
        "Interleaved1F1B",
        stages,
        8,
        [StageTimes(forward_s, 2 * forward_s)] * stages,
        [],
        Network([Host()] * stages, 0.0, ways),
    )
    coded = {
        spec: [MessageCost(VALUES * nominal_bits(spec) / 8)] * len(rates)
        for spec in (*CHANGES, *backward)
    }
    return CodecChooser(job, (CHANGES, backward), coded, [MessageCost(4.0 * VALUES)] * len(rates))


def usual(widths: CodecChooser) -> dict[int, tuple[str, str]]:
    return dict.fromkeys(range(len(widths.raw)), ("delta(int4)", "int8"))


def test_each_edge_gets_what_its_own_link_needs() -> None:
    widths = measured(1e11, 1e9, 25e6)
    chosen = widths.choose(usual(widths), can_disable=True)
    assert chosen[0] == OFF_PAIR
    assert min(map(nominal_bits, chosen[1])) > 4
    assert chosen[2] == (FEWEST, "int4:round=stochastic")
    assert widths.step_seconds(chosen) <= 1.02 * widths.step_seconds(
        dict.fromkeys(range(3), chosen[2])
    )


def test_what_coding_loses_sets_the_fewest_bits() -> None:
    widths = measured(5e6)
    assert widths.choose(usual(widths))[0] == (FEWEST, "int4")
    widths.errors = {(0, 0): ("delta(int4)", 0.02), (0, 1): ("int4", 0.1)}
    assert widths.choose(usual(widths))[0] == ("delta(int2,first=int4,second=int4)", "int3")
    widths.errors = {(0, 0): ("delta(int4)", 0.3), (0, 1): ("int4", 0.4)}
    assert widths.choose(usual(widths))[0] == ("delta(int6,first=int4)", "int6")
    widths.first_errors = {0: ("int4", 0.3)}
    assert widths.choose(usual(widths))[0] == ("delta(int6,first=int6)", "int6")


def test_a_cast_that_loses_little_does_not_stay_for_ever() -> None:
    widths = measured(5e6)
    widths.errors = {(0, 1): ("bf16", 0.0017)}
    assert widths.choose(usual(widths))[0][1] in ("int4", "int3")


def test_what_new_samples_are_sent_in_follows_the_link_too() -> None:
    """Their steps are longer, since they have no changes yet."""
    fast = measured(1e9)
    assert fast.choose(usual(fast))[0][0] in ("delta(int6)", "delta(int8)")  # new ones in int8
    slow = measured(5e6)
    found = slow.choose(usual(slow))
    assert slow.step_seconds(found, first=True) < 0.7 * slow.step_seconds(usual(slow), first=True)
    later = slow.choose(usual(slow), is_first=False)
    assert later[0][0] == "delta(int4)"  # it has been sent by now


def test_an_edge_that_was_left_to_torch_stays_so_unless_it_may_change() -> None:
    widths = measured(5e6)
    assert widths.choose({0: OFF_PAIR}) == {0: OFF_PAIR}
    assert widths.choose({0: OFF_PAIR}, can_disable=True)[0][0] == FEWEST


def test_edges_that_hold_nothing_up_send_the_fewest_bytes_that_lose_as_little() -> None:
    """As trying every plan of no larger messages finds."""
    draw = random.Random(4)
    fewer = 0
    for _ in range(60):
        widths = measured(*[10 ** draw.uniform(6.7, 9) for _ in range(2)])
        for edge, direction in itertools.product(range(2), range(2)):
            widths.errors[edge, direction] = "int4", 10 ** draw.uniform(-2.5, -0.9)
        ladders = [
            widths._allowed_schemes(edge, way)
            for edge, way in itertools.product(range(2), range(2))
        ]
        places = [draw.randrange(len(specs)) for specs in ladders]

        def total(plan: Sequence[str]) -> tuple[float, float]:
            """Bytes, and squared errors."""
            rows = list(zip(itertools.product(range(2), range(2)), plan, strict=True))
            return (
                sum(widths.coded[spec][edge].nbytes for (edge, _), spec in rows),  # noqa: B023
                sum(widths._coding_error(edge, way, spec) ** 2 for (edge, way), spec in rows),  # noqa: B023
            )

        start = [specs[place] for specs, place in zip(ladders, places, strict=True)]
        coarser = [specs[place:] for specs, place in zip(ladders, places, strict=True)]
        limit = 1.01 * total(start)[1]
        best = min(
            total(plan)[0] for plan in itertools.product(*coarser) if total(plan)[1] <= limit
        )
        found = widths._minimize_bytes({0: (start[0], start[1]), 1: (start[2], start[3])})
        assert total([*found[0], *found[1]])[0] == best
        fewer += best < total(start)[0]
    assert fewer > 5


def test_a_hidden_edge_beside_a_slow_one_sends_no_more_than_pays() -> None:
    widths = measured(5e6, 1e9)
    widths.errors = {(0, 0): ("int4", 0.1), (0, 1): ("int4", 0.1), (1, 0): ("int4", 0.02)}
    chosen = widths.choose(usual(widths), is_first=False)
    assert (
        nominal_bits(chosen[1][0]) < 8
    )  # which loses less than a hundredth of what the other edge does


def test_budgets_go_down_to_the_measured_ones_only_where_the_link_bounds() -> None:
    widths = measured(1e5, 1e8, 1e5)
    pairs = [budgets.default_schemes(links, False, False) for links in (48, 4, 1)]
    widths.ladders = [pair[0] for pair in pairs], [pair[1] for pair in pairs]
    specs = itertools.chain(*pairs)
    widths.coded = {
        spec: [MessageCost(VALUES * budgets.parse_bit_budget(spec) / 8)] * 3 for spec in specs
    }
    widths.errors[0, 1] = "tokenwise:1.9", 0.4
    chosen = widths.choose(dict.fromkeys(range(3), pairs[-1]))
    assert chosen[0][0] == "predicted(entropy:3.2,by=token,weighted)"
    assert budgets.parse_bit_budget(chosen[0][1]) <= 3
    assert budgets.parse_bit_budget(chosen[1][0]) > 4
