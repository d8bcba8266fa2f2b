"""Models that are trained in stages, on real processes, learn what they learn as a whole."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

import thinwire as tw
from tests.distributed.pool import Pool
from tests.models.families import CLASSES, CLASSIFIERS, FAMILIES, LENGTH, VOCAB, made, tokens

ROWS, PARTS = 6, 3
WIDE = torch.float64


def batch(name: str, step: int) -> tuple[Tensor, Tensor, Tensor]:
    """Inputs, targets, and valid positions."""
    lengths = torch.tensor([LENGTH, 7, 3, 11, LENGTH, 1])
    x = tokens(ROWS, step)
    if name in CLASSIFIERS:
        return x, x.sum(1) % CLASSES, lengths
    target = x.roll(-1, 1)
    target[torch.arange(LENGTH) >= lengths[:, None]] = -100
    return x, target, lengths


def optimizer_of(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW([p for p in parameters if p.requires_grad], 1e-3)


def in_stages(
    rank: int, world_size: int, name: str, steps: int, recompute: bool, forward: str = "raw"
) -> tuple[dict[str, Tensor], list[float]]:
    model = made(name, dtype=WIDE)
    if recompute:
        model.gradient_checkpointing_enable()
    stage = tw.split(model, world_size)[rank].train()
    placed = stage.on_pipeline(tokens(ROWS // PARTS))
    loss = tw.ClassLoss() if name in CLASSIFIERS else tw.TokenLoss()
    schedule = tw.build_schedule("Interleaved1F1B", [placed], PARTS, loss)
    pipeline = tw.Pipeline(schedule, [placed], tw.Plan(forward, "raw"), deadline=20)
    optimizer, losses = optimizer_of(stage.parameters()), []
    for step in range(steps):
        x, target, lengths = batch(name, step)
        result = pipeline.step(
            *([] if rank else [x]),
            target=target,
            lengths=lengths,
            sample_ids=torch.arange(ROWS) + step % 2 * ROWS,
        )
        losses.append(result.loss)
        optimizer.step()
        optimizer.zero_grad()
    pipeline.close()
    return {key: value.detach() for key, value in stage.named_tensors().items()}, losses


def as_a_whole(name: str, steps: int) -> tuple[dict[str, Tensor], list[float]]:
    model = made(name, dtype=WIDE).train()
    optimizer, losses = optimizer_of(model.parameters()), []
    for step in range(steps):
        x, target, lengths = batch(name, step)
        mask = (torch.arange(LENGTH) < lengths[:, None]).long()
        logits = model(x, attention_mask=mask).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, -2), target.flatten())
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict(), losses


@pytest.mark.long
@pytest.mark.parametrize("name", FAMILIES)
def test_steps_in_stages_are_those_of_the_whole_model(pool: Pool, name: str) -> None:
    weights, losses = as_a_whole(name, 6)
    recompute = name in ("LlamaForCausalLM", "BertForSequenceClassification")
    parts = pool.run(in_stages, name, 6, recompute, world_size=2)
    for found, told in parts:
        assert told == pytest.approx(losses, abs=1e-9)
        for key, value in found.items():
            assert torch.allclose(value, weights[key], rtol=0, atol=1e-9), key
    names = {key for found, _ in parts for key in found}
    tied = {"lm_head.weight"} if len(names) < len(weights) else set()
    assert names == set(weights) - tied


@pytest.mark.long
def test_a_tied_embedding_stays_tied_over_many_steps(pool: Pool) -> None:
    (first, losses), (last, _) = pool.run(
        in_stages, "GPT2LMHeadModel", 30, False, "delta(int4)", world_size=2
    )
    key = "transformer.wte.weight"
    assert first[key].shape == (VOCAB, 16)
    assert torch.equal(first[key], last[key])
    assert losses[-1] < losses[0]
