"""Compares the ranks of a drawn run with each other, with plain torch, and with a resumed run."""

import itertools
import math
import pprint
import tempfile
from pathlib import Path

import torch

from tests.distributed.drawn_replicas.cases import GOSSIP, draw_case
from tests.distributed.drawn_replicas.loop import train_in_loop
from tests.distributed.drawn_replicas.reference import train_reference

HANG_SECONDS = 120  # A worker's first case may have to import the trainer.
#: Sums in float32 are taken in another order. A step moves a weight by about 1e-3.
ROUNDING = 1e-5


def check_seed(pool, seed):
    case = draw_case(seed)
    try:
        check_case(pool, case)
    except Exception as error:
        error.add_note(pprint.pformat(case, compact=True, width=100))
        raise


def check_case(pool, case):
    train = train_in_loop
    if case.wrapper == "trainer":  # The other cases need no transformers.
        from tests.distributed.drawn_replicas.trainer import train_in_trainer as train
    with tempfile.TemporaryDirectory() as folder:
        runs = pool.run(train, case, Path(folder), world_size=case.ranks, timeout=HANG_SECONDS)
    unbroken, resumed = zip(*runs, strict=True)
    reference = train_reference(case)
    assert {len(weights) for weights in unbroken + resumed} == {case.steps}
    for step, rank, name in itertools.product(
        range(case.steps), range(case.ranks), reference[0][0]
    ):
        where = f"{name} on rank {rank} after step {step}"
        weights = unbroken[rank][step][name]
        expected = _cut_shard(case, rank, name, reference[rank][step][name])
        _check_values(case, weights, expected, where)
        for other in _list_equal_ranks(case, reference, step, rank, name):
            assert _are_equal(weights, unbroken[other][step][name]), (
                f"{where} is not rank {other}'s"
            )
        if step and _stands_still(case, reference, step, rank, name):
            assert _are_equal(weights, unbroken[rank][step - 1][name]), f"{where} has moved"
        assert _are_equal(weights, resumed[rank][step][name]), f"{where} differs in a resumed run"


def _check_values(case, weights, expected, where):
    is_finite = expected.isfinite()
    assert torch.equal(weights.isfinite(), is_finite), f"{where} is finite in other places"
    if case.spec == "raw" and is_finite.any():
        error = (weights - expected)[is_finite].abs().max()
        assert error < ROUNDING, f"{where} is off plain torch's by {error:.1e}"


def _list_equal_ranks(case, reference, step, rank, name):
    """Return the ranks that must have the same bits: those whose exact results are the same.

    With local steps, these are all replicas once an exchange has been applied in full.
    """
    if case.spec in GOSSIP:
        return []
    shard = case.list_shards(rank, name).index(rank)
    exact = reference[rank][step][name]
    return [
        other
        for other in range(rank)
        if case.list_shards(other, name).index(other) == shard
        and torch.equal(reference[other][step][name], exact)
    ]


def _stands_still(case, reference, step, rank, name):
    """Return whether a step must leave a parameter alone, as it is frozen, unused or skipped."""
    if case.rounds:  # An exchange may still deliver the residual of an earlier round.
        return all(name in frozen for frozen in case.frozen[: step + 1])
    has_gradient = name not in case.frozen[step] and not case.is_skipped(step)
    if case.reduces_unused and has_gradient and (case.spec or "").startswith("ef("):
        return False  # A gradient of zero delivers the residual of an earlier micro-batch.
    return torch.equal(reference[rank][step][name], reference[rank][step - 1][name])


def _cut_shard(case, rank, name, whole):
    ranks = case.list_shards(rank, name)
    rows = math.ceil(len(whole) / len(ranks))
    first = ranks.index(rank) * rows
    return whole[first : first + rows]


def _are_equal(x, y):
    return torch.allclose(x, y, rtol=0, atol=0, equal_nan=True)
