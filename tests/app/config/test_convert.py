"""Files of axolotl and TRL keep their meanings as settings, or are refused."""

import dataclasses
import json
import math

import pytest
import torch
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.app.train_line import read_arguments
from thinwire.app.cli import main
from thinwire.app.config import foreign
from thinwire.app.config.config import ConfigError, TrainConfig
from thinwire.app.planning.resolve.consistency import complete_config
from thinwire.app.train.learning_rate import compute_lr

AXOLOTL = {"base_model": "a/model", "datasets": [{"path": "a/set", "type": "chat_template"}]}
LORA = AXOLOTL | {"adapter": "lora"}
TRL = {"model_name_or_path": "a/model", "dataset_name": "a/set"}
JINJA = "{% for m in messages %}{{ m.content }}{% endfor %}"


@pytest.fixture(scope="module")
def write(tmp_path_factory):
    folder = tmp_path_factory.mktemp("convert")

    def write(content, name="a.yml"):
        (folder / name).write_text(yaml.safe_dump(content, sort_keys=False))
        return folder / name

    return write


def with_data(**entry):
    return AXOLOTL | {"datasets": [{"type": "completion"} | entry]}


def rates_of(values, steps):
    train = {name[6:]: value for name, value in values.items() if name.startswith("train.")}
    train.pop("router_loss", None)
    return [compute_lr(step, steps, TrainConfig(**train)) for step in range(1, steps + 1)]


def rates_of_transformers(name, warmup, steps, options=None):
    from transformers import get_scheduler

    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.01)
    scheduler, rates = get_scheduler(name, optimizer, warmup, steps, options), []
    for _ in range(steps):
        rates.append(scheduler.get_last_lr()[0])
        optimizer.step()
        scheduler.step()
    return pytest.approx(rates, abs=1e-15)


@pytest.mark.parametrize("warmup", [0, 1, 5, 0.1, 0.01, 23, 40])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in ("linear", "cosine", "constant", "constant_with_warmup")),
        ("cosine_with_min_lr", {"min_lr_rate": 0.1}),
        ("cosine_with_min_lr", {"min_lr": 0.002}),
    ],
)
def test_each_step_has_the_learning_rate_of_transformers(write, name, options, warmup):
    from transformers import TrainingArguments

    content = {"lr_scheduler_type": name, "lr_scheduler_kwargs": options, "warmup_steps": warmup}
    values, _ = foreign.convert(write(TRL | content | {"learning_rate": 0.01}))
    count = TrainingArguments(warmup_steps=warmup, use_cpu=True).get_warmup_steps(23)
    assert rates_of(values, 23) == rates_of_transformers(name, count, 23, options)


@pytest.mark.parametrize(
    ("content", "steps", "count"),
    [({"warmup_ratio": 0.1}, 39, 3), ({"warmup_steps": 1}, 9, 2), ({}, 20, 0), ({}, 4000, 100)],
)
def test_axolotl_rounds_its_warm_up_down_and_limits_the_default(write, content, steps, count):
    values, _ = foreign.convert(write(AXOLOTL | content | {"learning_rate": 0.01}))
    assert rates_of(values, steps) == rates_of_transformers("cosine", count, steps)


def test_the_defaults_are_those_of_trl(write):
    trl = pytest.importorskip("trl")
    sft, model = trl.SFTConfig(use_cpu=True), trl.ModelConfig()
    values, left = foreign.convert(write(TRL | {"use_peft": True}))
    expected = {
        "model.context": sft.max_length,
        "data.pack": sft.packing,
        "lora.rank": model.lora_r,
        "lora.alpha": model.lora_alpha,
        "lora.dropout": model.lora_dropout,
        "train.batch": sft.per_device_train_batch_size,
        "train.accumulate": sft.gradient_accumulation_steps,
        "train.epochs": sft.num_train_epochs,
        "train.lr": sft.learning_rate,
        "train.schedule": sft.lr_scheduler_type.value,
        "train.warmup": sft.warmup_steps,
        "train.clip": sft.max_grad_norm,
        "train.weight_decay": sft.weight_decay,
        "train.adam_beta2": sft.adam_beta2,
        "train.seed": sft.seed,
        "train.precision": "bf16" if sft.bf16 else "fp32",
        "train.recompute": bool(sft.gradient_checkpointing or sft.activation_checkpointing),
        "train.router_loss": sft.router_aux_loss_coef,
    }
    assert ({name: values.get(name) for name in expected}, left) == (expected, [])


