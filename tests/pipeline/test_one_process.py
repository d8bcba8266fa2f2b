"""Frozen stages and learned predictions, in pipelines whose two stages are in this process."""

import contextlib
import random

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.pipeline.single_process import process_group

X = torch.arange(2 * 4 * 8.0).sin().view(2, 4, 8)
TOKENS = torch.arange(8).view(2, 4)
PREDICTED = "predicted(int4,by=token)"


@pytest.fixture(scope="module", autouse=True)
def _process_group():
    with process_group():
        yield


def pipeline_of(first, forward="delta(raw)"):
    """Return a pipeline, to be used in ``with``, of ``first`` and a linear layer."""
    torch.manual_seed(0)
    hidden = X[:1].clone().requires_grad_(any(p.requires_grad for p in first.parameters()))
    output = X[:1].clone().requires_grad_()
    stages = [
        tw.PipelineStage(first, 0, 2, input_args=X[:1], output_args=hidden),
        tw.PipelineStage(nn.Linear(8, 8), 1, 2, input_args=hidden, output_args=output),
    ]
    schedule = tw.build_schedule("Interleaved1F1B", stages, 2, nn.MSELoss())
    plan = tw.Plan(forward, "raw")
    return contextlib.closing(tw.Pipeline(schedule, stages, plan, transport=tw.MemoryTransport()))


def visit(pipeline):
    return pipeline.step(X, target=X, sample_ids=torch.arange(2))


class Frozen(nn.Module):
    """Frozen layers that count their calls. The forward pass also calls ``effect``."""

    def __init__(self, *layers, effect=lambda self: None):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), *layers).requires_grad_(False)
        self.effect, self.calls = effect, 0

    def forward(self, x):
        self.calls += 1
        self.effect(self)
        return self.layers(x)


def is_skipped_at_the_second_visit(first):
    with pipeline_of(first) as pipeline:
        visit(pipeline)
        first.calls = 0
        visit(pipeline)
    return first.calls == 0


@pytest.mark.parametrize(
    ("layer", "is_skipped"),
    [
        (nn.Dropout(0.5).eval(), True),
        (nn.Dropout(0.0), True),
        (nn.BatchNorm1d(4).eval(), True),
        (nn.InstanceNorm1d(4), True),
        (nn.Dropout(0.5), False),
        (nn.RReLU(), False),
        (nn.BatchNorm1d(4, track_running_stats=False).eval(), False),
        (nn.InstanceNorm1d(4, track_running_stats=True), False),
    ],
)
def test_a_frozen_stage_is_skipped_only_if_its_layers_are_constant(layer, is_skipped):
    assert is_skipped_at_the_second_visit(Frozen(layer)) == is_skipped


@pytest.mark.parametrize(
    ("effect", "reason"),
    [
        (lambda self: torch.rand(1), "its forward draws random numbers"),
        (lambda self: random.random(), "its forward draws random numbers"),
        (lambda self: self.layers[0].bias.add_(1), "'layers.0.bias' has been changed"),
    ],
)
def test_a_frozen_stage_whose_forward_has_an_effect_is_not_skipped(effect, reason, caplog):
    assert not is_skipped_at_the_second_visit(Frozen(effect=effect))
    assert f"stage 0 is frozen, but {reason}" in caplog.text


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda first: first.layers[0].bias.add_(1), "'layers.0.bias' has been changed"),
        (lambda first: first.register_buffer("new", torch.ones(1)), "'new' was added or removed"),
        (lambda first: first.train(), "draws random numbers in training mode"),
    ],
)
def test_changing_a_stage_whose_outputs_are_cached_is_refused(change, reason):
    first = Frozen(nn.Dropout(0.5)).eval()
    with pipeline_of(first) as pipeline:
        visit(pipeline)
        change(first)
        with pytest.raises(ValueError, match=reason):
            visit(pipeline)


def test_cached_outputs_of_a_checkpoint_are_refused_for_other_frozen_weights(tmp_path):
    first = Frozen()
    with pipeline_of(first) as pipeline:
        visit(pipeline)
        saved = pipeline.checkpoint(tmp_path)
    first.layers[0].bias.add_(1)
    with pipeline_of(first) as pipeline:
        pipeline.restore(tmp_path, saved)
        with pytest.raises(ValueError, match="its weights are not those of the checkpoint"):
            visit(pipeline)


def checkpoint_of(forward, folder):
    """Train on one batch, and return the checkpoint and the loss of an evaluation."""
    with pipeline_of(nn.LayerNorm(8), forward) as pipeline:
        for _ in range(3):
            pipeline.step(X, target=X, context={"token": TOKENS})
        loss = pipeline.eval(X, target=X, context={"token": TOKENS}).loss
        return pipeline.checkpoint(folder), loss


def test_evaluation_predicts_with_the_tables_of_a_checkpoint(tmp_path):
    saved, loss = checkpoint_of(PREDICTED, tmp_path)
    with pipeline_of(nn.LayerNorm(8), PREDICTED) as pipeline:
        assert pipeline.eval(X, target=X, context={"token": TOKENS}).loss != loss
        assert pipeline.expect({tmp_path: saved}) == []
        assert pipeline.eval(X, target=X, context={"token": TOKENS}).loss == loss


@pytest.mark.parametrize(
    ("trained", "reason"),
    [("int4", "the checkpoint holds nothing"), ("predicted(int8,by=token)", "saved for predicted")],
)
def test_a_checkpoint_without_fitting_tables_is_reported(tmp_path, trained, reason):
    saved, _ = checkpoint_of(trained, tmp_path)
    with pipeline_of(nn.LayerNorm(8), PREDICTED) as pipeline:
        (evaluating,) = pipeline.expect({tmp_path: saved})
        (resuming,) = pipeline.restore(tmp_path, saved)
    assert f"makes no predictions ({reason}" in evaluating
    assert f"learns its predictions from scratch ({reason}" in resuming


@pytest.mark.parametrize("forward", ["delta(int4)", PREDICTED])
def test_the_lines_of_a_restore_are_strings_that_torch_can_load(tmp_path, forward):
    saved, _ = checkpoint_of("int4", tmp_path)
    with pipeline_of(nn.LayerNorm(8), forward) as pipeline:
        lines = pipeline.restore(tmp_path, saved) + pipeline.expect({tmp_path: saved})
    torch.save(lines, tmp_path / "lines.pt")
    assert {type(line) for line in torch.load(tmp_path / "lines.pt")} == {str}


@pytest.mark.parametrize(
    ("forward", "references", "predictions"),
    [("int4", False, False), ("delta(int4)", True, False), (PREDICTED, False, True)],
)
def test_a_restore_tells_which_state_it_has_dropped(tmp_path, forward, references, predictions):
    saved, _ = checkpoint_of("int4", tmp_path)
    with pipeline_of(nn.LayerNorm(8), forward) as pipeline:
        restoration = pipeline.restore_links(tmp_path, saved)
    assert restoration.has_dropped_references == references
    assert restoration.has_dropped_predictions == predictions
