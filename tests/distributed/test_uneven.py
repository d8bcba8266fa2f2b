"""Micro-batches and replicas by tokens, between real processes."""

import pytest

from tests.app.pooled_runs import Ending, run
from tests.app.tasks.pretrained.test_microbatches import (
    assert_trains_like_transformers,
    chats,
    positions_counted,
)
from tests.app.train.distributed.test_pretrained import losses
from tests.pipeline.test_uneven import SCHEDULES, assert_takes_the_plain_step


@pytest.mark.long_except("Ahead1F1B")
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_every_schedule_runs_uneven_micro_batches(pool, schedule):
    pool.run(assert_takes_the_plain_step, schedule, 6, world_size=2)


@pytest.mark.long
def test_three_stages_take_a_number_of_micro_batches_without_equal_rounds(pool):
    pool.run(assert_takes_the_plain_step, "Ahead1F1B", 7, world_size=3)


def counted_run(rank, size, words, folder):
    with positions_counted() as positions:
        assert run(rank, size, words, folder).how == "complete"
    return positions


@pytest.mark.long
def test_replicas_divide_a_step_by_tokens_and_train_on_the_last_sample(pool, tmp_path):
    lengths = [150, 20, 140, 30, 25, 12, 15, 10, 18, 22, 14, 16, 9]
    words = [*chats(tmp_path, lengths), "--train.batch=12", "--train.epochs=2"]
    words += ["--parallel.data=2", "--parallel.pipeline=1", "--gradients=raw"]
    counts = pool.run(counted_run, words, str(tmp_path / "run"), world_size=2)
    assert_trains_like_transformers(tmp_path, words, steps=4)
    # The first pass is of a full step, in which each replica gets one of the two long chats.
    assert counts[0][0] == pytest.approx(counts[1][0], rel=0.1)


@pytest.mark.long
@pytest.mark.parametrize("forward", ["default", "delta(int4)"])
def test_a_run_by_tokens_resumes_to_the_bit(pool, tmp_path, forward):
    words = [*chats(tmp_path, range(8, 100, 7)), "--train.batch=6", "--train.epochs=3"]
    words += [f"--forward={forward}", "--backward=default", "--pipeline.microbatch-tokens=128"]
    pool.run(run, words, str(tmp_path / "whole"), world_size=2)
    pool.run(run, words, str(tmp_path / "run"), False, Ending(stop_at=4), world_size=2)
    pool.run(run, ["--train.recompute-above=30,50"], str(tmp_path / "run"), True, world_size=2)
    assert losses(tmp_path / "run") == losses(tmp_path / "whole")
