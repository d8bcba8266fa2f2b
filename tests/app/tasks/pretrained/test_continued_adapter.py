"""``thinwire finetune ADAPTER DATA`` begins where PEFT would with ``is_trainable=True``."""

import json

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from tests import forks
from tests.app.tasks.pretrained.finetuning import (
    finetune,
    first_loss,
    loss_of_answers,
    prepare,
    summary_of,
    tuned,
)
from tests.models import saved, todays
from thinwire.app.cli.arguments import merge_settings
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.runs import adapter_config, chat_setup
from thinwire.app.tasks.pretrained import continued_adapter
from thinwire.app.tasks.pretrained.hf_tokenizer import load_hf_tokenizer

#: The first step has all chats, so that its loss is that of the adapter as it was given.
WHOLE = ["--train.batch=12", "--steps=2", "--train.lr=0.002"]
RAW = ["--forward=raw", "--backward=raw", "--plan.tied=raw"]
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
TIED = {"tie_word_embeddings": True}
CASES = {
    "plain": ({}, {}, []),
    "in a pipeline": ({}, {"target_modules": "all-linear"}, ["--nproc=2", *RAW]),
    "in replicas": ({}, {}, ["--nproc=2", "--parallel.data=2", "--gradients=raw"]),
    "patterns": (
        {},
        {"use_rslora": True, "rank_pattern": {"q_proj": 2}, "layers_to_transform": [1]},
        [],
    ),
    "an adapted head": ({}, {"target_modules": ["lm_head", "embed_tokens", "absent"]}, []),
    "two copies of a tied matrix": (TIED, {"modules_to_save": ["embed_tokens", "lm_head"]}, []),
    "tokens": ({}, {"trainable_token_indices": [3, 2]}, []),
    "tied tokens": (TIED, {"trainable_token_indices": [3]}, ["--nproc=2", *RAW]),
    "experts": (
        {"model_type": "qwen3_moe", **EXPERTS},
        {"target_modules": "all-linear"},
        ["--train.router-loss=0"],
    ),
}


def save_adapter(home, **settings):
    """Let PEFT save an adapter of ``base`` in which no tensor has its initial value."""
    base = transformers.AutoModelForCausalLM.from_pretrained(home / "base")
    model = peft.get_peft_model(base, peft.LoraConfig(r=4, task_type="CAUSAL_LM", **settings))
    for tensor in model.parameters():
        if tensor.requires_grad:
            tensor.detach().add_(torch.randn_like(tensor), alpha=0.1)
    model.save_pretrained(home / "given")


def first_weights(home, **given):
    values = adapter_config.complete_settings({"lora.adapter": str(home / "given"), **given})
    return continued_adapter.load_adapter_weights(by_name.build(values), ())


@pytest.mark.long_except("plain")
@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::RuntimeWarning")
@pytest.mark.parametrize("name", CASES)
def test_an_adapter_of_peft_is_trained_further(name, tmp_path):
    of_model, of_adapter, options = CASES[name]
    prepare(tmp_path, **of_model)
    save_adapter(tmp_path, **of_adapter)
    before = loss_of_answers(tuned(tmp_path, "given"), tmp_path)
    finetune(tmp_path, *WHOLE, *options, model="given")
    assert first_loss(tmp_path / "run") == pytest.approx(before, abs=1e-4)
    after = loss_of_answers(tuned(tmp_path), tmp_path)
    assert after == pytest.approx(summary_of(tmp_path / "run")["val_loss"], abs=1e-4)
    assert after < before


@pytest.mark.long
def test_local_steps_begin_with_the_adapter(tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path)
    options = ["--nproc=2", "--parallel.data=2", "--parallel.sync-every=2", "--train.lr=1e-9"]
    finetune(tmp_path, "--steps=2", *options, model="given")
    before = loss_of_answers(tuned(tmp_path, "given"), tmp_path)
    assert summary_of(tmp_path / "run")["val_loss"] == pytest.approx(before, abs=1e-4)


