"""Derives the settings of a run that trains an adapter further from PEFT's configuration of it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.config import QUANTIZED, ConfigError, LoraConfig
from thinwire.app.config.field import LORA_RANK
from thinwire.app.config.model_kind import get_model_source, read_model_file, read_model_json
from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs import run_exports
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.words import typed

_CONFIG = "adapter_config.json"
#: The entries of PEFT's ``LoraConfig`` that ``lora.layout`` may have.
_LAYOUT = (
    *("target_modules", "target_parameters", "exclude_modules", "modules_to_save"),
    *("layers_to_transform", "layers_pattern", "rank_pattern", "alpha_pattern"),
    *("use_rslora", "ensure_weight_tying"),
)
#: With any of these, an adapter is more than two matrices beside a layer.
_VARIANTS = (
    *("use_dora", "use_qalora", "use_bdlora", "lora_bias", "layer_replication"),
    *("alora_invocation_tokens", "arrow_config", "megatron_config", "monteclora_config"),
    *("kasa_config", "velora_config"),
)
#: Other initializations, such as PiSSA, change the base.
_INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")
_KINDS = {"SEQ_CLS": "classifier", "TOKEN_CLS": "token-classifier"}
#: These decide the shapes and the meaning of the adapter's weights.
_FIXED = ("lora.rank", "lora.alpha", "lora.targets", "lora.modules_to_save", "lora.layout")
MERGE = "merge it with thinwire export --to hf or PEFT's merge_and_unload, and fine-tune that"
NO_NEW_TOKENS = (
    "--dpo trains no rows of tokens, and only keeps those of an adapter; leave --lora.tokens out, "
    "or first train them without --dpo"
)


def is_adapter(source: str) -> bool:
    """Return whether a folder, or an id on the hub, is an adapter."""
    if Path(source).exists():
        return Path(source, _CONFIG).is_file()
    return not read_model_json(source) and bool(read_model_json(source, _CONFIG))


def check_no_parent(source: str) -> None:
    """Raise ConfigError for the folder of a run, which holds an adapter instead of being one."""
    folder = Path(source)
    if not (folder / "config.json").exists():
        for file in sorted(folder.glob(f"*/{_CONFIG}"), reverse=True):
            raise ConfigError(f"{source} is no model; name an adapter in it, as {file.parent}")


def complete_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``given`` settings with those that follow from ``lora.adapter``.

    Raises:
        ConfigError: The adapter is no plain LoRA, its base is unknown, or a setting contradicts it.
    """
    source = given.get("lora.adapter")
    if source is None:
        return dict(given)
    stored = read_model_json(source, _CONFIG)
    if not stored:
        raise ConfigError(f"{source} is no adapter: its {_CONFIG} is missing or damaged")
    _check_plain(source, stored)
    try:
        values = _derive_lora(stored)
    except (KeyError, TypeError, ValueError, OverflowError):
        raise ConfigError(f"{source}: its {_CONFIG} is damaged") from None
    for name in _FIXED:
        if given.get(name, values[name]) != values[name]:
            raise ConfigError(
                f"--{name} can't change in the adapter {source}, where it is "
                f"{typed(values[name])}; leave the setting out, or {MERGE}"
            )
    if given.get("train.dpo"):
        asked, trained = (LoraConfig(tokens=x.get("lora.tokens")) for x in (given, values))
        if not {*asked.token_ids} <= {*trained.token_ids}:
            raise ConfigError(NO_NEW_TOKENS)
    if given.get("model.path") is None:
        values |= _derive_base(source, stored)
    commit = _read_base_commit(source, stored, given)
    typed_values = {name: value for name, value in given.items() if value is not None}
    values |= _derive_inputs(source, stored, get_model_source(values | typed_values | commit))
    return values | _derive_dtype(source) | dict(given) | commit


def _derive_dtype(source: str) -> dict[str, Any]:
    """Return the type of a quantized base, without which its adapter is another model."""
    dtype = run_exports.read_card_metadata(source).get("held_in")
    run = run_exports.find_owner(Path(source))
    if run is not None and run_exports.has_file(run, CONFIG_FILE):  # The card may be edited.
        dtype = StoredRun(run).read_values().get("model.dtype")
    return {"model.dtype": dtype} if isinstance(dtype, str) and dtype in QUANTIZED else {}


def _read_base_commit(
    source: str, stored: Mapping[str, Any], given: Mapping[str, Any]
) -> dict[str, str]:
    """Return the commit of the base that an adapter's card records, unless another is given.

    PEFT's configuration does not pin a base that ``model.path`` names again.
    """
    is_own_base = given.get("model.path") in (None, stored.get("base_model_name_or_path"))
    if not is_own_base or given.get("model.revision") or given.get("model.commit"):
        return {}
    commit = str(run_exports.read_card_metadata(source).get("base_commit"))
    return {"model.commit": commit} if re.fullmatch("[0-9a-f]{40}", commit) else {}


