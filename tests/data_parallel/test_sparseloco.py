"""SparseLoCo: few values, averaged over those who send them, and a residual that decays."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from tests.app.train_line import read_arguments
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.tools.check.ranks import together
from thinwire.app.train.report.overview import few_rounds_warning
from thinwire.codecs import codec
from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers, exchange
from thinwire.network import Transport
from thinwire.utils.errors import SpecError

SHAPE = 8, 16  # of which an eighth is sent


def averages(steps: list[list[Tensor]], bias: Tensor) -> list[tuple[Tensor, Tensor]]:
    """What comes of a matrix in each step, by rank in ``steps``, and of a vector."""

    def work(rank: int, transport: Transport) -> list[tuple[Tensor, Tensor]]:
        named = [("matrix", torch.zeros(SHAPE)), ("vector", torch.zeros(bias.shape))]
        peers = Peers(transport, deadline=20)
        averager, means = Averager(named, peers, exchange("sparseloco:0.125/bf16,decay=0.95")), []
        for of_ranks in steps:
            tensors = of_ranks[rank].view(-1), bias * rank
            averaged = averager.average(lambda n: tensors[n])  # noqa: B023
            averager.settle(averaged.finite)
            matrix, vector = averaged.means
            assert matrix is not None
            assert vector is not None
            means.append((matrix.view(SHAPE), vector))
        return means

    return together(work, ranks=2)[0]


def rows(*values: float) -> Tensor:
    """A matrix whose rows have these values."""
    return torch.tensor(values)[:, None].expand(SHAPE).contiguous()


def test_a_value_that_one_replica_sends_moves_by_its_size() -> None:
    first, second = rows(4, 1, 0, 0, 0, 0, 0, 0), rows(0, 0, 0, 8, 0, 0, 0, 0)
    [(matrix, vector)] = averages([[first, second]], torch.tensor([2.0, -2.0, 2.0]))
    assert torch.equal(matrix, rows(4, 0, 0, 8, 0, 0, 0, 0))
    assert vector.sign().tolist() == [1, -1, 1]  # none is left out


def test_what_both_send_is_averaged_and_what_neither_sends_decays() -> None:
    learned = rows(4, 1, 0, 0, 0, 0, 0, 0)
    nothing = torch.zeros(SHAPE)
    means = averages([[learned, 2 * learned], [nothing, nothing]], torch.zeros(2))
    assert torch.equal(means[0][0], rows(6, 0, 0, 0, 0, 0, 0, 0))
    assert torch.allclose(means[1][0], rows(0, 0.95 * 1.5, 0, 0, 0, 0, 0, 0), rtol=0.01)


def test_two_bits_tell_the_largest_values_apart() -> None:
    x = torch.randn(1, 1 << 16, generator=torch.Generator().manual_seed(0))
    coder = codec("topk:0.0625/sign2")
    payload = coder.encode(x)
    y = coder.decode(payload, x.shape, x.dtype)
    sent = y != 0
    assert 8 * payload.numel() < 8 * sent.sum()  # positions included
    assert (x - y)[sent].norm() < 0.12 * x[sent].norm()


def test_a_decay_that_grows_is_refused() -> None:
    with pytest.raises(SpecError, match=r"decay=2\.0 is not above 0 and at most 1"):
        exchange("sparseloco:0.1,decay=2")


def test_each_chunk_sends_its_share_in_an_eighth_of_the_bytes_of_four_bits() -> None:
    draw = torch.Generator().manual_seed(0)
    matrix = torch.randn(64, 4096, generator=draw) * torch.logspace(-3, 0, 64)[:, None]
    tensors = matrix, torch.randn(2500, generator=draw)

    def sent(spec: str) -> tuple[Tensor, int]:
        def work(rank: int, transport: Transport) -> tuple[Tensor, int]:
            peers = Peers(transport, deadline=20)
            averager = Averager(list(zip("mv", tensors, strict=True)), peers, exchange(spec))
            mean = averager.average(lambda n: tensors[n].view(-1)).means[0]
            return mean.view(64, -1), peers.counters.training.bytes

        return together(work, ranks=2)[0]

    mean, nbytes = sent("sparseloco")
    assert (mean != 0).sum(1).tolist() == [256] * 64
    assert 8 * nbytes < sent("ef(int4:symmetric)")[1]


def test_what_is_left_out_of_a_spec_is_that_of_sparseloco() -> None:
    assert exchange("sparseloco:0.02") == exchange("sparseloco:0.02/sign2")
    local = exchange("local(sparseloco,every=30)")
    assert (local.lr, local.momentum) == exchange("sparseloco").outer


def exchanged(spec, ranks, tensors, steps=1, saved=None):
    """Each rank's last means, bytes and state, after steps on ``tensors(rank)``."""

    def work(rank, transport):
        peers, own = Peers(transport, deadline=60), tensors(rank)
        averager = Averager([(str(n), x) for n, x in enumerate(own)], peers, exchange(spec))
        if saved:
            averager.load_state_dict(saved[rank])
        for _ in range(steps):
            means = averager.average(lambda n: own[n].view(-1)).means
            averager.settle(True)
        return means, peers.counters.training.bytes, averager.state_dict()

    return zip(*together(work, ranks), strict=True)


