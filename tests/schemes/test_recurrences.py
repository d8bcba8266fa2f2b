"""Schemes follow their recurrences in plain torch, on ragged rows and across a resume."""

import math

import pytest
import torch

from tests.schemes.links import Link, normal, visit
from thinwire.schemes.prediction.fit import Fit
from thinwire.schemes.prediction.outliers import count_ordinary

WIDTH = 37
LENGTHS = {4: 37, 9: 23, 2: 11}
#: The samples of each step. They change their places, and one of them comes late.
STEPS = [[4, 9], [9, 2, 4], [2, 4], [4, 2, 9]]


def top(x, share):
    """Return the row ``x`` with only its largest values."""
    places = x.abs().topk(math.ceil(share * len(x))).indices
    kept = torch.zeros_like(x)
    kept[places] = x[places]
    return kept


def traffic(spec, resumes):
    """Yield the sample, the values and the received values of each row, without its padding."""
    link = Link(spec)
    for step, keys in enumerate(STEPS):
        x = normal(len(keys), WIDTH, seed=step)
        there = visit(keys, [LENGTHS[key] for key in keys], WIDTH)
        link.begin(there)
        y = link.move(x, 0, there)
        link.sender.end_step()
        link.receiver.end_step()
        for row, key in enumerate(keys):
            yield key, x[row, : LENGTHS[key]], y[row, : LENGTHS[key]]
        if resumes:
            stopped, link = link, Link(spec)
            link.sender.load_state_dict(stopped.sender.state_dict())
            link.receiver.load_state_dict(stopped.receiver.state_dict())


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(("ref", "dtype"), [("fp32", torch.float32), ("bf16", torch.bfloat16)])
def test_ef21_adds_the_largest_differences_to_the_stored_reference(ref, dtype, resumes):
    references = {key: torch.zeros(n) for key, n in LENGTHS.items()}
    for key, x, y in traffic(f"ef21(topk:0.13,ref={ref})", resumes):
        expected = references[key] + top(x - references[key], 0.13)
        torch.testing.assert_close(y, expected)
        references[key] = expected.to(dtype).float()


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(("kept", "dtype"), [("fp32", torch.float32), ("bf16", torch.bfloat16)])
def test_ef_sends_the_largest_of_value_plus_stored_residual(kept, dtype, resumes):
    residuals = {key: torch.zeros(n) for key, n in LENGTHS.items()}
    for key, x, y in traffic(f"ef(topk:0.13,residual={kept})", resumes):
        total = x + residuals[key]
        expected = top(total, 0.13)
        torch.testing.assert_close(y, expected)
        residuals[key] = (total - expected).to(dtype).float()


@pytest.mark.parametrize("resumes", [False, True])
def test_efmixed_rounds_up_half_the_share_for_value_and_for_residual(resumes):
    residuals = {}
    for key, x, y in traffic("efmixed(topk:0.13)", resumes):
        expected = top(x, 0.13)  # at the first visit
        if key in residuals:
            expected = top(x, 0.065) + top(residuals[key], 0.065)
        torch.testing.assert_close(y, expected)
        residuals[key] = residuals.get(key, 0) + x - expected


def test_a_shared_mask_returns_the_gradients_at_the_largest_valid_values():
    forward, backward = Link("topk:0.13"), Link("topk:0.13,mask=shared")
    forward.receiver.supports = backward.sender.masks
    forward.sender.supports = backward.receiver.masks
    there = visit([2, 4, 9], [11, 37, 23], WIDTH)
    x, gradient = normal(3, WIDTH), normal(3, WIDTH, seed=1)
    expected = torch.zeros(3, WIDTH)
    for row, n in enumerate(there.lengths):
        expected[row, :n] = gradient[row, :n] * (top(x[row, :n], 0.13) != 0)
    forward.begin(there)
    backward.begin(there)
    forward.move(x, 0, there)
    assert backward.move(gradient, 0, there).equal(expected)


@pytest.mark.parametrize("resumes", [False, True])
def test_a_map_is_the_ridge_regression_in_which_each_step_decays_by_a_twentieth(resumes):
    fit, sources, targets = Fit(), [], []
    for step in range(10):
        # One input is so small that the ridge matters.
        source = normal(7, 3, seed=step) * torch.tensor([1.0, 2.0, 0.04])
        target = normal(7, 3, seed=100 + step)
        fit.add(source, target)
        fit.sent(1000)
        weight = math.sqrt(0.95 ** (9 - step))
        sources.append(weight * source)
        targets.append(weight * target)
        if resumes:
            stopped, fit = fit, Fit()
            fit.load_state_dict(stopped.state_dict())
    a, b = torch.cat(sources), torch.cat(targets)
    ridge = 1e-3 * a.square().sum(0).mean()
    expected = torch.linalg.solve(a.T @ a + ridge * torch.eye(3), a.T @ b)
    found = fit.due()
    steps = 2.0 ** found.exponents.float()
    assert bool(((found.codes * steps - expected).abs() <= 0.51 * steps).all())
    assert bool((steps <= expected.abs().amax(0) / 32).all())


@pytest.mark.parametrize(
    ("steps", "nbytes", "is_due"), [(10, 768, True), (9, 768, False), (10, 767, False)]
)
def test_a_map_is_due_after_ten_steps_and_64_times_its_12_bytes(steps, nbytes, is_due):
    fit = Fit()
    for step in range(steps):
        fit.add(normal(7, 3, seed=step), normal(7, 3))
    fit.sent(nbytes - 100)
    fit.sent(100)
    assert (fit.due() is not None) == is_due


def test_95_percent_of_the_positions_rounded_up_are_never_outliers():
    assert [count_ordinary(count) for count in (1, 19, 21, 101)] == [1, 19, 20, 96]
