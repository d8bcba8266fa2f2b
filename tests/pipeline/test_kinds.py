"""What ``tw.Links`` takes a tensor for, and how its messages wait. All ranks are in one process."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import thinwire as tw
from thinwire.pipeline.drop_in import mailbox

ROWS, POSITIONS, WIDTH = 2, 32, 64
SHAPE = ROWS, POSITIONS, WIDTH
TOKENS = torch.arange(ROWS * POSITIONS).view(ROWS, POSITIONS)
pytestmark = pytest.mark.timeout(60)


@pytest.fixture(autouse=True)
def _hurry(monkeypatch):
    monkeypatch.setattr(mailbox, "_JOIN_S", 0.01)
    monkeypatch.setattr(mailbox, "_GRACE_S", 0.3)


def connect(ranks=2, forward="int4", backward="int8"):
    """Return the links of each rank. Their schemes' errors tell how a tensor has travelled."""
    transport = tw.MemoryTransport(ranks)

    def create(endpoint):
        return tw.Links(None, forward, backward, deadline=5, transport=endpoint)

    with ThreadPoolExecutor(ranks) as pool:
        return list(pool.map(create, [transport.endpoint(rank) for rank in range(ranks)]))


def carry(links, source, target, x, **options):
    """Send a tensor, and return the kind under which the report counts it, and what arrives."""
    before = links[source].report()
    links[source].send(x, target, **options)
    received = torch.empty_like(x)
    links[target].recv(received, source)
    after = links[source].report()
    (kind,) = (
        name
        for name in ("forward", "backward", "exact")
        if after[f"{name}_bytes"] > before[f"{name}_bytes"]
    )
    assert torch.equal(received, x) == (kind == "exact")
    return kind, received


def compute(x=None):
    return nn.Linear(WIDTH, WIDTH)(torch.randn(SHAPE) if x is None else x)


def see_padded(links, length):
    tokens = (TOKENS + 1) * (torch.arange(POSITIONS) < length)
    links.see(tokens, lengths=[length] * ROWS)


@pytest.mark.parametrize("is_ahead", [False, True])
def test_a_middle_stage_leaves_out_padding_only_if_it_knows_its_micro_batch(is_ahead):
    links = connect(3, "raw", "raw")
    received = [torch.empty(SHAPE) for _ in range(3)]
    for length in (20, 10, 5):
        see_padded(links[0], length)
        links[0].send(compute(), 1)
    for x in received[:is_ahead]:
        links[1].recv(x, 0)
    for number, length in enumerate((20, 10, 5)):
        for x in received[number + is_ahead :][:1]:
            links[1].recv(x, 0)
        links[1].send(hidden := compute(received[number]), 2, kind="activation")
        links[2].recv(y := torch.empty(SHAPE), 1)
        assert torch.equal(y[:, :length], hidden[:, :length])
        assert y[:, length:].any() == is_ahead


def test_a_micro_batch_that_was_not_seen_does_not_get_the_lengths_of_another():
    links = connect(2, "raw", "raw")
    see_padded(links[0], 5)
    for positions in (5, POSITIONS):
        links[0].send(compute(), 1)
        links[1].recv(y := torch.empty(SHAPE), 0)
        assert y.any(2).sum() == ROWS * positions


def test_a_gradient_that_is_taken_for_that_of_a_shorter_micro_batch_loses_nothing():
    links = connect(2, "raw", "raw")
    for length in (5, 20):
        see_padded(links[0], length)
        links[0].send(compute(), 1)
        links[1].recv(torch.empty(SHAPE), 0)
    for length in (20, 5):
        gradient = torch.randn(SHAPE) * (torch.arange(POSITIONS) < length)[:, None]
        links[1].send(gradient, 0, kind="gradient")
        links[0].recv(y := torch.empty(SHAPE), 1)
        assert torch.equal(y, gradient)


HANDED_OVER = {
    "attached": lambda x: x,
    "detached": torch.Tensor.detach,
    "flattened": lambda x: x.detach().flatten(),
    "copied": lambda x: x.detach().transpose(0, 1).contiguous().bfloat16(),
}


@pytest.mark.parametrize("how", HANDED_OVER)
@pytest.mark.parametrize("sides_first", [False, True])
def test_only_the_activation_is_compressed_beside_targets_of_its_shape(how, sides_first):
    links = connect()
    for is_training in (True, True, False):
        with torch.set_grad_enabled(is_training):
            links[0].see(TOKENS)
            hidden = compute()
            tensors = [hidden, torch.randn(SHAPE), TOKENS.float()]
            expected = ["forward", "exact", "exact"]
            if sides_first:
                tensors.reverse()
                expected.reverse()
            assert [carry(links, 0, 1, HANDED_OVER[how](x))[0] for x in tensors] == expected


