"""The losses of a pipeline and their gradients equal those of plain torch."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import thinwire as tw
from tests.codecs.common import normal
from thinwire.app.tools.check.ranks import together
from thinwire.pipeline import chunked_head
from thinwire.pipeline.control import Control
from thinwire.pipeline.link.boundary import MicroBatch, StepPlan
from thinwire.pipeline.router_loss import RouterLoss, Routers

IGNORED = 3  # also a valid class
TARGET = torch.tensor([[1, 3, 0, 6, 2], [3, 3, 3, 3, 5], [4, 0, 3, 6, 6]])


def linear(inputs, outputs, seed):
    layer = nn.Linear(inputs, outputs)
    layer.weight = nn.Parameter(normal(outputs, inputs, seed=seed))
    layer.bias = nn.Parameter(normal(outputs, seed=seed + 50))
    return layer


def test_token_losses_of_uneven_micro_batches_add_up_to_the_mean_in_float32():
    logits, loss_fn = normal(3, 5, 7).bfloat16(), tw.TokenLoss(ignore_index=IGNORED)
    loss_fn.count = loss_fn.tokens(TARGET)
    found = loss_fn(logits[:2], TARGET[:2]) + loss_fn(logits[2:], TARGET[2:])
    expected = cross_entropy(logits.float().view(15, 7), TARGET.view(15), ignore_index=IGNORED)
    torch.testing.assert_close(found, expected)


def test_a_batch_without_valid_tokens_has_a_loss_of_zero():
    target, loss_fn = torch.full((2, 5), IGNORED), tw.TokenLoss(ignore_index=IGNORED)
    loss_fn.count = loss_fn.tokens(target)
    assert float(loss_fn(normal(2, 5, 7), target)) == 0


def test_correct_predictions_add_up_over_micro_batches_in_evaluation_only():
    logits, loss_fn = torch.eye(4)[[2, 0, 1, 3, 1]], tw.ClassLoss()
    labels = torch.tensor([2, 1, 1, -100, 1])
    loss_fn(logits, labels)
    with torch.no_grad():
        loss_fn(logits[:3], labels[:3])
        loss_fn(logits[3:], labels[3:])
    assert loss_fn.counts == [3]


@pytest.mark.parametrize(("scale", "cap"), [(0.3, None), (1.7, 2.3), (90.0, None)])
def test_a_chunked_head_has_the_loss_and_gradients_of_whole_logits(scale, cap, monkeypatch):
    monkeypatch.setattr(chunked_head, "LOGITS_A_CHUNK", 4 * 7)  # chunks of 4, 4 and 1 positions
    layer = linear(6, 7, seed=1).double()
    hidden = 3 * normal(3, 5, 6).double().requires_grad_()
    logits = scale * layer(hidden)
    if cap is not None:
        logits = cap * torch.tanh(logits / cap)
    expected = cross_entropy(logits.view(15, 7), TARGET.view(15), ignore_index=IGNORED)

    loss_fn = tw.TokenLoss(ignore_index=IGNORED)
    loss_fn.count = 9
    loss_fn.head = chunked_head.ChunkedHead(layer, 7, scale, cap)
    found = loss_fn(hidden, TARGET)

    inputs = [hidden, layer.weight, layer.bias]
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(
        torch.autograd.grad(found, inputs), torch.autograd.grad(expected, inputs)
    )


EXPERTS, TOP_K, COEFFICIENT, SCALE = 5, 2, 0.3, 0.7
#: The lengths of the rows of three micro-batches; the second has no padding.
LENGTHS = [(7, 3), None, (1, 6)]


class Routed(nn.Module):
    """A stage that has some routers, and passes its input on."""

    def __init__(self, seeds):
        super().__init__()
        self.gates = nn.ModuleList(linear(4, EXPERTS, seed) for seed in seeds)
        self.routers = Routers(COEFFICIENT, EXPERTS, TOP_K, [(gate, 0) for gate in self.gates])

    def forward(self, x):
        for gate in self.gates:
            gate(x)
        return x


def balancing_loss(gates, x, lengths):
    """Return the loss of the Switch Transformer over the valid tokens of all routers."""
    tokens = torch.cat([row[:n] for row, n in zip(x, lengths or (7, 7), strict=True)])
    probabilities = torch.cat([gate(tokens) for gate in gates]).softmax(-1)
    chosen = probabilities.topk(TOP_K).indices
    shares = chosen.flatten().bincount(minlength=EXPERTS) / len(probabilities)
    return EXPERTS * (shares * probabilities.mean(0)).sum()


def test_the_router_loss_of_two_ranks_is_that_of_all_routers_over_the_valid_tokens():
    modules = [Routed(seeds=[1, 2]), Routed(seeds=[3])]
    inputs = [normal(2, 7, 4, seed=10 + k) for k in range(3)]
    plan = StepPlan(0, True, tuple(MicroBatch(2, lengths=lengths) for lengths in LENGTHS))
    gates = copy.deepcopy(nn.ModuleList([*modules[0].gates, *modules[1].gates]))
    total = sum(balancing_loss(gates, x, n) for x, n in zip(inputs, LENGTHS, strict=True))
    (SCALE * COEFFICIENT * total).backward()

    def step(rank, transport):
        stage = SimpleNamespace(
            submod=modules[rank], num_stages=2, stage_index_to_group_rank={0: 0, 1: 1}
        )
        router_loss = RouterLoss([stage], Control(transport, rank, [0, 1]), microbatches=3)
        router_loss.begin_step(plan, SCALE)
        outputs = []
        for microbatch, x in enumerate(inputs):
            with router_loss.forward(rank, microbatch):
                outputs.append(stage.submod(x))
        for microbatch, output in enumerate(outputs):
            router_loss.before_backward(rank, microbatch, output.device)
            output.sum().backward()
        return router_loss.end_step()

    assert together(step, ranks=2) == pytest.approx([total.item() / 3] * 2, rel=1e-5)
    found = [p.grad for module in modules for p in module.parameters()]
    torch.testing.assert_close(found, [p.grad for p in gates.parameters()])
