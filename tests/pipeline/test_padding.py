"""How the one line treats padded and packed rows, with ``simulate_links``."""

import random

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire import frame
from thinwire.frame import Direction
from thinwire.pipeline.drop_in.coder import LinkCoder
from thinwire.pipeline.drop_in.labels import Label, Stream
from thinwire.pipeline.drop_in.plans import Choice

WIDTH = 128
PAD = 0
SIDES = ["right", "left"]
#: How a stage hands over [rows, positions, width], and how the next one gets that back.
LAYOUTS = {
    "rows": (lambda x: x, lambda x, _: x),
    "positions": (lambda x: x.transpose(0, 1).contiguous(), lambda x, _: x.transpose(0, 1)),
    "tokens": (lambda x: x.flatten(0, 1), lambda x, shape: x.view(*shape, -1)),
    "tokens by position": (
        lambda x: x.transpose(0, 1).flatten(0, 1),
        lambda x, shape: x.view(*shape[::-1], -1).transpose(0, 1),
    ),
}


class Model(nn.Module):
    """Returns embeddings after two links."""

    def __init__(self, layout="rows"):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(100, WIDTH)
        self.cuts = nn.Sequential(nn.Identity(), nn.Identity())
        self.layout = layout

    def forward(self, input_ids, attention_mask=None):
        hand_over, take_over = LAYOUTS[self.layout]
        self.sent = self.embed(input_ids)
        return take_over(self.cuts(hand_over(self.sent)), input_ids.shape)


def build(*specs, layout="rows", **options):
    model = Model(layout)
    return model, tw.simulate_links(model, model.cuts, *specs, **options)


def pad(lengths, positions, side="right"):
    """Return rows whose tokens depend only on their lengths, and their mask."""
    tokens = torch.full((len(lengths), positions), PAD)
    for row, length in zip(tokens, lengths, strict=True):
        start = 0 if side == "right" else positions - length
        sample = torch.randint(1, 100, (length,), generator=torch.manual_seed(length))
        row[start : start + length] = sample
    return tokens, tokens != PAD


def send_both_ways(model, *inputs, **keywords):
    """Return what has arrived, and a gradient before and after the links."""
    y = model(*inputs, **keywords)
    gradient = torch.randn(y.shape)
    return y, gradient, torch.autograd.grad(y, model.sent, gradient)[0]


def mark_needed(mask):
    """Return the samples' positions, and those before them, which predict their first tokens."""
    return (mask | nn.functional.pad(mask, (-1, 1)))[..., None]


def measure_error(y, x):
    return ((y - x).norm() / x.norm()).item()