@pytest.mark.long
def test_our_adapter_goes_on_with_its_template_and_merges(tmp_path):
    prepare(tmp_path)
    template = (tmp_path / "base/chat_template.jinja").rename(tmp_path / "chatml.jinja")
    finetune(tmp_path, *WHOLE, f"--data.chat-template={template}", "--lora.tokens=3", out="one")
    finetune(tmp_path, *WHOLE, model="one/adapter")
    assert first_loss(tmp_path / "run") == pytest.approx(summary_of(tmp_path / "one")["val_loss"])
    (tmp_path / "one").rename(tmp_path / "gone")
    forks.done("export", "run", "--out=merged", cwd=tmp_path)
    template.rename(tmp_path / "base/chat_template.jinja")
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    expected = summary_of(tmp_path / "run")["val_loss"]
    assert loss_of_answers(merged, tmp_path) == pytest.approx(expected, abs=1e-4)


@pytest.mark.long
def test_the_system_prompt_outlasts_runs_on_chats_and_on_documents(tmp_path):
    prepare(tmp_path)
    (tmp_path / "manual.txt").write_text(" ".join(saved.texts(40)))
    finetune(tmp_path, "--steps=1", "--data.system=green one", out="one")
    finetune(tmp_path, "--steps=1", model="one/adapter", data="manual.txt", out="two")
    assert "```text\ngreen one\n" in (tmp_path / "two/adapter/README.md").read_text()
    shown = forks.done("data", "two/adapter", "chats.jsonl", "--json", cwd=tmp_path).stdout
    sample = json.loads(shown)["samples"][0]
    assert sample["messages"][0] == {"role": "system", "content": "green one"}


def test_an_adapter_passes_on_how_it_is_asked(tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path)
    file = tmp_path / "given" / chat_setup.CHAT_FILE

    def inherit(names=("data.system", "data.thinking"), **given):
        values = merge_settings({}, {"lora.adapter": str(file.parent), **given})
        return tuple(map(values.get, names))

    assert inherit() == (None, None)
    file.write_text(json.dumps({"system": "Be brief.", "thinks": True}))
    assert inherit() == ("Be brief.", None)
    assert inherit(**{"train.dpo": True}) == ("Be brief.", "on")
    assert inherit(**{"train.dpo": True, "data.system": None, "data.thinking": "off"}) == (
        "",
        "off",
    )

    pixels = ("data.max_pixels", "data.raise_pixels")
    assert inherit(pixels) == (None, None)
    assert inherit(pixels, **{"data.max_pixels": 900}) == (900, True)
    file.write_text(json.dumps({"system": "", "max_pixels": 800, "raise_pixels": True}))
    assert inherit(pixels) == (800, True)
    assert inherit(pixels, **{"data.max_pixels": 0}) == (0, None)

    for damaged in ("{", "[]", '{"system": ["a"]}', '{"system": "", "max_pixels": "9"}'):
        file.write_text(damaged)
        with pytest.raises(ConfigError, match="is damaged"):
            inherit()


@pytest.mark.long
def test_our_classifier_goes_on_with_its_head(tmp_path):
    saved.encoder(tmp_path / "base")
    saved.classified(tmp_path / "rows.jsonl", 12)
    finetune(tmp_path, *WHOLE, "--data.label=label", data="rows.jsonl", out="one")
    finetune(tmp_path, *WHOLE, "--model.path=base", model="one/adapter", data="rows.jsonl")
    assert first_loss(tmp_path / "run") == pytest.approx(summary_of(tmp_path / "one")["val_loss"])


