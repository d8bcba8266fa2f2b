"""Fine-tuning beside transformers, PEFT and TRL, on checkpoints as they are published.

This is the suite ``parity``. Each family takes one step of plain SGD with a learning rate of 1,
so the change of its weights is the gradient.
"""

import copy
import functools
import json
import shutil
import tomllib
from pathlib import Path

import pytest
import torch
import transformers
from datasets import load_dataset
from peft import PeftModel
from trl import SFTConfig, SFTTrainer

import thinwire as tw
from tests.app import pooled_runs as runs
from tests.app.tasks.pretrained import test_prefixes
from tests.models import saved
from thinwire.app.export.export import export_run
from thinwire.app.runs.inference_settings import load_to_evaluate
from thinwire.pipeline.single_process import process_group

FAMILIES = tomllib.loads(Path(__file__).parent.joinpath("models", "parity.toml").read_text())
LANGUAGE, CLASSIFIERS = FAMILIES["language"], FAMILIES["classifier"]
SIZES = {
    "vocab_size": 128,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 8,
    "max_position_embeddings": 256,
    "initializer_range": 0.2,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {% if m.role == 'assistant' %}{% generation %}"
    "{{ m.content }} </s>{% endgeneration %}{% else %}{{ m.content }} </s>{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)
ROWS = 6
ONE_STEP = {
    "max_steps": 1,
    "per_device_train_batch_size": ROWS,
    "optim": "sgd",
    "learning_rate": 1.0,
    "max_grad_norm": 0.0,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
}
PROMPT = torch.arange(7, 16)[None]
stage_counts = pytest.mark.parametrize("stages", [1, 2])


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory):
    """A function that returns the folder of a family's checkpoint, with data beside it."""

    @functools.cache
    def folder_of(name):
        folder = tmp_path_factory.mktemp(name) / "base"
        save(name, folder)
        saved.chats(folder.parent / "chats.jsonl", ROWS)
        saved.classified(folder.parent / "classes.jsonl", ROWS)
        (folder.parent / "held.jsonl").write_text('{"text": "one two", "label": "red"}\n')
        return folder

    return folder_of


def save(name, folder, **changes):
    own = dict((LANGUAGE | CLASSIFIERS)[name])
    sizes = {k: x for k, x in (SIZES | own.pop("text", own)).items() if x is not False}
    sizes = changes | sizes
    settings = own | {"text_config": sizes} if "vision_config" in own else sizes
    if name in CLASSIFIERS:
        settings["id2label"] = dict(enumerate(saved.WORDS[:3]))
    kind = getattr(transformers, name)
    config = kind.config_class(**settings)
    for key, value in vars(config).items():
        if "drop" in key and isinstance(value, float):
            setattr(config, key, 0.0)
    torch.manual_seed(3)
    model = kind(config)
    with torch.no_grad():  # weights that begin as 0 or 1 would hide a mistake
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter), alpha=0.05)
    model.save_pretrained(folder, max_shard_size="20KB")
    tokenizer = saved.tokenizer()
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)


def read(folder, name):
    """Read a checkpoint in the family's own class, and check that no weight is missing."""
    model, report = getattr(transformers, name).from_pretrained(folder, output_loading_info=True)
    assert not report["missing_keys"]
    assert not report["unexpected_keys"]
    return model


def train(base, run, stages, *options):
    """Take one step with thinwire, and return its line of the metrics."""
    words = [
        *(f"--model.path={base}", f"--data.validation={base.parent / 'held.jsonl'}"),
        *("--link.transport=memory", f"--pipeline.stages={stages}", "--link.rate=none"),
        *("--forward=raw", "--backward=raw", "--steps=1"),
        *("--train.optimizer=sgd(momentum=0)", "--train.lr=1", "--train.weight_decay=0"),
        *("--train.clip=0", f"--train.batch={ROWS}", *options),
    ]
    if not any("microbatch-tokens" in option for option in options):
        words.append("--pipeline.microbatches=1")
    with process_group():
        assert runs.run(0, 1, words, str(run)).how == "complete"
    lines = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return next(line for line in lines if "loss" in line)


def train_on_chats(base, run, stages, *options):
    data = f"--data.path={base.parent / 'chats.jsonl'}"
    return train(base, run, stages, data, "--data.loss=assistant", "--model.context=160", *options)


def exported(run, form):
    assert export_run(load_to_evaluate(run, {}), run, form, run.parent / form) == 0
    return run.parent / form


