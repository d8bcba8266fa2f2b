"""The arithmetic of each exchange, with replicas that are threads on the memory transport."""

from functools import partial

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.distributed import replicas
from thinwire.app.tools.check.ranks import together

LOSSY = [
    "ef(int4:symmetric)",
    "ef(int4:symmetric,residual=bf16)",
    "ef(int1)",
    "ef(sign)",
    "ef(int8)",
    "ef(topk:0.05)",
    "ef(topk:0.1/bf16)",
    "int4:symmetric,round=stochastic",
    "tile",
    "bf16",
    "powersgd:1",
    "powersgd:2,warm=false",
    "dgc:0.05,warmup=8",
    "dgc:0.05,nesterov=true,mask=false",
    "sidco:0.05,fit=gp",
]
KINDS = [f"reduce {spec}" for spec in LOSSY]
KINDS += ["adam ef(int4:symmetric)", "adam ef(sign)"]
KINDS += ["local ef(int4:symmetric)", "local powersgd:1", "local raw"]


@pytest.mark.long_except(
    "reduce ef(int4:symmetric)",
    "reduce powersgd:1",
    "reduce dgc:0.05,warmup=8",
    "adam ef(sign)",
    "local ef(int4:symmetric)",
)
@pytest.mark.parametrize("kind", KINDS)
def test_replicas_stay_the_same_to_the_bit_and_resume_so(kind):
    found = together(
        lambda rank, transport: replicas.whole_and_resumed(kind, rank, transport=transport),
        ranks=2 + KINDS.index(kind) % 2,
    )
    assert all(map(replicas.same, found))
    if not kind.startswith("local"):  # Nine steps end within a round of local steps.
        assert replicas.same([whole for whole, _ in found])


def after_steps(kind, steps, rank, transport):
    model, step, _, _ = replicas.trainer(kind, rank, transport=transport)
    for number in range(steps):
        step(number)
    return replicas.values(model)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_replicas_stay_the_same_well_past_every_warm_up(kind):
    steps = 60 if kind == KINDS[0] else 16
    assert replicas.same(together(partial(after_steps, kind, steps), ranks=3))


@pytest.mark.long_except("reduce ef(topk:0.05)-5", "local powersgd:1-3")
@pytest.mark.parametrize(
    ("kind", "world"),
    [
        ("reduce raw", 5),
        ("reduce ef(int4:symmetric)", 4),
        ("reduce ef(topk:0.05)", 5),
        ("reduce powersgd:2", 4),
        ("local ef(int4:symmetric)", 3),
        ("local powersgd:1", 3),
    ],
)
def test_any_number_of_replicas_will_do(kind, world):
    assert replicas.same(together(partial(after_steps, kind, 4), ranks=world))


SIZES = [(33,), (5, 40), (), (0,), (300, 7)]


def sums_by_step(spec, rank, transport):
    """Return each step's sums of this rank's gradients, of their means, and of its residuals."""
    parameters = [nn.Parameter(torch.zeros(size)) for size in SIZES]
    reducer = tw.GradientReducer(parameters, spec=spec, transport=transport)
    generator = torch.Generator().manual_seed(rank)
    found = []
    for step in range(6):
        for p in parameters:
            p.grad = torch.randn(p.shape, generator=generator) * 10.0 ** (step - 3)
        given = torch.stack([p.grad.double().sum() for p in parameters])
        assert not reducer.reduce()
        means = torch.stack([p.grad.double().sum() for p in parameters])
        # A worker's residual will be divided by the replicas, and a server's is of the mean.
        held = torch.zeros(len(SIZES), dtype=torch.float64)
        for name, residual in reducer.collect_state().items():
            role, _, number = name.partition(".")
            if role == "worker":
                held[int(number)] += residual.double().sum() / transport.size
            elif role == "server":
                held[int(number)] += residual.double().sum()
        found.append(torch.stack([given, means, held]))
    return torch.stack(found)


