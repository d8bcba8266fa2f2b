"""The YAML files of axolotl and TRL as settings, and what of them has no counterpart."""

from __future__ import annotations

import contextlib
import math
import re
from pathlib import Path
from typing import Any

from thinwire.console.words import one_line
from thinwire.train.settings import spelling
from thinwire.train.settings.config import ConfigError

SUFFIXES = (".yml", ".yaml")
_MOST_BYTES = 1 << 20
#: Our settings, each with the names that mean the same there.
_SAME = {
    "model.path": "base_model model_name_or_path",
    "model.context": "sequence_len max_length max_seq_length",
    "data.pack": "sample_packing packing",
    "data.text": "dataset_text_field",
    "train.epochs": "num_epochs num_train_epochs",
    "train.batch": "micro_batch_size per_device_train_batch_size",
    "train.accumulate": "gradient_accumulation_steps",
    "train.lr": "learning_rate",
    "train.schedule": "lr_scheduler lr_scheduler_type",
    "train.warmup": "warmup_ratio",
    "train.clip": "max_grad_norm",
    "train.recompute": "gradient_checkpointing",
    "train.log_every": "logging_steps",
    "checkpoint.every": "save_steps",
    "out": "output_dir",
} | {
    f"train.{name}": name
    for name in (
        *("weight_decay", "seed", "adam_beta1", "adam_beta2", "adam_epsilon", "eval_steps"),
        *("load_best_model_at_end", "early_stopping_patience", "neftune_noise_alpha"),
    )
}
_OF_LORA = {
    "lora.rank": "lora_r",
    "lora.alpha": "lora_alpha",
    "lora.dropout": "lora_dropout",
    "lora.targets": "lora_target_modules",
}
#: What a setting of theirs stands for where it has a certain value.
_MEANS: dict[tuple[str, Any], dict[str, Any]] = {
    ("load_in_4bit", True): {"model.dtype": "nf4"},
    ("load_in_8bit", True): {"model.dtype": "int8"},
    ("bnb_4bit_quant_type", "nf4"): {},
    ("lora_target_linear", True): {"lora.targets": "all-linear"},
    ("bf16", True): {"train.precision": "bf16"},
    ("fp16", True): {"train.precision": "fp16"},
    ("train_on_inputs", True): {"data.loss": "all"},
    ("assistant_only_loss", True): {"data.loss": "assistant"},
    ("completion_only_loss", True): {"data.loss": "assistant"},
    ("lr_scheduler_type", "constant_with_warmup"): {"train.schedule": "constant"},
    ("save_strategy", "steps"): {},
    ("eval_strategy", "steps"): {},
    ("eval_strategy", "epoch"): {},
    ("max_steps", -1): {},
    ("report_to", "none"): {},
    **{("report_to", name): {"log": name} for name in ("tensorboard", "wandb", "trackio")},
    ("use_tensorboard", True): {"log": "tensorboard"},
    **{(n, f"adamw_torch{end}"): {} for n in ("optim", "optimizer") for end in ("", "_fused")},
}
# Their defaults, where ours are others.
_BOTH = {"train.adam_beta2": 0.999, "train.weight_decay": 0.0, "train.seed": 42, "data.pack": False}
_AXOLOTL = {"train.epochs": 1, "train.batch": 1, "train.warmup": 0.03, "model.context": 512}
_TRL = {"train.batch": 8, "train.lr": 2e-5, "train.warmup": 0.0, "model.context": 1024}
_TRL_LORA = {"lora.rank": 16, "lora.alpha": 32.0, "lora.dropout": 0.05}
_PLAIN_TYPES = (None, "completion", "pretrain")
#: How the names of settings begin that concern logs, uploads, saving or speed alone.
_HARMLESS = re.compile(
    "log|report_to|wandb_|mlflow_|comet_|hub_|push_to_hub|saves?_|overwrite_output_dir|do_(eval|"
    "train)|dataloader_|dataset_(num_proc|prepared_path|processes)|(flash|sdp|xformers)_attention|"
    "attn_implementation|gradient_checkpointing_kwargs|pad_to_sequence_len|(model|tokenizer)_type|"
    "(per_device_)?eval_batch_size"
)