def defaults_of(*classes):
    fields = [field for one in classes for field in dataclasses.fields(one)]
    return {f.name: f.default for f in fields if isinstance(f.default, str | int | float)}


def test_a_file_that_spells_out_trls_defaults_changes_nothing(write):
    trl = pytest.importorskip("trl")
    spelled = defaults_of(trl.SFTConfig, trl.ModelConfig, trl.ScriptArguments)
    _, left = foreign.convert(write(spelled | TRL))
    assert [line for line in left if not foreign.is_harmless(line)] == []


def test_a_file_with_the_defaults_of_dpotrainer_keeps_them(write):
    trl = pytest.importorskip("trl")
    dpo = trl.DPOConfig(use_cpu=True)
    expected = {
        "train.dpo": True,
        "train.beta": dpo.beta,
        "train.loss_type": dpo.loss_type[0],
        "train.lr": dpo.learning_rate,
        "model.context": dpo.max_length,
        "data.pack": False,
        "lora.dropout": 0,
    }
    spelled = defaults_of(trl.DPOConfig, trl.ModelConfig)
    for content, name in ((spelled, "a.yml"), ({}, "dpo.yml")):
        values, left = foreign.convert(write(content | TRL | {"use_peft": True}, name))
        assert {name: values.get(name) for name in expected} == expected
        assert [line for line in left if not foreign.is_harmless(line)] == []


@pytest.mark.parametrize(
    ("content", "beta", "loss", "changes"),
    [
        (TRL | {"use_peft": True, "loss_type": ["hinge"], "beta": 0.3}, 0.3, "hinge", []),
        (TRL | {"loss_type": "ipo", "rpo_alpha": 1}, 0.1, "ipo", ["use_peft", "rpo_alpha"]),
        (TRL | {"use_peft": True, "beta": 0.2}, 0.2, "sigmoid", ["beta"]),
        (LORA | {"rl": "dpo", "rl_beta": 0.05}, 0.05, "sigmoid", []),
        (
            with_data(path="a/set", type="chatml.intel", field_chosen="good")
            | {"rl": "ipo", "adapter": "lora"},
            0.1,
            "ipo",
            ["datasets[0].type", "datasets[0].field_chosen"],
        ),
    ],
)
def test_a_file_for_dpo_keeps_its_loss_and_names_the_rest(write, content, beta, loss, changes):
    values, left = foreign.convert(write(content))
    assert (values["train.beta"], values["train.loss_type"]) == (beta, loss)
    assert [line.partition(":")[0] for line in left if not foreign.is_harmless(line)] == changes


@pytest.mark.parametrize("loss", ["robust", ["sigmoid", "sft"]])
def test_other_losses_of_dpo_are_refused_by_name(write, loss):
    with pytest.raises(ConfigError, match=r"(robust|sigmoid,sft) has no counterpart"):
        foreign.convert(write(TRL | {"loss_type": loss}))


@pytest.mark.parametrize("name", ["KTO", "GRPO", "RLOO", "Distillation", "Reward"])
def test_the_settings_of_trls_other_trainers_are_refused(write, name):
    trl = pytest.importorskip("trl")
    with pytest.raises(ConfigError, match="only supervised fine-tuning"):
        foreign.convert(write(defaults_of(getattr(trl, f"{name}Config")) | TRL))


