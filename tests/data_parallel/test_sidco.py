"""The exchange of ``sidco``: what its ranks remember, tensor by tensor."""

from __future__ import annotations

import torch
from thinwire.exchange import Averaging, Call, Member, Peers, exchange
from torch import Tensor

import thinwire as tw
from thinwire.app.tools.check.ranks import together

MEMBERS = [
    Member("still", 0, (200, 100)),
    Member("moving", 1, (300, 100)),
    Member("empty", 2, (0,)),
]


def _stepped(
    rank: int, averaging: Averaging, peers: Peers, step: int, counts: bool = True
) -> list[Tensor]:
    """One step, in which only the second tensor has gradients other than zero."""
    draw = torch.Generator().manual_seed(10 * step + rank)
    gradients = [torch.zeros(20_000), torch.randn(30_000, generator=draw), torch.zeros(0)]
    peers.begin_step()
    average = averaging.average(gradients, Call(0, step, step))
    while True:
        try:
            next(average)
        except StopIteration as end:
            means = end.value.means
            break
    averaging.commit() if counts else averaging.discard()
    return means


def test_each_tensor_adapts_by_itself_and_only_in_steps_that_count() -> None:
    def work(rank: int, transport: tw.Transport) -> tuple[dict[str, Tensor], list[Tensor]]:
        peers = Peers(transport, deadline=20, run=1)
        averaging = exchange("sidco:0.05,fit=e,stages=1").averaging(
            MEMBERS, torch.float32, torch.device("cpu"), peers
        )
        for step in range(7):
            means = _stepped(rank, averaging, peers, step)
        before = {name: x.clone() for name, x in averaging.state().items()}
        _stepped(rank, averaging, peers, 7, counts=False)
        assert all(torch.equal(before[name], x) for name, x in averaging.state().items())
        return before, means

    (state, means), (_, others) = together(work, 2)
    assert all(torch.equal(a, b) for a, b in zip(means, others, strict=True))
    assert state["adaption.still"][[0, 4]].tolist() == [1, 0]  # stages, calls
    assert state["adaption.moving"][[0, 4]].tolist() == [2, 2]
    assert bool(state["worker.moving"].any())


def test_it_always_keeps_what_is_left() -> None:
    assert str(exchange("sidco:0.001")) == "ef(sidco:0.001)"
    assert str(exchange("ef(sidco:0.001,residual=bf16)")) == "ef(sidco:0.001,residual=bf16)"
