"""Objectives with extras, chunked log-probabilities and metrics, against torch's own operations."""

import contextlib
import copy

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.pipeline.test_uneven import LENGTHS, SHAPES, TARGET, TOKENS, layers
from thinwire.app.train.report.metric_names import read_scores
from thinwire.app.train.report.scores import format_scores
from thinwire.pipeline import chunked_head
from thinwire.pipeline.chunked_head import ChunkedHead
from thinwire.pipeline.link.boundary import TensorLayout
from thinwire.pipeline.single_process import process_group

WEIGHTS = torch.tensor([0.5, -1.0, 2.0, 1.0, 0.0, 3.0])


class Weighted(tw.Objective):
    def tokens(self, target):
        return len(target)

    def sum_loss(self, output, target, extras):
        log_probs = self.log_probs(output, target).sum(1)
        return -(extras["weight"] * log_probs).sum(), {"a/b": (log_probs.sum(), len(target))}


class Renamed(tw.TokenLoss):
    pass


class ReadsLogits(tw.TokenLoss):
    def __call__(self, output, target):
        assert output.shape[-1] == 11
        return super().__call__(output, target)


class Last(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 11)
        self.chunked_head = ChunkedHead(self.layer, 11)
        self.modes = set()

    def forward(self, x, hidden=False):
        self.modes.add(hidden)
        return x.clone() if hidden else self.layer(x)


@contextlib.contextmanager
def pipeline_of(modules, loss):
    ends = [TOKENS[:2], *(torch.empty(2, 12, width, requires_grad=True) for width in (8, 11))]
    with process_group():
        stages = [
            tw.PipelineStage(module, k, 2, input_args=ends[k], output_args=ends[k + 1])
            for k, module in enumerate(modules)
        ]
        schedule = tw.build_schedule("LoopedBFS", stages, 3, loss)
        pipeline = tw.Pipeline(
            schedule, stages, tw.Plan("raw", "raw"), transport=tw.MemoryTransport()
        )
        with contextlib.closing(pipeline):
            yield pipeline


def log_probs_of(logits):
    return -nn.functional.cross_entropy(logits.transpose(1, 2), TARGET, reduction="none")


@pytest.mark.parametrize("shapes", [None, SHAPES])
@pytest.mark.parametrize("is_chunked", [False, True])
def test_an_objective_gets_its_rows_of_the_extras_and_reports_metrics(shapes, is_chunked):
    modules = [layers(2)[0], Last() if is_chunked else nn.Linear(8, 11)]
    whole = copy.deepcopy(nn.Sequential(*modules))
    log_probs = log_probs_of(whole(TOKENS)).sum(1)
    loss = -(WEIGHTS * log_probs).mean()
    loss.backward()
    given = {"target": TARGET, "lengths": LENGTHS, "microbatch_shapes": shapes}
    with pipeline_of(modules, Weighted()) as pipeline:
        trained = pipeline.step(TOKENS, **given, extras={"weight": WEIGHTS})
        evaluated = pipeline.eval(TOKENS, **given, extras={"weight": WEIGHTS})
    for result in (trained, evaluated):
        assert (result.loss, result.tokens) == pytest.approx((loss.item(), 6))
        assert result.metrics == pytest.approx({"a/b": log_probs.mean().item()})
    for ours, theirs in zip(nn.ModuleList(modules).parameters(), whole.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad)


def test_extras_of_other_rows_are_refused():
    with (
        pipeline_of(layers(2), Weighted()) as pipeline,
        pytest.raises(ValueError, match="must be a tensor with 6 rows"),
    ):
        pipeline.step(TOKENS, target=TARGET, extras={"weight": WEIGHTS[:5]})


@pytest.mark.parametrize(("loss", "is_chunked"), [(Renamed, True), (ReadsLogits, False)])
def test_a_subclass_keeps_the_chunked_head_or_is_told(loss, is_chunked, caplog):
    last = Last()
    with pipeline_of([layers(2)[0], last], loss()) as pipeline:
        pipeline.step(TOKENS, target=TARGET)
    assert last.modes == {is_chunked}
    assert ("whole logits" in caplog.text) != is_chunked


