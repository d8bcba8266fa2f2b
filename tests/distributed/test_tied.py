"""Parameters that two stages share."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import thinwire as tw
from tests.distributed.pool import Pool
from tests.distributed.setup import (
    DIM,
    LENGTH,
    VOCAB,
    Case,
    Stage,
    batch,
    build,
)


class Tied(nn.Module):
    """First stage with an embedding, or last with a head that shares its weight."""

    def __init__(self, index: int, weight: nn.Parameter) -> None:
        super().__init__()
        self.body = Stage(index, 4)
        self.body.embed = self.body.head = nn.Identity()
        self.weight, self.index = weight, index

    def forward(self, x: Tensor) -> Tensor:
        if self.index == 0:
            x = nn.functional.embedding(x, self.weight)
        y: Tensor = self.body(x)
        return nn.functional.linear(y, self.weight) if self.index == 3 else y


def tied_run(rank: int, world_size: int, steps: int) -> Any:
    torch.manual_seed(5)
    weight = nn.Parameter(torch.randn(VOCAB, DIM) * 0.3)
    modules: dict[int, nn.Module] = {0: Tied(0, weight), 3: Tied(3, weight)}
    case = Case("1F1B", 4)
    stages, schedule, _ = build(rank, world_size, case, modules)
    pipeline = tw.Pipeline(
        schedule,
        stages,
        tw.Plan("delta(int4)", "int8"),
        max_grad_norm=0.5,
        deadline=20,
        tied={"embedding": weight} if rank in (0, 3) else None,
    )
    parameters = [p for s in stages for p in s.submod.parameters()]
    optimizer = torch.optim.AdamW(parameters, lr=3e-3)
    norms, losses = [], []
    for step in range(steps):
        ids, x, y = batch(step)
        result = pipeline.step(*((x,) if rank == 0 else ()), target=y, sample_ids=ids)
        norms.append(result.grad_norm)
        losses.append(result.loss)
        optimizer.step()
        optimizer.zero_grad()
    return weight.detach(), norms, losses


@pytest.mark.long
def test_a_tied_embedding_and_head_are_equal_after_a_hundred_steps(pool: Pool) -> None:
    found = pool.run(tied_run, 100, world_size=4)
    assert torch.equal(found[0][0], found[3][0])
    assert found[0][2][-1] < found[0][2][0]


def test_a_tied_gradient_counts_once_in_the_norm(pool: Pool) -> None:
    _, norms, _ = pool.run(tied_run, 1, world_size=4)[0]
    torch.manual_seed(5)
    weight = nn.Parameter(torch.randn(VOCAB, DIM) * 0.3)
    modules = [Tied(0, weight), Stage(1, 4), Stage(2, 4), Tied(3, weight)]
    _, x, y = batch(0)
    for module in modules:
        x = module(x)
    nn.functional.cross_entropy(x.flatten(0, 1), y.flatten()).backward()
    everything = {id(p): p for m in modules for p in m.parameters()}
    gradients = [p.grad.flatten() for p in everything.values() if p.grad is not None]
    norm = float(torch.cat(gradients).norm())
    assert norms[0] == pytest.approx(norm, rel=0.02)  # the links are compressed


def tied_in(rank: int, world_size: int, dtype: torch.dtype) -> bool:
    """A step with a large tied parameter of another dtype."""

    class Ends(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(3)
            self.weight = nn.Parameter((torch.randn(400, DIM) * 0.1).to(dtype))

        def forward(self, x: Tensor) -> Tensor:
            if rank == 0:
                return nn.functional.embedding(x, self.weight).float()
            return nn.functional.linear(x.to(dtype), self.weight).float()

    module = Ends()
    hidden = torch.empty(2, LENGTH, DIM, device="meta", requires_grad=True)
    tokens = torch.empty(2, LENGTH, dtype=torch.int64, device="meta")
    logits = torch.empty(2, LENGTH, 400, device="meta", requires_grad=True)
    stage = tw.PipelineStage(
        module,
        rank,
        2,
        "cpu",
        input_args=hidden if rank else tokens,
        output_args=logits if rank else hidden,
    )
    schedule = tw.build_schedule("1F1B", [stage], 4, tw.TokenLoss())
    pipeline = tw.Pipeline(schedule, [stage], tied={"w": module.weight}, deadline=20)
    ids, x, y = batch(0)
    pipeline.step(*((x,) if rank == 0 else ()), target=y, sample_ids=ids)
    return bool(module.weight.grad is not None and module.weight.grad.abs().sum() > 0)


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_tied_parameters_may_have_any_float_dtype(pool: Pool, dtype: torch.dtype) -> None:
    assert all(pool.run(tied_in, dtype, world_size=2))


def shared_in_a_v(rank: int, world_size: int, schedule_name: str, clip: float | None) -> Any:
    """One parameter in the first and the last of four stages, clipped; its gradient and norm."""
    torch.manual_seed(5)
    weight = nn.Parameter(torch.randn(VOCAB, DIM) * 0.3)
    modules: dict[int, nn.Module] = {0: Tied(0, weight), 3: Tied(3, weight)}
    stages, schedule, _ = build(rank, world_size, Case(schedule_name, 4), modules)
    holds = any(s.stage_index in (0, 3) for s in stages)
    pipeline = tw.Pipeline(
        schedule,
        stages,
        tw.Plan("raw", "raw"),
        max_grad_norm=clip,
        deadline=20,
        tied={"embedding": weight} if holds else None,
    )
    ids, x, y = batch(0)
    first, last = any(s.is_first for s in stages), any(s.is_last for s in stages)
    known: dict[str, Any] = {"sample_ids": ids} if first else {}
    result = pipeline.step(*((x,) if first else ()), target=y if last else None, **known)
    return result.grad_norm, weight.grad if holds else None


@pytest.mark.long_except("0.1")
@pytest.mark.parametrize("clip", [None, 0.1])
def test_a_parameter_in_two_stages_of_a_rank_counts_and_is_clipped_once(
    pool: Pool, clip: float | None
) -> None:
    in_a_v = pool.run(shared_in_a_v, "ZBV", clip, world_size=2)[0]
    apart = pool.run(shared_in_a_v, "1F1B", clip, world_size=4)[0]
    assert in_a_v[0] == pytest.approx(apart[0], rel=1e-5)
    assert torch.allclose(in_a_v[1], apart[1], atol=1e-7)


def accumulate(rank: int, world_size: int, frozen: bool) -> Any:
    """The tied gradient after two steps without zero_grad, and the sum of each step's own."""
    torch.manual_seed(5)
    weight = nn.Parameter(torch.randn(VOCAB, DIM) * 0.3, requires_grad=not frozen)
    modules: dict[int, nn.Module] = {0: Tied(0, weight), 3: Tied(3, weight)}
    stages, schedule, _ = build(rank, world_size, Case("1F1B", 4), modules)
    tied = {"embedding": weight} if rank in (0, 3) else None
    pipeline = tw.Pipeline(schedule, stages, tw.Plan("raw", "raw"), tied=tied, deadline=20)
    parts: list[Tensor | None] = []
    for clear in (True, True, False, False):
        if clear or len(parts) == 2:
            weight.grad = None
        ids, x, y = batch(len(parts) % 2)
        pipeline.step(*((x,) if rank == 0 else ()), target=y, sample_ids=ids)
        parts.append(None if weight.grad is None else weight.grad.clone())
    return parts


