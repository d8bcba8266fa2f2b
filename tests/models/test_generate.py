"""``TextGenerator`` samples as documented, and reports bad input and broken links."""

import contextlib
import random
import threading

import pytest
import torch
from torch.nn import functional

import thinwire as tw
from thinwire.app.tools.check.ranks import DEADLINE, together
from thinwire.models.generate.batches import answer_batch, group_prompts, iter_answers
from thinwire.models.generate.messages import (
    Capacity,
    Group,
    Opening,
    Piece,
    Prompts,
    Sampling,
    Selection,
    decode_message,
    encode_message,
)
from thinwire.models.generate.sampling import Sampler
from thinwire.models.generate.worker import Worker
from thinwire.models.images.table import FIRST_ID
from thinwire.utils.errors import FrameError

VOCABULARY = 8


class Stage:
    """A stage that computes ``forward`` of each position, and needs no cache."""

    def __init__(self, forward, stage_index=0, num_stages=1):
        self.forward, self.stage_index, self.num_stages = forward, stage_index, num_stages

    def new_cache(self):
        return None

    def __call__(self, x, *, cache):
        return self.forward(x)


def counting(index, count):
    """Return a stage of a model in which each stage adds 1 to the token, modulo the vocabulary."""

    def forward(x):
        x = functional.one_hot(x, VOCABULARY).float() if index == 0 else x
        return x.roll(1, -1)

    return Stage(forward, index, count)


def on_three_stages(use, **options):
    """Return the result of ``use``, which gets the generator of the first stage."""

    def work(rank, transport):
        generator = tw.TextGenerator(
            counting(rank, 3), transport, "raw", deadline=DEADLINE, **options
        )
        try:
            return use(generator) if rank == 0 else generator.serve()
        finally:
            generator.close()

    return together(work, 3)[0]


def ids(generator, prompt, most, end=None):
    return [token.id for token in generator.tokens(torch.tensor(prompt), most, end)]


def sampled(rows, **options):
    """Return one token for each row, from a model with the probabilities 0.1, 0.6 and 0.3."""
    logits = torch.tensor([0.1, 0.6, 0.3]).log()
    generator = tw.TextGenerator(Stage(lambda x: logits.expand(*x.shape, 3)), **options)
    return torch.tensor(generator.answers(torch.zeros(rows, 1, dtype=torch.int64), 1, ()))[:, 0]


@pytest.mark.parametrize(
    ("temperature", "top_p", "weights"),
    [(1, 1, [1, 6, 3]), (0.5, 1, [1, 36, 9]), (1, 0.7, [0, 6, 3]), (1, 0.5, [0, 1, 0])],
)
def test_tokens_are_as_frequent_as_temperature_and_top_p_say(temperature, top_p, weights):
    shares = sampled(1000, temperature=temperature, top_p=top_p).bincount(minlength=3) / 1000
    expected = torch.tensor(weights) / sum(weights)
    torch.testing.assert_close(shares, expected, rtol=0, atol=0.05)  # three standard deviations


def test_top_k_top_p_and_min_p_keep_the_tokens_of_transformers():
    import transformers

    logits = 2 * torch.randn(1, 30, generator=torch.Generator().manual_seed(0))
    for top_k, top_p, min_p in [(3, 1.0, 0.0), (8, 0.8, 0.0), (20, 0.95, 0.3)]:
        expected = transformers.TopKLogitsWarper(top_k)(None, logits)
        expected = transformers.TopPLogitsWarper(top_p)(None, expected)
        expected = transformers.MinPLogitsWarper(min_p)(None, expected)
        sampler = Sampler(Sampling(1.0, top_p, 0, top_k, min_p))
        drawn = {sampler.sample_token(logits[0]) for _ in range(300)}
        assert drawn == {*expected[0].isfinite().nonzero().flatten().tolist()}


def test_the_seed_decides_the_sample():
    first, again, other = (sampled(50, temperature=1, seed=seed) for seed in (1, 1, 2))
    assert torch.equal(first, again)
    assert not torch.equal(first, other)


@pytest.mark.parametrize(("end", "expected"), [(None, [4, 7, 2]), (7, [4, 7]), ([0, 4], [4])])
def test_a_text_ends_with_its_end_token_or_at_its_length(end, expected):
    assert on_three_stages(lambda generator: ids(generator, [5, 1], 3, end)) == expected