def sft(base, model):
    """Take one step with TRL; return the model, its cross-entropy and its router loss."""
    settings = SFTConfig(
        str(base.parent / "trl"), assistant_only_loss=True, pad_to_multiple_of=None, **ONE_STEP
    )
    trainer = SFTTrainer(
        model,
        settings,
        train_dataset=rows_of(base.parent / "chats.jsonl"),
        processing_class=transformers.AutoTokenizer.from_pretrained(base),
    )
    trainer.train()
    logged = trainer.state.log_history[0]
    aux_loss = logged.get("aux_loss")
    loss = trainer.state.log_history[-1]["train_loss"]
    return trainer.model.eval(), loss - trainer.router_aux_loss_coef * (aux_loss or 0), aux_loss


def rows_of(file):
    return load_dataset("json", data_files=str(file), split="train", cache_dir=file.parent / "c")


@functools.cache
def fully_tuned(base, name):
    return sft(base, read(base, name))


def assert_same_step(found, expected, before, tolerance=1e-4):
    """Compare the gradients, relative to the largest."""
    found, expected, before = (model.state_dict() for model in (found, expected, before))
    largest = max(float((expected[key] - x).abs().max()) for key, x in before.items())
    assert largest > 0
    for key, x in expected.items():
        assert float((found[key] - x).abs().max()) <= tolerance * largest, key


def assert_same_logits(found, expected):
    with torch.no_grad():
        logits = (model(input_ids=PROMPT).logits for model in (found, expected))
        torch.testing.assert_close(*logits, atol=1e-4, rtol=0)


@pytest.mark.parametrize("name", LANGUAGE)
def test_a_step_with_a_shared_prefix_is_that_of_separate_chats(name, tmp_path):
    # Some families heed a window in all layers, some in a few, and others not at all.
    base = tmp_path / "base"
    save(name, base, sliding_window=8, use_sliding_window=True, max_window_layers=2)
    chats = test_prefixes.write_chats(tmp_path / "chats.jsonl", [30] * ROWS)
    options = [f"--data.path={tmp_path / 'chats.jsonl'}", "--data.loss=assistant"]
    options += ["--data.validation=0"]
    options += ["--data.pack=false", "--train.router-loss=0", "--pipeline.microbatch-tokens=128"]
    step = train(base, tmp_path / "run", 2, *options)
    expected = read(base, name)
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["prefix_saving"] > 0.1
    assert step["loss"] == pytest.approx(test_prefixes.sgd_step(expected, chats), abs=1e-5)
    assert_same_step(read(exported(tmp_path / "run", "hf"), name), expected, read(base, name))


@stage_counts
@pytest.mark.parametrize("name", LANGUAGE)
def test_a_step_on_all_weights_is_that_of_trl(name, stages, checkpoints, tmp_path):
    base = checkpoints(name)
    expected, loss, aux_loss = fully_tuned(base, name)
    step = train_on_chats(base, tmp_path / "run", stages, "--data.pack=false")
    assert step["loss"] == pytest.approx(loss, abs=1e-4)
    assert step.get("aux_loss") == pytest.approx(aux_loss, abs=1e-4)
    merged = exported(tmp_path / "run", "hf")
    assert json.loads((merged / "config.json").read_text())["architectures"] == [name]
    assert_same_step(read(merged, name), expected, read(base, name))


@pytest.mark.parametrize("name", LANGUAGE)
def test_micro_batches_by_tokens_take_the_step_of_trl(name, checkpoints, tmp_path):
    base = checkpoints(name)
    expected, loss, _ = fully_tuned(base, name)
    options = "--pipeline.microbatch-tokens=200", "--train.recompute-above=20"
    step = train_on_chats(base, tmp_path / "run", 2, "--data.pack=false", *options)
    assert step["loss"] == pytest.approx(loss, abs=1e-4)
    if "aux_loss" not in step:  # That depends on the micro-batches, in TRL too.
        assert_same_step(read(exported(tmp_path / "run", "hf"), name), expected, read(base, name))


@stage_counts
@pytest.mark.parametrize("name", LANGUAGE)
def test_packed_chats_are_learned_as_each_alone(name, stages, checkpoints, tmp_path):
    base = checkpoints(name)
    expected, loss, _ = fully_tuned(base, name)
    step = train_on_chats(base, tmp_path / "run", stages)
    assert step["loss"] == pytest.approx(loss, abs=1e-4)
    assert_same_step(read(exported(tmp_path / "run", "hf"), name), expected, read(base, name))


