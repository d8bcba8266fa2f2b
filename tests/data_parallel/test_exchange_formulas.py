"""A few steps of each exchange beside its equations, written in plain torch.

A run is resumed from its saved state on the way, so the equations pin that state too.
"""

import copy
import math
from typing import NamedTuple

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close

from thinwire.app.tools.check.ranks import RANKS, together
from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers, exchange

STEPS = 5
#: An odd number of steps come before the checkpoint, since PowerGossip alternates.
RESUME_AT = 3
MATRIX = 7, 11
VECTOR = (13,)
#: Metropolis weights of the graph 0-1/1-2.
PATH = torch.tensor([[2.0, 1.0, 0.0], [1.0, 1.0, 1.0], [0.0, 1.0, 2.0]]) / 3


class Run(NamedTuple):
    """The results [steps, ranks, ...], each rank's first state, and the last choice of options."""

    results: Tensor
    starts: list[dict[str, Tensor]]
    shares: dict[str, float]


def normal(shape, steps=STEPS, ranks=RANKS, dtype=torch.float32):
    draw = torch.Generator().manual_seed(0)
    return torch.randn(steps, ranks, *shape, generator=draw, dtype=dtype)


def averager_of(spec, like, peers):
    averager = Averager([("x", like)], peers, exchange(spec))
    averager.form()
    return averager


def average(averager, x):
    averaged = averager.average(lambda _: None if x is None else x.flatten().clone())
    averager.settle(averaged.finite)
    return averaged.means[0]


def run(spec, inputs, resume_at=RESUME_AT):
    """Average ``inputs`` [steps, ranks, ...]; a new averager takes over at ``resume_at``."""

    def work(rank, transport):
        peers = Peers(transport, deadline=20)
        averager = averager_of(spec, inputs[0, rank], peers)
        start = copy.deepcopy(averager.state_dict())
        results = []
        for step, x in enumerate(inputs[:, rank]):
            if step == resume_at:
                saved = copy.deepcopy(averager.state_dict())
                averager = averager_of(spec, x, peers)
                averager.load_state_dict(saved)
            results.append(average(averager, x).view(x.shape).clone())
        return torch.stack(results), start, averager.shares

    results, starts, shares = zip(*together(work, inputs.shape[1]), strict=True)
    return Run(torch.stack(results, dim=1), list(starts), shares[0])


def steps_of(spec, inputs):
    """Return pairs of a step's inputs and results, both of shape [ranks, ...]."""
    return zip(inputs, run(spec, inputs).results, strict=True)


def assert_all_have(found, expected):
    assert_close(found, expected.expand_as(found))


def in_bfloat16(x):
    return x.bfloat16().float()


def largest(by_rank, share):
    """Keep each rank's largest values, the first among equal ones, and clear the others."""
    rows = by_rank.flatten(1)
    count = math.ceil(share * rows.shape[1])
    kept = rows.abs().argsort(dim=1, descending=True, stable=True)[:, :count]
    return torch.zeros_like(rows).scatter(1, kept, rows.gather(1, kept)).view_as(by_rank)


# The requantized all-reduce, the sparse all-gather and LIEC.


def test_without_error_feedback_the_mean_of_coded_gradients_is_coded_again():
    for gradients, found in steps_of("bf16", normal(MATRIX)):
        assert_all_have(found, in_bfloat16(in_bfloat16(gradients).mean(0)))


def test_the_requantized_all_reduce_feeds_errors_back_at_both_ends():
    worker_errors = server_error = 0
    for gradients, found in steps_of("ef(bf16)", normal(MATRIX)):
        corrected = gradients + worker_errors
        worker_errors = corrected - in_bfloat16(corrected)
        mean = in_bfloat16(corrected).mean(0) + server_error
        server_error = mean - in_bfloat16(mean)
        assert_all_have(found, in_bfloat16(mean))


def test_the_sparse_all_gather_averages_the_largest_values_over_all_ranks():
    residuals = 0
    for gradients, found in steps_of("ef(topk:0.2)", normal(MATRIX)):
        sent = largest(gradients + residuals, 0.2)
        residuals = gradients + residuals - sent
        assert_all_have(found, sent.mean(0))


def test_liec_adds_each_rank_s_own_error_to_the_coded_mean():
    server_error = 0
    for gradients, found in steps_of("liec(bf16)", normal(MATRIX)):
        own_errors = gradients - in_bfloat16(gradients)
        mean = in_bfloat16(gradients).mean(0) + server_error
        server_error = mean - in_bfloat16(mean)
        assert_close(found, in_bfloat16(mean) + own_errors)


