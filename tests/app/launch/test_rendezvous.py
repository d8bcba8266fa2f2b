"""The ranks of torchrun find each other in a store that has the keys of their earlier starts."""

import datetime
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from thinwire.app.config.config import ConfigError
from thinwire.app.launch import rendezvous
from thinwire.app.launch.agent import versions
from thinwire.app.launch.rendezvous import Rendezvous
from thinwire.utils.errors import LinkError

pytestmark = pytest.mark.timeout(30)
TIMEOUT = datetime.timedelta(seconds=20)


@pytest.fixture
def store(monkeypatch):
    for name in ("_POLL_S", "_QUIET_S", "_DELIVERY_S"):
        monkeypatch.setattr(rendezvous, name, 0.001)
    return dist.HashStore()


def start_ranks(store):
    """Return two ranks that have met."""
    ranks = [Rendezvous(store, rank, 2, verbose=False) for rank in range(2)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda rank: rank.meet(20), ranks))
    return ranks


@pytest.mark.parametrize("earlier_start", [False, True])
def test_a_rank_names_the_rank_that_does_not_come(store, earlier_start, capsys):
    if earlier_start:
        start_ranks(store)
    with pytest.raises(LinkError, match=r"rank 1 has not come within 0\.05 s"):
        Rendezvous(store, 0, 2, verbose=True).meet(0.05)
    assert capsys.readouterr().err == "thinwire: waiting for rank 1\n"


@pytest.mark.parametrize(("code", "error"), [(2, ConfigError), (1, LinkError)])
def test_a_rank_ends_for_the_reason_of_another(store, code, error):
    first, second = start_ranks(store)
    second.publish_failure("the disk is full", code)
    with pytest.raises(error, match="the disk is full"):
        first.init_group(TIMEOUT, "127.0.0.1")


def test_ranks_with_different_code_refuse_each_other(store, monkeypatch):
    first = Rendezvous(store, 0, 2, verbose=False)
    monkeypatch.setattr(versions, "get_versions", lambda: {"thinwire": "0.1.0-eeeeeeee+22"})
    second = Rendezvous(store, 1, 2, verbose=False)
    with ThreadPoolExecutor() as pool:
        meetings = [pool.submit(rank.meet, 20) for rank in (first, second)]
    for meeting in meetings:
        with pytest.raises(ConfigError, match=r"eeeeeeee.*install the same commit"):
            meeting.result()


def test_a_start_sees_neither_the_decisions_nor_the_failures_of_the_last_one(store):
    first, second = start_ranks(store)
    first.share("recipe", lambda: "old")
    second.publish_failure("the disk is full", 1)
    Rendezvous(store, 1, 2, verbose=False)  # This one dies before the other arrives.
    first, second = start_ranks(store)
    with ThreadPoolExecutor() as pool:
        received = pool.submit(second.share, "recipe", None)
        first.share("recipe", lambda: "new")
    assert received.result() == "new"


def test_a_rank_that_waits_ends_when_the_other_is_started_again(store):
    _, second = start_ranks(store)
    Rendezvous(store, 0, 2, verbose=False)
    with pytest.raises(LinkError, match="rank 0 has been started again"):
        second.share("recipe", None)


def test_gloo_does_not_wait_for_a_rank_that_has_been_started_again(store, monkeypatch):
    first, second = start_ranks(store)
    with pytest.raises(LinkError):  # The first rank stores its address, and dies.
        first.gather("address", timeout=0)
    is_over = threading.Event()

    def connect(*_):
        Rendezvous(store, 0, 2, verbose=False)
        is_over.wait(20)

    monkeypatch.setattr(rendezvous, "init_process_group", connect)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with pytest.raises(LinkError, match="rank 0 has been started again"):
        second.init_group(TIMEOUT, "127.0.0.1")
    is_over.set()
