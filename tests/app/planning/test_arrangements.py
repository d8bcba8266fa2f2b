"""The time and the memory of an arrangement, and the choice among arrangements, by arithmetic."""

from __future__ import annotations

from dataclasses import replace

import pytest

from thinwire.app.planning.arrange import report
from thinwire.app.planning.arrange.balancing import Balancer
from thinwire.app.planning.arrange.candidates import OFF, Candidate, Constraints, Layout
from thinwire.app.planning.arrange.search import EXACT, Search
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.work import BlockTiming, BlockWork, ModelWorkload
from thinwire.app.tasks.base import ActivationBytes, MicrobatchSpec
from thinwire.app.tasks.batches import SampleLengths

#: Each of four blocks has 100 parameters, and keeps 1,000 bytes of a sample.
BLOCK = BlockWork(100, 400, (8,), lambda load: ActivationBytes(1000 * load.rows, 10, 50))
WORK = ModelWorkload([BLOCK] * 4, batch=8, steps=10, first_steps=10)
TIMES = [BlockTiming(fixed=(1, 2), sample=(10, 20), update=5)] * 4
FAST = Site("fast", speed=2, times=TIMES, device="mps")
SLOW = Site("slow", times=TIMES, device="mps")
PIPELINE = Candidate(Layout((0, 1)), "1F1B", microbatches=4, shares=(8,), stops=(3, 4))
ALONE = Candidate(Layout((0,)), "Interleaved1F1B", microbatches=4, shares=(8,), stops=(4,))
REPLICAS = replace(ALONE, layout=Layout((0, 1), replicas=2), shares=(6, 2), microbatches=3)


def network(*machines: Site) -> Sites:
    return Sites(machines, [[0.0] * len(machines)] * len(machines))


def balancer(work: ModelWorkload = WORK) -> Balancer:
    return Balancer(work, network(FAST, SLOW), Constraints())


def busy_seconds(candidate):
    made = balancer()
    ranks = enumerate(made.list_spans(candidate))
    return [made._count_busy_seconds(candidate, rank, spans) for rank, spans in ranks]


def test_a_rank_computes_its_blocks_for_each_micro_batch_at_its_speed() -> None:
    # A block takes 3 + 2 * 30 seconds for a micro-batch of two samples.
    assert busy_seconds(PIPELINE) == [4 * 3 * 63 / 2, 4 * 63]


def test_activation_checkpointing_adds_a_forward_pass() -> None:
    assert busy_seconds(replace(PIPELINE, recompute=True))[1] == 4 * (63 + 21)


def test_a_step_takes_the_slowest_stage_and_one_micro_batch_of_the_others() -> None:
    assert balancer().estimate_step_time(PIPELINE) == 378 + 63


def test_a_step_of_replicas_takes_as_long_as_the_slowest() -> None:
    assert balancer().estimate_step_time(REPLICAS) == max(3 * 4 * 63 / 2, 4 * 63)


def test_the_optimizer_updates_each_block_at_the_speed_of_its_machine() -> None:
    assert balancer().optimizer_time(0, range(1, 4)) == 3 * 5 / 2


def test_each_rank_needs_the_memory_of_its_blocks_and_its_micro_batches() -> None:
    first, last = balancer().rank_memory(PIPELINE)
    assert (first.weights, first.gradients, first.optimizer) == (1200, 1200, 2400)
    assert (first.activations, last.activations) == (2 * (3 * 2000 + 10) + 50, 2000 + 10 + 50)


def test_the_rank_that_borrows_an_embedding_has_no_optimizer_state_for_it() -> None:
    work = replace(WORK, ties=[(5, 6)], shared=120)
    summed = balancer(work).rank_memory(PIPELINE)
    borrowed = balancer(replace(work, embedding=(5, 6))).rank_memory(PIPELINE)
    assert [a.total - b.total for a, b in zip(summed, borrowed, strict=True)] == [8 * 5 * 6, 0]


