"""QuantizedAdam and OneBitAdam beside torch's AdamW and the equations of 1-bit Adam."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import thinwire as tw
from thinwire.app.tools.check.ranks import RANKS, together

SIZE = 37
WARMUP = 3
STEPS = 7
LR, BETA1, BETA2, EPS, DECAY = 0.1, 0.7, 0.8, 0.01, 0.2
OPTIONS = {"lr": LR, "betas": (BETA1, BETA2), "eps": EPS, "weight_decay": DECAY}
START = torch.linspace(-1, 2, SIZE)


def random_gradients(steps):
    """Return gradients of shape [steps, ranks, values]."""
    return torch.randn(steps, RANKS, SIZE, generator=torch.Generator().manual_seed(0))


def trained(gradients, make=tw.QuantizedAdam, resume_at=None, **options):
    """Return the last rank's parameter after each step; ``resume_at`` loads a new optimizer."""

    def work(rank, transport):
        parameter = nn.Parameter(START.clone())
        create = partial(make, warmup=WARMUP, transport=transport, **OPTIONS, **options)
        optimizer = create([parameter])
        history = []
        for step, by_rank in enumerate(gradients):
            if step == resume_at:
                saved = copy.deepcopy(optimizer.state_dict())
                optimizer = create([parameter])
                optimizer.load_state_dict(saved)
            parameter.grad = by_rank[rank].clone()
            optimizer.step()
            history.append(parameter.detach().clone())
        return torch.stack(history)

    return together(work)[-1]


def one_bit_adam(gradients, code=torch.clone):
    """Follow algorithm 1 of Tang et al. 2021, with AdamW's bias correction and weight decay."""
    parameter = START
    momentum = variance = worker_errors = server_error = torch.zeros(SIZE)
    history = []
    for step, by_rank in enumerate(gradients, start=1):
        if step <= WARMUP:
            momentum = BETA1 * momentum + (1 - BETA1) * by_rank.mean(0)
            variance = BETA2 * variance + (1 - BETA2) * by_rank.mean(0) ** 2
            if step == WARMUP:
                variance = variance.clamp(min=variance.mean() / 100)
            denominator = (variance / (1 - BETA2**step)).sqrt() + EPS
        else:
            momenta = BETA1 * momentum + (1 - BETA1) * by_rank + worker_errors
            worker_errors = momenta - code(momenta)
            mean = code(momenta).mean(0) + server_error
            momentum = code(mean)
            server_error = mean - momentum
        update = momentum / (1 - BETA1**step) / denominator
        parameter = (1 - LR * DECAY) * parameter - LR * update
        history.append(parameter)
    return torch.stack(history)


def in_bfloat16(x):
    return x.bfloat16().float()


@pytest.mark.parametrize("make", [tw.QuantizedAdam, tw.OneBitAdam])
def test_the_warm_up_is_adamw_on_the_mean_gradient(make):
    gradients = random_gradients(WARMUP)
    gradients[0] += 5  # No variance is then so small that the end of the warm-up raises it.
    parameter = nn.Parameter(START.clone())
    adamw = torch.optim.AdamW([parameter], **OPTIONS)
    for by_rank, found in zip(gradients, trained(gradients, make), strict=True):
        parameter.grad = by_rank.mean(0)
        adamw.step()
        assert_close(found, parameter.detach())


def test_the_variance_and_its_bias_correction_are_frozen_after_the_warm_up():
    gradients = random_gradients(STEPS)
    assert_close(trained(gradients, spec="raw"), one_bit_adam(gradients))


def test_the_frozen_variance_is_at_least_a_hundredth_of_its_tensor_s_mean():
    gradients = random_gradients(STEPS)
    gradients[:WARMUP, :, :5] *= 0.01
    assert_close(trained(gradients, spec="raw"), one_bit_adam(gradients))


def test_the_momentum_is_averaged_with_error_feedback_at_both_ends():
    gradients = random_gradients(STEPS)
    assert_close(trained(gradients, spec="ef(bf16)"), one_bit_adam(gradients, in_bfloat16))


@pytest.mark.parametrize("resume_at", [WARMUP - 1, WARMUP, WARMUP + 2])
def test_a_resumed_optimizer_keeps_its_moments_residuals_and_step_count(resume_at):
    gradients = random_gradients(STEPS)
    found = trained(gradients, spec="ef(bf16)", resume_at=resume_at)
    assert_close(found, one_bit_adam(gradients, in_bfloat16))


@pytest.mark.parametrize("at", [WARMUP - 1, WARMUP + 1])
def test_a_skipped_step_leaves_no_trace(at):
    gradients = random_gradients(STEPS)
    bad = torch.ones(1, RANKS, SIZE) / 3
    bad[0, 1, 4] = torch.inf
    found = trained(torch.cat([gradients[:at], bad, gradients[at:]]), spec="ef(bf16)")
    assert_close(found[-1], one_bit_adam(gradients, in_bfloat16)[-1])


def test_a_tensor_unused_in_the_warm_up_gets_the_mean_variance_of_all_values():
    def work(rank, transport):
        used = nn.Parameter(torch.zeros(2))
        unused = nn.Parameter(torch.zeros(3))
        optimizer = tw.QuantizedAdam([used, unused], warmup=1, transport=transport, **OPTIONS)
        used.grad = torch.tensor([3.0, 4.0])
        optimizer.step()
        return optimizer.state[unused]["exp_avg_sq"]

    mean_square = (3**2 + 4**2) / (2 + 3)
    assert_close(together(work)[0], torch.full((3,), (1 - BETA2) * mean_square))


def test_each_parameter_group_has_its_own_hyperparameters():
    gradients = random_gradients(STEPS)

    def work(rank, transport):
        other = nn.Parameter(START.clone())
        parameter = nn.Parameter(START.clone())
        groups = [{"params": [other]}, {"params": [parameter], **OPTIONS}]
        optimizer = tw.QuantizedAdam(groups, warmup=WARMUP, spec="raw", transport=transport)
        for by_rank in gradients:
            other.grad = torch.full((SIZE,), 100.0)
            parameter.grad = by_rank[rank].clone()
            optimizer.step()
        return parameter.detach()

    assert_close(together(work)[0], one_bit_adam(gradients)[-1])


def test_one_bit_adam_keeps_only_the_signs_of_the_momentum_and_one_scale():
    first, second = random_gradients(2)[:, 0]

    def work(rank, transport):
        parameter = nn.Parameter(START.clone())
        optimizer = tw.OneBitAdam([parameter], warmup=1, transport=transport, **OPTIONS)
        for gradient in (first, second):
            parameter.grad = gradient.clone()
            optimizer.step()
        return optimizer.state[parameter]["exp_avg"]

    momentum = together(work)[0]
    assert_close(momentum / momentum.abs().max(), (BETA1 * first + second).sign())
