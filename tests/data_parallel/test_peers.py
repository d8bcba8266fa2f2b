"""Values that ranks tell each other, and the errors of a message that fails."""

import pytest
import torch

import thinwire as tw
from thinwire.app.tools.check.ranks import DEADLINE, together
from thinwire.exchange import Peers
from thinwire.network.transport import ConnectionLost, TransportError
from thinwire.utils.errors import PeerAborted


def among(ranks, work):
    return together(lambda _, transport: work(Peers(transport, deadline=DEADLINE)), ranks)


def failing(method, error):
    """Return rank 0 of 2, whose transport raises ``error`` at the first call of ``method``."""
    transport = tw.MemoryTransport(2)

    def fail_once(*_):
        delattr(transport, method)
        raise error

    setattr(transport, method, fail_once)
    return Peers(transport, deadline=DEADLINE, run=1)


@pytest.mark.parametrize(("samples", "weights"), [((1, 3), [0.5, 1.5]), ((0, 0), [1, 1])])
def test_weights_follow_the_samples_and_have_a_mean_of_one(samples, weights):
    assert among(2, lambda peers: peers.weight_of(samples[peers.rank])) == weights


def test_a_broadcast_gives_all_ranks_the_tensor_of_the_first():
    def work(peers):
        x = torch.arange(3.0) + 10 * peers.rank
        peers.broadcast(x)
        return x.tolist()

    assert among(3, work) == [[0, 1, 2]] * 3


def test_a_value_may_be_as_long_as_announced_and_no_longer():
    peers = Peers(tw.MemoryTransport(1))
    assert peers.tell(12345, most=5)() == [12345]
    with pytest.raises(tw.LinkError, match="6 characters is too long"):
        peers.tell(123456, most=5)


def test_a_message_of_another_step_is_refused():
    def work(peers):
        if peers.rank == 1:
            peers.begin_step()
        with pytest.raises(tw.LinkError, match=r"arrived where .* was expected"):
            peers.gather(None)

    among(2, work)


def test_a_rank_that_waits_hears_why_another_has_failed():
    def work(peers):
        if peers.rank == 1:
            with pytest.raises(OSError, match="disk"), peers.shared():
                raise OSError("the disk is full")
        else:
            with pytest.raises(PeerAborted, match="rank 1: the disk is full") as caught:
                peers.round(2, 0, {1: 100}).receive(1)
            assert caught.value.kind == "OSError"

    among(2, work)


@pytest.mark.parametrize(
    ("method", "direction"), [("post_receive", "from"), ("send", "to"), ("wait", "from")]
)
def test_a_lost_connection_is_an_error_that_names_both_ranks(method, direction):
    with pytest.raises(tw.LinkError, match=f"rank 0: no gradients {direction} rank 1"):
        failing(method, ConnectionLost("reset")).gather("own")


@pytest.mark.parametrize("method", ["post_receive", "send", "wait"])
def test_a_rank_that_keeps_going_leaves_out_a_lost_one(method):
    peers = failing(method, ConnectionLost("reset"))
    peers.keep_going = True
    assert peers.gather("own") == ["own"]
    assert (peers.lost, peers.others) == ({1}, [])


def test_a_timeout_is_an_error_even_for_a_rank_that_keeps_going():
    peers = failing("flush", TransportError("timed out"))
    peers.keep_going = True
    with pytest.raises(tw.LinkError, match="of the last step: timed out"):
        peers.begin_step()
