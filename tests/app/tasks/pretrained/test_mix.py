"""A mix trains on the records of each file equally often, in epochs of one size."""

import collections
import random

import pytest
import torch

from tests.app.tasks.pretrained import marked
from tests.app.tasks.pretrained.marked import MARKS
from thinwire.app.tasks.batches import BatchSampler, Pool, Rotation


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return marked.save_model(tmp_path_factory.mktemp("model"))


def write_mix(folder, sizes, weights):
    """Return the marks of each file, and the options that mix the files."""
    files = [MARKS[1000 * number :][:size] for number, size in enumerate(sizes)]
    options = ["--data.loss=assistant", "--data.validation=0"]
    for number, (marks, weight) in enumerate(zip(files, weights, strict=True)):
        path = marked.write_chats(folder / f"{number}.jsonl", marks)
        options.append(f"--data.mix={path}:{weight}")
    return files, options


@pytest.mark.parametrize("seed", range(30))
def test_a_pool_is_gone_through_evenly_by_any_replicas(seed):
    draw = random.Random(seed)
    counts = [draw.randint(1, 40) for _ in range(draw.randint(1, 3))]
    rotation = Rotation(draw.randint(0, 20), [Pool(n, draw.randint(1, n)) for n in counts])
    replicas = draw.randint(1, 3)
    ways = {"fixed": draw.random() < 0.5, "shards": draw.random() < 0.5, "replicas": replicas}
    sampler = BatchSampler(rotation.epoch_size, 6, 0, seed, rotations=[rotation] * replicas, **ways)
    steps = sampler.steps_per_epoch
    batches = marked.list_steps(sampler, 7 * steps)
    times = torch.zeros(rotation.fixed + sum(counts), dtype=torch.int64)
    for epoch in range(1, 8):
        taken = torch.cat(batches[(epoch - 1) * steps : epoch * steps])
        assert len(taken.unique()) == len(taken) == rotation.epoch_size
        times[taken] += 1
        fixed, *pools = times.split([rotation.fixed, *counts])
        assert (fixed == epoch).all()
        assert all(pool.max() - pool.min() <= 1 for pool in pools)
    resumed = next(sampler.iter_steps(3 * steps + steps // 2))[1]
    assert torch.equal(torch.cat(resumed), batches[3 * steps + steps // 2])


@pytest.mark.parametrize(
    ("sizes", "weights", "pack"),
    [
        ((100, 104), (1, 1), "false"),
        ((20, 20), (6, 4), "false"),
        ((20, 100), (1, 1), "true"),
        ((7, 31, 50), (3, 1, 2), "true"),
    ],
)
def test_the_records_of_a_file_are_trained_equally_often(model, tmp_path, sizes, weights, pack):
    files, options = write_mix(tmp_path, sizes, weights)
    _, splits, sampler = marked.load(model, *options, f"--data.pack={pack}", scratch=tmp_path)
    total = collections.Counter()
    for epoch in marked.count_epochs(splits, sampler, 5):
        total += epoch
        for marks, weight in zip(files, weights, strict=True):
            times = [total[mark] for mark in marks]
            assert max(times) - min(times) <= 1
            # A packed sample has up to four of these chats.
            error = sum(epoch[mark] for mark in marks) - sum(sizes) * weight / sum(weights)
            assert abs(error) <= (4 if pack == "true" else 0.5)
    assert len(total) == sum(sizes)


def test_a_limit_on_the_samples_keeps_the_weights_and_the_same_samples(model, tmp_path):
    files, options = write_mix(tmp_path, (20, 100), (1, 1))
    _, splits, sampler = marked.load(model, *options, "--data.pack=false", "--train.samples=12")
    first, second = marked.count_epochs(splits, sampler, 2)
    assert first == second
    assert [sum(first[mark] for mark in marks) for marks in files] == [6, 6]


def test_files_of_whole_copies_take_turns(model, tmp_path):
    _, splits, _ = marked.load(model, *write_mix(tmp_path, (3, 3), (1, 1))[1], "--data.pack=false")
    assert splits.training.rotation is None
    expected = ["m0", "m1000", "m1", "m1001", "m2", "m1002"]
    assert marked.list_marks(splits.training, torch.arange(6)) == expected