@pytest.mark.long_except("changes[0-4]-*")
@pytest.mark.parametrize(
    ("changes", "given", "cause"),
    [
        ({"use_dora": True}, {}, "has use_dora"),
        ({"init_lora_weights": "pissa"}, {}, "has init_lora_weights pissa"),
        ({"base_model_name_or_path": "/gone/base"}, {}, "not there; name its base model"),
        ({"r": None}, {}, "is damaged"),
        ({"r": 8}, {}, r"has the shape \(4, 64\)"),
        ({"target_modules": ["q_proj"]}, {}, "which is not trained here"),
        ({"target_modules": ["q_proj", "v_proj", "o_proj"]}, {}, "it lacks"),
        ({}, {"lora.rank": 8}, "--lora.rank can't change"),
        ({}, {"train.frozen": 1}, "which is frozen here"),
    ],
)
def test_an_adapter_of_which_a_part_would_be_lost_is_refused(changes, given, cause, tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path)
    file = tmp_path / "given/adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    with pytest.raises(ConfigError, match=cause):
        first_weights(tmp_path, **given)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_an_adapter_that_has_changed_the_embedding_of_its_base_is_refused(tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path, target_modules=["embed_tokens"])
    file = tmp_path / "given/adapter_model.safetensors"
    save_file({name: x + 1 for name, x in load_file(file).items()}, file)
    with pytest.raises(ConfigError, match=r"has changed model\.embed_tokens"):
        first_weights(tmp_path)


def test_a_base_with_a_relative_path_is_found_from_another_folder(tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path)
    file = tmp_path / "given/adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"base_model_name_or_path": "base"}))
    values = adapter_config.complete_settings({"lora.adapter": str(tmp_path / "given")})
    assert values["model.path"] == str(tmp_path / "base")


def test_an_adapter_may_add_a_padding_token_but_no_other(tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    tokenizer.add_special_tokens({"pad_token": "[PAD]"})
    tokenizer.save_pretrained(tmp_path / "given")
    assert first_weights(tmp_path)
    tokenizer.add_tokens(["<own>"])
    tokenizer.save_pretrained(tmp_path / "given")
    with pytest.raises(ConfigError, match="that its base lacks, '<own>'"):
        first_weights(tmp_path)


def test_the_folder_above_an_adapter_leads_to_the_adapter(tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path)
    assert "name an adapter in it, as given" in finetune(tmp_path, model=".", code=2)


@pytest.mark.long
@pytest.mark.parametrize(("end", "code"), [("<|im_end|>", 0), ("{{ eos_token }}", 2)])
def test_another_end_token_is_refused_if_it_changes_the_chats(end, code, tmp_path):
    prepare(tmp_path)
    save_adapter(tmp_path)
    (folder,) = [path.parent for path in tmp_path.glob("*/adapter_config.json")]
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base", eos_token="<done>")
    tokenizer.chat_template = tokenizer.chat_template.replace("<|im_end|>", end)
    tokenizer.save_pretrained(folder)
    shown = finetune(tmp_path, "--steps=1", model=folder.name, code=code)
    assert ("writes '<done>' where that of its base writes '</s>'" in shown) == bool(code)


def test_the_tokenizer_of_an_adapter_has_the_class_that_its_base_chooses(tmp_path):
    base = tmp_path / "base"
    todays.save("qwen3.5", base, num_hidden_layers=4)
    for folder in (base, tmp_path / "adapter"):
        todays.tokenizer_of("qwen3.5").save_pretrained(folder)
    own = load_hf_tokenizer(str(tmp_path / "adapter"), str(base))
    assert type(own) is type(transformers.AutoTokenizer.from_pretrained(base))
    assert type(own) is not type(transformers.AutoTokenizer.from_pretrained(tmp_path / "adapter"))


@pytest.mark.long
def test_an_adapter_outside_its_run_keeps_its_quantized_base(tmp_path):
    prepare(tmp_path)
    finetune(tmp_path, *WHOLE, "--model.dtype=nf4", "--export-to=tuned")
    forks.done("export", "run", "--out=merged", cwd=tmp_path)
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    expected = pytest.approx(loss_of_answers(merged, tmp_path), abs=1e-3)
    scored = forks.done("eval", "tuned", "chats.jsonl", "--json", "--device=cpu", cwd=tmp_path)
    assert json.loads(scored.stdout)["scores"][0]["loss"] == expected
    finetune(tmp_path, *WHOLE, model="tuned", out="further")
    assert first_loss(tmp_path / "further") == expected
