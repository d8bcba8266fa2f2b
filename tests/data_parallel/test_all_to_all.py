"""``tw.all_to_all`` and other collectives, with ranks that are threads."""

import pytest
import torch

import thinwire as tw
from thinwire.app.tools.check.ranks import DEADLINE, together
from thinwire.data_parallel.exchanges import Peers
from thinwire.data_parallel.exchanges.scatter import gather


def in_collective(work, ranks):
    def run(rank, transport):
        return work(rank, tw.Collective(transport=transport, deadline=DEADLINE))

    return together(run, ranks)


def test_each_rank_receives_its_part_from_each_rank():
    def work(rank, group):
        parts = [torch.full((rank, 2), 10.0 * rank + target) for target in range(3)]
        return [part.tolist() for part in tw.all_to_all(parts, [0, (1, 2), 2], group, "raw")]

    for rank, received in enumerate(in_collective(work, 3)):
        assert received == [[], [[10 + rank] * 2], [[20 + rank] * 2] * 2]


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [(None, [[0, 1, 10, 11], [2, 3, 12, 13]]), ([1, 3], [[0, 10], [1, 2, 3, 11, 12, 13]])],
)
def test_a_single_tensor_is_split_by_rows_and_arrives_concatenated(sizes, expected):
    def work(rank, group):
        return tw.all_to_all(torch.arange(4.0) + 10 * rank, sizes, group, "raw").tolist()

    assert in_collective(work, 2) == expected


def test_gradients_return_to_the_sender_even_from_a_rank_that_needs_none():
    def work(rank, group):
        x = torch.ones(2, requires_grad=rank == 0)
        received = tw.all_to_all(x, group=group, forward="raw")
        received.backward(torch.tensor([1.0, 2.0]) + 10 * rank)
        return x.grad

    first, second = in_collective(work, 2)
    assert first.tolist() == [1, 11]
    assert second is None


def test_values_and_gradients_have_their_own_codecs():
    x = torch.full((4,), 1 / 3, requires_grad=True)
    group = tw.Collective(transport=tw.MemoryTransport(1))
    received = tw.all_to_all(x, group=group, forward="bf16", backward="fp16")
    received.backward(x.detach())
    assert torch.equal(received, x.bfloat16().float())
    assert torch.equal(x.grad, x.half().float())


@pytest.mark.parametrize(
    ("tensors", "sizes", "message"),
    [
        (torch.zeros(4), [4], "give one for each of 2 ranks"),
        (torch.zeros(4), 2, "give one for each of 2 ranks"),
        (torch.zeros(4), [1, 1], "has no parts of"),
        ([torch.zeros(4)], None, "2 ranks need a tensor each"),
        ([torch.zeros(4), None], None, "2 ranks need a tensor each"),
    ],
)
def test_the_mistake_of_one_rank_is_raised_on_all(tensors, sizes, message):
    def work(rank, group):
        arguments = (tensors, sizes) if rank == 1 else (torch.zeros(4), None)
        with pytest.raises(ValueError, match=f"rank 1: all_to_all: .*{message}"):
            tw.all_to_all(*arguments, group)

    in_collective(work, 2)


@pytest.mark.parametrize("size", [2, (3, 1)])
def test_a_part_of_an_unexpected_size_is_refused(size):
    group = tw.Collective(transport=tw.MemoryTransport(1))
    with pytest.raises(ValueError, match=r"from rank 0, which sent \(3, 2\)"):
        tw.all_to_all([torch.zeros(3, 2)], [size], group)


@pytest.mark.parametrize("ranks", [2, 3])
def test_all_reduce_gives_every_rank_the_sum(ranks):
    values = torch.arange(ranks * 24.0).view(ranks, 2, 4, 3)

    def work(rank, group):
        return group.all_reduce(values[rank], tw.codec("raw"), "sums")

    for total in in_collective(work, ranks):
        assert torch.equal(total, values.sum(0))


def test_gathered_shards_are_in_rank_order_and_rounded_alike_on_all_ranks():
    shards = torch.arange(12.0).view(3, 4) / 7

    def work(rank, transport):
        peers = Peers(transport, deadline=DEADLINE)
        return gather(peers, 0, tw.codec("bf16"), shards[rank], seed=0)

    for gathered in together(work, 3):
        assert torch.equal(gathered, shards.flatten().bfloat16().float())
