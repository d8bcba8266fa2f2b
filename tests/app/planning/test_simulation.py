"""The simulator does what torch's schedules do, and takes the time that links and stages take."""

import dataclasses

import pytest

from thinwire.app.planning.simulation import run
from thinwire.app.planning.simulation.costs import (
    EdgeCost,
    Host,
    MessageCost,
    Network,
    Route,
    RowCost,
    StageTimes,
    StepSpec,
)
from thinwire.app.planning.simulation.depth import choose_depth
from thinwire.app.planning.simulation.order import ActionKind, order, peak_in_flight
from thinwire.app.planning.simulation.run import simulate
from thinwire.pipeline.engine import SCHEDULES

MEGABYTE = 1 << 20
MBIT = 1e6 * 1448 / 1514  # what Ethernet and TCP leave of it


def step_s(
    schedule: str,
    rate: float,
    nbytes: float = MEGABYTE,
    back: float = MEGABYTE,
    own: bool = True,
    latency: float = 0.0,
    microbatches: int = 8,
) -> float:
    """Two stages of 20 + 40 ms a micro-batch."""
    network = Network([Host(rate * MBIT, rate * MBIT)] * 2, latency)
    edge = EdgeCost(MessageCost(nbytes), MessageCost(back), own)
    return simulate(
        StepSpec(
            schedule,
            2,
            microbatches,
            [StageTimes(0.02, 0.04)] * 2,
            [edge],
            network,
            syncs_result=own,
        )
    ).seconds


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_every_schedule_does_each_micro_batch_once_at_each_stage(schedule: str) -> None:
    a_rank = 1 if schedule in ("GPipe", "1F1B") else 2
    notes = order(schedule, 4, 4 * a_rank, 8)
    done = [(n.kind, n.stage, n.microbatch) for rank in notes for n in rank]
    everything = {(stage, part) for stage in range(4 * a_rank) for part in range(8)}
    forward = [(stage, part) for what, stage, part in done if what is ActionKind.FORWARD]
    back = [
        (stage, part)
        for what, stage, part in done
        if what in (ActionKind.BACKWARD, ActionKind.BACKWARD_WEIGHT)
    ]
    assert sorted(forward) == sorted(back) == sorted(everything)


def test_a_stage_of_1f1b_holds_one_micro_batch_for_each_stage_from_it_on() -> None:
    held = [peak_in_flight(notes) for notes in order("1F1B", 4, 4, 8)]
    assert held == [{0: 4}, {1: 3}, {2: 2}, {3: 1}]
    assert [peak_in_flight(notes) for notes in order("GPipe", 2, 2, 8)] == [{0: 8}, {1: 8}]


def test_without_a_link_a_step_takes_compute_and_the_filling_of_the_pipeline() -> None:
    for schedule in ("GPipe", "1F1B", "Interleaved1F1B"):
        assert step_s(schedule, 1e9) == pytest.approx(9 * 0.06, abs=1e-4)


def test_the_gradient_of_what_both_ends_share_waits_for_the_step_and_the_link() -> None:
    network = Network([Host(8e6, 8e6)] * 2, 0.01)
    job = StepSpec(
        "GPipe",
        2,
        4,
        [StageTimes(0.02, 0.04)] * 2,
        [EdgeCost(MessageCost(0.0), MessageCost(0.0))],
        network,
    )
    more = simulate(dataclasses.replace(job, tied=1e6)).seconds - simulate(job).seconds
    assert more == pytest.approx(1.0 + 2 * 0.01, abs=0.011)


