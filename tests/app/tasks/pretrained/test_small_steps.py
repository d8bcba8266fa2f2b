"""A pipeline splits a small step where its stages then overlap, and only there."""

import random

import pytest

from thinwire.app.config import by_name
from thinwire.app.tasks.microbatches import Microbatching

PREFIX = (1,) * 25


def divide(lengths, prefix=(), **settings):
    """Return the number of samples in each micro-batch, as a run with these settings has them."""
    values = {"model.kind": "causal-lm", "model.path": "model", "train.batch": len(lengths)}
    values |= {"nproc": 2, "pipeline.stages": 2, **settings}
    microbatching = Microbatching.from_config(by_name.build(values))._replace(packs=True)
    groups = microbatching.group_rows([(n,) for n in lengths], [prefix] * len(lengths))
    assert sorted(row for rows in groups for row in rows) == [*range(len(lengths))]
    return sorted(map(len, groups))


def test_four_short_chats_make_two_micro_batches():
    # With a pass of 32 tokens, one takes 32 + 25 + 4 * 30 = 177, and two 3/4 * 2 * 117 = 175.5.
    assert divide([55] * 4, PREFIX) == [2, 2]


def test_chats_stay_together_where_another_copy_of_their_prefix_costs_more():
    assert divide([40] * 4, PREFIX) == [4]
    assert divide([420] * 4, (1,) * 400) == [4]


def test_a_device_that_needs_large_micro_batches_keeps_them():
    assert divide([55] * 4, PREFIX, **{"pipeline.microbatch_tokens": 2048}) == [4]


def test_one_stage_splits_nothing():
    assert divide([55] * 4, PREFIX, nproc=1, **{"pipeline.stages": 1}) == [4]


@pytest.mark.parametrize("stages", [2, 3, 8])
def test_splitting_takes_each_sample_once_and_is_the_same_in_one_process(stages):
    for seed in range(30):
        draw = random.Random(seed)
        sizes = [(draw.randrange(26, 90),) for _ in range(draw.randrange(1, 20))]
        prefixes = [draw.choice([PREFIX, ()]) for _ in sizes]
        microbatching = Microbatching(len(sizes), len(sizes), 1, 512, stages, stages, packs=True)
        groups = microbatching.group_rows(sizes, prefixes)
        assert sorted(row for rows in groups for row in rows) == [*range(len(sizes))]
        assert all(len({prefixes[row] for row in rows}) == 1 for rows in groups)
        assert microbatching._replace(ranks=1).group_rows(sizes, prefixes) == groups
