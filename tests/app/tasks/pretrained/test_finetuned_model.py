"""``thinwire finetune`` trains the model that a user of its export gets."""

import csv
import json

import pytest
import torch
import transformers
from safetensors.torch import load_file

from tests import forks
from tests.app.planning import recipes
from tests.app.tasks.pretrained.finetuning import (
    PAIRS,
    chat,
    finetune,
    loss_of_answers,
    prepare,
    summary_of,
    tuned,
    write_rows,
)
from tests.app.train_line import read_arguments
from thinwire.app.config.choices import Arrangement, compose
from thinwire.app.config.config import ConfigError
from thinwire.app.config.given import Given
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.registry import task_of

END = 3  # the id of <|im_end|>
PIPELINE = ["--nproc=2", "--forward=raw", "--backward=raw", "--plan.tied=raw"]


def chosen(home, data="chats.jsonl", **given):
    """Return the settings of ``finetune``, and its lines on them."""
    given = {name.replace("_", ".", 1): value for name, value in given.items()}
    given |= {"model.path": str(home / "base"), "data.path": str(home / data), "out": "run"}
    recipe = recipes.choose(given)
    return resolve(compose(Given(given), recipe, Arrangement(nproc=1))), "\n".join(recipe.reasons)


def loaded(config):
    return task_of(config).load_data(config)