@pytest.mark.parametrize(
    ("spec", "name"),
    [
        ("ef(bf16)", "worker.x"),
        ("ef(topk:0.2)", "worker.x"),
        ("powersgd:1", "worker.x"),
        ("dgc:0.2", "u.x"),
        ("dgc:0.2", "v.x"),
    ],
)
def test_a_rank_without_a_gradient_keeps_its_residual(spec, name):
    first, second = normal(MATRIX, steps=2)

    def work(rank, transport):
        averager = averager_of(spec, first[rank], Peers(transport, deadline=20))
        average(averager, first[rank])
        before = averager.state_dict()[name].clone()
        average(averager, None if rank == 1 else second[rank])
        return before, averager.state_dict()[name]

    before, after = together(work)[1]
    assert before.any()
    assert torch.equal(after, before)


# Deep gradient compression (Lin et al. 2018).


def assert_follows_dgc(options, shares, nesterov=False, mask=True):
    momentum = 0.6
    steps = steps_of(f"dgc:{options},momentum={momentum}", normal(MATRIX, steps=len(shares)))
    u = v = 0
    for (gradients, found), share in zip(steps, shares, strict=True):
        if nesterov:
            u = momentum * (u + gradients)
            v = v + u + gradients
        else:
            u = momentum * u + gradients
            v = v + u
        sent = largest(v, share)
        v = v - sent
        if mask:
            u = u.masked_fill(sent != 0, 0)
        assert_all_have(found, sent.mean(0))


def test_dgc_accumulates_momentum_and_clears_it_where_values_were_sent():
    assert_follows_dgc("0.2", [0.2] * STEPS)


def test_dgc_without_masking_keeps_the_momentum_of_sent_values():
    assert_follows_dgc("0.2,mask=false", [0.2] * STEPS, mask=False)


def test_dgc_with_nesterov_momentum_adds_the_gradient_once_more():
    assert_follows_dgc("0.2,nesterov=true", [0.2] * STEPS, nesterov=True)


def test_the_share_of_dgc_falls_from_a_quarter_in_equal_ratios():
    assert_follows_dgc("0.015625,warmup=5", [1 / 4, 1 / 8, 1 / 16, 1 / 32, 1 / 64, 1 / 64])


def test_dgc_gives_vectors_the_momentum_of_their_exact_mean():
    momentum = 0
    for gradients, found in steps_of("dgc:0.2,momentum=0.6", normal(VECTOR)):
        momentum = 0.6 * momentum + gradients.mean(0)
        assert_all_have(found, momentum)


# PowerSGD (Vogels et al. 2019). Only the random start is taken from the exchange.


@pytest.mark.parametrize(
    ("spec", "iterations", "has_feedback"),
    [
        ("powersgd:2", 1, True),
        ("powersgd:2,ef=false", 1, False),
        ("powersgd:2,iters=2,momentum=off", 2, True),
    ],
)
def test_powersgd_continues_its_power_iteration_from_step_to_step(spec, iterations, has_feedback):
    inputs = normal((17, 3, 7), dtype=torch.float64)
    results, starts, _ = run(spec, inputs)
    q = starts[0]["q.x"]
    residuals = 0
    for gradients, found in zip(inputs.flatten(3), results.flatten(3), strict=True):
        matrices = gradients + residuals
        for _ in range(iterations):
            p = torch.linalg.qr((matrices @ q).mean(0)).Q
            q = (matrices.mT @ p).mean(0)
        if has_feedback:
            residuals = matrices - p @ q.T
        assert_all_have(found, p @ q.T)


def test_powersgd_without_a_warm_start_draws_a_new_start_in_each_step():
    gradients = normal(MATRIX, steps=1)
    first, second = run("powersgd:1,warm=false,ef=false", torch.cat([gradients] * 2)).results
    assert not torch.allclose(first, second, atol=0.01)


def test_powersgd_without_a_warm_start_forgets_earlier_gradients():
    spec = "powersgd:1,warm=false,ef=false"
    inputs = normal(MATRIX, steps=3)
    assert_close(run(spec, inputs[[0, 2]]).results[1], run(spec, inputs[[1, 2]]).results[1])


@pytest.mark.parametrize(("shape", "rank"), [((8, 8), 2), ((8, 7), 7)])
def test_powersgd_compresses_only_matrices_that_become_twice_as_small(shape, rank):
    mean = run("powersgd:2", normal(shape, steps=1)).results[0, 0]
    assert torch.linalg.matrix_rank(mean, rtol=1e-4) == rank


# Gossip (Lian et al. 2017), CHOCO-SGD (Koloskova et al. 2019) and PowerGossip (Vogels et al. 2020).


def test_gossip_moves_by_gamma_towards_the_weighted_mean_of_the_neighbours():
    for models, found in steps_of("gossip(raw,graph=0-1/1-2,gamma=0.7)", normal(VECTOR)):
        assert_close(found, models + 0.7 * (PATH @ models - models))


@pytest.mark.parametrize(("option", "gamma"), [(",gamma=0.7", 0.7), ("", 0.2)])
def test_choco_gossips_on_estimates_that_follow_the_models(option, gamma):
    estimates = 0
    for models, found in steps_of(f"choco(topk:0.2,graph=0-1/1-2{option})", normal(VECTOR)):
        estimates = estimates + largest(models - estimates, 0.2)
        assert_close(found, models + gamma * (PATH @ estimates - estimates))