CALLS = {
    "keyword": lambda model, tokens, mask: model(tokens, attention_mask=mask.long()),
    "positional": lambda model, tokens, mask: model(tokens, mask),
    "mask first": lambda model, tokens, mask: model(attention_mask=mask, input_ids=tokens),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("layout", ["rows", "positions", "tokens"])
def test_a_sample_meets_its_reference_however_it_is_padded(layout, call):
    model, links = build("delta(int2,first=raw,ref=fp32)", layout=layout)
    for lengths, positions, side in (([9, 20, 5], 20, "right"), ([5, 9, 20], 31, "left")):
        y = CALLS[call](model, *pad(lengths, positions, side))
        assert torch.equal(y, model.sent)  # Two bits would show any other reference.
    assert (links.report()["rows"], links.report()["revisits"]) == (12, 6)


@pytest.mark.parametrize("side", SIDES)
def test_a_loss_that_counts_padding_gets_its_values_and_sends_its_gradient(side):
    model, _ = build()
    tokens, mask = pad([9, 40, 25, 30], 64, side)
    for _ in range(3):
        y, gradient, returned = send_both_ways(model, tokens, attention_mask=mask)
        assert measure_error(y[~mask], model.sent[~mask]) < 0.35
        assert measure_error(returned[~mask], gradient[~mask]) < 0.35


def test_the_weights_give_the_bits_of_unread_padding_to_the_samples():
    def train(reads_padding):
        model, _ = build(ram=0)
        model.embed.register_forward_hook(lambda *args: args[-1] + torch.randn(args[-1].shape))
        tokens, mask = pad([9, 40, 25, 30], 64)
        for _ in range(12):
            y = model(tokens, attention_mask=mask)
            y.backward(torch.randn(y.shape) * (mask | reads_padding)[..., None])
            model.zero_grad()
        return measure_error(y[mask], model.sent[mask])

    assert train(reads_padding=False) < 0.5 * train(reads_padding=True)


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("layout", ["rows", "positions"])
@pytest.mark.parametrize("has_mask", [False, True])
def test_with_lengths_the_samples_arrive_and_the_padding_is_zero(has_mask, layout, side):
    model, links = build("raw", "raw", layout=layout)
    tokens, mask = pad([9, 40, 25, 30], 40, side)
    inputs = (tokens, mask) if has_mask else (tokens,)
    links.see(inputs, lengths=mask.sum(1))
    y, gradient, returned = send_both_ways(model, *inputs)
    assert torch.equal(y, model.sent * mark_needed(mask))
    assert torch.equal(returned, gradient * mark_needed(mask))


@pytest.mark.parametrize("side", SIDES)
def test_rows_that_are_half_padding_take_half_the_bytes(side):
    model, links = build(bits=3)
    tokens, mask = pad([10, 54, 30, 34], 64, side)
    links.see(tokens, lengths=[10, 54, 30, 34])
    send_both_ways(model, tokens)
    expected = 2 * 3 / 8 * WIDTH * mark_needed(mask).sum().item()  # two links
    assert links.report()["forward_bytes"] == pytest.approx(expected, rel=0.07)
    assert links.report()["backward_bytes"] == pytest.approx(expected, rel=0.07)


def test_the_lengths_of_a_batch_reach_its_micro_batches_and_no_other_rows():
    model, links = build("raw", "raw")
    tokens, mask = pad([9, 12, 5, 7], 12)
    links.see(tokens, lengths=mask.sum(1))
    for part, is_sample in zip(tokens.chunk(2), mask.chunk(2), strict=True):
        assert torch.equal(model(part), model.sent * is_sample[..., None])
    assert torch.equal(model(pad([3, 4], 12)[0]), model.sent)


@pytest.mark.parametrize(
    ("layout", "lengths", "positions"),
    [("tokens by position", [3, 9, 5], 12), ("positions", [1, 2, 4, 3], 4), ("rows", [11], 12)],
    ids=["folded", "square", "either end"],
)
@pytest.mark.parametrize("side", SIDES)
def test_no_token_is_lost_where_the_padding_is_in_doubt(side, layout, lengths, positions):
    model, links = build("raw", "raw", layout=layout)
    tokens, mask = pad(lengths, positions, side)
    links.see(tokens, lengths=lengths)
    assert torch.equal(model(tokens)[mask], model.sent[mask])


def test_a_packed_row_is_one_sample_without_its_padding():
    model, links = build("delta(int2,first=raw,ref=fp32)")
    for positions in (40, 48):
        tokens, _ = pad([30], positions)
        documents = torch.tensor([[1] * 12 + [2] * 18 + [0] * (positions - 30)])
        links.see(tokens, lengths=[30])
        y = model(tokens, attention_mask=documents)
        assert torch.equal(y, model.sent * (documents > 0)[..., None])
    assert (links.report()["rows"], links.report()["revisits"]) == (4, 2)


def test_token_types_are_no_mask():
    model, links = build()
    tokens = torch.arange(1, 41).view(2, 20)
    model(tokens, (torch.arange(20) > 9).long().expand(2, -1))
    assert links.report()["cache_bytes"] >= 2 * 2 * 2 * 20 * WIDTH  # rows, links and their ends


@pytest.mark.parametrize("lengths", [[3], [3, 13], [3, -1], [3.5, 2], "ab", [[3, 2]], [True, True]])
def test_wrong_lengths_are_refused(lengths):
    _, links = build()
    with pytest.raises(ValueError, match="a whole number from 0 to 12 for each of the 2 rows"):
        links.see(pad([3, 2], 12)[0], lengths)


@pytest.mark.parametrize("has_mask", [False, True])
def test_rows_that_are_padded_on_both_sides_lose_no_token(has_mask):
    model, links = build("raw", "raw")
    tokens, _ = pad([9, 12, 5], 16)
    tokens = torch.stack([row.roll(shift) for row, shift in zip(tokens, (3, 0, 1), strict=True)])
    mask = tokens != PAD
    links.see(tokens, lengths=mask.sum(1))
    y = model(tokens, attention_mask=mask if has_mask else None)
    assert torch.equal(y, model.sent * mark_needed(mask) if has_mask else model.sent)


def test_a_mask_that_is_added_to_the_scores_has_zeros_for_the_samples():
    model, links = build("raw", "raw")
    tokens, mask = pad([3, 8], 12)
    links.see(tokens, lengths=[3, 8])
    y = model(tokens.int(), attention_mask=torch.where(mask, 0.0, -1e9))
    assert torch.equal(y, model.sent * mask[..., None])


@pytest.mark.parametrize("reads_padding", [False, True])
def test_a_loss_that_reads_beyond_the_lengths_gets_a_warning(reads_padding, caplog):
    model, links = build()
    tokens, mask = pad([3, 8], 12)
    links.see(tokens, lengths=[3, 8])
    model(tokens)[mask | reads_padding].sum().backward()
    assert ("not zero beyond the lengths" in caplog.text) == reads_padding


@pytest.mark.parametrize("spec", [None, "delta(int8)", "ef(int8)", "predicted(int8,by=token)"])
def test_any_padding_leaves_the_samples_intact(spec):
    draw = random.Random(spec)
    model, links = build(spec, bits=6, ram=20_000)
    for _ in range(30):
        lengths = [draw.choice([0, 1, 4, 9, 16]) for _ in range(draw.randint(1, 4))] + [7]
        tokens, mask = pad(lengths, draw.choice([16, 17, 24]), draw.choice(SIDES))
        links.see((tokens, mask), draw.choice([None, lengths]))
        with torch.no_grad():
            assert measure_error(model(tokens, mask)[mask], model.sent[mask]) < 0.15
        y, gradient, returned = send_both_ways(model, tokens, mask)
        assert measure_error(y[mask], model.sent[mask]) < 0.15
        assert measure_error(returned[mask], gradient[mask]) < 0.15


@pytest.mark.parametrize("lengths", [None, [3, 8]])
def test_a_frame_with_forged_padding_is_refused_or_decoded(lengths):
    def make_coder():
        return LinkCoder(Choice().make_plans(1, 1), 10**6, 0)

    draw = random.Random(0)
    sender = make_coder()
    sender.identifier.set_lengths(pad([3, 8], 12), lengths)
    label = Label(Stream(Direction.FORWARD), sender.identifier.identify(pad([3, 8], 12)), True)
    intact = sender.encode(torch.randn(2, 12, 64), 0, label)[: -frame.CHECKSUM_BYTES]
    refused = 0
    for _ in range(200):
        data = bytearray(intact)
        data[draw.randrange(-24, 300)] = draw.choice([0, 1, 2, 3, 255, draw.randrange(256)])
        try:
            into = draw.choice([None, torch.empty(2, 12, 64)])
            make_coder().decode(*frame.parse(data + frame.checksum(data)), 0, into)
        except ValueError:
            refused += 1
    assert refused > 50
