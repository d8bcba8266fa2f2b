"""The adapter of ``examples/deepspeed_pipeline.py`` compresses DeepSpeed's pipeline engine.

The suite ``deepspeed`` runs this file, with the newest release of DeepSpeed.
"""

from __future__ import annotations

import dataclasses
import re
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

from tests.forks import as_ranks, script

pytest.importorskip("deepspeed")

from deepspeed.pipe import LayerSpec

from examples import deepspeed_pipeline as example

#: A middle stage forwards the samples' ids, and has neighbours on both sides.
STAGES = 3
EPOCHS = 3
CAUSAL_MASK = torch.ones(example.LENGTH, example.LENGTH, dtype=torch.bool).triu(1)


class MaskedEmbedding(example.Embedding):
    def forward(self, inputs):
        tokens, mask = inputs
        return super().forward(tokens), mask


class MaskedBlock(example.Block):
    def forward(self, inputs):
        hidden, mask = inputs
        # DeepSpeed sends the mask in float16, so a link could mistake it for an activation.
        assert torch.equal(mask, CAUSAL_MASK)
        return self.layer(hidden, mask), mask


class Head(nn.Sequential):
    def __init__(self):
        super().__init__(nn.LayerNorm(example.WIDTH), nn.Linear(example.WIDTH, example.VOCABULARY))

    def forward(self, inputs):
        hidden, _ = inputs
        return super().forward(hidden)


@dataclasses.dataclass
class StageResult:
    """The results of one stage. Each list has an entry for each epoch."""

    weights: torch.Tensor | None = None
    losses: list[float] = dataclasses.field(default_factory=list)
    evaluation_losses: list[float] = dataclasses.field(default_factory=list)
    reports: list[dict[str, int]] = dataclasses.field(default_factory=list)


def add_mask(batch):
    tokens, targets = batch
    return (tokens, CAUSAL_MASK), targets


def train_stage(options: dict[str, str] | None) -> None:
    """Train and evaluate one stage, and save its result. Without options, thinwire is not used."""
    example.start_deepspeed()
    layers = [
        LayerSpec(MaskedEmbedding),
        *(LayerSpec(MaskedBlock) for _ in range(STAGES)),
        LayerSpec(Head),
    ]
    engine = example.build_engine(layers, STAGES)
    engine.set_batch_fn(add_mask)
    engine.set_has_attention_mask(True)
    links = None if options is None else example.compress_deepspeed(engine, **options)
    text = example.generate_text()
    result = StageResult()
    for epoch in range(EPOCHS):
        result.losses.append(example.train_epoch(engine, text, epoch))
        batches = ((rows[:, :-1], rows[:, 1:]) for rows in text.split(example.MICRO_BATCH_SIZE))
        result.evaluation_losses.append(engine.eval_batch(batches).item())
        if links is not None:
            result.reports.append(links.report())
    result.weights = nn.utils.parameters_to_vector(engine.module.parameters()).detach()
    torch.save(result, f"stage-{engine.stage_id}.pt")
    if links is not None:
        links.close()
    dist.destroy_process_group()


def train(folder: Path, options: dict[str, str] | None) -> list[StageResult]:
    as_ranks(partial(train_stage, options), STAGES, folder)
    return [torch.load(folder / f"stage-{k}.pt", weights_only=False) for k in range(STAGES)]


@pytest.fixture(scope="module")
def uncompressed(tmp_path_factory) -> list[StageResult]:
    return train(tmp_path_factory.mktemp("uncompressed"), None)


@pytest.fixture(scope="module")
def compressed(tmp_path_factory) -> list[StageResult]:
    return train(tmp_path_factory.mktemp("compressed"), {})


def test_raw_links_give_the_weights_and_losses_of_deepspeed_to_the_bit(tmp_path, uncompressed):
    stages = train(tmp_path, {"forward": "raw", "backward": "raw"})
    for stage, expected in zip(stages, uncompressed, strict=True):
        assert torch.equal(stage.weights, expected.weights)
        assert stage.losses == expected.losses
        assert stage.evaluation_losses == expected.evaluation_losses


def test_each_stage_sends_under_a_quarter_of_the_bytes(compressed):
    for stage in compressed:
        report = stage.reports[-1]
        assert 0 < report["sent_bytes"] < report["uncompressed_bytes"] / 4


def test_each_sample_is_revisited_from_the_second_epoch_on(compressed):
    # The last stage sends no activations.
    for stage in compressed[:-1]:
        revisits = [report["revisits"] for report in stage.reports]
        assert revisits == [epoch * example.SAMPLES for epoch in range(EPOCHS)]


def test_compressed_training_ends_near_the_uncompressed_loss(compressed, uncompressed):
    result = compressed[-1]
    expected = uncompressed[-1]
    # The comparison would mean nothing if the model did not learn.
    assert expected.losses[-1] < 0.75 * expected.losses[0]
    assert result.losses[-1] == pytest.approx(expected.losses[-1], rel=0.01)
    assert result.evaluation_losses[-1] == pytest.approx(expected.evaluation_losses[-1], rel=0.01)


def test_the_example_learns_from_under_a_quarter_of_the_bytes(tmp_path):
    lines = as_ranks(script(example.__file__, "--epochs", "2"), 2, tmp_path).splitlines()
    first, second = (float(line.split()[-1]) for line in lines if line.startswith("epoch "))
    assert second < first
    percent = re.fullmatch(r"the stages have sent (.+)% of the uncompressed bytes", lines[-1])
    assert float(percent[1]) < 25