def test_only_the_first_rows_and_the_last_gradients_of_an_embedding_delay_a_step() -> None:
    """GPT-2 XL in eight stages at 100 Mbit/s, with 3.3 bits a value in each direction."""
    message = MessageCost(1024 * 1600 * 3.3 / 8)
    network = Network([Host(100e6, 100e6)] * 8)
    times = [StageTimes(0.045, 0.135)] * 8
    job = StepSpec("Ahead1F1B", 8, 32, times, [EdgeCost(message, message)] * 7, network)
    rows = RowCost(50257, 1024, 1675, 1675)
    untied, tied = simulate(job), simulate(dataclasses.replace(job, rows=rows))
    waiting = 2 * 8 * 1675 * rows.count_rows(1) / 100e6
    assert tied.seconds - untied.seconds == pytest.approx(waiting, rel=0.1)
    for rank in (0, 7):
        assert tied.sent[rank] - untied.sent[rank] == pytest.approx(4045 * 1675, rel=0.01)


# Measured on a link that the kernel shaped to 100 Mbit/s, stages that slept 20 + 40 ms: torch's own
# operations begin a send and the receive beside it one after the other
@pytest.mark.parametrize(
    ("schedule", "own", "nbytes", "measured"),
    [
        ("1F1B", True, MEGABYTE, 1.299),
        ("Interleaved1F1B", True, MEGABYTE, 0.975),
        ("1F1B", True, MEGABYTE / 2, 0.863),
        ("Interleaved1F1B", True, MEGABYTE / 2, 0.664),
        ("1F1B", False, MEGABYTE, 1.874),
        ("Interleaved1F1B", False, MEGABYTE, 1.192),
        ("GPipe", False, MEGABYTE, 1.883),
    ],
)
def test_steps_take_what_was_measured(
    schedule: str, own: bool, nbytes: float, measured: float
) -> None:
    assert step_s(schedule, 100, nbytes, nbytes, own) == pytest.approx(measured, rel=0.06)


def test_a_latency_is_waited_for_where_a_schedule_waits_for_gradients() -> None:
    # an activation and a gradient: their receives were posted in the step before
    once_full = 9 * 0.06
    assert step_s("GPipe", 1e6, latency=0.1) == pytest.approx(2 * 0.1 + once_full, abs=0.001)
    assert step_s("1F1B", 1e6, latency=0.1) == pytest.approx(8 * 0.1 + once_full, abs=0.001)


def test_a_straggler_and_a_slow_host_hold_all_others_up() -> None:
    edge = EdgeCost(MessageCost(1000), MessageCost(1000))
    job = StepSpec("GPipe", 4, 8, [StageTimes(0.01, 0.02)] * 4, [edge] * 3, Network([Host()] * 4))
    usual = simulate(job).seconds
    compute = [StageTimes(0.01, 0.02).scale(factor) for factor in (1, 3, 1, 1)]
    slow = simulate(StepSpec(**{**vars(job), "compute": compute})).seconds
    assert slow == pytest.approx(usual + 8 * 2 * 0.03, rel=0.01)
    hosts = [Host(), Host(up=1e5), Host(), Host()]  # 80 ms for each message
    behind = simulate(StepSpec(**{**vars(job), "network": Network(hosts)})).seconds
    assert behind > 8 * 0.08 + 8 * 0.03


def test_a_full_uplink_holds_back_what_comes_down() -> None:
    """As acknowledgements then wait there: measured, and simulated."""
    way = Route(0.0, 2e6, 40e6, 2e6, 5e6)
    free = Route(0.0, 2e6, 40e6)

    def seconds(of: Route, nbytes: float) -> float:
        edge = EdgeCost(MessageCost(nbytes), MessageCost(1e6))
        network, stages = Network.from_links(2, {(0, 1): of}), [StageTimes(0.01, 0.02)] * 2
        return simulate(StepSpec("Interleaved1F1B", 2, 8, stages, [edge], network)).seconds

    assert seconds(way, 50_000.0) > 1.1 * seconds(free, 50_000.0)
    assert seconds(way, 0.0) == seconds(free, 0.0)


