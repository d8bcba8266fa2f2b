"""Local steps whose exchange goes on beside the next ones, and rounds of unequal machines."""

from __future__ import annotations

import time
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import thinwire as tw
from tests.distributed.pool import Pool

EVERY, OVERLAP, LR = 6, 2, 0.05


def start() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 3)).double()


def data(rank: int, step: int) -> Tensor:
    return torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * step + rank)).double()


def stepped(model: nn.Module, rank: int, step: int) -> None:
    """A step of SGD on what this replica sees."""
    loss = model(data(rank, step)).square().mean()
    gradients = torch.autograd.grad(loss, list(model.parameters()))
    with torch.no_grad():
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter -= LR * gradient


def trained(
    rank: int, world_size: int, steps: int, fragments: int, stopped: int = 0, spec: str = "raw"
) -> dict[str, Any]:
    """Local steps; ``stopped``: after so many, all is saved and goes on in new objects."""
    options: dict[str, Any] = {"lr": 1.0, "momentum": 0.0, "nesterov": False}
    options |= {"overlap": OVERLAP, "fragments": fragments}
    model = start()
    local = tw.LocalSteps(model, EVERY, spec=spec, **options)
    exchanged = []
    for step in range(1, steps + 1):
        stepped(model, rank, step)
        if local.step(now=step == steps):
            exchanged.append(step)
        if step == stopped:
            saved, state = model.state_dict(), local.state_dict()
            model = start()
            model.load_state_dict(saved)
            local = tw.LocalSteps(model, EVERY, spec=spec, **options)
            local.load_state_dict(state)
    timers = local.take_timers()
    local.close()
    weights = [p.detach() for p in model.parameters()]
    return {"weights": weights, "exchanged": exchanged, "timers": timers}


def expected(replicas: int, steps: int) -> list[Tensor]:
    """The same in one process, the whole model at once: by Streaming DiLoCo's rule."""
    models = [start() for _ in range(replicas)]
    anchor = [p.detach().clone() for p in start().parameters()]
    began: list[list[Tensor]] = []
    for step in range(1, steps + 1):
        for rank, model in enumerate(models):
            stepped(model, rank, step)
        if began and (step % EVERY == OVERLAP or step == steps):
            anchor = [sum(parts) / replicas for parts in zip(*began, strict=True)]
            with torch.no_grad():
                for model, then in zip(models, began, strict=True):
                    for p, a, t in zip(model.parameters(), anchor, then, strict=True):
                        p.copy_(a + (p - t))
            began = []
        if step % EVERY == 0 and step != steps:
            began = [[p.detach().clone() for p in model.parameters()] for model in models]
    return [sum(parts) / replicas for parts in zip(*(m.parameters() for m in models), strict=True)]


@pytest.mark.long
def test_progress_beside_an_exchange_counts_once(pool: Pool) -> None:
    steps = 20
    found = pool.run(trained, steps, 1, world_size=2)
    for one, other, mean in zip(
        found[0]["weights"], found[1]["weights"], expected(2, steps), strict=True
    ):
        assert torch.equal(one, other)
        torch.testing.assert_close(one, mean, rtol=0, atol=1e-12)
    assert found[0]["exchanged"] == [8, 14, 20]
    assert found[0]["timers"]["hidden_s"] >= 0


@pytest.mark.long_except("7")
@pytest.mark.parametrize("stopped", [7, 8, 12])  # during an exchange, after it, as one begins
def test_it_goes_on_from_a_checkpoint_to_the_bit(pool: Pool, stopped: int) -> None:
    for fragments in (1, 2):
        whole = pool.run(trained, 17, fragments, 0, "sparseloco", world_size=2)
        parts = pool.run(trained, 17, fragments, stopped, "sparseloco", world_size=2)
        for one, other in zip(whole, parts, strict=True):
            assert all(map(torch.equal, one["weights"], other["weights"]))


def weighed(rank: int, world_size: int) -> list[Tensor]:
    """Rounds in which the first rank has seen three times as many samples."""
    model = start()
    options: dict[str, Any] = {"lr": 1.0, "momentum": 0.0, "nesterov": False}
    local = tw.LocalSteps(model, 2, spec="raw", weighted=True, **options)
    for step in range(1, 5):
        stepped(model, rank, step)
        local.step(samples=1 if rank else 3)
    local.close()
    return [p.detach() for p in model.parameters()]


def test_who_has_seen_more_samples_counts_for_more(pool: Pool) -> None:
    found = pool.run(weighed, world_size=2)
    models = [start(), start()]
    for step in range(1, 5):
        for rank, model in enumerate(models):
            stepped(model, rank, step)
        if step % 2 == 0:
            with torch.no_grad():
                for one, other in zip(*(m.parameters() for m in models), strict=True):
                    one.copy_(0.75 * one + 0.25 * other)
                    other.copy_(one)
    for values in found:
        for value, expected in zip(values, models[0].parameters(), strict=True):
            torch.testing.assert_close(value, expected.detach(), rtol=0, atol=1e-12)


def timed(rank: int, world_size: int) -> tuple[int, list[Tensor]]:
    """Three rounds that end by time, of which the second rank sleeps through most."""
    model, steps, rounds = start(), 0, 0
    local = tw.LocalSteps(model, 10_000, spec="raw", seconds=0.4, weighted=True)
    while rounds < 3:
        steps += 1
        stepped(model, rank, steps)
        time.sleep(0.3 if rank else 0.01)
        rounds += local.step()
    local.close()
    return steps, [p.detach() for p in model.parameters()]


@pytest.mark.long
def test_a_slow_machine_takes_fewer_steps_a_round(pool: Pool) -> None:
    (fast, one), (slow, other) = pool.run(timed, world_size=2)
    assert fast > slow
    assert all(map(torch.equal, one, other))


def test_what_can_not_be_over_in_time_is_refused() -> None:
    for options in (
        {"overlap": 6},
        {"overlap": -1},
        {"fragments": 4},
        {"overlap": 3, "fragments": 2},
    ):
        with pytest.raises(ValueError, match=r"overlap|fragments"):
            tw.LocalSteps(nn.Linear(2, 1), EVERY, **options)
