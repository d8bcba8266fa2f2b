"""A ``ReplicaGroup`` repeats failed exchanges, and continues without replicas that are lost."""

import contextlib
import itertools

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.app.tools.check.ranks import DEADLINE, together
from thinwire.data_parallel import ReplicaGroup
from thinwire.data_parallel.parameters import ParameterExchange
from thinwire.network.transport import ConnectionLost


def disconnect(transport, lost, after=0):
    """End the connection from the address ``lost`` after so many more messages."""
    wait, received = transport.wait, itertools.count()

    def wait_unless_lost(handle, timeout):
        if handle.source == lost and next(received) >= after:
            raise ConnectionLost("the connection has ended")
        return wait(handle, timeout)

    transport.wait = wait_unless_lost


def test_an_exchange_that_succeeds_everywhere_runs_once():
    def work(rank, transport):
        group = ReplicaGroup(transport, DEADLINE, is_tolerant=True)
        calls = []

        def exchange():
            calls.append(rank)
            return group.tell(rank)()

        return group.attempt(exchange), len(calls), group.generation, group.absent

    assert together(work, 3) == [([0, 1, 2], 1, 0, [])] * 3


def test_an_exchange_that_fails_on_one_rank_is_repeated_on_all():
    def work(rank, transport):
        group = ReplicaGroup(transport, DEADLINE, is_tolerant=True)
        tries = iter(["first", "second"])

        def exchange():
            name = next(tries)
            told = group.tell(name)()
            if rank == 1 and name == "first":
                raise tw.LinkError("a damaged message")
            return told

        return group.attempt(exchange), group.generation

    assert together(work, 2) == [(["second", "second"], 1)] * 2


@pytest.mark.parametrize(("is_tolerant", "tries"), [(True, 3), (False, 1)])
def test_an_exchange_that_keeps_failing_is_given_up(is_tolerant, tries):
    group = ReplicaGroup(tw.MemoryTransport(1), DEADLINE, is_tolerant)
    calls = []

    def exchange():
        calls.append(None)
        assert len(calls) <= tries
        raise tw.LinkError("a damaged message")

    with pytest.raises(tw.LinkError, match="a damaged message"):
        group.attempt(exchange)
    assert len(calls) == tries


def test_an_attempt_inside_another_one_is_not_repeated_by_itself():
    group = ReplicaGroup(tw.MemoryTransport(1), DEADLINE, is_tolerant=True)
    calls = []

    def inner():
        calls.append("inner")
        if len(calls) == 2:
            raise tw.LinkError("a damaged message")

    def outer():
        calls.append("outer")
        group.attempt(inner)

    group.attempt(outer)
    assert calls == ["outer", "inner", "outer", "inner"]


def test_survivors_keep_their_slots_through_two_losses():
    def work(rank, transport):
        group = ReplicaGroup(transport, DEADLINE, is_tolerant=True)
        seen = []
        for lost in (0, 2):
            if rank == lost:
                break
            disconnect(transport, lost)
            told = group.attempt(lambda: group.gather(rank))
            seen.append((told, group.members, group.absent, group.rank))
        return seen

    found = together(work, 4)
    assert found[1] == [([1, 2, 3], [1, 2, 3], [0], 0), ([1, 3], [1, 3], [0, 2], 0)]
    assert found[3] == [([1, 2, 3], [1, 2, 3], [0], 2), ([1, 3], [1, 3], [0, 2], 1)]


def test_a_replica_whose_last_vote_has_reached_only_one_rank_is_left_out_by_all():
    def end_process(handle, timeout):
        raise SystemExit

    def work(rank, transport):
        group = ReplicaGroup(transport, DEADLINE, is_tolerant=True)
        if rank == 2:
            transport.wait = end_process
        else:
            disconnect(transport, 2, after=rank)
        with contextlib.suppress(SystemExit):
            return group.attempt(lambda: group.members)

    assert together(work, 3) == [[0, 1], [0, 1], None]


