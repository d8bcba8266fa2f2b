"""``--data.own``: the settings that follow from the sizes of the replicas' data."""

import dataclasses

import pytest

from tests.app.train_line import read_arguments
from tests.models import saved
from thinwire.app.config.config import ConfigError, ResolvedConfig
from thinwire.app.planning.resolve import consistency
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import own_data
from thinwire.pipeline.single_process import process_group


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    """The settings of two replicas, and the 48 chats of the first."""
    folder = tmp_path_factory.mktemp("own")
    words = [f"--model.path={saved.save(folder / 'model')}", "--train.batch=8"]
    words += [f"--data.path={saved.chats(folder / 'chats.jsonl', 48)}", "--data.validation=0"]
    words += ["--data.own", "--data.pack=false", "--parallel.data=2", "--pipeline.stages=1"]
    config = consistency.complete_config(read_arguments([*words, "--nproc=2"]))
    return config, task_of(config).load_data(config)


@pytest.fixture
def pooled(own, monkeypatch):
    """A function that pools the chats with those of another machine, whose facts are given."""
    config, data = own

    def pool(shares=None, **other):
        other["host"] = "far"
        monkeypatch.setattr(own_data.ranks, "gather_json", lambda facts: [facts, facts | other])
        parallel = dataclasses.replace(config.parallel, shares=shares)
        with process_group():
            return own_data.pool_data_sizes(ResolvedConfig.freeze(config, parallel=parallel), data)

    return pool


@pytest.mark.parametrize(("samples", "shares"), [(16, [6, 2]), (48, [4, 4]), (4800, [1, 7])])
def test_a_batch_is_shared_in_proportion_to_the_samples(samples, shares, pooled):
    config, _ = pooled(count=samples)
    assert list(config.shares) == shares


def test_shares_that_are_given_are_kept(pooled):
    config, _ = pooled(shares="3,5", count=5)
    assert list(config.shares) == [3, 5]


def test_a_replica_with_fewer_samples_than_its_share_is_refused(pooled):
    with pytest.raises(ConfigError, match="far has 4 samples, but 5 in a step"):
        pooled(shares="3,5", count=4)


def test_replicas_with_different_splits_are_refused(pooled):
    with pytest.raises(ConfigError, match="differ in whether they hold out samples"):
        pooled(splits=["val", "test"])


def test_the_digest_changes_with_the_data_of_another_replica(pooled):
    assert pooled(digest="one")[1].sha256 != pooled(digest="other")[1].sha256
