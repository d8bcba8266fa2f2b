"""Traced stages generate with transformers' own cache, where a trial shows that it works."""

from __future__ import annotations

import contextlib
import threading

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

import thinwire as tw
from tests import zoo
from tests.models import todays
from thinwire.models.tracing.caches import describe_missing_cache, keeps_cache

transformers = pytest.importorskip("transformers")

TOKENS = 5
#: Other families, with what their configurations have beside the sizes of the zoo.
OTHERS = {
    "Lfm2ForCausalLM": {"layer_types": ["conv", "conv", "full_attention", "conv"]},
    "GraniteMoeHybridForCausalLM": {
        "layer_types": ["mamba", "attention", "mamba", "attention"],
        "mamba_n_heads": 4,
        "mamba_d_state": 4,
        "mamba_chunk_size": 4,
        "num_local_experts": 4,
        "shared_intermediate_size": 16,
    },
    "FalconH1ForCausalLM": {
        "mamba_d_ssm": 16,
        "mamba_n_heads": 2,
        "mamba_d_state": 4,
        "mamba_chunk_size": 4,
    },
    "JambaForCausalLM": {"attn_layer_period": 2, "attn_layer_offset": 1, "num_experts": 4},
    "Olmo3ForCausalLM": {"sliding_window": 5},
}
OF_THE_ZOO = "Mamba2ForCausalLM", "Qwen3NextForCausalLM", "Cohere2ForCausalLM", "OPTForCausalLM"


def build(name):
    if name in todays.FAMILIES:
        return todays.build(name).eval()
    if name in zoo.MODELS:
        return zoo.made(name)
    kind = getattr(transformers, name)
    torch.manual_seed(0)
    sizes = zoo.SIZES | {"num_key_value_heads": 1, "initializer_range": 0.2}
    return kind(kind.config_class(**sizes, **OTHERS[name])).eval()


def assert_chat_is_that_of_transformers(model, stages, first_prompt=9):
    """Continue a text, change its end, and continue it again."""
    transport = tw.MemoryTransport()
    first, *others = (
        tw.TextGenerator(stage, transport.endpoint(stage.stage_index), "raw") for stage in stages
    )
    for generator in (first, *others):
        generator.keep_caches(print)
    for generator in others:
        threading.Thread(target=generator.serve, daemon=True).start()
    draw = torch.Generator().manual_seed(0)
    text = torch.randint(20, 60, (first_prompt,), generator=draw)
    with contextlib.closing(first):
        for dropped in (0, 0, 3, 0):
            message = torch.randint(20, 60, (4,), generator=draw)
            prompt = torch.cat([text[: len(text) - dropped], message])
            tokens = [token.id for token in first.tokens(prompt, TOKENS)]
            (text,) = model.generate(
                prompt[None],
                attention_mask=torch.ones_like(prompt[None]),
                max_new_tokens=TOKENS,
                do_sample=False,
                eos_token_id=None,
                use_cache=True,
            )
            assert tokens == text[len(prompt) :].tolist()


@pytest.mark.long_except("Lfm2ForCausalLM")
@pytest.mark.parametrize("name", [*todays.FAMILIES, *OTHERS, *OF_THE_ZOO])
def test_a_chat_with_caches_is_that_of_transformers(name):
    model = build(name)
    # The first prompt is longer than the sliding windows.
    length = 130 if name in todays.FAMILIES else 9
    for count in (1, 2):
        stages = tw.split(model, count)
        assert all(map(keeps_cache, stages))
        assert_chat_is_that_of_transformers(model, stages, length)


@pytest.mark.long
@pytest.mark.parametrize("name", [*OTHERS, *OF_THE_ZOO])
def test_a_stage_of_each_block_continues_by_any_number_of_positions(name):
    model = build(name)
    stages = tw.split(model, 4)
    assert all(map(keeps_cache, stages))
    caches = [stage.new_cache() for stage in stages]
    text = torch.randint(3, 60, (2, 16), generator=torch.Generator().manual_seed(0))
    outputs = []
    with torch.no_grad():
        for x in text.split([2, 1, 6, 1, 1, 5], dim=1):
            for stage, cache in zip(stages, caches, strict=True):
                x = stage(x, cache=cache)
            outputs.append(x)
        torch.testing.assert_close(torch.cat(outputs, 1), model(text).logits, atol=1e-4, rtol=0)


@pytest.mark.long
def test_a_model_with_a_state_of_its_own_computes_the_text_again_and_says_so():
    model = build("RwkvForCausalLM")
    stages = tw.split(model, 2)
    assert "RwkvForCausalLM" in describe_missing_cache(stages)
    assert_chat_is_that_of_transformers(model, stages)


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2])
def test_a_text_of_one_token_does_not_continue_the_states_in_modules(count):
    kind = transformers.RecurrentGemmaForCausalLM
    torch.manual_seed(0)
    model = kind(kind.config_class(**zoo.SIZES, num_key_value_heads=1)).eval()
    stages = tw.split(model, count)
    assert all(map(keeps_cache, stages))
    texts = torch.randint(3, 60, (2, 5))
    logits = model(texts, use_cache=False).logits  # Between the texts, it would reset the states.
    for text, expected in zip(texts.split(1), logits.split(1), strict=True):
        caches = [stage.new_cache() for stage in stages]
        outputs = []
        with torch.no_grad():
            for x in text.split([1, 2, 1, 1], dim=1):
                for stage, cache in zip(stages, caches, strict=True):
                    x = stage(x, cache=cache)
                outputs.append(x)
        torch.testing.assert_close(torch.cat(outputs, 1), expected, atol=1e-5, rtol=0)


def test_a_layer_that_forgets_its_state_for_several_positions_gives_no_wrong_answer(monkeypatch):
    model = build("Lfm2ForCausalLM")
    convolution = type(model.model.layers[0].conv)
    forward = convolution.forward

    def forget_state(self, hidden_states, *args, **named):
        for cache in (*args, *named.values()):
            if isinstance(cache, transformers.Cache) and hidden_states.shape[1] > 1:
                cache.layers[self.layer_idx].reset()
        return forward(self, hidden_states, *args, **named)

    monkeypatch.setattr(convolution, "forward", forget_state)
    (stage,) = stages = tw.split(model, 1)
    assert keeps_cache(stage)
    assert_chat_is_that_of_transformers(model, stages)
    text, cache = torch.arange(3, 13)[None], stage.new_cache()
    with torch.no_grad():
        found = torch.cat([stage(x, cache=cache) for x in text.split(5, dim=1)], 1)
        torch.testing.assert_close(found, model(text).logits, atol=1e-4, rtol=0)


@pytest.mark.parametrize("name", ["LlamaForCausalLM", "OPTForCausalLM"])
def test_a_prompt_passes_the_head_only_with_its_last_position(name):
    model = build(name)
    (stage,) = tw.split(model, 1)
    generator = tw.TextGenerator(stage, tw.MemoryTransport())
    stage.new_cache()  # The trial is not counted.
    prompt = torch.arange(3, 23)
    with FlopCounterMode(display=False) as whole, torch.no_grad():
        model(prompt[None], logits_to_keep=1)
    with FlopCounterMode(display=False) as staged:
        next(generator.tokens(prompt, 1))
    assert staged.get_total_flops() == whole.get_total_flops()