def test_the_depth_follows_the_link_as_far_as_memory_allows() -> None:
    def depth(rate: float, latency: float, room=None, margin=0) -> int:
        network = Network([Host(rate * MBIT, rate * MBIT)] * 2, latency)
        edges = [EdgeCost(MessageCost(70e3), MessageCost(70e3))]
        job = StepSpec("Ahead1F1B", 2, 16, [StageTimes(0.006, 0.012)] * 2, edges, network)
        return choose_depth(job, room, margin).ahead

    assert 2 == depth(1000, 0) < depth(30, 0) < depth(30, 0.03)
    assert depth(30, 0.03, room=[5, 1]) == 4
    assert depth(30, 0.03, room=[1, 1]) == 2  # what torch's own takes
    assert depth(1000, 0, margin=2) == 4
    assert depth(1000, 0, room=[4, 1], margin=2) == 3


def test_a_run_that_has_begun_at_depth_one_stays_there_without_memory() -> None:
    network = Network([Host(30 * MBIT, 30 * MBIT)] * 2, 0.03)
    edges = [EdgeCost(MessageCost(70e3), MessageCost(70e3))]
    job = StepSpec("Ahead1F1B", 2, 16, [StageTimes(0.006, 0.012)] * 2, edges, network, ahead=1)
    assert choose_depth(job, [2, 1]).ahead == 1
    assert choose_depth(job, [3, 1]).ahead == 2


@pytest.mark.long_except("1-*", "8-1F1B")
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("window", [1, 8])
def test_no_schedule_is_faster_than_its_ranks_compute(schedule: str, window: int) -> None:
    a_rank = 1 if schedule in ("GPipe", "1F1B") else 2
    stages = 4 * a_rank
    edges = [EdgeCost(MessageCost(1e3), MessageCost(1e3))] * (stages - 1)
    network = Network([Host(1e9, 1e9)] * 4)
    job = StepSpec(schedule, 4, 16, [StageTimes(1.0, 2.0)] * stages, edges, network, window=window)
    assert simulate(job).seconds >= 16 * a_rank * 3.0


def test_a_step_that_would_never_end_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = order("GPipe", 2, 2, 2)
    # The first rank waits for gradients before it has sent any activation.
    monkeypatch.setattr(run, "order", lambda *_: (first[::-1], second))
    with pytest.raises(RuntimeError, match="stuck"):
        step_s("GPipe", 100, microbatches=2)


def uneven_job(steps, latency=0.0):
    """Two stages whose passes take a second, and 0.01 forward and 0.02 backward for a token."""
    count = len(steps[0])
    tokens = sum(map(sum, steps)) / len(steps) / count
    times = StageTimes(1 + 0.01 * tokens, 1 + 0.02 * tokens, fixed=(1.0, 1.0))
    edges = [EdgeCost(MessageCost(tokens), MessageCost(tokens))]
    network = Network([Host()] * 2, latency)
    job = StepSpec("Ahead1F1B", 2, count, [times] * 2, edges, network, ahead=1)
    return job.resize_microbatches(steps)


def test_a_small_microbatch_still_takes_the_fixed_time_of_a_pass() -> None:
    # The second stage gets the long one last, and the first waits for its gradient.
    short_forward = 1 + 0.01 * 10
    long_passes = 2 * (1 + 0.01 * 1000) + 2 * (1 + 0.02 * 1000)
    assert simulate(uneven_job([[10, 1000]])).seconds == pytest.approx(short_forward + long_passes)


def test_empty_microbatches_take_no_time_and_no_round_trip() -> None:
    plain = simulate(uneven_job([[100, 300]], latency=5.0))
    padded = simulate(uneven_job([[100, 300, 0, 0, 0, 0]], latency=5.0))
    assert padded.seconds == pytest.approx(plain.seconds)


def test_unlike_steps_take_the_mean_of_their_times_and_bytes() -> None:
    steps = [[50, 400, 60], [30, 90, 900, 200, 40], [700, 20]]
    together = simulate(uneven_job(steps))
    alone = [simulate(uneven_job([step])).seconds for step in steps]
    assert together.seconds == pytest.approx(sum(alone) / 3)
    assert together.sent == pytest.approx([sum(map(sum, steps)) / 3] * 2)
