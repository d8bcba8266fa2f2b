"""The tensor-parallel shards of a stage, as two ranks in threads, beside the whole layers."""

import copy

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.app.one_process import on_ranks
from tests.app.train_line import read_arguments
from thinwire.app.planning.resolve import consistency
from thinwire.app.runs.checkpoint.weights import Entry
from thinwire.app.tasks.base import ShardedLayer
from thinwire.app.train.slices import TensorParallelShards


@pytest.fixture
def whole():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))


def on_shards(whole, work, fused=1):
    """Return the result of ``work(rank, slices, model)`` on two shards of ``whole``."""
    config = consistency.complete_config(read_arguments(["--forward=raw", "--backward=raw"]))
    transport = tw.MemoryTransport(2)
    endpoints = [transport.endpoint(rank) for rank in range(2)]

    def on_shard(rank):
        model = copy.deepcopy(whole)
        layers = [ShardedLayer(model[0], 0, fused), ShardedLayer(model[2], 1, fused)]
        return work(rank, TensorParallelShards(config, layers, endpoints[rank]), model)

    return on_ranks(on_shard, 2)


def test_shards_compute_the_output_of_the_whole_layers(whole):
    x = torch.randn(3, 4)
    for output in on_shards(whole, lambda rank, slices, model: model(x)):
        torch.testing.assert_close(output, whole(x))


def test_each_of_two_fused_matrices_is_sharded_by_itself(whole):
    first, second = on_shards(whole, lambda rank, slices, model: model[0].weight, fused=2)
    assert torch.equal(first, whole[0].weight[[0, 1, 4, 5]])
    assert torch.equal(second, whole[0].weight[[2, 3, 6, 7]])


def entries_of(model):
    """Return weights with the state of an optimizer: a moment of their shape, and a count."""
    return {
        name: Entry(x, {"moment": 2 * x, "step": torch.tensor(5.0)})
        for name, x in model.state_dict().items()
    }


def assert_equal_entries(found, expected):
    for name, entry in expected.items():
        torch.testing.assert_close(vars(found[name]), vars(entry), rtol=0, atol=0)


def test_a_checkpoint_of_shards_has_whole_weights_and_moments(whole):
    def save(rank, slices, model):
        return slices.gather_entries(entries_of(model), dict(model.named_parameters()))

    for saved in on_shards(whole, save, fused=2):
        assert_equal_entries(saved, entries_of(whole))


def test_a_shard_resumes_with_its_own_part_of_weights_and_moments(whole):
    def load(rank, slices, model):
        return slices.shard_entries(entries_of(whole), dict(model.named_parameters())), entries_of(
            model
        )

    for loaded, expected in on_shards(whole, load, fused=2):
        assert_equal_entries(loaded, expected)


def test_shards_agree_on_the_squared_norm_of_sharded_gradients_and_on_a_stop(whole):
    def agree(rank, slices, model):
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, 2.0)
        return slices.agree(stop=rank == 1)

    sharded_values = 32 + 8 + 32  # The last bias is not sharded.
    assert on_shards(whole, agree) == [(4.0 * sharded_values, True)] * 2


def test_aligning_overwrites_only_the_tensors_that_are_not_sharded(whole):
    def align(rank, slices, model):
        for parameter in model.parameters():
            nn.init.constant_(parameter, rank)
        slices.broadcast_unsharded(dict(model.named_parameters()))
        return {name: x.mean().item() for name, x in model.named_parameters()}

    assert on_shards(whole, align)[1] == {"0.weight": 1, "0.bias": 1, "2.weight": 1, "2.bias": 0}
