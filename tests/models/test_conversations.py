"""Any order of turns, edits, side requests and batches gives the greedy tokens of transformers."""

import contextlib
import copy
import functools
import random
import threading

import peft
import pytest
import torch
import transformers

import thinwire as tw
from tests.models import todays
from thinwire.models import lora
from thinwire.models.generate import pieces
from thinwire.models.generate.batches import iter_answers

FAMILIES = "qwen3", "qwen3.5", "gemma4", "gemma4-e4b", "gpt-oss", "nemotron-h", "glm"
PIECE = 48  # Short prompts then have several pieces, and the windows of 64 end inside of one.
TOKENS = 3
END = 1  # ends each message
OPENING = [2, 3, 4]  # begins each answer, and is missing from the history


@pytest.fixture(autouse=True)
def short_pieces(monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_TOKENS", PIECE)


def add_adapters(model):
    """Return a copy with random adapters, which PEFT computes."""
    names = r".*(?<!encoder)\.layers\.\d+\..*\.(q|v|o|in)_proj(_qkv)?"
    config = peft.LoraConfig(r=4, lora_alpha=8, target_modules=names, init_lora_weights=False)
    torch.manual_seed(0)
    return peft.inject_adapter_in_model(config, copy.deepcopy(model)).eval()


def note_pass(seen, forward, x, **options):
    seen.append(x.shape[1])
    return forward(x, **options)


@contextlib.contextmanager
def open_generator(model, count, take_variant=print):
    """Yield the first stage's generator, and the positions of each pass of each stage."""
    model = copy.deepcopy(model)
    lora.cast_small_matrices(model)
    stages = [stage.eval() for stage in tw.split(model, count)]
    transport = tw.MemoryTransport()
    passes = [[] for _ in range(count)]
    generators = []
    for stage in stages:
        stage.forward = functools.partial(note_pass, passes[stage.stage_index], stage.forward)
        generators.append(tw.TextGenerator(stage, transport.endpoint(stage.stage_index)))
        generators[-1].keep_caches(take_variant)
    for generator in generators[1:]:
        threading.Thread(target=generator.serve, daemon=True).start()
    with contextlib.closing(generators[0]):
        yield generators[0], passes


@torch.no_grad()
def answer_from_scratch(model, prompt):
    text = torch.tensor([prompt])
    for _ in range(TOKENS):
        token = model(input_ids=text, use_cache=False).logits[:, -1:].argmax(-1)
        text = torch.cat([text, token], 1)
    return text[0, len(prompt) :].tolist()


def ask(generator, prompt, **options):
    return [token.id for token in generator.tokens(torch.tensor(prompt), TOKENS, **options)]


def draw_message(draw, shortest, longest):
    return [*draw.choices(range(30, 500), k=draw.randint(shortest, longest)), END]


@pytest.mark.long_except("qwen3.5-True-0")
@pytest.mark.parametrize("seed", [0, 1])
@pytest.mark.parametrize("has_adapters", [False, True])
@pytest.mark.parametrize("family", FAMILIES)
def test_any_order_of_requests_gets_the_tokens_of_transformers(family, has_adapters, seed, request):
    draw = random.Random(f"{family} {has_adapters} {seed}")
    model = todays.build(family).eval()
    model = add_adapters(model) if has_adapters else model
    system = draw_message(draw, 5, 50)
    chats = [[*system] for _ in range(4)]
    events = ["turn", "turn", "edit", "again", "side", "batch", "hang-up", "other chat"]
    events *= 3 if request.node.get_closest_marker("long") else 1
    draw.shuffle(events)
    chat = chats[0]
    with open_generator(model, 2 + seed) as (generator, passes):
        for event in ["turn", *events]:
            if event == "batch":
                prompts = [system + draw_message(draw, 1, 12) for _ in range(4)]
                lengths = [4 * TOKENS] * 4
                answers = dict(
                    iter_answers(generator, prompts, lengths, lambda _, x: len(x) == TOKENS)
                )
                assert answers == {k: answer_from_scratch(model, x) for k, x in enumerate(prompts)}
                continue
            if event == "other chat":
                chat = draw.choice(chats)
            elif event == "edit":
                del chat[draw.randrange(1, len(chat) + 1) :]
            if event not in ("again", "side"):
                chat += draw_message(draw, 1, 70)
            prompt = [*(draw_message(draw, 1, 60) if event == "side" else chat), *OPENING]
            if event == "hang-up":
                ask(generator, prompt, progress=lambda _: False)
            for seen in passes:
                seen.clear()
            tokens = ask(generator, prompt)
            assert tokens == answer_from_scratch(model, prompt), event
            computed = max(map(sum, passes)) - (TOKENS - 1)
            assert generator.cached_positions == len(prompt) - computed, event
            assert max(map(max, passes)) <= PIECE
            if event == "turn":  # Some templates keep the opening of an answer.
                chat += [*draw.choice([[], OPENING]), *tokens, END]


@pytest.mark.long
@pytest.mark.parametrize("family", FAMILIES)
def test_a_chat_is_read_once_despite_side_requests(family):
    draw = random.Random(0)
    with open_generator(todays.build(family), 2) as (generator, _):
        for _ in range(2):  # earlier and longer chats
            ask(generator, draw_message(draw, 200, 200))
        chat = draw_message(draw, 150, 150)
        for turn in range(3):
            prompt = torch.tensor([*chat, *OPENING])
            tokens = [token.id for token in generator.tokens(prompt, TOKENS, END)]
            assert not turn or generator.cached_positions >= len(chat) - len(tokens) - 10 - TOKENS
            for _ in range(2):
                ask(generator, draw_message(draw, 40, 40))
            chat += [*tokens, END, *draw_message(draw, 8, 8)]


def test_a_displaced_chat_is_dropped_after_many_others():
    with open_generator(todays.build("qwen3"), 1) as (generator, _):
        cached = []
        for others in (0, 4, 7):
            for token in range(others):
                ask(generator, [100 + 10 * others + token] * 40)
            ask(generator, [30] * 100)
            cached.append(generator.cached_positions)
    assert cached == [0, 99, 0]


def test_a_long_answer_to_a_short_question_outlasts_a_side_request():
    system = draw_message(random.Random(0), 20, 20)
    question = [*system, 40, END, *OPENING]
    with open_generator(todays.build("qwen3", num_hidden_layers=1), 1) as (generator, _):
        answer = [token.id for token in generator.tokens(torch.tensor(question), 40, END)]
        ask(generator, [*system, 50, END, *OPENING])
        ask(generator, [*question, *answer, 60])
        assert generator.cached_positions == len(question) + 39


def test_long_rope_takes_pieces_behind_its_short_context():
    factors = {"short_factor": [1.0] * 8, "long_factor": [4.0] * 8}
    config = transformers.Phi3Config(
        vocab_size=512,
        pad_token_id=0,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.3,
        sliding_window=1000,
        original_max_position_embeddings=60,
        rope_parameters={"rope_type": "longrope", "rope_theta": 1e4, **factors},
    )
    torch.manual_seed(0)
    model = transformers.Phi3ForCausalLM(config).eval()
    with open_generator(model, 1) as (generator, (passes,)):
        for length in (59, 150, 149):
            passes.clear()
            prompt = [*range(30, 30 + length)]
            assert ask(generator, prompt) == answer_from_scratch(model, prompt)
            assert max(passes) <= 2 * PIECE
        assert generator.cached_positions == 150 - 32


def test_each_variant_keeps_its_own_cache():
    variants = []
    prompt = [*range(30, 90)]
    with open_generator(todays.build("qwen3"), 1, variants.append) as (generator, _):
        cached = []
        for variant in (0, 1, 0):
            generator.switch_weights(variant)
            ask(generator, prompt)
            cached.append(generator.cached_positions)
    assert variants == [0, 1, 0]
    assert cached == [0, 0, len(prompt) - 1]