def test_a_text_is_not_continued_after_another_has_begun():
    generator = tw.TextGenerator(counting(0, 1))
    earlier = generator.tokens(torch.tensor([1]), 3)
    next(earlier)
    ids(generator, [5], 1)
    with pytest.raises(RuntimeError, match="has begun another"):
        next(earlier)


def test_each_row_of_a_batch_ends_by_itself():
    prompts = torch.tensor([[0, 1], [0, 4], [0, 0]])
    answers = on_three_stages(lambda generator: generator.answers(prompts, 3, [7]))
    assert answers == [[4, 7], [7], [3, 6, 1]]


def test_the_logits_processor_sees_the_prompt_and_the_text_so_far():
    seen = []

    def processor_for(prompt, most):
        seen.append((prompt.tolist(), most))

        def add_one(text, logits):
            seen.append(text.tolist())
            return logits.roll(1, -1)

        return add_one

    found = on_three_stages(lambda first: ids(first, [6, 1], 2), processor_for=processor_for)
    assert found == [5, 1]
    assert seen == [([[6, 1]], 2), [[6, 1]], [[6, 1, 5]]]


@pytest.mark.parametrize("options", [{"temperature": -0.1}, {"top_p": 0}, {"top_p": 1.1}])
def test_sampling_settings_out_of_range_are_refused(options):
    with pytest.raises(ValueError, match="temperature must be at least 0"):
        tw.TextGenerator(counting(0, 1), **options)


@pytest.mark.parametrize("prompt", [[], [[1, 2]]])
def test_a_prompt_of_another_shape_is_refused(prompt):
    with pytest.raises(ValueError, match=r"the shape \[positions\]"):
        ids(tw.TextGenerator(counting(0, 1)), prompt, 1)


def test_a_logits_processor_is_refused_for_several_prompts():
    generator = tw.TextGenerator(counting(0, 1), processor_for=lambda prompt, most: None)
    with pytest.raises(ValueError, match="up to 1, positions"):
        generator.answers(torch.tensor([[1], [2]]), 1, ())


def test_a_stage_that_does_not_answer_is_named():
    generator = tw.TextGenerator(counting(0, 2), tw.MemoryTransport(2), "raw", deadline=0.001)
    with pytest.raises(tw.LinkError, match="stage 0: no token from stage 1"):
        ids(generator, [1], 1)


def test_equally_likely_tokens_enter_the_nucleus_in_order():
    generator = tw.TextGenerator(
        Stage(lambda x: torch.zeros(*x.shape, 4)), temperature=1, top_p=0.5
    )
    answers = generator.answers(torch.zeros(50, 1, dtype=torch.int64), 1, ())
    assert {token for (token,) in answers} == {0, 1}


def on_two_stages(first, last, use):
    """Return the result of ``use`` for stages that compute the functions ``first`` and ``last``."""

    def work(rank, transport):
        stage = Stage((first, last)[rank], rank, 2)
        with contextlib.closing(tw.TextGenerator(stage, transport, deadline=DEADLINE)) as generator:
            return generator.serve() if rank else use(generator)

    return together(work, 2)[0]


@pytest.mark.parametrize(("dtype", "size"), [("float32", 4), ("bfloat16", 2), ("float16", 2)])
def test_a_prompt_crosses_exactly_in_pieces_and_no_wider_than_it_was_computed(dtype, size):
    table = torch.randn(1200, 64, generator=torch.Generator().manual_seed(0))
    table = table.to(getattr(torch, dtype)).float()
    received = []

    def use(generator):
        generator.answers(torch.arange(1200).expand(2, -1), 1, ())
        return generator.sent_bytes

    sent = on_two_stages(lambda x: table[x], lambda x: received.append(x) or x, use)
    assert [x.shape[1] for x in received] == [256] * 4 + [176]
    assert torch.equal(torch.cat(received, 1), table.expand(2, -1, -1))
    assert sent // table.numel() == size  # Equal rows are sent once.


