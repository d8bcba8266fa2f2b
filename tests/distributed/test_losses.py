"""Gradients under a loss of one's own are those of one process on the whole batch."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import pipelining

import thinwire as tw
from tests.distributed.pool import Pool
from thinwire.pipeline.engine import SCHEDULES

FEATURES, CLASSES, MOST = 6, 5, 3  # rows of a micro-batch, at most

Gradients = dict[str, Tensor]


def module(index: int, count: int) -> nn.Module:
    torch.manual_seed(index)
    width = CLASSES if index == count - 1 else FEATURES
    return nn.Sequential(nn.Linear(FEATURES, width), nn.Tanh()).double()


def batch(seed: int, rows: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(rows, FEATURES, generator=generator, dtype=torch.float64)
    return x, torch.randint(CLASSES, (rows,), generator=generator)


def in_stages(
    rank: int,
    world: int,
    name: str,
    own: bool,
    batches: list[int],
    loss: nn.Module,
    stock: bool = False,
    replicas: int = 1,
    **options: Any,
) -> tuple[list[float], Gradients]:
    """Losses, and this rank's gradients after steps of so many rows over 4 micro-batches.

    own: a schedule of ours, or torch's class. stock: torch's stage too.
    """
    ranks = world // replicas
    groups = [dist.new_group(list(range(r * ranks, (r + 1) * ranks))) for r in range(replicas)]
    across = [dist.new_group(list(range(p, world, ranks))) for p in range(ranks)]
    replica, place = divmod(rank, ranks)
    count = ranks * (1 if name in ("GPipe", "1F1B") else 2)
    stages: list[Any] = []
    for index in tw.stages_of_rank(name, place, ranks, count):
        hidden = torch.zeros(MOST, FEATURES, dtype=torch.float64, requires_grad=index > 0)
        width = CLASSES if index == count - 1 else FEATURES
        after = torch.zeros(MOST, width, dtype=torch.float64, requires_grad=True)
        kind = pipelining.PipelineStage if stock else tw.PipelineStage
        made = module(index, count)
        device = torch.device("cpu")
        stages.append(kind(made, index, count, device, hidden, after, group=groups[replica]))
    if own:
        schedule = tw.build_schedule(name, stages, 4, loss)
    else:
        schedule = SCHEDULES[name](stages[0] if name == "1F1B" else stages, 4, loss_fn=loss)
    parameters = {f"{s.stage_index}.{k}": p for s in stages for k, p in s.submod.named_parameters()}
    losses = []
    if not stock:
        reducer = None
        if replicas > 1:
            reducer = tw.GradientReducer(parameters.items(), across[place], "raw", deadline=20)
        plan = tw.Plan("raw", "raw")
        pipeline = tw.Pipeline(schedule, stages, plan, deadline=20, reducer=reducer)
    for number, rows in enumerate(batches):
        x, y = batch(number * replicas + replica, rows)
        first, last = any(s.is_first for s in stages), any(s.is_last for s in stages)
        inputs, target = (x,) if first else (), y if last else None
        if stock:
            schedule.step(*inputs, target=target)
        else:
            losses.append(pipeline.step(*inputs, target=target, **options).loss)
    return losses, {k: p.grad for k, p in parameters.items() if p.grad is not None}


def in_one(count: int, batches: list[Tensor], targets: list[Tensor], loss: nn.Module) -> Any:
    """The same of one process, which knows no micro-batches."""
    model = nn.Sequential(*(module(index, count) for index in range(count)))
    losses = []
    for x, y in zip(batches, targets, strict=True):
        found = loss(model(x), y)
        found.backward()
        losses.append(found.item())
    return losses, {k: p.grad for k, p in model.named_parameters()}


def merged(found: list[tuple[list[float], Gradients]]) -> Gradients:
    return {k: v for _, gradients in found for k, v in gradients.items()}


@pytest.mark.long_except("1F1B")
@pytest.mark.parametrize("name", ["1F1B", "InterleavedZeroBubble", "ZBV"])
def test_a_mean_loss_has_the_gradients_of_torchs_own_pipeline(pool: Pool, name: str) -> None:
    arguments = ([4 * MOST], nn.CrossEntropyLoss())
    expected = merged(pool.run(in_stages, name, False, *arguments, True, world_size=2))
    for own in (True, False):
        found = merged(pool.run(in_stages, name, own, *arguments, world_size=2))
        assert found.keys() == expected.keys()
        assert all(torch.equal(found[k], expected[k]) for k in expected)


@pytest.mark.long_except("1F1B-False-mean")
@pytest.mark.parametrize(
    ("name", "own", "reduction"),
    [("1F1B", True, "mean"), ("1F1B", False, "mean"), ("ZBV", False, "mean"), ("ZBV", True, "sum")],
)
def test_steps_and_unequal_micro_batches_add_up_to_one_process(
    pool: Pool, name: str, own: bool, reduction: str
) -> None:
    rows, loss = [11, 12, 5], nn.CrossEntropyLoss(reduction=reduction)
    pieces = [batch(number, n) for number, n in enumerate(rows)]
    count = 2 if name == "1F1B" else 4
    losses, expected = in_one(count, [x for x, _ in pieces], [y for _, y in pieces], loss)
    for scale in (None, 1024.0):
        outcomes = pool.run(in_stages, name, own, rows, loss, loss_scale=scale, world_size=2)
        assert outcomes[0][0] == pytest.approx(losses)
        for name_, gradient in merged(outcomes).items():
            torch.testing.assert_close(gradient, expected[name_])


def test_replicas_average_the_gradients_of_their_mean_losses(pool: Pool) -> None:
    loss = nn.CrossEntropyLoss()
    outcomes = pool.run(in_stages, "1F1B", True, [12, 12], loss, replicas=2, world_size=4)
    pieces = [[batch(2 * step + replica, 12) for replica in range(2)] for step in range(2)]
    inputs, targets = ([torch.cat([p[i] for p in pair]) for pair in pieces] for i in range(2))
    losses, expected = in_one(2, inputs, targets, loss)
    for found, gradients in outcomes:
        assert found == pytest.approx(losses)
        for name, gradient in gradients.items():
            torch.testing.assert_close(gradient, expected[name])
