"""Gossip brings neighbours closer, and leaves the mean of all where it is."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from thinwire.app.tools.check.ranks import together
from thinwire.data_parallel.averager import Averager
from thinwire.data_parallel.exchanges import Peers, exchange
from thinwire.data_parallel.exchanges.graph import neighbours
from thinwire.network import Transport
from thinwire.utils.errors import SpecError

SHAPES = {"matrix": (20, 30), "vector": (7,)}


def models(spec: str, steps: int, ranks: int) -> tuple[Tensor, Tensor]:
    """All values of each rank before and after so many steps of gossip."""

    def work(rank: int, transport: Transport) -> tuple[Tensor, Tensor]:
        draw = torch.Generator().manual_seed(rank)
        values = [torch.randn(s, dtype=torch.float64, generator=draw) for s in SHAPES.values()]
        before = torch.cat([x.view(-1) for x in values])
        named = list(zip(SHAPES, values, strict=True))
        averager = Averager(named, Peers(transport, deadline=20), exchange(spec))
        for _ in range(steps):
            averaged = averager.average(lambda n: values[n].view(-1))  # noqa: B023
            averager.settle(averaged.finite)
            values = [x for x in averaged.means if x is not None]
        return before, torch.cat([x.view(-1) for x in values])

    before, after = zip(*together(work, ranks), strict=True)
    return torch.stack(before), torch.stack(after)


def spread(models: Tensor) -> float:
    return float((models - models.mean(0)).norm())


@pytest.mark.long_except("gossip(int8,graph=torus)-0.02", "choco(topk:0.2)-0.3")
@pytest.mark.parametrize(
    ("spec", "left"),
    [
        ("gossip(raw)", 1e-6),
        ("gossip(int8,graph=torus)", 0.02),
        ("choco(topk:0.2,gamma=0.3)", 0.2),
        ("choco(topk:0.2)", 0.3),
        ("choco(randk:0.2)", 0.5),
        ("powergossip:ring", 0.4),
        ("powergossip:ring,rank=4", 0.02),
        ("powergossip:0-1/1-2/2-3,rank=4", 0.2),
    ],
)
def test_replicas_come_together_and_their_mean_stays(spec: str, left: float) -> None:
    before, after = models(spec, 40, ranks=4)
    assert float((after.mean(0) - before.mean(0)).abs().max()) < 1e-12
    assert spread(after) < left * spread(before)


def test_parameters_of_which_a_codec_keeps_little_are_refused() -> None:
    for spec in ("gossip(topk:0.1)", "gossip(sign)", "gossip(randk:0.5)"):
        with pytest.raises(SpecError, match=r"keeps too little .* use choco\("):
            exchange(spec).check_ranks(4)
    for spec in ("gossip(int8)", "gossip(int4)", "gossip(bf16)", "choco(topk:0.1)"):
        exchange(spec).check_ranks(4)


def test_a_state_goes_on_whose_settings_have_become_the_defaults() -> None:
    def work(rank: int, transport: Transport) -> str:
        like = [("x", torch.zeros(4, 4))]
        averager = Averager(like, Peers(transport, deadline=20), exchange("choco(topk:0.1)"))
        averager.form()
        before = bytearray(b"choco(topk:0.1,gamma=0.1)")
        averager.load_state_dict(
            averager.state_dict() | {"spec": torch.frombuffer(before, dtype=torch.uint8)}
        )
        other = bytearray(b"choco(topk:0.1,gamma=1.0)")
        with pytest.raises(ValueError, match=r"gamma=1\.0"):
            averager.load_state_dict(
                averager.state_dict() | {"spec": torch.frombuffer(other, dtype=torch.uint8)}
            )
        return str(averager.exchange)

    assert together(work, 2) == ["choco(topk:0.1)"] * 2


@pytest.mark.parametrize("spec", ["gossip(int8)", "powergossip:ring"])
def test_what_is_sent_is_compared_with_the_whole_parameters(spec: str) -> None:
    def work(rank: int, transport: Transport) -> int:
        peers = Peers(transport, deadline=20)
        values = [torch.ones(shape) for shape in SHAPES.values()]
        averager = Averager(list(zip(SHAPES, values, strict=True)), peers, exchange(spec))
        averager.settle(averager.average(lambda n: values[n].view(-1)).finite)
        return peers.counters.training.values

    assert together(work, 2) == [20 * 30 + 7] * 2


def test_a_rank_moves_as_far_as_its_neighbourhood_allows() -> None:
    third, fifth = 1 / 3, 1 / 5
    assert neighbours("ring", 5)[0] == {1: third, 4: third}
    assert neighbours("ring", 2) == [{1: 1 / 2}, {0: 1 / 2}]
    assert neighbours("torus", 9)[4] == {1: fifth, 3: fifth, 5: fifth, 7: fifth}
    assert neighbours("full", 3)[2] == {0: third, 1: third}
    assert neighbours("0-1/0-2/0-3", 4)[1] == {0: 1 / 4}


@pytest.mark.parametrize(
    ("graph", "ranks", "says"),
    [
        ("ring", 1, "needs 2 replicas or more; there is 1"),
        ("torus", 7, "7 replicas make a ring"),
        ("0-1/2-3", 4, "joins replica 0 with all but 2, 3"),
        ("0-1/1-4", 4, "the pair 1-4 is not of two of the 4 replicas"),
        ("1-1/0-1", 2, "the pair 1-1 is not"),
    ],
)
def test_a_graph_that_does_not_join_all_is_one_line(graph: str, ranks: int, says: str) -> None:
    with pytest.raises(SpecError, match=says):
        neighbours(graph, ranks)


def test_a_word_that_is_no_graph_is_one_line() -> None:
    with pytest.raises(SpecError, match="rnig is no graph; write ring, torus, full, or pairs"):
        exchange("powergossip:rnig")


@pytest.mark.long
def test_powergossip_reaches_consensus_at_its_known_rate(monkeypatch) -> None:
    monkeypatch.setitem(globals(), "SHAPES", {"matrix": (100, 100)})
    before, after = models("powergossip:ring", 500, ranks=8)
    assert (spread(after) / spread(before)) ** 2 == pytest.approx(2.1e-2, rel=0.2)
    assert float((after.mean(0) - before.mean(0)).abs().max()) < 1e-12
