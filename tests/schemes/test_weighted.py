"""Schemes with ``weighted``: their budgets, the harm that they avoid, and their equal ends."""

import contextlib
import random

import pytest
import torch

import thinwire as tw
from tests.schemes.links import Link, normal, off_the_wire, on_the_wire
from thinwire.app.tools.check.ends import equal
from thinwire.native import library
from thinwire.schemes.prediction.token_statistics import SLOTS, TokenStatistics

PLAIN = "predicted(entropy:3.2,by=token,weighted)"
CACHING = "delta(entropy:1.4,first=entropy:3.2,second=entropy:2,by=token,weighted)"
POSITIONS = 48
both = pytest.mark.parametrize("spec", [PLAIN, CACHING])


def message(keys, step, width=128):
    """Return a visit, activations and gradients. Four fifths of an activation's variance follow
    from its token. Gradients are 4 times larger for odd tokens, and in odd channels."""
    lengths = torch.tensor([POSITIONS - key % 7 for key in keys])
    tokens = torch.tensor([random.Random(key).choices(range(20), k=POSITIONS) for key in keys])
    x = 2 * normal(20, width, seed=-1)[tokens] + 3
    x += torch.stack([normal(POSITIONS, width, seed=key) for key in keys])
    x += 0.05 * normal(*x.shape, seed=10_000 + step)
    x[:, 0, 5] = 3000  # an attention sink
    gradient = normal(*x.shape, seed=20_000 + step)
    gradient *= (1 + 3 * (tokens % 2))[..., None] * (1 + 3 * (torch.arange(width) % 2))
    is_valid = (torch.arange(POSITIONS) < lengths[:, None])[..., None]
    sizes = tuple((width * lengths).tolist())
    context = {"token": tokens, "target": tokens}
    visit = tw.Visit(tuple(keys), sizes, torch.tensor(keys), True, context)
    return visit, x * is_valid, gradient * is_valid


def step(link, visit, x, gradient, is_complete=True):
    link.begin(visit)
    data = on_the_wire(link.sender.encode(x, 0, visit))
    y = link.receiver.decode(off_the_wire(data), 0, visit)
    link.sender.observe_gradient(0, gradient)
    if is_complete:
        link.sender.end_step()
        link.receiver.end_step()
    return data, y


def mixed(number, width=128):
    """Return a message with new, known and repeated samples."""
    return message(random.Random(number).choices(range(9), k=4), number, width)


def test_the_harm_falls_as_far_as_the_tokens_and_the_gradients_allow():
    harms = []
    for link in (Link("predicted(entropy:3.2,by=mean)"), Link(PLAIN)):
        for number in range(15):
            visit, x, gradient = message(range(8 * number, 8 * number + 8), number)
            _, y = step(link, visit, x, gradient)
        harms.append(float(((y - x) * gradient).square().sum()))
    # Weights gain the ratio of the arithmetic to the geometric mean of the squared gradients.
    assert harms[0] / harms[1] == pytest.approx(5 * (8.5 / 4) ** 2, rel=0.3)


@pytest.mark.parametrize("width", [64, 1024])
def test_each_visit_keeps_its_budget_with_all_headers_and_refines_the_last(width):
    link = Link(CACHING)
    errors = []
    for number, bits in enumerate([3.2, 2, 1.4]):
        visit, x, gradient = message(range(8), number, width)
        data, y = step(link, visit, x, gradient)
        assert 0.9 * bits < 8 * len(data) / visit.values < bits + 0.03
        errors.append(float((y - x)[:, 1:].norm()))
    assert errors == sorted(errors, reverse=True)


@pytest.mark.long_except("96-dtype1-delta*")
@both
@pytest.mark.parametrize(
    ("width", "dtype"), [(128, torch.float32), (96, torch.bfloat16), (20, torch.float16)]
)
def test_all_instruction_sets_send_the_same_bytes_and_keep_equal_ends(spec, width, dtype):
    found = []
    for level in ["eager", *library.levels()]:
        link = Link(spec)
        sent = []
        with library.forced(level):
            for number in range(3):
                visit, x, gradient = mixed(number, width)
                sent.append(step(link, visit, x.to(dtype), gradient.to(dtype)))
                assert len(set(link.digests)) == 1
        found.append((sent, link.sender.state_dict()))
    assert all(equal(one, found[0]) for one in found)


