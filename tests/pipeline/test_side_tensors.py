"""The tensors beside an activation in ``tw.Pipeline``, and the state of a plugin's scheme."""

import contextlib
import dataclasses

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.pipeline.single_process import process_group

TOKENS = torch.arange(4 * 16).view(4, 16)


@pytest.fixture(scope="module", autouse=True)
def _process_group():
    with process_group():
        yield


class First(nn.Module):
    def __init__(self, arrange):
        super().__init__()
        self.embed = nn.Embedding(64, 32)
        self.bias = nn.Embedding(64, 16)
        self.arrange = arrange

    def forward(self, tokens):
        self.sent = self.arrange(self, tokens, self.embed(tokens))
        return self.sent


class Last(nn.Linear):
    def forward(self, *inputs):
        self.received = inputs
        return super().forward(sum(x.tanh().mean() * torch.ones(len(x), 16, 1) for x in inputs))


def build(arrange, plan, is_frozen=False):
    torch.manual_seed(0)
    first = First(arrange).requires_grad_(not is_frozen)
    last = Last(1, 64)
    between = first(TOKENS[:2])
    stages = [
        tw.PipelineStage(first, 0, 2, "cpu", TOKENS[:2], between),
        tw.PipelineStage(last, 1, 2, "cpu", between, last(*between)),
    ]
    schedule = tw.build_schedule("LoopedBFS", stages, 2, tw.TokenLoss())
    pipeline = tw.Pipeline(schedule, stages, plan, transport=tw.MemoryTransport())
    return contextlib.closing(pipeline), first, last


def take_step(pipeline):
    pipeline.step(TOKENS, target=TOKENS, sample_ids=torch.arange(4))


def add_bias(module, tokens, hidden):
    return hidden, module.bias(tokens) + torch.full((16, 16), -1e4).triu(1)


@pytest.mark.parametrize("forward", ["int4", "delta(int4)", "predicted(int4,by=mean)"])
def test_a_bias_with_a_mask_arrives_unchanged_and_learns(forward):
    closing, first, last = build(add_bias, tw.Plan(forward, "tokenwise:4"))
    with closing as pipeline:
        for run in (take_step, lambda _: pipeline.eval(TOKENS, target=TOKENS), take_step):
            run(pipeline)
            assert list(map(torch.equal, last.received, first.sent)) == [False, True]
    assert first.bias.weight.grad.any()


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("width", [(), (32,)])
def test_positions_and_targets_before_the_activation_arrive_unchanged(width, is_frozen):
    side = 1000 * torch.rand(2, 16, *width)
    closing, first, last = build(lambda _, __, hidden: (side, hidden), tw.Plan(), is_frozen)
    with closing as pipeline:
        take_step(pipeline)
    assert list(map(torch.equal, last.received, first.sent)) == [True, is_frozen]


def test_a_frozen_activation_is_compressed_before_a_larger_mask():
    mask = torch.full((2, 4, 16, 16), -1e4).triu(1)
    closing, first, last = build(lambda _, __, hidden: (hidden, mask), tw.Plan(), is_frozen=True)
    with closing as pipeline:
        take_step(pipeline)
    assert list(map(torch.equal, last.received, first.sent)) == [False, True]


class Counting:
    """An end that adds to each message the number of those before it."""

    def __init__(self):
        self.count = torch.tensor(0)

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"].clone()


class CountingSender(Counting, tw.Sender):
    def encode(self, x, microbatch, visit, out=None):
        self.count = self.count + 1
        return tw.scheme("raw").sender().encode(x + self.count, microbatch, visit, out)


class CountingReceiver(Counting, tw.Receiver):
    def decode(self, sections, microbatch, visit):
        self.count = self.count + 1
        return tw.scheme("raw").receiver().decode(sections, microbatch, visit) + self.count


@dataclasses.dataclass(frozen=True)
class Counted(tw.Scheme):
    sender = CountingSender
    receiver = CountingReceiver

    def stateless(self):
        return tw.scheme("raw")

    def row_nbytes(self, n, dtype):
        return 4 * n


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_plugins_state_is_restored_at_both_ends_or_at_neither(is_lost, tmp_path, registry):
    tw.register_scheme("counted")(Counted)
    arguments = lambda _, __, hidden: (hidden,), tw.Plan("counted", "raw")
    with build(*arguments)[0] as pipeline:
        take_step(pipeline)
        saved = pipeline.checkpoint(tmp_path)
    if is_lost:
        next(tmp_path.glob("*sender*")).unlink()
    closing, first, last = build(*arguments)
    with closing as pipeline:
        lines = pipeline.restore(tmp_path, saved)
        take_step(pipeline)
    messages = 2 if is_lost else 4
    assert torch.allclose(last.received[0], first.sent[0] + 2 * messages, atol=1e-5)
    assert ["without its scheme's state" in line for line in lines] == [True] * is_lost
