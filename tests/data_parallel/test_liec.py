"""LIEC-SGD: errors that are applied at once, and models that are averaged at times."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import thinwire as tw
from thinwire.app.tools.check.ranks import together
from thinwire.data_parallel import LiecReducer, averages_of
from thinwire.data_parallel.exchanges import exchange
from thinwire.network import Transport
from thinwire.pipeline.gradients import Gradients
from thinwire.utils.errors import SpecError

RANKS = 3
SIZE = 1000


def normal(*shape: int, seed: int) -> Tensor:
    draw = torch.Generator().manual_seed(seed)
    return torch.randn(*shape, generator=draw, dtype=torch.float64)


CURVATURE = [torch.linspace(0.2, 1, SIZE).double().roll(300 * rank) for rank in range(RANKS)]
OPTIMUM = [5 * normal(SIZE, seed=rank) for rank in range(RANKS)]
MEAN = sum(CURVATURE) / RANKS
BEST = sum(c * x for c, x in zip(CURVATURE, OPTIMUM, strict=True)) / RANKS / MEAN


def gradient(rank: int, x: Tensor, step: int) -> Tensor:
    """That of a quadratic function, which differs between ranks, from noisy samples."""
    return CURVATURE[rank] * (x - OPTIMUM[rank]) + normal(SIZE, seed=1000 * step + rank)


def models(spec: str, steps: int) -> list[Tensor]:
    """The mean of the ranks' models after each step of SGD, which begins at the optimum."""

    def work(rank: int, transport: Transport) -> Tensor:
        x = nn.Parameter(BEST.float())
        optimizer = torch.optim.SGD([x], lr=0.05)
        averages: Any = averages_of(
            [x], spec, optimizer=optimizer, transport=transport, deadline=20
        )
        of_steps = []
        for step in range(steps):
            x.grad = gradient(rank, x.detach(), step).float()
            assert not averages.reduce()
            optimizer.step()
            averages.end_step()
            of_steps.append(x.detach().clone())
        return torch.stack(of_steps)

    return list(torch.stack(together(work, RANKS)).mean(0))


@pytest.mark.long
def test_it_is_nearly_as_good_as_sgd_and_better_than_errors_that_wait() -> None:
    def excess(spec: str) -> float:
        return float(sum(MEAN @ (x - BEST) ** 2 for x in models(spec, steps=24)[12:]))

    sgd, liec, double_squeeze, nothing = map(
        excess, ("raw", "liec(sign,every=4)", "ef(sign)", "sign")
    )
    assert liec < 1.15 * sgd
    assert double_squeeze > 2 * liec
    assert nothing > 2 * double_squeeze


def test_the_mean_model_less_the_residual_moves_as_in_sgd() -> None:
    """With any learning rate, none too, and weight decay by each rank's own parameters."""
    rates, decay = [0.1, 0.3, 0.0, 0.02, 0.1, 0.1, 0.05], 0.1

    def work(rank: int, transport: Transport) -> list[tuple[Tensor, Tensor, Tensor]]:
        x = nn.Parameter(BEST.clone())
        optimizer = torch.optim.SGD([x], lr=1.0, weight_decay=decay)
        reducer = LiecReducer(
            [x], None, "liec(sign,every=3)", optimizer=optimizer, transport=transport, deadline=20
        )
        seen = []
        for step, rate in enumerate([*rates, 0.0]):
            optimizer.param_groups[0]["lr"] = rate
            x.grad = gradient(rank, x.detach(), step)
            part = reducer.collect_state()["server.0"]  # of the residual, which lies in parts
            seen.append((x.detach().clone(), part, x.grad.clone()))
            reducer.reduce()
            optimizer.step()
            reducer.end_step()
        return seen

    steps = [
        (torch.stack(x).mean(0), torch.cat(parts), torch.stack(g).mean(0))
        for x, parts, g in (zip(*step, strict=True) for step in zip(*together(work), strict=True))
    ]
    for rate, (x, residual, mean), (x_next, residual_next, _) in zip(
        rates, steps[:-1], steps[1:], strict=True
    ):
        expected = x - residual - rate * (mean + decay * x)
        assert float((x_next - residual_next - expected).abs().max()) < 1e-12
    assert float(steps[1][1].abs().max()) > 0.01