@pytest.mark.long
@pytest.mark.parametrize("ref", ["int8", "int4", "bf16", "fp32"])
@pytest.mark.parametrize("dtype", [torch.float16, torch.float64])
def test_the_kernels_agree_with_the_twin_on_rows_of_several_chunks(ref, dtype):
    found = []
    for level in ["eager", library.level()]:
        link = Link(CACHING.replace(",weighted", f",weighted,ref={ref}"))
        sent = []
        with library.forced(level):
            for number in range(3):
                visit, x, gradient = mixed(number, 1120)
                sent.append(step(link, visit, x.to(dtype), gradient))
        found.append((sent, link.receiver.state_dict()))
    assert equal(*found)


@both
def test_the_receiver_fills_its_buffer_and_clears_the_padding(spec):
    link = Link(spec)
    reusing = Link(spec)
    for number in range(3):
        visit, x, gradient = mixed(number)
        x = x.bfloat16()
        reusing.receiver.out = torch.full_like(x, float("nan"))
        _, y = step(reusing, visit, x, gradient)
        assert y is reusing.receiver.out
        assert torch.equal(y, step(link, visit, x, gradient)[1])


@both
def test_the_sender_writes_the_same_payloads_end_to_end_into_a_buffer(spec):
    link = Link(spec)
    reusing = Link(spec)
    for number in range(3):
        visit, x, _ = mixed(number)
        link.begin(visit)
        reusing.begin(visit)
        out = torch.empty(x.numel(), dtype=torch.uint8)
        reusing.sender.encode(x, 0, visit, out)
        expected = torch.cat([section.payload for section in link.sender.encode(x, 0, visit)])
        assert torch.equal(out[: len(expected)], expected)


@both
@pytest.mark.parametrize("after", [1, 4])
def test_restored_ends_go_on_with_the_same_bytes(spec, after):
    link = Link(spec)
    restored = Link(spec)
    for number in range(after):
        step(link, *mixed(number))
    restored.sender.load_state_dict(link.sender.state_dict())
    restored.receiver.load_state_dict(link.receiver.state_dict())
    for number in range(after, 8):
        assert equal(step(link, *mixed(number)), step(restored, *mixed(number)))


def test_neither_a_dropped_step_nor_the_loss_scale_changes_what_is_learned():
    link = Link(PLAIN)
    disturbed = Link(PLAIN)
    for number in range(4):
        visit, x, gradient = mixed(number)
        step(disturbed, visit, -x, gradient / number, is_complete=False)
        assert equal(step(link, visit, x, gradient), step(disturbed, visit, x, 2**14 * gradient))


@both
def test_a_value_that_is_not_finite_is_refused_and_changes_nothing(spec):
    link = Link(spec)
    visit, x, gradient = mixed(0)
    step(link, visit, x, gradient)
    x[1, 2, 3] = float("inf")
    with pytest.raises(tw.NonFiniteError):
        step(link, visit, x, gradient)
    assert len(set(link.digests)) == 1


@pytest.mark.long_except("delta*")
@both
def test_damaged_sections_are_refused_or_give_finite_values(spec):
    draw = random.Random(0)
    refused = 0
    for _ in range(40):
        link = Link(spec)
        step(link, *mixed(0, 64))
        visit, x, _ = mixed(1, 64)
        link.begin(visit)
        sections = link.sender.encode(x, 0, visit)
        section = draw.choice(sections)
        if draw.random() < 0.3:
            section.payload = section.payload[: draw.randrange(len(section.payload))]
        else:
            section.payload[draw.randrange(min(120, len(section.payload)))] ^= draw.randrange(256)
        before = link.receiver.digest()
        with contextlib.suppress(tw.FrameError):
            assert link.receiver.decode(sections, 0, visit).isfinite().all()
            continue
        refused += 1
        assert link.receiver.digest() == before
    assert refused > 10


@pytest.mark.parametrize("name", ["ids", "channels", "by_token", "table.sums"])
def test_a_damaged_state_is_refused(name):
    link = Link(PLAIN)
    step(link, *mixed(0))
    state = link.sender.state_dict()
    state[f"learned.tokens.{name}"] = torch.full((3,), 99)
    with pytest.raises(ValueError, match="saved"):
        link.sender.load_state_dict(state)


def test_the_table_does_not_grow_with_the_vocabulary():
    statistics = TokenStatistics(8)
    statistics.learn(torch.arange(0, 150_000, 30).numpy(), normal(5000, 8))
    assert TokenStatistics.restore(statistics.state_dict()).table.size == SLOTS


@pytest.mark.parametrize("spec", ["predicted(int4,by=token,weighted)", "delta(entropy:2,weighted)"])
def test_other_codecs_and_sources_cannot_be_weighted(spec):
    with pytest.raises(tw.SpecError, match="weighted needs by=token"):
        tw.scheme(spec)
