"""Every schedule trains on our stages exactly as on torch's own."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

import pytest

from tests.app import pooled_runs as runs
from tests.distributed.pool import Pool
from tests.distributed.setup import Case, Outcome, merged, run, without_run

ON_TWO = [
    ("GPipe", 2),
    ("1F1B", 2),
    ("Interleaved1F1B", 4),
    ("LoopedBFS", 4),
    ("InterleavedZeroBubble", 4),
    ("ZBV", 4),
    ("V1F1B", 4),
]
ON_FOUR = [
    ("GPipe", 4),
    ("1F1B", 4),
    ("Interleaved1F1B", 8),
    ("ZBV", 8),
]
LAYOUTS = [(s, n, 2) for s, n in ON_TWO] + [(s, n, 4) for s, n in ON_FOUR]


@pytest.mark.long_except("1F1B-2-2")
@pytest.mark.parametrize(("schedule", "num_stages", "ranks"), LAYOUTS)
def test_raw_is_bit_identical_to_torchs_own_stage(
    pool: Pool, schedule: str, num_stages: int, ranks: int
) -> None:
    case = Case(schedule, num_stages)
    stock = pool.run(run, dataclasses.replace(case, transport="stock"), world_size=ranks)
    ours = pool.run(run, case, world_size=ranks)
    assert merged(ours) == merged(stock)
    last = next(o for o in stock if o.losses)
    assert all(o.losses == last.losses for o in ours)


@pytest.mark.long_except("V1F1B-4-2")
@pytest.mark.parametrize(
    ("schedule", "num_stages", "ranks"), [x for x in LAYOUTS if x[1:] in ((4, 2), (4, 4))]
)
def test_an_edge_that_is_off_uses_torchs_operations_and_sends_no_message(
    pool: Pool, schedule: str, num_stages: int, ranks: int
) -> None:
    case = Case(schedule, num_stages, forward="off", backward="off", steps=3)
    stock = pool.run(run, dataclasses.replace(case, transport="stock"), world_size=ranks)
    ours = pool.run(run, case, world_size=ranks)
    assert merged(ours) == merged(stock)
    *links, control = ours[0].links
    assert control["edge"] == -1
    assert {link["codec"] for link in links} == {"off"}


@pytest.mark.long_except("2-1")
@pytest.mark.parametrize(("ranks", "ahead"), [(2, 1), (2, 3), (2, 100), (4, 2), (4, 3)])
def test_running_ahead_changes_no_bit_of_torchs_1f1b(pool: Pool, ranks: int, ahead: int) -> None:
    stock = pool.run(run, Case("1F1B", ranks, 8, 3, transport="stock"), world_size=ranks)
    for spec in ("raw", "off"):
        ours = pool.run(
            run, Case("Ahead1F1B", ranks, 8, 3, spec, spec, ahead=ahead), world_size=ranks
        )
        assert merged(ours) == merged(stock)
        assert ours[0].losses == stock[-1].losses


@pytest.mark.long
def test_a_run_goes_further_ahead_over_a_far_link_and_learns_the_same(pool: Pool, tmp_path) -> None:
    options = [
        *runs.TINY,
        "--data.path",
        runs.text_in(tmp_path),
        "--steps=4",
        "--model.dropout=0.1",
    ]
    far = [*options, "--link.rate=100mbit", "--link.latency=60ms"]
    found = pool.run(runs.run, far, str(tmp_path / "far"), world_size=2)
    assert "from step 3 stages run 3 micro-batches ahead" in found[0].shown
    pool.run(runs.run, [*options, "--pipeline.schedule=1F1B"], str(tmp_path / "near"), world_size=2)
    assert runs.digests(tmp_path / "far", ("model",)) == runs.digests(tmp_path / "near", ("model",))


@pytest.mark.long
@pytest.mark.parametrize(("option", "is_tuned"), [("first-ahead", True), ("ahead", False)])
def test_real_steps_correct_a_planned_depth_but_no_given_one(option, is_tuned, pool, tmp_path):
    options = [*runs.TINY, "--data.path", runs.text_in(tmp_path), "--steps=4"]
    options += ["--link.rate=100mbit", "--link.latency=60ms", f"--pipeline.{option}=1"]
    pool.run(runs.run, options, str(tmp_path / "run"), world_size=2)
    depth = json.loads((tmp_path / "run/summary.json").read_text())["ahead"]
    assert (depth > 1) == is_tuned


def coded(outcome: Outcome) -> list[dict[str, Any]]:
    """The reports of links without what the transport adds. Control, the last, is none in one
    process."""
    return [
        {name: value for name, value in link.items() if not name.endswith("sent_bytes")}
        for link in outcome.links[:-1]
    ]


@pytest.mark.long_except("Interleaved1F1B-delta(int2,first=int4)-int4:round=stochastic")
@pytest.mark.parametrize(
    ("schedule", "forward", "backward"),
    [
        ("LoopedBFS", "raw", "raw"),
        ("InterleavedZeroBubble", "delta(int4)", "int8"),
        ("Interleaved1F1B", "delta(int2,first=int4)", "int4:round=stochastic"),
    ],
)
def test_memory_and_gloo_give_bit_identical_runs_and_equal_byte_counts(
    pool: Pool, schedule: str, forward: str, backward: str
) -> None:
    case = Case(schedule, 2, forward=forward, backward=backward, steps=8)
    gloo = pool.run(run, case, world_size=2)
    memory = pool.run(run, dataclasses.replace(case, transport="memory"), world_size=1)
    assert memory[0].losses == gloo[0].losses
    assert merged(memory) == merged(gloo)
    assert coded(memory[0]) == coded(gloo[0])


@pytest.mark.long
@pytest.mark.parametrize("schedule", ["GPipe", "1F1B", "Interleaved1F1B"])
def test_both_ends_of_each_link_hold_the_same_references(pool: Pool, schedule: str) -> None:
    case = Case(schedule, 4, forward="delta(int3)", backward="delta(int6)", steps=9)
    outcomes = pool.run(run, case, world_size=4)
    digests = {k: v for o in outcomes for k, v in o.digests.items()}
    for edge in range(3):
        for direction in ("forward", "backward"):
            name = f"edge {edge} {direction} 0"
            assert digests[f"{name} sender"] == digests[f"{name} receiver"] != 0


@pytest.mark.long
def test_compressed_runs_are_the_same_under_all_schedules(pool: Pool) -> None:
    found = set()
    for schedule in ("GPipe", "1F1B", "Interleaved1F1B"):
        case = Case(schedule, 2, forward="delta(int4)", backward="int8:round=stochastic")
        outcomes = pool.run(run, case, world_size=2)
        found.add((tuple(outcomes[0].losses), tuple(sorted(merged(outcomes).items()))))
    assert len(found) == 1


@pytest.mark.long
def test_two_runs_of_one_seed_are_equal_and_of_two_seeds_are_not(pool: Pool) -> None:
    case = Case(forward="int4:round=stochastic", backward="int4:round=stochastic")
    first, second = (pool.run(run, case, world_size=2) for _ in range(2))
    other = pool.run(run, dataclasses.replace(case, seed=1), world_size=2)
    assert without_run(first) == without_run(second)
    assert merged(other) != merged(first)