@pytest.mark.parametrize("is_trained", [False, True])
def test_scores_in_chunks_are_those_of_the_whole_logits(is_trained, monkeypatch, device):
    monkeypatch.setattr(chunked_head, "LOGITS_A_CHUNK", 5 * 11)
    torch.manual_seed(0)
    layer = nn.Linear(8, 11).requires_grad_(is_trained)
    hidden = torch.randn(6, 12, 8, requires_grad=True)
    weights = torch.randn(6, 12)
    logits = 3 * torch.tanh(2 * layer(hidden) / 3)
    log_probs = log_probs_of(logits)
    leaves = [x for x in (hidden, *layer.parameters()) if x.requires_grad]
    expected = torch.autograd.grad((weights * log_probs).sum(), leaves)
    entropy = torch.distributions.Categorical(logits=logits).entropy()
    statistics = [entropy, logits.mean(2), (logits.argmax(2) == TARGET).float()]

    layer = copy.deepcopy(layer).to(device)
    hidden = hidden.detach().to(device).requires_grad_()
    scores = ChunkedHead(layer, 11, 2.0, 3.0).score(hidden, TARGET.to(device), -100, True)
    (weights.to(device) * scores.log_probs).sum().backward()

    torch.testing.assert_close(scores.log_probs.cpu(), log_probs)
    for ours, theirs in zip(scores.statistics, statistics, strict=True):
        torch.testing.assert_close(ours.cpu(), theirs * (TARGET >= 0))
    for ours, theirs in zip((hidden, *layer.parameters()), expected, strict=False):
        torch.testing.assert_close(ours.grad.cpu(), theirs)


def test_reports_find_and_print_metrics_of_any_name():
    summary = {"val_loss": 1.0, "val_a/b": 0.25, "val_my_accuracy": 0.5, "val_a/b_codec": 0.75}
    assert format_scores(read_scores(summary, "val")) == "1.0000 (a/b 0.25, my_accuracy 50.00 %)"
    assert read_scores(summary, "val", "_codec") == {"a/b": 0.75}


class Doubled(nn.Module):
    """Hands its values on twice, the second time in a scheme that depends on the link's."""

    def __init__(self, is_first):
        super().__init__()
        self.layer = nn.Embedding(11, 8) if is_first else nn.Linear(8, 11)
        both = [TensorLayout(0, True), TensorLayout(0, True, self.choose_scheme)]
        self.layouts = (None, both) if is_first else (both, None)

    @staticmethod
    def choose_scheme(link_scheme):
        return tw.scheme("bf16" if link_scheme == tw.scheme("raw") else "fp16")

    def forward(self, x, second=None):
        self.received = x, second
        y = self.layer(x)
        return (y, y.detach().clone()) if second is None else y


def test_a_tensor_may_have_a_scheme_of_its_own_that_follows_its_link():
    first, last = Doubled(True), Doubled(False)
    hidden = torch.empty(6, 12, 8, requires_grad=True), torch.empty(6, 12, 8)
    ends = [TOKENS, hidden, torch.empty(6, 12, 11, requires_grad=True)]
    sent = first.layer(TOKENS).detach()
    with process_group():
        stages = [
            tw.PipelineStage(module, k, 2, input_args=ends[k], output_args=ends[k + 1])
            for k, module in enumerate([first, last])
        ]
        schedule = tw.build_schedule("LoopedBFS", stages, 1, tw.TokenLoss())
        plan = tw.Plan("raw", "raw")
        pipeline = tw.Pipeline(schedule, stages, plan, transport=tw.MemoryTransport())
        for run in (pipeline.step, pipeline.eval):
            run(TOKENS, target=TARGET)
            assert torch.equal(last.received[0], sent)
            assert torch.equal(last.received[1], sent.bfloat16().float())
        pipeline.eval(TOKENS, target=TARGET, codec=False)
        assert torch.equal(last.received[1], sent)
        pipeline.recode(tw.Plan("int8", "raw"))
        pipeline.step(TOKENS, target=TARGET)
        assert torch.equal(last.received[1], sent.half().float())
        pipeline.close()