def normal(*shapes):
    return lambda rank: [
        torch.randn(shape, generator=torch.Generator().manual_seed(rank)) for shape in shapes
    ]


@pytest.mark.long_except("4")
@pytest.mark.parametrize("ranks", [4, 8])
def test_more_replicas_still_send_a_seventh_of_four_bits_and_agree(ranks):
    tensors = normal((64, 4096), (300,))
    means, sparse, _ = exchanged("sparseloco", ranks, tensors)
    assert 7 * sum(sparse) < sum([*exchanged("ef(int4:symmetric)", ranks, tensors)][1])
    assert all(torch.equal(torch.cat(other), torch.cat(means[0])) for other in means)


def test_what_does_not_fit_the_mean_is_sent_on_later():
    learned = [
        rows(*(size * (row == rank) for row in range(8)))
        for rank, size in enumerate((2.0, 8.0, 1.0))
    ]
    spec = "sparseloco:0.125/bf16"
    means, _, saved = exchanged(spec, 3, lambda rank: [learned[rank]])
    assert torch.equal(means[0][0].view(SHAPE), learned[1])
    means, _, _ = exchanged(spec, 3, lambda rank: [torch.zeros(SHAPE)], saved=saved)
    assert torch.equal(means[0][0].view(SHAPE), 0.25 * learned[0])


@pytest.mark.parametrize("ranks", [2, 3])
def test_matrices_that_end_within_a_chunk_resume_to_the_bit_and_from_earlier_states(ranks):
    tensors = normal((50, 100), (30,))
    whole, *_ = exchanged("sparseloco", ranks, tensors, 3)
    *_, saved = exchanged("sparseloco", ranks, tensors, 2)
    resumed, *_ = exchanged("sparseloco", ranks, tensors, saved=saved)
    assert torch.equal(resumed[0][0], whole[0][0])
    earlier = [{n: x for n, x in one.items() if not n.startswith("server.")} for one in saved]
    earlier = [one | {"worker.0": one["worker.0"][4096:]} for one in earlier]
    resumed, *_ = exchanged("sparseloco", ranks, tensors, saved=earlier)
    assert torch.cosine_similarity(resumed[0][0][4096:], whole[0][0][4096:], 0) > 0.5


def test_a_run_of_few_rounds_is_warned():
    config = resolve(
        read_arguments(["--parallel.data=2", "--gradients=local(sparseloco,every=20)"])
    )
    assert (
        "needs about 30 rounds to learn as well as 4 bits, but this run has 10"
        in few_rounds_warning(config, 200)
    )
    assert few_rounds_warning(config, 600) is None