def test_a_micro_batch_that_was_seen_outlasts_the_arrival_of_another():
    links = connect(3, "delta(int4)")
    for number in range(2):
        links[0].see(TOKENS)
        _, first = carry(links, 0, 1, compute())
        links[1].see(first)
        links[0].see(TOKENS + 100 * (number + 1))
        carry(links, 0, 1, compute())
        carry(links, 1, 2, compute(first))
    assert links[1].report()["revisits"] == ROWS


def test_a_named_kind_needs_no_evidence():
    links = connect()
    x = torch.randn(SHAPE)
    assert carry(links, 0, 1, x, kind="activation")[0] == "forward"
    assert carry(links, 0, 1, x, kind="gradient")[0] == "backward"
    assert carry(links, 0, 1, compute(), kind="exact")[0] == "exact"
    assert carry(links, 0, 1, TOKENS, kind="activation")[0] == "exact"


def test_the_only_float_tensor_of_a_frozen_stage_is_its_activation():
    links = connect(3)
    kinds = []
    for _ in range(3):
        links[0].see(TOKENS)
        carry(links, 0, 1, torch.full((ROWS, POSITIONS, POSITIONS), -1e4).triu(1))
        first, received = carry(links, 0, 1, torch.randn(SHAPE))
        kinds.append((first, carry(links, 1, 2, received.tanh())[0]))
    assert kinds == [("exact", "exact"), ("forward", "forward"), ("forward", "forward")]


def test_a_frozen_stage_with_two_float_tensors_sends_both_exactly_and_says_so(caplog):
    links = connect()
    for _ in range(3):
        links[0].see(TOKENS)
        assert [carry(links, 0, 1, torch.randn(SHAPE))[0] for _ in range(2)] == ["exact"] * 2
    (warning,) = caplog.messages
    assert 'kind="activation"' in warning


def test_targets_are_exact_in_the_place_that_an_evaluations_activation_had():
    links = connect()
    with torch.no_grad():
        for _ in range(2):
            links[0].see(TOKENS)
            kind, _ = carry(links, 0, 1, compute())
    assert kind == "forward"
    links[0].see(TOKENS)
    assert carry(links, 0, 1, torch.randn(SHAPE))[0] == "exact"


def test_an_evaluation_changes_no_cache_even_if_its_tensor_requires_a_gradient():
    links = connect(forward="delta(int4)")
    with torch.no_grad():
        links[0].see(TOKENS)
        assert carry(links, 0, 1, torch.randn(SHAPE, requires_grad=True))[0] == "forward"
    assert links[0].report()["cache_bytes"] == 0


@pytest.mark.parametrize("take", [torch.Tensor.detach, torch.Tensor.clone])
def test_what_is_computed_from_exact_tensors_stays_exact_though_it_requires_a_gradient(take):
    links = connect(3)
    links[0].see(TOKENS)
    _, hidden = carry(links, 0, 1, compute())
    _, positions = carry(links, 0, 1, TOKENS.float())
    assert carry(links, 1, 2, (take(positions).requires_grad_() + 0.5).cos())[0] == "exact"
    assert carry(links, 1, 2, hidden.requires_grad_().cos())[0] == "forward"


def test_what_passes_through_reentrant_checkpointing_stays_exact():
    def run_block(hidden, side):
        return checkpoint(lambda x, y: (x.tanh(), y), hidden, side, use_reentrant=True)

    links = connect(3)
    links[0].see(TOKENS)
    first = [carry(links, 0, 1, x) for x in run_block(compute(), TOKENS.float())]
    _, table = carry(links, 0, 1, torch.randn(SHAPE))
    second = [carry(links, 1, 2, x) for x in run_block(first[0][1].requires_grad_(), table)]
    assert [kind for kind, _ in first + second] == ["forward", "exact"] * 2


@pytest.mark.parametrize("is_training", [False, True])
def test_the_last_stage_returns_its_logits_exactly(is_training):
    links = connect()
    for _ in range(3):
        with torch.set_grad_enabled(is_training):
            links[0].see(TOKENS)
            _, hidden = carry(links, 0, 1, compute(), kind="activation")
            logits = nn.Linear(WIDTH, 100)(hidden)
            assert carry(links, 1, 0, logits.detach())[0] == "exact"


@pytest.mark.parametrize("how", ["autograd.grad", "dropped", "cloned input", "converted"])
def test_only_the_gradient_is_compressed_among_what_goes_back_in_its_size(how):
    links = connect()
    links[0].see(TOKENS)
    _, x = carry(links, 0, 1, compute())
    assert carry(links, 1, 0, torch.randn(SHAPE))[0] == "exact"
    x = (x.clone() if how == "cloned input" else x).requires_grad_()
    if how == "autograd.grad":
        (gradient,) = torch.autograd.grad(x.sin().sum(), x)
    else:
        x.sin().sum().backward()
        gradient = x.grad.bfloat16() if how == "converted" else x.grad
    if how == "dropped":
        del x
    assert carry(links, 1, 0, torch.randn(SHAPE))[0] == "exact"
    assert carry(links, 1, 0, gradient)[0] == "backward"


