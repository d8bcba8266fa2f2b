"""Prompts of unequal lengths share a batch, and each gets the logits that it has alone."""

import contextlib
import copy
import itertools
import random
import threading

import pytest
import torch

import thinwire as tw
from tests import zoo
from tests.models import todays
from tests.models.test_caches import OTHERS, build
from thinwire.models import attention_kernels
from thinwire.models.generate import batches, joining
from thinwire.models.generate.batches import iter_answers
from thinwire.utils import devices

CAUSAL = [name for name in zoo.MODELS if name.endswith(("ForCausalLM", "LMHeadModel"))]
#: Users bring these, so they must take the quick way.
JOINED = {
    *("LlamaForCausalLM", "MistralForCausalLM", "GPT2LMHeadModel", "Gemma3ForCausalLM"),
    *("qwen3", "qwen3.5", "gemma4", "gemma4-e4b", "gpt-oss", "nemotron-h", "glm"),
}


@contextlib.contextmanager
def open_generator(stages, **options):
    transport = tw.MemoryTransport()
    first, *others = (
        tw.TextGenerator(
            stage.eval(), transport.endpoint(stage.stage_index), deadline=20, **options
        )
        for stage in stages
    )
    for other in others:
        threading.Thread(target=other.serve, daemon=True).start()
    with contextlib.closing(first):
        yield first


def draw_prompts(seed):
    """Return prompts, most of which begin alike, and the length of each answer."""
    draw = random.Random(seed)
    beginning = draw.choices(range(20, 60), k=draw.choice([0, 1, 6]))
    sizes = [2, 2, 3, 6, 11, 12, 17]
    draw.shuffle(sizes)
    prompts = [beginning + draw.choices(range(20, 60), k=size) for size in sizes]
    return prompts, [draw.randint(1, 7) for _ in prompts]


def answer(model, stages, prompts, lengths):
    """Check the logits behind each token of the answers, and return whether texts were joined."""
    seen = []

    def note_logits(text, logits):
        seen.append((text, logits[0]))
        return logits

    with open_generator(stages, processor_for=lambda *_: note_logits) as generator:
        answers = dict(iter_answers(generator, prompts, lengths, lambda k, x: len(x) == lengths[k]))
        joins = generator.agree_on_batches(joins=True).joins
    assert [len(answers[number]) for number in range(len(prompts))] == lengths
    for number, prompt in enumerate(prompts):
        text = prompt + answers[number]
        with torch.no_grad():
            expected = model(input_ids=torch.tensor([text]), use_cache=False).logits[0]
        for stop in range(len(prompt), len(text)):
            logits = next(x for ids, x in seen if ids[0].tolist() == text[:stop])
            assert (logits - expected[stop - 1]).norm() < 1e-3 * logits.norm(), (number, stop)
    return joins


@pytest.mark.long_except("LlamaForCausalLM-2")
@pytest.mark.parametrize(
    ("name", "count"),
    [*((name, 2) for name in (*CAUSAL, *OTHERS)), *itertools.product(todays.FAMILIES, [1, 3])],
)
def test_each_prompt_of_a_batch_gets_the_logits_of_transformers(name, count, monkeypatch):
    monkeypatch.setattr(batches, "_GROUP_SPREAD", 2)
    monkeypatch.setattr(joining, "_SPARE_POSITIONS", 2)
    monkeypatch.setattr(attention_kernels, "_ROWS", 2)
    attention_kernels.prefer_fused_kernels()
    model = build(name).eval()
    try:
        stages = tw.split(copy.deepcopy(model), count)
        stages[0].new_cache()
    except ValueError as error:
        pytest.skip(str(error))
    joins = answer(model, stages, *draw_prompts(f"{name} {count}"))
    assert joins or name not in JOINED


@pytest.mark.gpu
@pytest.mark.parametrize("name", ["LlamaForCausalLM", "qwen3.5"])
def test_texts_are_joined_on_an_accelerator(name):
    model = build(name).eval()
    device = devices.choose_all("auto")[0]
    stages = [stage.to(device) for stage in tw.split(copy.deepcopy(model), 2)]
    assert answer(model, stages, *draw_prompts(0))


def test_a_common_beginning_is_computed_once_and_ended_rows_leave():
    (stage,) = tw.split(build("LlamaForCausalLM"), 1)
    shapes = []
    stage.register_forward_pre_hook(lambda _, inputs: shapes.append(tuple(inputs[0].shape)))
    prompts = [[5] * 10 + [6] * 3, [5] * 10 + [7] * 3, [5] * 10 + [8] * 13]
    lengths = [1, 3, 2]
    with open_generator([stage]) as generator:
        dict(iter_answers(generator, prompts, lengths, lambda k, x: len(x) == lengths[k]))
    # The first pass measures the cache.
    assert shapes[1:] == [(1, 10), (2, 2), (1, 12), (3, 1), (2, 1), (1, 1)]


@pytest.mark.parametrize("failing", [0, 1])
def test_a_batch_whose_caches_cannot_be_joined_is_answered_in_halves(failing, monkeypatch):
    join = joining._pad_and_join

    def join_if_small(parts):
        is_first = threading.current_thread() is threading.main_thread()
        if is_first != bool(failing) and sum(map(len, parts)) > 2:
            raise torch.OutOfMemoryError("out of memory")
        return join(parts)

    monkeypatch.setattr(joining, "_pad_and_join", join_if_small)
    model = build("LlamaForCausalLM").eval()
    assert answer(model, tw.split(copy.deepcopy(model), 2), *draw_prompts(0))
