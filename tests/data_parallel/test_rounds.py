"""Rounds among some of the ranks: who sends to whom, how often, and how much."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

import thinwire as tw
from thinwire.app.tools.check.ranks import together
from thinwire.exchange import Peers, coded, decoded

RAW = tw.codec("raw")


def test_a_ring_passes_sums_on_in_as_many_rounds_as_it_takes() -> None:
    """More rounds than there are channels; each rank hears from its left neighbour alone."""
    ranks, width = 7, 5
    values = torch.arange(ranks * width, dtype=torch.float32).view(ranks, width)

    def work(rank: int, transport: tw.Transport) -> tuple[Tensor, int]:
        peers = Peers(transport, deadline=10, run=1)
        peers.begin_step()
        total = passed = values[rank]
        left, right = (rank - 1) % ranks, (rank + 1) % ranks
        for number in range(1, ranks):
            ring = peers.round(number, 0, {left: passed.nbytes})
            section = coded(RAW, passed, 0)
            assert section is not None
            ring.send(right, [section], width)
            passed = decoded(RAW, ring.receive(left)[0], passed, ring, left).clone()
            ring.close()
            total = total + passed
        return total, peers.counters.report()["messages"]

    for total, messages in together(work, ranks):
        assert torch.equal(total, values.sum(0))
        assert messages == ranks - 1


def test_in_an_all_to_all_each_pair_has_a_size_of_its_own() -> None:
    ranks = 4

    def work(rank: int, transport: tw.Transport) -> list[int]:
        peers = Peers(transport, deadline=10, run=1)
        peers.begin_step()
        sizes = {other: 4 * 1000 * other for other in peers.others}  # a rank sends as it is large
        everyone = peers.round(1, 0, sizes)
        section = coded(RAW, torch.full((1000 * rank,), float(rank)), 0)
        assert section is not None
        for other in everyone.partners:
            everyone.send(other, [section], 1000 * rank)
        return [everyone.receive(other)[0].payload.numel() for other in sorted(everyone.partners)]

    for rank, received in enumerate(together(work, ranks)):
        assert received == [4000 * other for other in range(ranks) if other != rank]


def test_more_than_was_announced_is_refused() -> None:
    def work(rank: int, transport: tw.Transport) -> None:
        peers = Peers(transport, deadline=10, run=1)
        peers.begin_step()
        pair = peers.round(1, 0, {1 - rank: 100})
        section = coded(RAW, torch.zeros(5000), 0)
        assert section is not None
        pair.send(1 - rank, [section], 5000)
        pair.receive(1 - rank)

    with pytest.raises(tw.LinkError, match="were announced"):
        together(work, 2)