def test_tied_gradients_accumulate_over_steps(pool: Pool) -> None:
    first, second, _, both = pool.run(accumulate, False, world_size=4)[0]
    assert torch.allclose(both, first + second, atol=1e-7)


@pytest.mark.long
def test_a_frozen_tied_parameter_gets_no_gradient(pool: Pool) -> None:
    assert pool.run(accumulate, True, world_size=4)[0] == [None] * 4


def unfreeze(rank: int, world_size: int) -> None:
    torch.manual_seed(5)
    weight = nn.Parameter(torch.randn(VOCAB, DIM) * 0.3, requires_grad=False)
    modules: dict[int, nn.Module] = {0: Tied(0, weight), 3: Tied(3, weight)}
    stages, schedule, _ = build(rank, world_size, Case("1F1B", 4), modules)
    tied = {"embedding": weight} if rank in (0, 3) else None
    pipeline = tw.Pipeline(schedule, stages, tw.Plan("raw", "raw"), tied=tied, deadline=20)
    ids, x, y = batch(0)
    weight.requires_grad_(True)
    with pytest.raises((ValueError, tw.PeerAborted), match="'embedding' was frozen when"):
        pipeline.step(*((x,) if rank == 0 else ()), target=y, sample_ids=ids)


@pytest.mark.long
def test_a_tied_parameter_that_is_unfrozen_is_named(pool: Pool) -> None:
    pool.run(unfreeze, world_size=4)


