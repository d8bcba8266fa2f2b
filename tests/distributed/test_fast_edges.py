"""The edges that the one line leaves to torch, between real processes."""

import os
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import thinwire as tw
from tests.distributed import own_pipelines as own
from tests.distributed.own_pipelines import SCHEDULES, Script, simulate, train
from tests.distributed.test_links import train_by_hand
from tests.distributed.worker import RankError
from thinwire.pipeline import placement

pytestmark = pytest.mark.timeout(200)

OFF = ("off", "off")
AQ_SGD = ("delta(int4)", "int8")
#: Of the two edges of three stages, only the second is compressed.
SECOND = tw.Plan(*OFF, edges={1: AQ_SGD})


@pytest.mark.long
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_edges_that_are_off_or_raw_change_nothing(pool, schedule):
    plan = tw.Plan(*OFF, edges={0: ("raw", "raw")})
    script = Script(schedule, has_mask=schedule in own.SINGLE)
    ranks = 3 if schedule in own.SINGLE else 2
    for plain, mixed in pool.run(train, script, None, {"forward": plan}, world_size=ranks):
        assert mixed | {"reports": []} == plain


@pytest.mark.long
def test_a_tensor_that_skips_a_stage_belongs_to_the_edge_after_its_sender(pool):
    options = {"forward": tw.Plan(*OFF, edges={1: ("raw", "raw")})}
    for plain, mixed in pool.run(
        train, Script("GPipe", is_traced=True), None, options, world_size=3
    ):
        assert mixed | {"reports": []} == plain


def test_samples_cross_an_edge_that_is_left_to_torch(pool):
    script = Script(has_mask=True, evaluates=True)
    by_rank = [one for (one,) in pool.run(train, script, {"forward": SECOND}, world_size=3)]
    assert [one["weights"] for one in by_rank] == simulate(script, 3, {"forward": SECOND})
    first, middle, _ = (one["reports"][-1] for one in by_rank)
    assert 0 < first["sent_bytes"] == first["uncompressed_bytes"] < middle["forward_bytes"]
    assert middle["revisits"] == own.SAMPLES


def run_on_hosts(rank, world, hosts, function, *args):
    with own.place_on_host(hosts[rank]):
        return function(rank, world, *args)


@pytest.mark.long_except("AAB-compressed1")
@pytest.mark.parametrize(
    ("hosts", "compressed"),
    [("AAA", [0, 1]), ("AAB", [1]), ("ABB", [0]), ("ABA", [0, 1])],
)
def test_by_default_only_edges_between_hosts_are_compressed_if_there_are_any(
    pool, hosts, compressed
):
    by_rank = pool.run(run_on_hosts, hosts, train, Script(epochs=1), {}, world_size=3)
    reports = [one["reports"][-1] for (one,) in by_rank]
    assert [rank for rank in range(3) if reports[rank]["forward_bytes"]] == compressed
    assert [rank - 1 for rank in range(3) if reports[rank]["backward_bytes"]] == compressed


@pytest.mark.long
def test_a_plan_compresses_within_a_host_too(pool):
    options = {"forward": tw.Plan(*AQ_SGD)}
    by_rank = pool.run(run_on_hosts, "AAB", train, Script(epochs=1), options, world_size=3)
    assert by_rank[0][0]["reports"][-1]["forward_bytes"] > 0


def train_with_backend(rank, world, is_direct, *args):
    """gloo stands for NCCL, whose tensors torch carries."""
    backends = ("cpu:gloo",) if is_direct else ()
    with mock.patch.object(placement, "_DIRECT", backends):
        return train_by_hand(rank, world, *args)


@pytest.mark.long
@pytest.mark.parametrize("is_direct", [False, True])
def test_a_loop_spares_its_fast_links_too(pool, is_direct):
    script = Script()
    expected = simulate(script, 3, {"forward": SECOND})
    by_plan = train_with_backend, is_direct, script, {"forward": SECOND}
    assert pool.run(*by_plan, world_size=3) == expected
    by_host = train_with_backend, is_direct, script, {"forward": AQ_SGD[0], "backward": "int8"}
    assert pool.run(run_on_hosts, "AAB", *by_host, world_size=3) == expected


def exchange_in_a_batch(rank, world):
    sent = torch.randn(2, 8, 64, generator=torch.manual_seed(0))
    received = torch.empty(64, 8).T
    with mock.patch.object(placement, "_DIRECT", ("cpu:gloo",)):
        links = tw.Links(forward=tw.Plan(*OFF))
        operations = [(dist.isend, sent[rank].T.contiguous().T), (dist.irecv, received)]
        works = links.batch_isend_irecv([dist.P2POp(*one, 1 - rank) for one in operations])
    for work in works:
        work.wait()
    return torch.equal(received, sent[1 - rank]), links.report()["sent_bytes"] < sent[
        rank
    ].nbytes / 4


@pytest.mark.long
def test_torch_carries_a_batch_of_tensors_with_any_strides(pool):
    assert pool.run(exchange_in_a_batch) == [(True, True)] * 2


def fail_and_exit(rank, world):
    training = own.Training(Script(), {"forward": SECOND})
    training.train_epoch(0)
    if rank == 1:
        training.model[0].register_forward_hook(mock.Mock(side_effect=KeyError("no such layer")))
    start = time.monotonic()
    with pytest.raises((KeyError, tw.LinkError)) as caught:
        training.train_epoch(1)
    if rank == 1:
        os._exit(1)
    return str(caught.value), time.monotonic() - start


@pytest.mark.long
def test_a_rank_that_waits_in_torch_learns_why_its_neighbour_has_ended(pool):
    first, middle, last = pool.run(fail_and_exit, world_size=3, raises=False)
    assert isinstance(middle, RankError)
    for message, seconds in (first, last):
        assert "rank 1 failed with KeyError: 'no such layer'" in message
        assert seconds < 20
