"""HALP and its special cases: alone, among replicas, and in a run."""

import copy
import math
from functools import partial

import pytest
import torch
from torch import nn

import thinwire as tw
from benchmarks.halp.floors import FOUR_BITS, Regression, replica, zeros
from tests.app import pooled_runs as runs
from thinwire.data_parallel.averager import make_seed
from thinwire.optim import HALP, LPSGD, LPSVRG, SVRG, Centred


def regressed(make, **options):
    problem, w = Regression(), zeros()
    optimizer, backward = make([w], 0.01, **options), partial(problem.backward, [w])
    for rows in torch.randint(400, (2500, 8), generator=torch.Generator().manual_seed(0)):
        optimizer.step(partial(backward, rows), partial(backward, slice(None)))
    return problem.gap(w), optimizer


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "options", "least", "most"),
    [
        (SVRG, {"period": 100}, 0, 1e-16),
        (HALP, {"period": 100, "mu": 2}, 0, 1e-16),
        (LPSVRG, {"period": 100, "scale": 0.1}, 1e-2, 1),
        (LPSGD, {"scale": 0.1}, 1e-2, 1),
        (HALP, {"period": 100, "mu": 0.5, "rounding": "nearest"}, 10, 1e3),
        (HALP, {"period": 100, "mu": 0.2, "bits": 4}, 1e6, math.inf),
    ],
)
def test_only_a_grid_that_shrinks_has_no_floor(make, options, least, most):
    assert least <= regressed(make, **options)[0] < most


@pytest.mark.parametrize(
    ("scale", "moved"), [("tensor", [-3 * 8 / 7, 4]), ("global", [-5 * 8 / 7, 5])]
)
def test_the_grid_reaches_the_gradient_over_mu_and_counts_what_it_holds_back(scale, moved):
    a, b, settled = (torch.zeros((), requires_grad=True) for _ in range(3))
    optimizer = HALP([a, b, settled], 100, 5, mu=2, bits=4, scale=scale)
    optimizer.step(*[partial((6 * a - 8 * b + 0 * settled).backward, retain_graph=True)] * 2)
    assert [a.item(), b.item(), settled.item()] == pytest.approx([*moved, 0])
    assert optimizer.saturated == 2


def network(dropout=0.0):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(dropout), nn.Tanh(), nn.Linear(8, 1)).double()


def backward_of(model, rows=slice(None)):
    x = torch.arange(64.0).double().sin().view(16, 4)[rows]
    model.zero_grad()
    (model(x) - x[:, :1]).square().mean().backward()


def test_momentum_and_weight_decay_are_those_of_sgd():
    ours, theirs, options = network(), network(), {"momentum": 0.9, "weight_decay": 0.1}
    svrg, sgd = (
        SVRG(ours.parameters(), 0.1, 3, **options),
        torch.optim.SGD(theirs.parameters(), 0.1, **options),
    )
    for _ in range(10):
        svrg.step(partial(backward_of, ours), partial(backward_of, ours))
        sgd.step(partial(backward_of, theirs))
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=1e-14)


def test_both_passes_of_a_step_draw_the_same_dropout():
    model, masks = network(0.5), []
    model[1].register_forward_hook(lambda module, x, y: masks.append((y == 0).tolist()))
    optimizer = HALP(model.parameters(), 0.1, 9)
    for _ in range(2):
        optimizer.step(partial(backward_of, model), partial(backward_of, model))
    assert masks[1] == masks[2] != masks[3] == masks[4]


def test_a_copy_learns_under_autocast():
    model = nn.Linear(1, 1)
    model, optimizer = copy.deepcopy((model, HALP(model.parameters(), 0.1, 10, 1)))
    for _ in range(40):
        with torch.autocast("cpu"):
            optimizer.step(*[lambda: (model(torch.ones(1, 1)) - 3).square().backward()] * 2)
    assert model(torch.ones(1)).item() == pytest.approx(3, abs=0.05)


def test_a_saved_state_resumes_to_the_bit(tmp_path):
    def learn(steps, saved=None):
        model = network()
        optimizer = HALP(model.parameters(), 0.1, 4, mu=30, bits=12, momentum=0.5)
        if saved:
            torch.save(saved, tmp_path / "state")
            for owner, state in zip(
                (model, optimizer), torch.load(tmp_path / "state"), strict=True
            ):
                owner.load_state_dict(state)
        for step in steps:
            optimizer.step(partial(backward_of, model, [step]), partial(backward_of, model))
        return model.state_dict(), optimizer.state_dict()

    whole, resumed = learn(range(11)), learn(range(6, 11), learn(range(6)))
    torch.testing.assert_close(*((w, s["state"]) for w, s in (whole, resumed)), rtol=0, atol=0)


@pytest.mark.parametrize("wrong", [{"bits": 1}, {"mu": 0}, {"period": 0}, {"scale": "all"}])
def test_an_argument_that_makes_no_sense_is_named(wrong):
    with pytest.raises(ValueError, match=f"^{next(iter(wrong))}="):
        HALP([zeros()], **{"lr": 0.1, "period": 5} | wrong)