def convert(path: Path) -> tuple[dict[str, Any], list[str]]:
    """Return the settings of a file by their dotted names, and a line on each that is left out."""
    theirs = _read(path)
    if theirs.get("rl"):
        raise ConfigError(f"{path}: rl trains on preferences or rewards, which thinwire does not")
    is_axolotl = "base_model" in theirs
    values: dict[str, Any] = _BOTH | (
        _AXOLOTL if is_axolotl else _TRL | {"train.schedule": "linear"}
    )
    values |= _data(theirs, path, is_axolotl)
    names = _SAME | {"train.steps": "max_steps"}
    if theirs.pop("use_peft", False) or theirs.get("adapter") in ("lora", "qlora"):
        theirs.pop("adapter", None)
        names, values = names | _OF_LORA, values | ({"lora.rank": 8} if is_axolotl else _TRL_LORA)
    ours = {other: name for name, others in names.items() for other in others.split()}
    ours |= _by_value(theirs)
    if theirs.get("lora_target_linear"):
        theirs.pop("lora_target_modules", None)
    for name, steps in (("save_strategy", "save_steps"), ("eval_strategy", "eval_steps")):
        if theirs.get(name, "steps") != "steps":  # they ignore it then
            theirs.pop(steps, None)
    if any(
        str(_plain(theirs.get(n))).startswith("cosine") for n in _SAME["train.schedule"].split()
    ):
        values["train.schedule"] = "cosine"  # the nearest to its variants, which are named
    left = []
    for name, value in theirs.items():
        if (name, value := _plain(value)) in _MEANS:
            values |= _MEANS[name, value]
            continue
        with contextlib.suppress(KeyError, ConfigError):
            values |= spelling.typed_values({ours[name]: value}, path)
            continue
        if name in ours and isinstance(value, str) and value[:1].isdigit():
            raise ConfigError(f"{path}: {name}: {value[:60]!r} is no number")
        if value not in (False, ""):
            shown = "…" if name.endswith(("hub_token", "auth_token", "key")) else str(value)[:60]
            left.append("".join(filter(str.isprintable, f"{name[:60]}: {shown}")))
    if "model.path" not in values:
        raise ConfigError(f"{path} has neither base_model (axolotl) nor model_name_or_path (TRL)")
    return values, left


def is_harmless(line: str) -> bool:
    """Whether a setting that ``convert`` has left out has no bearing on the trained model."""
    return bool(_HARMLESS.match(line))


def _read(path: Path) -> dict[str, Any]:
    try:
        import yaml
    except ImportError:
        raise ConfigError(f"{path} needs PyYAML; pip install 'thinwire[models]'") from None
    try:
        if path.stat().st_size > _MOST_BYTES:
            raise ValueError("it is larger than 1 MB")
        content = yaml.safe_load(spelling.text_of(path))
    except OSError as error:
        raise ConfigError(f"can't read the config file {path}: {error.strerror}") from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is no valid YAML: {one_line(error)[:300]}") from None
    if not isinstance(content, dict):
        raise ConfigError(f"{path} has no settings, as base_model: NAME")
    if content.get("max_length", 0) is None:  # as long as the model takes
        content["max_length"] = 0
    return {str(name): value for name, value in content.items() if value is not None}


def _plain(value: Any) -> Any:
    """Return a value as a setting has it; aliases can make nested ones endless."""
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return ",".join(item[:1000] for item in value[:1000])
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return value if isinstance(value, str | int | float) else "…"


def _by_value(theirs: dict[str, Any]) -> dict[str, str]:
    """Return our names for what may be a share or a count there; epochs become whole ones."""
    numbers = {name: x for name, x in theirs.items() if isinstance(x, int | float) and 0 <= x < 1e9}
    for name in numbers.keys() & {"num_epochs", "num_train_epochs"}:
        if numbers[name] % 1:
            theirs[name] = math.ceil(numbers[name])
            theirs["parts of epochs"] = f"{theirs[name]} are trained, not {numbers[name]}"
    names = {
        "warmup_steps": "train.warmup"
        if numbers.get("warmup_steps", 0) < 1
        else "train.warmup_steps"
    }
    if "warmup_ratio" in numbers and numbers.get("warmup_steps") == 0:
        del theirs["warmup_steps"]
    if numbers.get("val_set_size") == 0:
        theirs["val_set_size"] = "0, but some are always validated on"
    return names | (
        {"val_set_size": "data.validation"} if 0 < numbers.get("val_set_size", 0) < 1 else {}
    )


def _data(theirs: dict[str, Any], path: Path, is_axolotl: bool) -> dict[str, Any]:
    """Take the data sets out of ``theirs``, and put back what of them is not understood."""
    values, columns = dict[str, Any](), set()
    for key, name in (("datasets", "data.path"), ("test_datasets", "data.validation")):
        sets = theirs.pop(
            key, [{"path": theirs.pop("dataset_name")}] if "dataset_name" in theirs else []
        )
        if not isinstance(sets, list) or not all(isinstance(s, dict) and "path" in s for s in sets):
            raise ConfigError(f"{path}: {key} is a list, each entry with a path")
        paths = []
        for number, entry in enumerate(map(dict, sets)):
            source = str(_plain(entry.pop("path")))
            is_format = source in ("json", "csv", "parquet", "text") or "ds_type" in entry
            paths.append(str(_plain(entry.pop("data_files", source))) if is_format else source)
            columns.add(_plain(entry.pop("field", "") or entry.pop("field_messages", "") or ""))
            if is_axolotl and entry.get("type") not in _PLAIN_TYPES:
                values["data.loss"] = "assistant"
            if entry.get("type") in (*_PLAIN_TYPES, "chat_template"):
                entry.pop("type", None)
            rest = (
                item
                for item in entry.items()
                if item[0] != "ds_type"
                and item not in (("split", "train"), ("roles_to_train", ["assistant"]))
            )
            theirs |= {f"{key}[{number}].{inner}": value for inner, value in rest}
        values |= {name: ",".join(paths)} if paths else {}
    if len(columns) == 1 and all(columns):  # else each one's is found by its name or content
        values["data.text"] = str(columns.pop())
    return values