def test_gradients_that_are_computed_by_hand_are_compressed_from_the_second_on():
    links = connect()
    kinds = []
    for _ in range(3):
        links[0].see(TOKENS)
        _, x = carry(links, 0, 1, compute())
        kinds.append(carry(links, 1, 0, 2 * x)[0])
    assert kinds == ["exact", "backward", "backward"]
    assert carry(links, 1, 0, 2 * x)[0] == "exact"


def test_targets_with_the_extremes_of_the_activation_are_no_copy_of_it():
    links = connect()
    links[0].see(TOKENS)
    hidden = compute().clamp(0, 0.5)
    assert carry(links, 0, 1, torch.randn(SHAPE).clamp(0, 0.5))[0] == "exact"
    assert carry(links, 0, 1, hidden.detach().clone())[0] == "forward"


@pytest.mark.parametrize("how", ["grad", "flattened", "copied"])
@pytest.mark.parametrize("order", [[0, 1], [1, 0]])
def test_a_gradient_meets_the_sinks_of_its_own_activation(how, order):
    """A token with huge activations has a tiny gradient, which counts as much as the others."""
    links = connect(forward="raw", backward="tokenwise:4")
    received = []
    for sink in (0, 7):
        links[0].see(TOKENS + sink)
        hidden = torch.randn(SHAPE)
        hidden[:, sink] *= 1000
        links[0].send(hidden.requires_grad_(), 1)
        links[1].recv(into := torch.empty(SHAPE), 0)
        received.append((into.requires_grad_(), sink))
    for x, sink in (received[number] for number in order):
        nn.functional.rms_norm(x, [WIDTH]).backward(torch.randn(SHAPE))
        sent = {"grad": x.grad, "flattened": x.grad.flatten(), "copied": x.grad.clone()}[how]
        kind, gradient = carry(links, 1, 0, sent)
        error = (gradient.view(SHAPE) - x.grad)[:, sink].norm() / x.grad[:, sink].norm()
        assert kind == "backward"
        assert error < 0.3  # Without its weight, the token would be left out.
    assert carry(links, 1, 0, torch.randn(SHAPE))[0] == "exact"


@pytest.mark.parametrize(
    ("options", "words"),
    [({"tag": 1}, "accepts no tags"), ({"kind": "mask"}, "kind='mask' is not one of")],
)
def test_a_wrong_argument_ends_all_ranks(options, words):
    links = connect()
    with pytest.raises(ValueError, match=words):
        links[0].send(torch.ones(1), 1, **options)
    with pytest.raises(tw.LinkError, match=words):
        links[1].recv(torch.ones(1), 0)


def test_messages_of_two_groups_are_refused_since_torch_would_not_keep_their_order():
    links = connect()
    group = object()
    for named in (group, None, group):
        links[0].send(torch.ones(1), 1, named)
    with pytest.raises(ValueError, match="name different groups"):
        links[0].send(torch.ones(1), 1, object())


def test_what_a_rank_has_sent_before_its_failure_still_arrives():
    links = connect()
    carry(links, 0, 1, TOKENS)
    links[0].send(TOKENS, 1)
    with pytest.raises(ValueError, match="not 7"):
        links[0].send(TOKENS, 7)
    time.sleep(0.05)
    links[1].recv(received := torch.empty_like(TOKENS), 0)
    assert torch.equal(received, TOKENS)
    with pytest.raises(tw.LinkError, match="not 7"):
        links[1].send(TOKENS, 0)


def test_an_abort_reaches_a_rank_that_waits_for_a_third():
    links = connect(3)
    carry(links, 1, 2, torch.ones(1))
    threading.Timer(0.1, pytest.raises, (ValueError, links[2].send, torch.ones(1), 7)).start()
    with pytest.raises(tw.LinkError, match="not 7"):
        links[0].recv(torch.ones(1), 1)


def test_a_rank_holds_only_so_much_that_it_has_not_asked_for(monkeypatch):
    monkeypatch.setattr(mailbox, "_UNASKED_BYTES", 1000)
    links = connect()
    carry(links, 0, 1, TOKENS)
    tensors = [torch.randint(256, (600,), dtype=torch.uint8) for _ in range(100)]
    for x in tensors:
        links[0].send(x, 1)
    assert links[1]._mailbox._peers[0].held_bytes < 2000
    for x in tensors:
        links[1].recv(received := torch.empty_like(x), 0)
        assert torch.equal(received, x)
