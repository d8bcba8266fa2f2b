"""The order of samples, and the batches that come of it."""

from __future__ import annotations

import itertools

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from thinwire.app.tasks import batches
from thinwire.app.tasks.gpt import text as data


def test_each_epoch_visits_each_sample_once_in_an_order_of_its_own() -> None:
    first, second = batches.epoch_order(100, 0, 0), batches.epoch_order(100, 0, 1)
    assert sorted(first.tolist()) == sorted(second.tolist()) == list(range(100))
    assert not torch.equal(first, second)
    assert torch.equal(first, batches.epoch_order(100, 0, 0))
    assert not torch.equal(first, batches.epoch_order(100, 1, 0))


@given(shares=st.lists(st.integers(1, 9), min_size=2, max_size=6), choices=st.data())
def test_the_present_replicas_take_each_sample_of_a_step_once(shares, choices) -> None:
    slots = st.sampled_from(range(len(shares)))
    members = choices.draw(st.lists(slots, min_size=1, max_size=len(shares) - 1, unique=True))
    drawn = torch.arange(sum(shares)).split(shares)
    taken = batches.share_among_present(drawn, shares, members)
    assert sorted(torch.cat([*taken.values()]).tolist()) == [*range(sum(shares))]
    for replica in members:
        assert torch.equal(taken[replica][: shares[replica]], drawn[replica])
        fair = sum(shares) * shares[replica] / sum(shares[k] for k in members)
        assert abs(len(taken[replica]) - fair) < 1


@given(count=st.integers(4, 100), batch=st.integers(4, 20), least=st.integers(1, 4))
def test_only_a_rest_that_is_too_small_is_left_out(count: int, batch: int, least: int) -> None:
    course = batches.BatchSampler(count, batch, least)
    steps = course.iter_steps()
    sizes = [len(next(steps)[1][0]) for _ in range(course.steps_per_epoch)]
    assert next(steps)[0] == 1  # the next one is of the second epoch
    assert min(sizes) >= least
    assert count - sum(sizes) == (count % batch if count % batch < least else 0)
    assert course.num_dropped == count - sum(sizes)


@given(count=st.integers(8, 100), batch=st.integers(4, 20), least=st.integers(1, 4))
def test_fixed_batches_come_again_in_another_order(count: int, batch: int, least: int) -> None:
    course = batches.BatchSampler(count, batch, least, fixed=True)
    first, second = epochs_of(course, 2)
    assert sorted(first) == sorted(second)
    assert epochs_of(batches.BatchSampler(count, batch, least), 1) == [first]
    assert epochs_of(course, 1, course.steps_per_epoch) == [second]


def test_the_order_of_fixed_batches_changes() -> None:
    first, second = epochs_of(batches.BatchSampler(100, 4, 1, fixed=True), 2)
    assert first != second


def test_a_sampler_gives_each_epoch_all_samples_in_a_new_order() -> None:
    epochs = epochs_of(batches.BatchSampler(30, 4, 1), 3)
    orders = [tuple(index for (batch,) in steps for index in batch) for steps in epochs]
    assert [sorted(order) for order in orders] == [list(range(30))] * 3
    assert len(set(orders)) == 3


@pytest.mark.parametrize("fixed", [False, True])
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_resumed_sampler_goes_on_through_whole_epochs(replicas: int, fixed: bool) -> None:
    sampler = batches.BatchSampler(12, 4, 1, fixed=fixed, replicas=replicas)

    def list_steps(start: int) -> list[tuple[int, list[int]]]:
        steps = itertools.islice(sampler.iter_steps(start), 12 - start)
        return [(epoch, torch.cat(parts).tolist()) for epoch, parts in steps]

    whole = list_steps(0)
    assert [epoch for epoch, _ in whole] == [step // 3 for step in range(12)]
    for done in range(1, 7):
        assert list_steps(done) == whole[done:]


def epochs_of(
    course: batches.BatchSampler, epochs: int, done: int = 0
) -> list[list[list[list[int]]]]:
    """The samples of some epochs by step and replica."""
    steps = course.iter_steps(done)
    return [
        [[part.tolist() for part in next(steps)[1]] for _ in range(course.steps_per_epoch)]
        for _ in range(epochs)
    ]


@given(
    replicas=st.integers(2, 5),
    count=st.integers(20, 100),
    part=st.integers(1, 6),
    shards=st.booleans(),
    fixed=st.booleans(),
)
def test_replicas_share_an_epoch_and_keep_their_samples(
    replicas: int, count: int, part: int, shards: bool, fixed: bool
) -> None:
    course = batches.BatchSampler(
        count, replicas * part, 1, fixed=fixed, replicas=replicas, shards=shards
    )
    owned: list[list[set[int]]] = []
    for steps in epochs_of(course, 2):
        assert all(len(parts) == replicas and 1 <= len(p) <= part for parts in steps for p in parts)
        seen = [n for parts in steps for p in parts for n in p]
        assert len(seen) == len(set(seen)) == count - course.num_dropped
        owned.append([{n for parts in steps for n in parts[r]} for r in range(replicas)])
    others = [(a, b) for a in range(replicas) for b in range(replicas) if a != b]
    if shards or fixed:  # at most one sample of each is left out, another one each time
        assert not any(owned[0][a] & owned[1][b] for a, b in others)
    elif count > 50:
        assert any(owned[0][a] & owned[1][b] for a, b in others)


@given(count=st.integers(1, 50), batch=st.integers(4, 20), parts=st.integers(1, 4))
def test_evaluation_counts_each_token_once(count: int, batch: int, parts: int) -> None:
    samples = data.ChunkSamples(bytes(8 * count + 1), 8)
    found = list(batches.iter_eval_batches(samples, batch, parts))
    assert sum(int((b.target != batches.IGNORED).sum()) for b in found) == 8 * count
    assert min(len(b.inputs) for b in found) >= parts