class Pair:
    """An embedding and a head on two ranks that share their weight."""

    def __init__(self, rank: int, plan: tw.Plan) -> None:
        torch.manual_seed(5)
        self.rank, self.weight = rank, nn.Parameter(torch.randn(VOCAB, DIM) * 0.3)
        module = Tied(3 * rank, self.weight)
        self.body = module.body
        stages, schedule, _ = build(rank, 2, Case("1F1B", 2), {rank: module})
        self.pipeline = tw.Pipeline(schedule, stages, plan, deadline=20, tied={"w": self.weight})
        self.optimizer = torch.optim.SGD(stages[0].submod.parameters(), lr=0.05)

    def step(self, number: int, overflows: bool = False) -> Tensor:
        """The weight after a step; another parameter's gradient may overflow."""
        ids, x, y = batch(number)
        inputs, other = () if self.rank else (x,), self.body.block.norm.weight
        hook = other.register_hook(lambda g: g * float("inf" if overflows and self.rank else 1))
        result = self.pipeline.step(*inputs, target=y, sample_ids=ids, loss_scale=2.0)
        hook.remove()
        assert result.overflow == overflows
        if not result.overflow:
            self.optimizer.step()
        self.optimizer.zero_grad()
        return self.weight.detach().clone()

    def lost(self) -> dict[str, Tensor]:
        """What coding has lost of the weight's gradient."""
        state = self.pipeline._gradients.tied.state()
        return {name: x.clone() for name, x in state.items()}


def overflowing(rank: int, world_size: int) -> Any:
    """What was lost before and after a step that overflows, and after one that doesn't."""
    pair = Pair(rank, tw.Plan("int8", "int8"))
    pair.step(0)
    before = pair.lost()
    pair.step(1, overflows=True)
    after = pair.lost()
    pair.step(1)
    return before, after, pair.lost()


def test_a_step_that_overflows_leaves_what_was_lost_of_tied_gradients(pool: Pool) -> None:
    for before, after, later in pool.run(overflowing, world_size=2):
        assert any(x.abs().sum() > 0 for x in before.values())
        assert all(torch.equal(x, after[name]) for name, x in before.items())
        assert not all(torch.equal(x, later[name]) for name, x in before.items())


def resumed(rank: int, world_size: int, folder: Path) -> Any:
    """The weight after a checkpoint's next step, in the same pipeline and in another one."""
    pair = Pair(rank, tw.Plan("int8", "int8"))
    pair.step(0)
    saved = pair.pipeline.checkpoint(folder / str(rank))
    state = {name: x.clone() for name, x in pair.pipeline.stages[0].submod.state_dict().items()}
    unbroken = pair.step(1)
    found = []
    for known in (saved, {k: v for k, v in saved.items() if k != "tied"}):
        again = Pair(rank, tw.Plan("int8", "int8"))
        again.pipeline.stages[0].submod.load_state_dict(state)
        assert again.pipeline.restore(folder / str(rank), known) == []
        found.append(again.step(1))
    return unbroken, *found


def test_what_was_lost_of_tied_gradients_is_part_of_a_checkpoint(
    pool: Pool, tmp_path: Path
) -> None:
    here, there = pool.run(resumed, tmp_path, world_size=2)
    assert torch.equal(here[0], here[1])
    assert not torch.equal(here[0], here[2])  # of an earlier version, which had nothing of it
    assert all(map(torch.equal, here, there))


def counted(rank: int, world_size: int, plan: tw.Plan) -> Any:
    """The reports of what two steps have sent."""
    pair = Pair(rank, plan)
    pair.step(0)
    pair.step(1)
    return pair.pipeline.link_reports()


@pytest.mark.parametrize(
    ("plan", "codec", "bits"),
    [
        (tw.Plan("raw", "raw"), "raw", 32),
        (tw.Plan("int8", "bf16"), "bf16", 16),
        (tw.Plan(), "ef(int4:symmetric)", 4),
        (tw.Plan(tied="ef(int2)"), "ef(int2)", 2),
    ],
    ids=lambda value: str(value) if isinstance(value, str) else "",
)
def test_tied_gradients_are_a_kind_of_traffic(
    pool: Pool, plan: tw.Plan, codec: str, bits: int
) -> None:
    *links, tied, control = pool.run(counted, plan, world_size=2)[0]
    assert [link["edge"] for link in links] == [0, 0]
    assert (tied["edge"], tied["direction"], tied["codec"]) == (-1, "tied", codec)
    values = 2 * 2 * VOCAB * DIM  # of both owners' steps
    assert tied["values"] == values
    assert tied["payload_bytes"] == pytest.approx(values * bits / 8, rel=0.2)
    assert control["values"] == 0