def test_a_reformed_group_exchanges_over_its_new_transport():
    hub = tw.MemoryTransport(2)
    new_transports = [hub.endpoint(0), hub.endpoint(1)]

    def work(rank, _):
        group = ReplicaGroup(tw.MemoryTransport(1), DEADLINE, is_tolerant=True, slots=3)
        group.reform(new_transports[rank], members=[0, 2], run=7)
        return group.attempt(lambda: group.gather(rank)), group.absent, group.generation

    assert together(work, 2) == [([0, 1], [1], 1)] * 2


def test_gradients_are_averaged_over_the_survivors():
    def work(rank, transport):
        weight = nn.Parameter(torch.zeros(5))
        group = ReplicaGroup(transport, DEADLINE, is_tolerant=True)
        reducer = tw.GradientReducer([weight], group, spec="raw")
        for step in range(2):
            if step == 1:
                if rank == 1:
                    return None
                disconnect(transport, 1)
            weight.grad = torch.full((5,), [2.0, 100.0, 4.0][rank])
            reducer.reduce()
        return weight.grad.tolist()

    assert together(work, 3) == [[3.0] * 5, None, [3.0] * 5]


def gossiping(transport, **options):
    weight = nn.Parameter(torch.zeros(2, 3))
    options |= {"transport": transport, "deadline": DEADLINE}
    return weight, ParameterExchange([weight], spec="gossip(raw)", **options)


def test_gossip_on_a_ring_gives_each_replica_the_mean_of_itself_and_its_neighbours():
    def work(rank, transport):
        weight, gossip = gossiping(transport)
        weight.data.fill_([0.0, 3.0, 6.0, 12.0][rank])
        assert gossip.end_step()
        assert not gossip.skipped
        return weight.detach()

    for weight, mean in zip(together(work, 4), [5.0, 3.0, 7.0, 6.0], strict=True):
        torch.testing.assert_close(weight, torch.full((2, 3), mean))


def test_gossip_leaves_the_parameters_alone_if_those_of_a_neighbour_are_not_finite():
    def work(rank, transport):
        weight, gossip = gossiping(transport)
        weight.data.fill_([1.0, torch.inf][rank])
        gossip.end_step()
        return gossip.skipped, weight.unique().item()

    assert together(work, 2) == [(True, 1.0), (True, torch.inf)]


def test_gossip_starts_from_the_parameters_of_the_first_rank():
    def work(rank, transport):
        weight = nn.Parameter(torch.full((3,), rank + 1.0))
        ParameterExchange([weight], spec="gossip(raw)", transport=transport, deadline=DEADLINE)
        return weight.tolist()

    assert together(work, 2) == [[1.0] * 3] * 2


def test_an_exchange_of_gradients_is_refused_for_parameters():
    with pytest.raises(tw.SpecError, match="averages gradients, not parameters"):
        ParameterExchange(nn.Linear(2, 1), spec="int8", transport=tw.MemoryTransport(1))


def test_gossiping_replicas_share_their_losses_and_keep_their_gradients():
    def work(rank, transport):
        weight, gossip = gossiping(transport)
        weight.grad = torch.full((2, 3), rank + 1.0)
        losses = gossip.reducer.average(1.0, {"loss": rank})
        return losses, gossip.reducer.size, weight.grad.unique().item()

    losses = [{"loss": 0}, {"loss": 1}]
    assert together(work, 2) == [(losses, 2, 1.0), (losses, 2, 2.0)]


def test_an_infinite_gradient_of_one_gossiping_replica_becomes_nan_at_all():
    def work(rank, transport):
        weight, gossip = gossiping(transport)
        weight.grad = torch.full((2, 3), [1.0, torch.inf][rank])
        gossip.reducer.average(1.0, None)
        return bool(weight.grad.isnan().any())

    assert together(work, 2) == [True, True]


def test_gossiping_replicas_that_keep_going_name_the_lost_one():
    def work(rank, transport):
        _, gossip = gossiping(transport, keep_going=True)
        if rank == 1:
            return None
        disconnect(transport, 1)
        return gossip.reducer.average(1.0, rank), gossip.lost

    assert together(work, 3) == [([0, 2], [1]), None, ([0, 2], [1])]