def test_a_closure_without_a_sound_gradient_changes_nothing():
    w = zeros()
    optimizer = HALP([w], 0.1, 5)
    optimizer.step(*[lambda: w.sum().backward()] * 2)
    before = w.clone()
    with pytest.raises(ValueError, match="closure gave no gradient"):
        optimizer.step(w.sum)
    with pytest.raises(tw.NonFiniteError):
        optimizer.step(lambda: (w / 0).sum().backward())
    assert torch.equal(w, before)


@pytest.mark.parametrize(("dtype", "most"), [(torch.float64, 1e-13), (torch.bfloat16, 1e-4)])
def test_the_centred_layer_adds_up_to_the_ordinary_one(dtype, most):
    def passes(x, weight, bias, grad):
        y, backward = torch.func.vjp(nn.functional.linear, x, weight, bias)
        return y, *backward(grad)

    torch.manual_seed(0)
    centres = [torch.randn(shape).double() for shape in ((2, 5, 7), (3, 7), (3,), (2, 5, 3))]
    x, weight, bias, grad = given = [
        Centred(c, torch.randn_like(c).to(dtype) / 4096) for c in centres
    ]
    offsets = (
        tw.optim.centred_linear(x, weight, bias.offset),
        *tw.optim.centred_linear_backward(x, weight, grad),
    )
    for centre, offset, whole in zip(
        passes(*centres), offsets, passes(*map(sum, given)), strict=True
    ):
        assert (centre + offset - whole).abs().max() < most


def share(w, rank, step):
    """A rank's gradient; step 0 stands for all its data."""
    return w.detach() * (1 + step % 3) - torch.arange(1024.0).add(rank + step).cos()


def exchanging(rank, ranks):
    w = torch.zeros(1024, requires_grad=True)
    optimizer = HALP([w], 0.1, 4, 5, spec=FOUR_BITS)
    for step in range(1, 11):
        optimizer.step(*(lambda s=s: setattr(w, "grad", share(w, rank, s)) for s in (step, 0)))
    optimizer.close()
    return w.detach(), optimizer.report()["payload_bytes"]


def in_turn(ranks):
    """One process codes each rank's share and their mean, part by part, and hands that to HALP."""
    w, codec = torch.zeros(1024, requires_grad=True), tw.codec(FOUR_BITS)
    optimizer = HALP([w], 0.1, 4, 5)

    def coded(x, seeds):
        parts = x.view(ranks, -1)
        return codec.decode(
            codec.encode(parts, seed=torch.tensor(seeds)), parts.shape, x.dtype
        ).view(-1)

    for step in range(1, 11):
        if step % 4 == 1:
            centre, grads = w.detach().clone(), [sum(share(w, r, 0) for r in range(ranks)) / ranks]
        seeds = [make_seed(0, step, rank, 0) for rank in range(ranks)]
        sent = [
            coded(share(w, r, step) - share(centre, r, step), [seeds[r]] * ranks)
            for r in range(ranks)
        ]
        grads += [torch.zeros(1024), coded(sum(sent) / ranks, [seed ^ 1 for seed in seeds])]
        optimizer.step(*[lambda grads=grads: setattr(w, "grad", grads.pop(0))] * 2)
    return w.detach()


@pytest.mark.long_except("2")
@pytest.mark.parametrize("ranks", [2, 4])
def test_processes_equal_one_that_codes_their_shares_in_turn(pool, ranks):
    for w, nbytes in pool.run(exchanging, world_size=ranks):
        assert torch.equal(w, in_turn(ranks))
        assert nbytes == 2 * (ranks - 1) / ranks * 1024 * (10 * 4.125 + 3 * 32) / 8


@pytest.mark.long
def test_four_bits_between_replicas_reach_round_off_where_sgd_has_a_floor(pool):
    assert max(pool.run(replica, 100, 8, 1800)) < 1e-12
    assert min(pool.run(replica, None, None, 400)) > 1e-3


@pytest.mark.long
@pytest.mark.parametrize(
    ("ranks", "options"),
    [(2, ["--model.dropout=0.1", "--model.tied"]), (4, ["--parallel.data=2", "--train.frozen=2"])],
)
def test_a_run_learns_and_resumes_to_the_bit(pool, tmp_path, ranks, options):
    words = [
        *runs.TINY,
        f"--data.path={runs.text_in(tmp_path)}",
        "--train.optimizer=halp",
        *options,
    ]
    whole, cut, run = (
        tmp_path / "whole",
        tmp_path / "cut",
        partial(pool.run, runs.run, world_size=ranks),
    )
    run(words, str(whole))
    run(words, str(cut), False, runs.Ending(stop_at=7))
    run([], str(cut), True)
    runs.assert_equal_runs(whole, cut)
    assert runs.results(whole)["val_loss"] < runs.records(whole)[0]["loss"] - 0.03