def write_columns(home):
    rows = [{"instruction": question, "input": "", "output": answer} for question, answer in PAIRS]
    (home / "alpaca.json").write_text(json.dumps(rows))
    write_rows(home / "joined.jsonl", [row | {"text": "### Instruction: …"} for row in rows])
    write_rows(home / "trl.jsonl", [{"prompt": q, "completion": a} for q, a in PAIRS])
    with (home / "table.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("question", "answer"), *PAIRS])


@pytest.mark.long_except("table.csv")
@pytest.mark.parametrize("name", ["alpaca.json", "joined.jsonl", "table.csv", "trl.jsonl"])
def test_columns_get_the_tokens_and_prompts_of_the_same_chats(name, tmp_path):
    prepare(tmp_path)
    write_columns(tmp_path)
    data = loaded(chosen(tmp_path, name)[0])
    assert data.sha256 == loaded(chosen(tmp_path)[0]).sha256
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    assert data.examples
    for question, ids, _, _ in data.examples:
        asked = tokenizer.apply_chat_template(chat(question, "")[:1], add_generation_prompt=True)
        assert ids == asked["input_ids"]
    assert not any("template" in note for note in data.notes)


def test_a_run_on_completions_asks_bare_questions_and_says_so(tmp_path):
    prepare(tmp_path)
    write_columns(tmp_path)
    data = loaded(chosen(tmp_path, "trl.jsonl", data_loss="completion")[0])
    assert END not in data.train.tokens.ids
    assert not any(END in example.ids for example in data.examples)
    assert any("no chat template is used" in note for note in data.notes)


def test_a_loss_on_completions_is_said_to_learn_chats_whole(tmp_path):
    prepare(tmp_path)
    write_columns(tmp_path)
    assert "loss on all tokens" in chosen(tmp_path, data_loss="completion")[1]
    assert "loss on the answers only" in chosen(tmp_path, "trl.jsonl", data_loss="completion")[1]


def test_a_model_without_a_template_is_said_to_use_none(tmp_path):
    prepare(tmp_path)
    write_columns(tmp_path)
    (tmp_path / "base" / "chat_template.jinja").unlink()
    notes = loaded(chosen(tmp_path, "table.csv")[0]).notes
    assert any("no chat template is used, since the model has none" in note for note in notes)


def test_earlier_answers_in_a_prompt_of_messages_are_not_learned(tmp_path):
    prepare(tmp_path)
    rows = [{"prompt": [*chat("a", "b"), chat(q, a)[0]], "completion": a} for q, a in PAIRS]
    write_rows(tmp_path / "turns.jsonl", rows)
    tokens = loaded(chosen(tmp_path, "turns.jsonl")[0]).train.tokens
    assert (tokens.ids == END).sum() == 4 * len(tokens)
    assert (tokens.ids[tokens.loss_mask] == END).sum() == len(tokens)


def test_a_pad_token_beyond_the_embedding_is_not_padded_with(tmp_path):
    prepare(tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    prepare(tmp_path, vocab_size=len(tokenizer))
    tokenizer.add_special_tokens({"pad_token": "[PAD]"})
    tokenizer.save_pretrained(tmp_path / "base")
    assert loaded(chosen(tmp_path)[0]).pad == tokenizer.eos_token_id


def untrain(home, how="copies", model_type="llama", **changes):
    """Save a base whose row of ``<|im_end|>`` is as pretraining, or adding it later, leaves it."""
    model = prepare(home, model_type, **changes)
    head = model.lm_head.weight.data
    if how == "copies":
        head[-15:] = head[END] + 1e-3 * torch.randn(15, head.shape[1])
    else:
        head[END] = head.mean(0) if how == "mean" else 0
    model.save_pretrained(home / "base")


@pytest.mark.parametrize("how", ["copies", "mean", "zero"])
def test_a_token_that_was_never_trained_is_found_and_named(how, tmp_path):
    untrain(tmp_path, how)
    config, lines = chosen(tmp_path)
    assert config.lora.tokens == str(END)
    assert "never learned to write <|im_end|>" in lines


@pytest.mark.parametrize(
    "given", [{"lora_modules_to_save": "lm_head"}, {"lora_tokens": None}, {"lora_rank": None}]
)
def test_no_rows_are_trained_if_the_head_is_or_the_user_says_so(given, tmp_path):
    untrain(tmp_path)
    assert chosen(tmp_path, **given)[0].lora.tokens is None


def test_the_rows_of_a_trained_model_stay_frozen(tmp_path):
    prepare(tmp_path)
    assert chosen(tmp_path)[0].lora.tokens is None


@pytest.mark.parametrize(("value", "cause"), [("end", "write the ids"), ("640", "only 640 tokens")])
def test_tokens_that_are_no_ids_of_the_model_are_refused(value, cause, tmp_path):
    prepare(tmp_path)
    options = [f"--model.path={tmp_path / 'base'}", "--lora.rank=2", f"--lora.tokens={value}"]
    with pytest.raises(ConfigError, match=cause):
        Pretrained(read_arguments([*options, "--pipeline.stages=1"]), 8, ())


@pytest.mark.long
@pytest.mark.parametrize(
    ("model_type", "is_tied", "options"),
    [("llama", False, []), ("gemma2", True, PIPELINE), ("qwen3", True, ["--train.recompute"])],
)
def test_a_base_model_learns_to_stop_in_every_export(model_type, is_tied, options, tmp_path):
    untrain(tmp_path, "copies", model_type, tie_word_embeddings=is_tied)
    finetune(tmp_path, "--steps=30", "--train.lr=0.01", *options)
    forks.done("export", "run", "--out=merged", cwd=tmp_path)
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    assert merged.config.tie_word_embeddings == is_tied
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "merged")
    *before, end, _ = tokenizer.apply_chat_template(chat(*PAIRS[0]))["input_ids"]
    for model in (tuned(tmp_path), merged):
        loss = loss_of_answers(model, tmp_path)
        assert loss == pytest.approx(summary_of(tmp_path / "run")["val_loss"], abs=1e-3)
        assert model(input_ids=torch.tensor([before])).logits[0, -1].softmax(-1)[end] > 0.5


@pytest.mark.long
@pytest.mark.parametrize("is_tied", [False, True])
def test_layers_that_are_trained_whole_keep_small_steps_beside_bfloat16(is_tied, tmp_path):
    model = prepare(tmp_path, tie_word_embeddings=is_tied).bfloat16()
    model.save_pretrained(tmp_path / "base")
    options = ["--model.dtype=bfloat16", "--lora.modules-to-save=lm_head,norm", "--steps=1"]
    options += ["--train.lr=1e-4", "--train.weight-decay=0", "--train.clip=0", "--train.recompute"]
    finetune(tmp_path, *options)
    after = load_file(tmp_path / "run/adapter/adapter_model.safetensors")
    for name in ("lm_head.weight", "model.norm.weight"):
        change = after[f"base_model.model.{name}"] - model.state_dict()[name].float()
        # The first step of Adam moves each value by the learning rate.
        assert change.abs().median().item() == pytest.approx(1e-4, rel=0.05)


def test_the_estimate_of_memory_counts_master_weights(tmp_path):
    prepare(tmp_path)
    options = [f"--model.path={tmp_path / 'base'}", "--lora.rank=2", "--model.dtype=bfloat16"]
    options += ["--pipeline.stages=1"]
    plain, saving = (
        Pretrained(read_arguments([*options, *more]), 8, ()).estimate_weight_size([0])
        for more in ([], ["--lora.modules-to-save=lm_head"])
    )
    assert saving[0] - plain[0] == 4 * 640 * 64
