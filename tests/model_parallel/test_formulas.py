"""The arithmetic of sharded layers and tables, with ranks that are threads."""

import math

import pytest
import torch

import thinwire as tw
from tests.codecs.common import normal
from thinwire.app.tools.check.ranks import together
from thinwire.model_parallel import adaption
from thinwire.model_parallel.tensor import TensorGroup


@pytest.mark.parametrize(
    ("decay", "factor"),
    [
        ("step", 1.8),
        ("linear", 2 - 2 / 7),
        ("log", 2 - math.log(1 + 2 / 7 * (math.e - 1))),
        ("constant", 2.0),
    ],
)
def test_resumed_tables_have_the_bound_of_two_sevenths_of_the_decay(decay, factor):
    def tables():
        alone = tw.Collective(transport=tw.MemoryTransport(1))
        return tw.ShardedEmbedding([5], 3, alone, "bound:0.03", decay_steps=7, decay=decay)

    stopped, resumed = tables(), tables()
    for is_training in (True, False, True):  # Evaluation does not count.
        stopped.train(is_training)(torch.tensor([[1], [4]]))
    resumed.load_state_dict(stopped.state_dict())
    assert resumed.bounds == pytest.approx({0: 0.03 * factor})


def test_the_bound_is_as_given_from_the_last_step_of_the_decay_on():
    alone = tw.Collective(transport=tw.MemoryTransport(1))
    tables = tw.ShardedEmbedding([5], 3, alone, "bound:0.03", decay_steps=3, decay="constant")
    bounds = []
    for _ in range(4):
        tables(torch.tensor([[1], [4]]))
        bounds.append(tables.bounds[0])
    assert bounds == pytest.approx([0.06, 0.06, 0.03, 0.03])


def test_homogenisation_is_the_share_of_distinct_rows_that_rounding_merges():
    rows = torch.tensor([[0.0], [0.0], [0.1], [0.9], [1.1], [2.0], [3.0], [3.0], [4.2]])
    merged = adaption.homogenisation(rows, tw.codec("bound:0.5,absolute"))
    assert merged == pytest.approx(2 / 7)


@pytest.mark.parametrize(
    ("merged", "levels"),
    [
        (0.0049, [0, 0, 0]),
        (0.0051, [0, 1, 1]),
        (0.0099, [0, 1, 1]),
        (0.0101, [1, 1, 1]),
        (0.099, [1, 1, 1]),
        (0.101, [1, 1, 2]),
        (0.199, [1, 1, 2]),
        (0.201, [2, 2, 2]),
    ],
)
def test_a_bound_tightens_at_a_threshold_and_loosens_at_half_of_it(merged, levels):
    assert [adaption.next_level(level, merged) for level in range(3)] == levels


@pytest.mark.parametrize(("average", "divisor"), [(True, 3), (False, 1)])
def test_the_gradient_of_a_table_is_the_mean_or_the_sum_over_ranks(average, divisor):
    ids = [torch.tensor([0, 4, 4]), torch.tensor([4]), torch.tensor([2, 0])]
    outer = [normal(len(ids[rank]), 3, seed=rank) for rank in range(3)]

    def step(rank, transport):
        group = tw.Collective(transport=transport)
        tables = tw.ShardedEmbedding({"item": 5}, 3, group, "raw", average=average)
        tables({"item": ids[rank]})["item"].backward(outer[rank])
        return [weight.grad for weight in tables.weights.values()]

    expected = torch.zeros(5, 3).index_add(0, torch.cat(ids), torch.cat(outer)) / divisor
    torch.testing.assert_close(together(step, ranks=3), [[expected], [], []])


def test_seven_features_on_three_ranks_give_the_output_and_gradient_of_whole_layers():
    x = normal(2, 5, 4).requires_grad_()
    up, down, bias = normal(7, 4, seed=1), normal(4, 7, seed=2), normal(4, seed=3)
    expected = (x @ up.T).tanh() @ down.T + bias
    (gradient,) = torch.autograd.grad(expected.square().sum(), x)

    def step(rank, transport):
        group = TensorGroup(tw.Collective(transport=transport), tw.codec("raw"), tw.codec("raw"))
        hidden = group.gather(group.by_columns(x, up.chunk(3)[rank], None)).tanh()
        y = group.by_rows(group.split(hidden), down.chunk(3, dim=1)[rank], bias)
        return y, torch.autograd.grad(y.square().sum(), x)[0]

    found = together(step, ranks=3)
    torch.testing.assert_close(found, [(expected, gradient)] * 3, rtol=1e-4, atol=1e-4)


def test_three_ranks_add_bfloat16_in_float32():
    def total(rank, transport):
        x = torch.full((5, 2), [256.0, 1.0, 1.0][rank], dtype=torch.bfloat16)
        return tw.Collective(transport=transport).all_reduce(x, tw.codec("raw"), "sums")

    expected = torch.full((5, 2), 258.0, dtype=torch.bfloat16)  # In bfloat16, 256 + 1 is 256.
    assert all(found.equal(expected) for found in together(total, ranks=3))
