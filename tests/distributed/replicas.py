"""Replicas of a small model, trained in processes or threads in each of the ways that there are."""

from __future__ import annotations

import io
import threading
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw

ROWS = 6
_SEEDING = threading.Lock()  # Replicas that are threads share the random generator.


class Model(nn.Module):
    """Matrices, vectors, a scalar, odd sizes, a strided weight, one that is frozen, and one that
    is used in some steps only."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        with _SEEDING:
            torch.manual_seed(0)
            self.conv = nn.Conv2d(3, 5, 3)
            self.up, self.norm, self.down = nn.Linear(5, 67), nn.LayerNorm(67), nn.Linear(67, 3)
        self.conv.weight.data = self.conv.weight.data.contiguous(memory_format=torch.channels_last)
        self.gain = nn.Parameter(torch.tensor(1.0))
        self.frozen = nn.Parameter(torch.ones(3), requires_grad=False)
        self.seldom = nn.Parameter(torch.zeros(3))
        self.to(dtype)

    def forward(self, x: Tensor, seldom: bool = False) -> Tensor:
        h = functional.relu(self.conv(x)).mean((2, 3))
        y = self.down(self.norm(functional.gelu(self.up(h)))) * self.gain + self.frozen
        found: Tensor = y + self.seldom if seldom else y
        return found


def batch(rank: int, step: int, dtype: torch.dtype = torch.float32) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(1000 * step + rank)
    x = torch.randn(ROWS, 3, 6, 6, generator=generator, dtype=dtype)
    return x, (x.mean((1, 2, 3)) * 30).long().clamp(0, 2)


def loss(model: nn.Module, rank: int, step: int, dtype: torch.dtype = torch.float32) -> Tensor:
    x, target = batch(rank, step, dtype)
    return functional.cross_entropy(model(x), target)


def values(model: nn.Module) -> list[Tensor]:
    return [p.detach().clone() for p in model.parameters()]


def same(found: list[list[Tensor]]) -> bool:
    """Whether all ranks have the same, and all of it is finite."""
    return all(
        torch.equal(a, b) and bool(torch.isfinite(a).all())
        for other in found
        for a, b in zip(found[0], other, strict=True)
    )


def furthest(one: list[Tensor], other: list[Tensor]) -> float:
    return max(float((a - b).abs().max()) for a, b in zip(one, other, strict=True))


def alone(rank: int, world: int, replicas: int, steps: int, dtype: torch.dtype) -> list[Tensor]:
    """One process on all replicas' data."""
    model = Model(dtype)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    for step in range(steps):
        optimizer.zero_grad()
        torch.stack([loss(model, r, step, dtype) for r in range(replicas)]).mean().backward()
        optimizer.step()
    return values(model)


def reduced(
    rank: int, world: int, spec: str, steps: int, dtype: torch.dtype = torch.float32
) -> list[Tensor]:
    model = Model(dtype)
    reducer = tw.GradientReducer(model.named_parameters(), None, spec)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    for step in range(steps):
        optimizer.zero_grad()
        loss(model, rank, step, dtype).backward()
        assert not reducer.reduce()
        optimizer.step()
    reducer.close()
    return values(model)


def hooked(
    rank: int,
    world: int,
    spec: str | None,
    steps: int,
    dtype: torch.dtype = torch.float32,
    accumulate: int = 1,
) -> list[Tensor]:
    model = Model(dtype)
    # buckets of some values each: torch forms them anew after the first step
    ddp = DistributedDataParallel(model, bucket_cap_mb=0.0005, find_unused_parameters=True)
    state = None if spec is None else tw.compress_ddp(ddp, spec)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    for step in range(steps):
        optimizer.zero_grad()
        for part in range(accumulate - 1):
            with ddp.no_sync():
                loss(ddp, rank, 7000 + step * accumulate + part, dtype).backward()
        loss(ddp, rank, step, dtype).backward()
        assert state is None or not state.skipped
        optimizer.step()
    return values(model)


Stepped = tuple[Any, Callable[[int], None], Callable[[], dict[str, Any]], Callable[[Any], None]]


def trainer(kind: str, rank: int, **among: Any) -> Stepped:
    """Return the model, a step, and the functions that save and load, of one way to train.

    ``among`` is the ``group`` or the ``transport`` of the replicas.
    """
    model = Model()
    parameters = list(model.named_parameters())
    way, _, spec = kind.partition(" ")
    if way == "adam":
        exchanging: Any = tw.QuantizedAdam(model.parameters(), 3e-3, warmup=3, spec=spec, **among)
        optimizer: Any = exchanging
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
        if way == "local":
            exchanging = tw.LocalSteps(parameters, 2, spec=spec, **among)
        elif way == "ddp":
            ddp = DistributedDataParallel(
                model,
                process_group=among["group"],
                bucket_cap_mb=0.0005,
                find_unused_parameters=True,
            )
            exchanging = tw.compress_ddp(ddp, spec)
        else:
            exchanging = tw.GradientReducer(parameters, spec=spec, **among)

    def step(number: int) -> None:
        optimizer.zero_grad()
        loss(ddp if way == "ddp" else model, rank, number).backward()
        if way == "reduce":
            exchanging.reduce()
        optimizer.step()
        if way == "local":
            exchanging.step()

    def save() -> dict[str, Any]:
        buffer = io.BytesIO()
        torch.save([model.state_dict(), optimizer.state_dict(), exchanging.state_dict()], buffer)
        return {"bytes": buffer.getvalue()}

    def load(saved: dict[str, Any]) -> None:
        one, two, three = torch.load(io.BytesIO(saved["bytes"]), weights_only=True)
        model.load_state_dict(one)
        optimizer.load_state_dict(two)
        if exchanging is not optimizer:
            exchanging.load_state_dict(three)

    return model, step, save, load


def whole_and_resumed(kind: str, rank: int, **among: Any) -> list[list[Tensor]]:
    """Return the parameters after nine steps: of one run, and of one resumed after five."""
    model, step, save, _ = trainer(kind, rank, **among)
    for number in range(5):
        step(number)
    saved = save()
    for number in range(5, 9):
        step(number)
    again, step, _, load = trainer(kind, rank, **among)
    load(saved)
    for number in range(5, 9):
        step(number)
    return [values(model), values(again)]


def resumed(rank: int, world: int, kind: str) -> bool:
    """Return whether a sub-group that resumes ends as one that has not stopped."""
    half = [r for r in range(world) if r % 2 == rank % 2]
    group = dist.new_group(half, use_local_synchronization=True)
    return same(whole_and_resumed(kind, rank, group=group))


def read_state(exchange: Any) -> dict[str, Tensor]:
    """Return the tensors within an exchange's ``state_dict``."""
    ((tensors, *_),) = exchange.state_dict().values()
    return tensors


def edit_state(state: dict[str, Any], changes: dict[str, Tensor]) -> dict[str, Any]:
    """Return a ``state_dict`` with other or further tensors."""
    return {key: (tensors | changes, *rest) for key, (tensors, *rest) in state.items()}