def replicas(
    optimizer_of: Callable[[Any], torch.optim.Optimizer], steps: int, micro_batches: int = 1
) -> Sequence[dict[str, Tensor]]:
    """All that ranks have of a small network with running statistics after so many steps."""

    def work(rank: int, transport: Transport) -> dict[str, Tensor]:
        torch.manual_seed(0)  # of threads that take turns: all values are set below
        model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
        for number, parameter in enumerate(model.parameters()):
            parameter.data.copy_(normal(*parameter.shape, seed=number))
        optimizer = optimizer_of(model.parameters())
        reducer = LiecReducer(
            model, None, "liec(sign,every=3)", optimizer=optimizer, transport=transport, deadline=20
        )
        for step in range(steps):
            optimizer.zero_grad()
            for part in range(micro_batches):
                x = normal(16, 6, seed=100 * step + 10 * part + rank).float()
                (model(x).square().mean() / micro_batches).backward()
            reducer.reduce()
            optimizer.step()
            reducer.end_step()
        of_optimizer = {
            f"{number} {name}": x
            for number, state in optimizer.state_dict()["state"].items()
            for name, x in state.items()
        }
        messages = torch.tensor(reducer.report()["messages"])
        return {**model.state_dict(), **of_optimizer, "messages": messages}

    return together(work, ranks=2)


@pytest.mark.parametrize(
    "optimizer_of",
    [lambda p: torch.optim.SGD(p, 0.05, momentum=0.9), lambda p: torch.optim.AdamW(p, 0.01)],
    ids=["momentum", "adamw"],
)
def test_models_moments_and_statistics_are_averaged_every_so_many_steps(optimizer_of: Any) -> None:
    first, second = replicas(optimizer_of, steps=2)
    apart = {name for name, x in first.items() if not torch.equal(x, second[name])}
    assert {"0.weight", "1.running_mean"} < apart  # nobody broadcasts parameters in between
    assert any(name.startswith("0 ") for name in apart)
    first, second = replicas(optimizer_of, steps=3)
    assert all(torch.equal(x, second[name]) for name, x in first.items())


def test_accumulated_gradients_are_compressed_once() -> None:
    def sgd(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, 0.05)

    one, several = (replicas(sgd, steps=2, micro_batches=n)[0]["messages"] for n in (1, 4))
    assert several == one


def test_ranks_clip_by_one_norm_and_skip_together() -> None:
    def work(rank: int, transport: Transport) -> tuple[float, bool, bool]:
        x = nn.Parameter(torch.zeros(4))
        optimizer = torch.optim.SGD([x], lr=0.1)
        reducer = LiecReducer([x], optimizer=optimizer, transport=transport, deadline=20)
        x.grad = torch.full((4,), 1.0 + rank)
        reducer.reduce()
        norm = reducer.square_norm
        optimizer.param_groups[0]["lr"] = 0.0  # then gradients are not sent
        x.grad = torch.full((4,), torch.nan if rank else 1.0)
        return norm, reducer.reduce(), bool(x.grad.isnan().all())

    assert together(work, ranks=2) == [(10.0, True, True)] * 2


def test_a_pipeline_clips_by_what_its_replicas_share() -> None:
    shared: Any = SimpleNamespace(square_norm=10.0)
    tied: Any = None
    assert Gradients([], tied, rank=0, replicas=shared).square_norm() == 10.0


@pytest.mark.parametrize(
    ("spec", "says"),
    [
        ("liec(sign,every=0)", "every=0 is not a number of steps from 1 on"),
        ("liec(topk:0.1,mask=shared)", "another link"),
        ("local(liec(sign),every=3)", "cannot average local steps"),
        ("lgreco(liec(sign))", "has no width, rank or share to choose"),
    ],
)
def test_settings_that_make_no_sense_are_one_line(spec: str, says: str) -> None:
    with pytest.raises(SpecError, match=says):
        exchange(spec)


def test_what_never_averages_models_refuses_it() -> None:
    with pytest.raises(SpecError, match="averages models too: use"):
        tw.GradientReducer([nn.Parameter(torch.zeros(2))], None, "liec(sign)")
    with pytest.raises(ValueError, match="give optimizer="):
        averages_of([nn.Parameter(torch.zeros(2))], "liec(sign)")