@stage_counts
@pytest.mark.parametrize("name", LANGUAGE)
def test_an_adapter_is_trained_and_read_as_by_peft(name, stages, checkpoints, tmp_path):
    base, run = checkpoints(name), tmp_path / "run"
    step = train_on_chats(base, run, stages, "--lora.rank=4", "--lora.targets=all-linear")
    adapter = exported(run, "adapter")
    found = PeftModel.from_pretrained(read(base, name), adapter)
    assert_same_logits(read(exported(run, "hf"), name), copy.deepcopy(found).merge_and_unload())
    start = PeftModel.from_pretrained(read(base, name), adapter, is_trainable=True)
    with torch.no_grad():  # the first step changes only these, which began as zeros
        for key, parameter in start.named_parameters():
            if "lora_B" in key:
                parameter.zero_()
    expected, loss, _ = sft(base, copy.deepcopy(start))
    assert step["loss"] == pytest.approx(loss, abs=1e-4)
    assert_same_step(found, expected, start)


@stage_counts
@pytest.mark.parametrize("name", LANGUAGE)
def test_greedy_tokens_are_those_of_generate(name, stages, checkpoints):
    base = checkpoints(name)
    whole = read(base, name).generate(PROMPT, max_new_tokens=10, do_sample=False, eos_token_id=[])
    loaded = [stage.eval() for stage in tw.load(base, range(stages), stages)]
    caches, tokens = [stage.new_cache() for stage in loaded], [PROMPT]
    with torch.no_grad():
        for _ in range(10):
            x = tokens[-1]
            for stage, cache in zip(loaded, caches, strict=True):
                x = stage(x, cache=cache)
            tokens.append(x[:, -1:].argmax(-1))
    assert torch.cat(tokens, dim=1).tolist() == whole.tolist()


@stage_counts
@pytest.mark.parametrize("name", CLASSIFIERS)
def test_a_step_of_a_classifier_is_that_of_trainer(name, stages, checkpoints, tmp_path):
    base = checkpoints(name)
    expected, file = read(base, name), base.parent / "classes.jsonl"
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    rows = [
        {"input_ids": tokenizer(row["text"])["input_ids"], "label": saved.WORDS.index(row["label"])}
        for row in rows_of(file)
    ]
    tokenizer.pad_token_id = expected.config.pad_token_id  # by which a decoder finds the last token
    settings = transformers.TrainingArguments(str(tmp_path / "trainer"), **ONE_STEP)
    trainer = transformers.Trainer(expected, settings, None, rows, processing_class=tokenizer)
    loss = trainer.train().training_loss
    step = train(base, tmp_path / "run", stages, f"--data.path={file}", "--data.label=label")
    assert step["loss"] == pytest.approx(loss, abs=1e-4)
    assert_same_step(read(exported(tmp_path / "run", "hf"), name), expected, read(base, name))


@stage_counts
@pytest.mark.parametrize("pad", [None, -1, 2, 3])
def test_a_decoder_classifies_padded_texts_as_each_alone(pad, stages, checkpoints, tmp_path):
    name = "LlamaForSequenceClassification"
    shutil.copytree(checkpoints(name).parent, tmp_path / "copy")
    base = tmp_path / "copy" / "base"
    settings = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps(settings | {"pad_token_id": pad}))
    texts = [f"{text} </s>" for text in saved.texts(ROWS)]
    file = tmp_path / "ended.jsonl"
    rows = [{"text": text, "label": saved.WORDS[i % 3]} for i, text in enumerate(texts)]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    step = train(base, tmp_path / "run", stages, f"--data.path={file}", "--data.label=label")
    model, tokenizer = read(base, name), transformers.AutoTokenizer.from_pretrained(base)
    alone = [model(tokenizer(text, return_tensors="pt").input_ids).logits for text in texts]
    loss = torch.nn.functional.cross_entropy(torch.cat(alone), torch.arange(ROWS) % 3)
    assert step["loss"] == pytest.approx(loss.item(), abs=1e-4)
    classify = transformers.pipeline("text-classification", str(exported(tmp_path / "run", "hf")))
    scores = ([one["score"] for one in classify(texts, batch_size=n)] for n in (1, ROWS))
    assert next(scores) == pytest.approx(next(scores), abs=1e-4)


@pytest.mark.parametrize("name", [*LANGUAGE, *CLASSIFIERS])
def test_a_quantized_base_has_about_the_same_loss_in_bf16(name, checkpoints, tmp_path):
    base, losses = checkpoints(name), []
    options = [f"--data.path={base.parent / 'chats.jsonl'}"]
    if name in CLASSIFIERS:
        options = [f"--data.path={base.parent / 'classes.jsonl'}", "--data.label=label"]
    options += ["--lora.rank=2", "--model.dtype=int8", "--model.context=160", "--train.recompute"]
    for precision in ("fp32", "bf16"):
        step = train(base, tmp_path / precision, 2, *options, f"--train.precision={precision}")
        losses.append(step["loss"])
    assert losses[1] == pytest.approx(losses[0], rel=0.02)