@pytest.mark.parametrize(
    "content",
    [
        *(AXOLOTL | {"rl": method} for method in ("kto", "orpo", "grpo", "simpo")),
        AXOLOTL | {"process_reward_model": True},
        AXOLOTL | {"model_type": "AutoModelForSequenceClassification"},
        AXOLOTL | {"kd_trainer": True},
        with_data(path="a/set", type="bradley_terry.chat_template"),
        TRL | {"beta": 0.0},
        TRL | {"beta": 0.1, "output_dir": "runs/orpo"},
        TRL | {"output_dir": "runs/Qwen2-0.5B-KTO"},
    ],
)
def test_other_methods_are_refused_in_one_line(write, content, capsys):
    assert main(["convert", str(write(content))]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "supervised fine-tuning" in line


@pytest.mark.parametrize(
    ("content", "path"),
    [
        (with_data(path="web_dev.jsonl"), "web_dev.jsonl#train"),
        (with_data(path="a/set", split="train[:20%]"), "a/set#train[:20%]"),
        (with_data(path="a/set", split="train+extra[:5]"), "a/set#train,a/set#extra[:5]"),
        (with_data(path="a/set", name="de", revision="v1"), "a/set@v1/de#train"),
        (with_data(path="a/set", ds_type="json", data_files=["x.json"]), "a/set/x.json#train"),
        (with_data(path="json", data_files={"train": "a.json", "test": "b.json"}), "a.json#train"),
        (with_data(path="csv", data_files=["a.csv", "b.csv"]), "a.csv#train,b.csv#train"),
        (TRL | {"dataset_config": "all", "dataset_train_split": "sft"}, "a/set/all#sft"),
        (TRL | {"datasets": [{"path": "b/set", "data_dir": "en"}]}, "b/set/en#train"),
        (TRL | {"dataset_mixture": {"datasets": [{"id": "b/set", "split": "x"}]}}, "b/set#x"),
    ],
)
def test_a_data_set_keeps_its_files_and_its_split(write, content, path):
    assert foreign.convert(write(content))[0]["data.path"] == path


@pytest.mark.parametrize(
    ("content", "name", "value"),
    [
        (AXOLOTL, "data.validation", 0),
        (AXOLOTL | {"test_datasets": AXOLOTL["datasets"]}, "data.validation", "a/set#test"),
        (TRL | {"eval_strategy": "epoch"}, "data.validation", "a/set#test"),
        (TRL | {"eval_strategy": False}, "data.validation", 0),
        (TRL | {"eval_strategy": "steps", "logging_steps": 7}, "train.eval_steps", 7),
        (TRL | {"save_steps": 0.25, "max_steps": 10}, "checkpoint.every", 3),
        (TRL | {"save_steps": 5, "save_strategy": "epoch"}, "checkpoint.every", None),
        (TRL, "data.loss", "completion"),
        (TRL | {"completion_only_loss": False}, "data.loss", "all"),
        (AXOLOTL, "data.loss", "assistant"),
        (AXOLOTL | {"train_on_inputs": True}, "data.loss", "all"),
        (AXOLOTL | {"sample_packing": True}, "data.long_texts", "drop"),
        (with_data(path="a/set"), "data.long_texts", "split"),
        (TRL | {"packing": True}, "data.long_texts", "truncate"),
        (TRL | {"packing": True, "packing_strategy": "bfd_split"}, "data.long_texts", "split"),
        (TRL | {"max_length": None}, "model.context", 0),
        (TRL | {"chat_template_path": "t.jinja"}, "data.chat_template", "t.jinja"),
        (
            AXOLOTL | {"chat_template": "jinja", "chat_template_jinja": JINJA},
            "data.chat_template",
            JINJA,
        ),
        (AXOLOTL | {"batch_size": 8, "micro_batch_size": 2}, "train.accumulate", 4),
        (AXOLOTL | {"revision_of_model": 1234567}, "model.revision", "1234567"),
        (AXOLOTL, "train.router_loss", 0),
        (AXOLOTL | {"model_config": {"output_router_logits": True}}, "train.router_loss", None),
        (LORA | {"lora_target_modules": r".*\.(q|v)_proj"}, "lora.targets", r".*\.(q|v)_proj"),
        (
            LORA | {"lora_target_linear": True, "lora_target_modules": ["lm_head"]},
            "lora.targets",
            "all-linear,lm_head",
        ),
        (LORA | {"lora_modules_to_save": ["a", "b"]}, "lora.modules_to_save", "a,b"),
        (
            LORA | {"lora_r": 8, "lora_alpha": 4, "peft_use_rslora": True},
            "lora.alpha",
            4 * math.sqrt(8),
        ),
    ],
)
def test_a_setting_keeps_its_meaning(write, content, name, value):
    values, left = foreign.convert(write(content))
    assert values.get(name) == value
    assert all(map(foreign.is_harmless, left))


@pytest.mark.parametrize(
    "more",
    [
        {"chat_template": "chatml"},
        {"special_tokens": {"eos_token": "<end>"}},
        {"optimizer": "muon"},
        {"lr_scheduler": "one_cycle"},
        {"num_epochs": 0.5},
        {"val_set_size": 100},
        {"load_in_8bit": True},
        {"plugins": ["some.OtherPlugin"]},
        {"group_by_length": True},
        {"logit_scale": 2},
    ],
)
def test_a_setting_that_changes_the_result_is_named_first(write, more):
    _, (first, second) = foreign.convert(write(AXOLOTL | {"tf32": True} | more))
    assert first.startswith(*more)
    assert (foreign.is_harmless(first), foreign.is_harmless(second)) == (False, True)


def test_dequantizing_mxfp4_changes_nothing(write):
    name = "model_quantization_config"
    content = AXOLOTL | {name: "Mxfp4Config", f"{name}_kwargs": {"dequantize": True}}
    assert all(map(foreign.is_harmless, foreign.convert(write(content))[1]))


USUAL = LORA | {
    "bf16": "auto",
    "optimizer": "paged_adamw_8bit",
    "evals_per_epoch": 4,
    "hub_token": "hush",
    "load_in_4bit": True,
    "learning_rate": "2e-4",
    "chat_template": "chatml",
}


def test_the_notes_keep_changes_apart_and_show_no_secret(write, capsys):
    assert main(["convert", str(write(USUAL)), "--json"]) == 0
    shown = capsys.readouterr()
    changes, others = shown.err.splitlines()
    assert [changes.split("counterpart: ")[1]] == json.loads(shown.out)["changes_result"]
    assert others.endswith(": bf16, optimizer, evals_per_epoch, hub_token")
    assert "hush" not in shown.out + shown.err


@pytest.mark.parametrize("content", [USUAL, TRL | {"chat_template": JINJA}])
def test_the_printed_settings_are_the_files_and_pass_the_check(write, content, tmp_path, capsys):
    assert main(["convert", str(file := write(content))]) == 0
    (tmp_path / "run.toml").write_text(capsys.readouterr().out, encoding="utf-8")
    config = complete_config(read_arguments([str(tmp_path / "run.toml")]))
    assert config == complete_config(read_arguments([f"--config={file}"]))


NAMES = st.sampled_from(
    """datasets test_datasets pretraining_dataset dataset_mixture dataset_mixer dataset_splits path
    id name split data_files type weight fraction columns val_set_size bf16 dtype optimizer plugins
    lr_scheduler lr_scheduler_kwargs warmup_steps batch_size micro_batch_size lora_r eval_strategy
    lora_target_modules chat_template report_to save_steps num_epochs model_config""".split()  # noqa: SIM905
)
VALUES = st.recursive(
    st.booleans() | st.integers() | st.floats() | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=5,
)


@settings(max_examples=150, deadline=None)
@given(st.sampled_from([LORA, TRL]), st.dictionaries(NAMES, VALUES, max_size=2))
def test_any_value_is_converted_or_refused_in_one_line(write, base, more):
    try:
        lines = foreign.convert(write(base | more))[1]
    except ConfigError as error:
        lines = [str(error)]
    assert all(line.isprintable() for line in lines)
