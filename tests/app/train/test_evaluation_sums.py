"""How an evaluation shares samples and adds up batches, with a pipeline whose results are known."""

import functools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from thinwire.app.tasks.microbatches import Microbatching
from thinwire.app.tasks.pretrained.samples import TextSamples
from thinwire.app.tasks.pretrained.token_lists import tokens_from_lists
from thinwire.app.train.build import Run
from thinwire.app.train.evaluation import evaluate

#: Eleven samples, whose labels are their numbers.
SAMPLES = TextSamples(tokens_from_lists([[5]] * 11), context=1, pad=0, labels=torch.arange(11))


def scored(*inputs, target, **options):
    """The loss of a sample is its label, and the multiples of 5 are classified correctly."""
    labels = [label for label in target.tolist() if label >= 0]
    correct = [label for label in labels if label % 5 == 0]
    totals = {"accuracy": (len(correct), len(labels))}
    return SimpleNamespace(loss_sum=sum(labels), tokens=len(labels), metric_totals=totals)


def replica(shares, shard=0, others=(), own=False, is_tolerant=False):
    """Return the run of one replica. ``others`` are the sums that the other replicas report."""
    microbatching = Microbatching(shares[shard], sum(shares), 2, None, 1, 1, has_own_widths=False)
    run = Mock(tensor_shards=None, microbatching=microbatching)
    run.config.shares = shares
    run.config.data.own = own
    run.config.parallel.is_tolerant = is_tolerant
    run.place.data_shard = shard
    run.data.images = None
    run.prepare_inputs = functools.partial(Run.prepare_inputs, run)
    run.pipeline.eval = scored
    run.evaluate_batch = functools.partial(Run.evaluate_batch, run)
    run.evaluate_split = functools.partial(Run.evaluate_split, run)
    run.replicas.gather = lambda sums: [sums, *others]
    return run


def test_a_short_last_batch_counts_by_its_samples():
    found = evaluate(replica(shares=[5]), SAMPLES, codec=False)
    assert (found.loss, found.metrics["accuracy"]) == pytest.approx((55 / 11, 3 / 11))


@pytest.mark.parametrize(
    ("shard", "taken"), [(0, [0, 1, 7, 8]), (1, [2, 3, 4, 9, 10]), (2, [5, 6])]
)
def test_replicas_take_the_samples_in_turn_by_their_shares(shard, taken):
    found = evaluate(replica([2, 3, 2], shard), SAMPLES, codec=False)
    assert found.loss == pytest.approx(sum(taken) / len(taken))


def test_replicas_with_their_own_data_count_by_their_samples():
    other = {"loss": [45, 2], "accuracy": [1, 2]}
    found = evaluate(replica([2, 3], others=[other], own=True), SAMPLES, codec=False)
    assert (found.loss, found.metrics["accuracy"]) == pytest.approx(((55 + 45) / 13, (3 + 1) / 13))


def test_a_replica_that_got_no_samples_changes_no_accuracy():
    found = evaluate(replica([11, 3], others=[{"loss": [0.0, 0]}]), SAMPLES, codec=False)
    assert found.metrics["accuracy"] == pytest.approx(3 / 11)


def test_a_replica_evaluates_all_samples_alone_if_others_may_be_lost():
    run = replica([2, 3], others=[[45, 2, 1]], is_tolerant=True)
    assert evaluate(run, SAMPLES, codec=False).loss == pytest.approx(55 / 11)