def test_powergossip_moves_neighbours_by_a_projection_of_their_difference():
    inputs = normal(MATRIX, dtype=torch.float64)
    results, starts, _ = run("powergossip:0-1/1-2,rank=2,gamma=0.7", inputs)
    factors = {(0, 1): starts[0]["q.1.x"], (1, 2): starts[1]["q.2.x"]}
    for step, (models, found) in enumerate(zip(inputs, results, strict=True)):
        expected = models.clone()
        for (low, high), factor in factors.items():
            difference = models[low] - models[high]
            basis = torch.linalg.qr(factor).Q
            if step % 2 == 0:
                factors[low, high] = difference @ basis
                projection = difference @ basis @ basis.T
            else:
                factors[low, high] = difference.T @ basis
                projection = basis @ basis.T @ difference
            expected[low] -= 0.7 / 3 * projection
            expected[high] += 0.7 / 3 * projection
        assert_close(found, expected)


def test_powergossip_goes_on_mixing_after_a_step_with_equal_models():
    inputs = normal(MATRIX)
    inputs[0] = inputs[0, 0].clone()
    results, _, _ = run("powergossip:ring", inputs)
    for models, found in zip(inputs[1:], results[1:], strict=True):
        assert found.var(0).sum() < 0.99 * models.var(0).sum()


def test_powergossip_mixes_vectors_as_plain_gossip_does():
    for models, found in steps_of("powergossip:0-1/1-2,gamma=0.7", normal(VECTOR)):
        assert_close(found, models + 0.7 * (PATH @ models - models))


# SparseLoCo (Sarfi et al. 2025).

SPARSELOCO = "sparseloco:0.125/bf16,decay=0.6"
MORE_THAN_A_CHUNK = 41, 101


def largest_of_chunks(by_rank):
    chunks = by_rank.flatten(1).split(4096, dim=1)
    kept = torch.cat([largest(chunk, 0.125) for chunk in chunks], dim=1)
    return in_bfloat16(kept).view_as(by_rank)


def mean_of_senders(sent):
    return sent.sum(0, keepdim=True) / sent.count_nonzero(0).clamp(min=1)


def test_two_replicas_of_sparseloco_average_over_senders_and_let_the_rest_decay():
    residuals = 0
    for progress, found in steps_of(SPARSELOCO, normal(MORE_THAN_A_CHUNK, ranks=2)):
        sent = largest_of_chunks(progress + residuals)
        residuals = 0.6 * (progress + residuals - sent)
        assert_all_have(found, mean_of_senders(sent))


def test_three_replicas_of_sparseloco_select_again_from_the_mean():
    residuals = server_residual = 0
    for progress, found in steps_of(SPARSELOCO, normal(MORE_THAN_A_CHUNK)):
        sent = largest_of_chunks(progress + residuals)
        residuals = 0.6 * (progress + residuals - sent)
        mean = mean_of_senders(sent) + server_residual
        server_residual = 0.25 * (mean - largest_of_chunks(mean))
        assert_all_have(found, largest_of_chunks(mean))


# Exchanges that adapt. GraVAC's first decision after a start or a resume uses no clock.


@pytest.mark.parametrize(("margin", "chosen"), [(-0.002, "ef(topk:0.05)"), (0.002, "ef(topk:0.1)")])
def test_the_gain_is_the_energy_that_would_be_sent_over_that_of_the_gradient_alone(margin, chosen):
    inputs = normal(MATRIX, steps=2)
    inputs[:, 1] *= 2  # No single rank then has the mean of all.
    inputs[0, :, 0] *= 3  # The first decision halves the share at any gain.
    first, second = inputs
    corrected = second + first - largest(first, 0.2)
    energies = [float(x.square().sum()) for x in (second, largest(corrected, 0.1))]
    assert energies[0] > energies[1]  # Else the gains would be scaled down to 1.
    gain = float(largest(corrected, 0.05).square().sum()) / energies[0]
    spec = f"gravac(ef(topk:0.2),gain={gain + margin:.4f},every=1)"
    assert run(spec, inputs, resume_at=1).shares == {chosen: 1.0}


def test_gravac_compresses_again_after_a_low_gain_and_a_resume():
    inputs = torch.ones(2, RANKS, *MATRIX)  # Only a fifth of the first step arrives.
    inputs[1, :, 0, 0] = 1000  # Nearly all of the second arrives at any share.
    assert run("gravac(topk:0.2,every=1)", inputs[:1]).shares == {"topk:0.4": 1.0}
    assert run("gravac(topk:0.2,every=1)", inputs, resume_at=1).shares == {"topk:0.2": 1.0}


def test_gradients_of_zero_change_no_choice():
    inputs = torch.zeros(2, RANKS, *MATRIX)
    assert run("gravac(topk:0.2,every=1)", inputs).shares == {"topk:0.2": 1.0}