def test_a_tied_matrix_counts_once_only_where_both_ends_are() -> None:
    tied = balancer(replace(WORK, ties=[(5, 6)], shared=120))
    (whole,) = tied.rank_memory(ALONE)
    assert (whole.weights, whole.gradients) == (1600 - 120, 1600 - 120)
    assert [need.weights for need in tied.rank_memory(PIPELINE)] == [1200, 400]


def test_spare_memory_of_one_machine_does_not_make_up_for_another() -> None:
    machines = network(replace(FAST, memory=1e6), replace(SLOW, memory=3000))
    assert Balancer(WORK, machines, Constraints()).missing_bytes(PIPELINE) == 1600 + 2060 - 3000


@pytest.mark.parametrize(("seconds", "kind"), [(101, "one machine"), (103, "pipeline")])
def test_fewer_machines_win_within_two_percent(seconds: float, kind: str) -> None:
    ranked = [replace(PIPELINE, seconds=100), replace(ALONE, seconds=seconds)]
    assert Search(WORK, network(FAST, SLOW), EXACT).choose_simplest(ranked).kind == kind


def test_of_equally_fast_codecs_the_finer_one_wins() -> None:
    coarse = replace(PIPELINE, plan=("bf16", "bf16"), seconds=100)
    ranked = [coarse, replace(PIPELINE, seconds=101)]
    assert Search(WORK, network(FAST, SLOW), EXACT).choose_simplest(ranked).plan == OFF


@pytest.mark.parametrize(("every", "kind"), [(None, "one machine"), (20, "local steps")])
def test_local_steps_are_chosen_only_on_request(every: int | None, kind: str) -> None:
    local = replace(REPLICAS, every=20, gradients="raw", seconds=50)
    search = Search(WORK, network(FAST, SLOW), EXACT, fixed=Constraints(every=every))
    assert search.choose_simplest([local, replace(ALONE, seconds=100)]).kind == kind


def test_a_run_says_where_its_blocks_are_and_what_the_alternatives_would_take() -> None:
    sites = replace(network(FAST, SLOW).replace_all(memory=1e9), rates={(0, 1): 2e7, (1, 0): 5e6})
    ranked = [replace(PIPELINE, step=30), replace(ALONE, step=45), replace(ALONE, step=90)]
    said = "\n".join(
        report.explain_choices(Search(WORK, sites, EXACT), ranked, ranked[0], "float32")
    )
    assert "a pipeline over fast and slow, with 3 and 1 blocks" in said
    assert "about 30 s a step (one machine: 45 s; replicas: no fit)" in said
    assert "the slowest link has 5.0 Mbit/s" in said


@pytest.mark.parametrize("fixed", [Constraints(starter=True), Constraints(starter=True, ranks=2)])
def test_a_run_says_how_long_it_takes_beside_one_machine(fixed: Constraints) -> None:
    search = Search(WORK, network(SLOW, FAST), EXACT, fixed=fixed._replace(uses_all=True))
    best = replace(PIPELINE, step=30, seconds=300)
    # One machine takes 4 * (3 + 8 * 30 + 5) seconds for each of ten steps.
    assert report.describe_time(search, best, is_new=True) == (
        "training takes about 5 min (30 s a step) on 2 machines; "
        "one machine would take 2.76 h (16.5 min a step)"
    )


def test_a_run_says_that_one_machine_is_too_small() -> None:
    search = Search(WORK, network(FAST, SLOW).replace_all(memory=1), EXACT)
    assert report.describe_time(search, replace(PIPELINE, step=30), is_new=False) == (
        "training takes about 30 s a step on 2 machines; one machine alone lacks the memory for it"
    )


@pytest.mark.parametrize(
    ("fixed", "best", "end"),
    [
        (Constraints(replicas=2), REPLICAS, "about 30 s a step"),
        (Constraints(replicas=1), PIPELINE, "about 30 s a step (one machine: no fit)"),
    ],
)
def test_what_the_settings_rule_out_is_not_said_not_to_fit(
    fixed: Constraints, best: Candidate, end: str
) -> None:
    best = replace(best, step=30)
    search = Search(WORK, network(FAST, SLOW), EXACT, fixed=fixed)
    assert report._compare_step_times(search, [best], best) == end


