"""Greedy tokens beside those of transformers' generate."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

import thinwire as tw
from tests.models import saved
from thinwire.app.config import by_name
from thinwire.app.tasks.pretrained.generation import PretrainedGeneration
from thinwire.app.tasks.pretrained.seq2seq_model import Seq2SeqGeneration
from thinwire.models.generate.batches import answer_batch
from thinwire.models.generate.messages import Sampling
from thinwire.network import MemoryTransport

PROMPT, MOST = torch.tensor([7, 8, 9, 10, 8]), 12
LONG_ROPE = {
    "rope_type": "longrope",
    "rope_theta": 10000.0,
    "original_max_position_embeddings": 8,
    "short_factor": [1.0, 1.1, 1.2, 1.3],
    "long_factor": [2.0, 8.0, 16.0, 32.0],
}


def model_in(folder: Path, name: str = "Llama", **changes: Any) -> Any:
    words = saved.tokenizer()
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 4}
    sizes |= {"num_hidden_layers": 3, "vocab_size": len(words), "pad_token_id": 0}
    config = getattr(transformers, f"{name}Config")(
        **sizes, bos_token_id=1, eos_token_id=2, initializer_range=0.3, **changes
    )
    torch.manual_seed(0)
    words.save_pretrained(folder)
    return transformers.AutoModelForCausalLM.from_config(config).eval()


def expected(model: Any) -> list[int]:
    found = model.generate(PROMPT[None], max_new_tokens=MOST, do_sample=False)[0].tolist()
    return list(found[1 if model.config.is_encoder_decoder else len(PROMPT) :])


def generation_of(folder: Path, model: Any, kind: str = "causal-lm") -> Any:
    model.save_pretrained(folder)
    settings = {"model.path": str(folder), "model.kind": kind, "pipeline.stages": 1}
    config = by_name.build(settings | {"data.path": str(folder / "gone.jsonl")})
    return (PretrainedGeneration if kind == "causal-lm" else Seq2SeqGeneration)(
        config, folder / "run"
    )


def generated(model: Any, count: int, ends: Any = None, **options: Any) -> list[int]:
    """The tokens of so many stages, each in a thread."""
    stages, transport = tw.split(model, count), MemoryTransport()
    first, *others = (
        tw.TextGenerator(stage, transport.endpoint(index), "raw", deadline=20, **options)
        for index, stage in enumerate(stages)
    )
    threads = [threading.Thread(target=other.serve, daemon=True) for other in others]
    for thread in threads:
        thread.start()
    found = [token.id for token in first.tokens(PROMPT, MOST, ends)]
    first.close()
    for thread in threads:
        thread.join(20)
    return found


@pytest.mark.parametrize("stages", [1, 2])
def test_every_stop_token_ends_the_text(tmp_path: Path, stages: int) -> None:
    model = model_in(tmp_path)
    model.generation_config.eos_token_id = [2, expected(model)[3]]
    assert generated(model, stages, generation_of(tmp_path, model).stop_tokens) == expected(model)


@pytest.mark.long_except("3")
@pytest.mark.parametrize("stages", [1, 3])
def test_logits_processors_apply(tmp_path: Path, stages: int) -> None:
    model = model_in(tmp_path)
    plain = expected(model)
    model.generation_config.update(
        repetition_penalty=3.0, begin_suppress_tokens=plain[:1], suppress_tokens=plain[2:3]
    )
    generation = generation_of(tmp_path, model)
    found = generated(model, stages, generation.stop_tokens, processor_for=generation.processor_for)
    assert found == expected(model) != plain


@pytest.mark.parametrize("joins", [False, True])
def test_each_prompt_of_a_batch_has_its_own_logits_processors(tmp_path: Path, joins) -> None:
    model = model_in(tmp_path)
    model.generation_config.update(repetition_penalty=3.0, eos_token_id=None)
    processor_for = generation_of(tmp_path, model).processor_for
    generator = tw.TextGenerator(tw.split(model, 1)[0], processor_for=processor_for)
    prompts = {0: [7, 8], 1: [8, 7, 13], 2: [9, 9, 10, 11, 12] * 3}
    limits = [2, MOST, MOST]
    answers = dict(answer_batch(generator, prompts, lambda k, x: len(x) == limits[k], joins))
    for number, prompt in prompts.items():
        inputs = torch.tensor([prompt])
        text = model.generate(inputs, max_new_tokens=limits[number], do_sample=False)
        assert answers[number] == text[0, len(prompt) :].tolist()


@pytest.mark.parametrize("stages", [1, 3])
def test_long_rope_changes_its_factors(tmp_path: Path, stages: int) -> None:
    model = model_in(
        tmp_path, "Phi3", original_max_position_embeddings=8, rope_parameters=dict(LONG_ROPE)
    )
    model.generation_config.repetition_penalty = 1.2
    penalty = transformers.RepetitionPenaltyLogitsProcessor(1.2)
    assert generated(model, stages, 2, processor_for=lambda *_: penalty) == expected(model)


def test_an_encoder_decoder_stops_at_every_stop_token(tmp_path: Path) -> None:
    saved.tokenizer().save_pretrained(tmp_path)
    sizes = {"vocab_size": 113, "d_model": 16, "d_kv": 4, "d_ff": 16, "num_layers": 1}
    torch.manual_seed(0)
    config = transformers.T5Config(**sizes, decoder_start_token_id=0, eos_token_id=2)
    model = transformers.T5ForConditionalGeneration(config).eval()
    model.generation_config.no_repeat_ngram_size = 1
    model.generation_config.eos_token_id = [2, expected(model)[3]]
    generation = generation_of(tmp_path, model, "seq2seq")
    generation.model.build_stages([0])
    found = generation.make_local_generator(Sampling()).tokens(PROMPT, MOST, generation.stop_tokens)
    assert [token.id for token in found] == expected(model)


def test_a_chat_ends_with_the_tag_of_its_template(tmp_path: Path) -> None:
    model = model_in(tmp_path)
    (tmp_path / "chat_template.jinja").write_text(saved.TEMPLATE.replace("</s>", "<unk>"))
    generation = generation_of(tmp_path, model)
    assert ({*generation.asker.setup.stop_tokens}, generation.stop_tokens) == ({2, 3}, {2})


def test_ignored_settings_are_named(tmp_path: Path) -> None:
    model = model_in(tmp_path)
    model.generation_config.update(num_beams=4, length_penalty=2.0)
    assert generation_of(tmp_path, model).notes == [
        "num_beams of generation_config.json is ignored"
    ]