def parse_layout(text: str) -> dict[str, Any]:
    """Return the arguments for PEFT in a value of ``lora.layout``. Raises ConfigError."""
    try:
        entries = json.loads(text)
    except (ValueError, RecursionError):
        entries = None
    if not isinstance(entries, dict) or not entries.keys() <= {*_LAYOUT}:
        raise ConfigError(f"--lora.layout: write a JSON object with some of {', '.join(_LAYOUT)}")
    ranks = entries.get("rank_pattern")
    for rank in ranks.values() if isinstance(ranks, dict) else ():
        if type(rank) is not int or LORA_RANK.find_fault(rank):
            raise ConfigError(f"--lora.layout: rank_pattern takes ranks from 1 to {LORA_RANK.most}")
    return entries


def _check_plain(source: str, stored: Mapping[str, Any]) -> None:
    others = [name for name in _VARIANTS if stored.get(name)]
    if stored.get("peft_type") != "LORA":
        others.append(f"peft_type {stored.get('peft_type')}")
    if stored.get("bias", "none") != "none":
        others.append(f"bias {stored['bias']}")
    if stored.get("init_lora_weights", True) not in _INITIALIZATIONS:
        others.append(f"init_lora_weights {stored['init_lora_weights']}")
    if others:
        raise ConfigError(f"{source} has {others[0]}, but only plain LoRA is trained; {MERGE}")


def _derive_lora(stored: Mapping[str, Any]) -> dict[str, Any]:
    tokens = stored.get("trainable_token_indices") or []
    if isinstance(tokens, dict):  # by layer
        tokens = [token for of_layer in tokens.values() for token in of_layer]
    alpha = float(stored["lora_alpha"])
    if not math.isfinite(alpha):
        raise ValueError
    return {
        "lora.rank": int(stored["r"]),
        "lora.alpha": alpha,
        "lora.dropout": float(stored.get("lora_dropout") or 0),
        "lora.targets": _format_names(stored.get("target_modules")),
        "lora.modules_to_save": _format_names(stored.get("modules_to_save")),
        "lora.tokens": _format_names([str(int(token)) for token in set(tokens)]),
        "lora.layout": json.dumps({n: stored[n] for n in _LAYOUT if stored.get(n) is not None}),
    }


def _format_names(names: str | list[str] | None) -> str | None:
    return names if isinstance(names, str) else ",".join(sorted(names or ())) or None


def _derive_base(source: str, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return where the base is; PEFT records it as it was typed, perhaps on another machine."""
    base = stored.get("base_model_name_or_path")
    advice = "name its base model with --model.path"
    if not isinstance(base, str) or not base or Path(base, _CONFIG).is_file():
        raise ConfigError(f"the adapter {source} names no base of its own; {advice}")
    path = Path(base)
    if not path.is_dir() and Path(source).is_dir():  # It was trained from a folder above it.
        above = (folder / base for folder in Path(source).absolute().parents)
        path = next((folder for folder in above if (folder / "config.json").is_file()), path)
    if path.is_dir():
        return {"model.path": str(path)}
    is_path = path.is_absolute() or base[0] in ".~" or len(path.parts) > 2
    if is_path or ("/" not in base and not read_model_json(base)):
        raise ConfigError(f"the adapter {source} is for {base}, which is not there; {advice}")
    revision = stored.get("revision")
    return {"model.path": base} | ({"model.revision": str(revision)} if revision else {})


def _derive_inputs(source: str, stored: Mapping[str, Any], base: str) -> dict[str, Any]:
    """Return the classes and the chat template with which the adapter was trained."""
    values: dict[str, Any] = {}
    if kind := _KINDS.get(str(stored.get("task_type"))):
        values["model.kind"] = kind
        names = read_model_json(source).get("id2label")
        if isinstance(names, dict):
            values["data.classes"] = tuple(str(names.get(str(k))) for k in range(len(names)))
    known = _read_added_tokens(base)
    pad = read_model_json(source, "tokenizer_config.json").get("pad_token")
    own = _read_added_tokens(source) - known - {str(pad)}  # No text has a token that only pads.
    if known and own:
        raise ConfigError(f"{source} has a token that its base lacks, '{min(own)}'; {MERGE}")
    template = read_template(source)
    if template is not None and template != read_template(base):
        values["data.chat_template"] = template
    return values


def _read_added_tokens(source: str) -> set[str]:
    """Return the added tokens of a model's tokenizer."""
    tokens = read_model_json(source, "tokenizer.json").get("added_tokens")
    if not isinstance(tokens, list):
        return set()
    return {str(token.get("content")) for token in tokens if isinstance(token, dict)}


def read_template(source: str) -> str | None:
    """Return the chat template of a model or an adapter, without loading its tokenizer."""
    template = read_model_file(source, "chat_template.jinja")
    template = template or read_model_json(source, "tokenizer_config.json").get("chat_template")
    return template if isinstance(template, str) else None