def test_the_first_stage_computes_ahead_but_stops_soon():
    computed = []
    is_ahead = threading.Event()

    def first(x):
        computed.append(x.shape[1])
        if len(computed) == 3:
            is_ahead.set()
        return functional.one_hot(x, VOCABULARY).float()

    def last(x):
        assert is_ahead.wait(DEADLINE)
        return x

    def use(generator):
        prompt = torch.ones(100_000, dtype=torch.int64)
        assert not [*generator.tokens(prompt, 1, progress=lambda sent: sent < 2000)]
        return ids(generator, [5], 1)

    assert on_two_stages(first, last, use) == [5]
    assert computed == [512] * 4 + [1]


def test_a_cache_of_an_unknown_kind_gets_its_prompt_in_one_pass():
    lengths = []
    stage = Stage(lambda x: lengths.append(x.shape[1]) or torch.zeros(*x.shape, 2))
    stage.new_cache = list
    prompts = [[1] * 600, [1] * 604]
    answers = iter_answers(tw.TextGenerator(stage), prompts, [9, 9], lambda *_: True)
    assert dict(answers) == {0: [0], 1: [0]}
    assert lengths == [2, 600, 1, 1, 1, 1]  # The first pass measures the cache.


@pytest.mark.long_except("1")
@pytest.mark.parametrize("failing", [0, 1, 2])
def test_a_stage_that_runs_out_of_memory_fails_one_text_and_halves_a_batch(failing):
    def work(rank, transport):
        stage = counting(rank, 3)
        forward = stage.forward

        def forward_if_small(x):
            if rank == failing and x.shape[:2].numel() > 4:
                raise torch.OutOfMemoryError("out of memory")
            return forward(x)

        stage.forward = forward_if_small
        with contextlib.closing(tw.TextGenerator(stage, transport, deadline=DEADLINE)) as first:
            if rank:
                return first.serve()
            with pytest.raises(torch.OutOfMemoryError, match=f"stage {failing} .* 5,000 tokens"):
                ids(first, [1] * 5000, 1)
            prompts = {number: [0, number] for number in range(5)}
            return dict(answer_batch(first, prompts, lambda *_: True, joins=False))

    assert together(work, 3)[0] == {number: [number + 3] for number in range(5)}


def test_prompts_share_a_batch_while_their_answers_overlap_and_memory_lasts():
    prompts = [[1] * length for length in (30, 10, 12, 100, 20, 101, 102)]
    prompts.append([1] * 31 + [FIRST_ID])  # Its image would come after the shortest prompt.
    batches = [[*batch] for batch in group_prompts(prompts, [10] * 8, 250, joins=False)]
    assert batches == [[1, 2, 4, 0], [7], [3, 5], [6]]


def test_any_damage_of_a_message_is_taken_or_refused():
    draw = random.Random(0)
    raw = tw.codec("raw")
    states = torch.ones(1, 2, VOCABULARY)
    messages = [Opening(1, 2), Piece(2, True, inputs=states), Capacity(9, inputs=states)]
    messages += [Sampling(1.0, 0.5, 0, grammar="{}"), Prompts(3, [2, 0, 1])]
    messages += [Group(2, 3), Selection([1, 0])]
    refused = 0
    for _ in range(500):
        worker = Worker(counting(1, 2), Sampling(0.0, 1.0, 0), None)
        worker.handle(messages[0])
        kind, payload = encode_message(draw.choice(messages), raw)
        damaged = bytearray(payload[: draw.choice([None, None, draw.randrange(len(payload))])])
        if damaged:
            damaged[draw.randrange(min(30, len(damaged)))] = draw.choice([0, 1, 7, 255])
        try:
            worker.handle(decode_message(kind, bytes(damaged), raw))
        except FrameError:
            refused += 1
    assert 100 < refused < 500


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        (bytes(5), "5 bytes, less than a header"),
        (bytes([1]) + bytes(15), "another version: 1"),
        (bytes([4, 2]) + bytes(14), "is damaged"),
    ],
)
def test_a_corrupt_reply_is_refused(reply, message):
    transport = tw.MemoryTransport(2)
    transport.endpoint(1).send(0, 0, [reply])
    with pytest.raises(FrameError, match=message):
        ids(tw.TextGenerator(counting(0, 2), transport, "raw", deadline=DEADLINE), [1], 1)