def text_work(**changes: object) -> ModelWorkload:
    """Return eight blocks for texts of 1,000 tokens, of which each keeps a byte or a tenth."""

    def activations(load: MicrobatchSpec) -> ActivationBytes:
        return ActivationBytes(load.rows * load.positions * (0.1 if load.recomputes else 1))

    extent = SampleLengths(1000, 1000, lengths=(1000,))
    work = ModelWorkload(
        [BlockWork(0, 0, (1000, 8), activations)] * 8, 8, 10, 10, extent=extent, state=0
    )
    flags = dict.fromkeys(("can_recompute", "by_tokens", "packs", "recomputes_by_size"), True)
    return replace(work, **flags | changes)


def pipeline_on(
    *machines: Site,
    work: ModelWorkload,
    fixed: Constraints = Constraints(),  # noqa: B008
) -> Candidate:
    sites = [replace(machine, times=[BlockTiming((0, 0), (1, 1))] * 8) for machine in machines]
    search = Search(work, network(*sites), [("raw", "raw")], fixed=fixed._replace(replicas=1))
    return next(way for way in search.find_candidates() if len(way.layout.order) == len(machines))


def test_each_device_checkpoints_no_more_than_its_memory_forces() -> None:
    machines = replace(SLOW, memory=6000), replace(SLOW, name="other", memory=4000)
    best = pipeline_on(*machines, work=text_work(), fixed=Constraints(ahead=1))
    assert best.cuts == (4,)
    # The first stage holds two micro-batches in four blocks: 8 * (k + 0.1 * (1000 - k)) <= 6000.
    assert best.thresholds == (pytest.approx(722, abs=32), 1000)
    assert best.settings["train.recompute_above"] == f"{best.thresholds[0]},1000"
    assert "train.recompute" not in best.settings


def test_checkpointing_that_was_asked_for_applies_to_all_blocks() -> None:
    best = pipeline_on(SLOW, SLOW, work=text_work(), fixed=Constraints(recompute=True))
    assert best.settings["train.recompute"] is True


def test_the_first_stage_gets_more_blocks_if_it_can_work_while_the_last_one_drains() -> None:
    work = text_work(batch=2)
    # With a and b seconds a pass, the step takes 4 * a, or 2 * a + 4 * b if that is more.
    best = pipeline_on(SLOW, SLOW, work=work)
    assert best.cuts == (5,)
    assert best.step == pytest.approx(2 * 5 + 4 * 3, rel=0.01)


def test_three_machines_take_a_micro_batch_for_each_of_sixteen_samples() -> None:
    work = text_work(batch=16, by_tokens=False, extent=SampleLengths(1000, 1000))
    best = pipeline_on(SLOW, SLOW, SLOW, work=work)
    assert (best.schedule, best.microbatches) == ("Ahead1F1B", 16)


@pytest.mark.parametrize(("order", "largest"), [((0,), 512), ((0, 1), 1024)])
def test_a_pipeline_may_have_micro_batches_twice_as_large_as_keep_a_device_busy(order, largest):
    # A pass costs as much as 50 tokens, which is below a tenth of it from 450 tokens on.
    site = replace(SLOW, times=[BlockTiming((25, 25), (50, 50))] * 8)
    work = text_work(batch=64, extent=SampleLengths(100, 100, lengths=(100,)))
    candidates = Balancer(work, network(site, site), Constraints()).iter_candidates(Layout(order))
    assert max(candidate.tokens for candidate in candidates) == largest


def test_two_micro_batches_win_if_a_long_first_stage_makes_them_faster_than_one():
    # A pass costs 1.4 samples, so one micro-batch takes 3.4. Two take 3.6 with equal stages, and
    # 3.2 if the first stage has two thirds of the blocks.
    site = replace(SLOW, times=[BlockTiming(fixed=(14, 14), sample=(10, 10))] * 12)
    work = replace(WORK, blocks=[BLOCK] * 12, batch=2)
    fixed = Constraints(replicas=1, uses_all=True)
    best, *_ = Search(work, network(site, site), [OFF], fixed=fixed).find_candidates()
    assert (best.microbatches, best.cuts) == (2, (8,))