@pytest.mark.parametrize(
    "spec", ["ef(int4:symmetric)", "ef(int1)", "ef(topk:0.1)", "ef(int8)", "sidco:0.1"]
)
def test_what_is_sent_and_what_is_kept_are_what_was_there(spec):
    by_rank = torch.stack(together(partial(sums_by_step, spec), ranks=3))
    before = torch.zeros(len(SIZES))
    for given, means, held in by_rank.permute(1, 2, 0, 3):
        after = held.sum(0)
        scale = given.mean(0).abs().max() + before.abs().max()
        assert (means + after - given.mean(0) - before).abs().max() < 1e-5 * scale
        before = after


def one_bad(spec, bad, where, rank, transport):
    model = replicas.Model()
    reducer = tw.GradientReducer(
        model.named_parameters(), spec=spec, bucket=100, transport=transport
    )
    for step in range(3):
        model.zero_grad()
        replicas.loss(model, rank, step).backward()
        assert not reducer.reduce()
    before = reducer.collect_state()
    model.zero_grad()
    replicas.loss(model, rank, 3).backward()
    if rank == 1:
        gradient = [p.grad for p in model.parameters() if p.grad is not None][where]
        gradient[(-1,) * gradient.dim()] = bad
    skipped = reducer.reduce()
    after = reducer.collect_state()
    grads = [p.grad for p in model.parameters() if p.grad is not None]
    model.zero_grad()
    replicas.loss(model, rank, 4).backward()
    again = reducer.reduce()
    return {
        "skipped": skipped,
        "same": all(torch.equal(before[k], after[k]) for k in before if k != "steps"),
        "bad": [bool(torch.isnan(g).any()) for g in grads],
        "again": again,
        "finite": all(
            bool(torch.isfinite(p.grad).all()) for p in model.parameters() if p.grad is not None
        ),
    }


@pytest.mark.long_except("powersgd:1-nan-0")
@pytest.mark.parametrize(
    ("spec", "bad", "where"),
    [
        ("raw", torch.nan, 0),
        ("ef(int4:symmetric)", torch.inf, -1),
        ("ef(topk:0.05)", -torch.inf, 2),
        ("powersgd:1", torch.inf, -1),  # of a vector
        ("powersgd:1", torch.nan, 0),  # of a matrix
        ("dgc:0.1", torch.nan, 2),
        ("bf16", -torch.inf, -1),
        ("sidco:0.1", torch.inf, 0),
    ],
)
def test_one_bad_value_on_one_rank_skips_the_step_everywhere(spec, bad, where):
    found = together(partial(one_bad, spec, bad, where), ranks=3)
    for one in found:
        assert one["skipped"]
        assert one["same"]
        assert any(one["bad"])
        assert one["bad"] == found[0]["bad"]
        assert not one["again"]
        assert one["finite"]


def sent_bytes(spec, sizes, rank, transport):
    parameters = [nn.Parameter(torch.zeros(s)) for s in sizes]
    reducer = tw.GradientReducer(parameters, spec=spec, transport=transport)
    before = reducer.report()
    for p in parameters:
        p.grad = torch.randn(p.shape)
    reducer.reduce()
    after = reducer.report()
    return sum(after[k] - before[k] for k in ("payload_bytes", "header_bytes"))


@pytest.mark.long_except("*-3")
@pytest.mark.parametrize("world", [2, 3, 5])
@pytest.mark.parametrize("sizes", [[(1 << 20,)], [(768, 768), (768,)] * 4, [(1001, 333)] * 7])
def test_four_bits_are_an_eighth_of_a_ring_s_bytes(world, sizes):
    values = sum(torch.Size(s).numel() for s in sizes)
    ring = 2 * (world - 1) / world * 4 * values
    for sent in together(partial(sent_bytes, "int4:symmetric", sizes), ranks=world):
        assert sent <= 0.135 * ring
