"""Convert the settings of the model, its precision and its LoRA adapters."""

from __future__ import annotations

import math
import re

from thinwire.app.config.config import QUANTIZED
from thinwire.app.config.foreign import notes
from thinwire.app.config.foreign.section import Section

_NAME = re.compile(r"[\w.-]+")  # of a module; anything else is a regular expression
_OWN_TOKENIZER = "the tokenizer keeps its own special tokens"


def convert(file: Section) -> None:
    """Take the settings of the model out of ``file``."""
    values = file.values
    values["model.kind"] = "causal-lm"
    values["model.path"] = file.take_text(file.find_name("base_model", "model_name_or_path"))
    options = file.take_section("model_init_kwargs")
    revision = file.take_text(file.find_name("revision_of_model", "model_revision"))
    if (revision := options.take_text("revision", revision)) not in ("", "main"):
        values["model.revision"] = revision
    for name in ("dtype", "torch_dtype", "attn_implementation", "trust_remote_code", "use_cache"):
        if name in options.rest:
            file.rest[name] = options.rest.pop(name)
    options.close()
    for name in ("base_model_config", "tokenizer_config", "tokenizer_name_or_path"):
        if file.rest.get(name) == values["model.path"]:
            del file.rest[name]
    file.drop("special_tokens", "eos_token", "pad_token", instead=_OWN_TOKENIZER)
    file.drop("tokens", "added_tokens_overrides", instead="no tokens are added")
    file.drop("processor_type", instead="only text is trained on, no images or audio")
    file.drop("unfrozen_parameters", instead="nothing is frozen (see --train.frozen)")
    for plugin in file.take_texts("plugins"):
        file.left.append(notes.format_line("plugins", plugin))
    _convert_lora(file)
    _convert_weights(file)
    _convert_precision(file)
    _convert_router_loss(file)


def _convert_lora(file: Section) -> None:
    adapter = file.take_text("adapter")
    if adapter not in ("", "lora", "qlora"):
        file.refuse("adapter", adapter, "has no counterpart; thinwire trains lora and qlora")
    if not file.take_flag("use_peft") and not adapter:
        file.drop(*(name for name in file.rest.copy() if name.startswith(("lora_", "peft_"))))
        return
    rank = file.take_int("lora_r", 8 if file.is_axolotl else 16)
    alpha = float(file.take_number("lora_alpha", 16 if file.is_axolotl else 32))
    if file.take_flag(file.find_name("peft_use_rslora", "use_rslora")) and rank > 0:
        alpha *= math.sqrt(rank)  # rsLoRA scales by alpha / sqrt(rank), and LoRA by alpha / rank
    dropout = float(file.take_number("lora_dropout", 0 if file.is_axolotl else 0.05))
    file.values |= {"lora.rank": rank, "lora.alpha": alpha, "lora.dropout": dropout}
    targets = ["all-linear"] if file.take_flag("lora_target_linear") else []
    targets += file.take_texts("lora_target_modules")
    if len(targets) > 1:  # PEFT takes the entries of a list as names, never as expressions
        for target in [target for target in targets if not _NAME.fullmatch(target)]:
            file.note_unused("lora_target_modules", target)
            targets.remove(target)
        if not targets:
            file.refuse("lora_target_modules", "…", "names no module; write one expression")
    if targets:
        file.values["lora.targets"] = ",".join(dict.fromkeys(targets))
    if whole := file.take_texts("lora_modules_to_save"):
        file.values["lora.modules_to_save"] = ",".join(whole)


def _convert_weights(file: Section) -> None:
    """Convert the type of the frozen weights; weights that are trained are always float32."""
    if "lora.rank" not in file.values:
        instead = "without LoRA all weights are trained, in float32"
        file.drop("load_in_4bit", "load_in_8bit", instead=instead)
        return
    in_4bit, in_8bit = file.take_flag("load_in_4bit"), file.take_flag("load_in_8bit")
    if in_4bit or in_8bit:
        file.values["model.dtype"] = "nf4" if in_4bit else "int8"
    elif file.rest.get(name := file.find_name("dtype", "torch_dtype")) == "bfloat16":
        file.values["model.dtype"] = file.take_text(name)


def _convert_precision(file: Section) -> None:
    """Convert mixed precision. axolotl's ``bf16: auto`` becomes ``train.precision auto``."""
    fp16 = file.take_flag("fp16") | file.take_flag("float16")
    if file.rest.get("bf16") == "full":
        file.rest["bf16"] = True
    by_default = not file.is_axolotl and not fp16
    is_off = file.rest.get("bf16") is False
    bf16 = file.rest.get("bf16") != "auto" and file.take_flag("bf16", by_default)
    if bf16 | file.take_flag("bfloat16"):
        file.values["train.precision"] = "bf16"
    elif fp16:
        file.values["train.precision"] = "fp16"
    elif is_off and file.values.get("model.dtype") in QUANTIZED:
        file.values["train.precision"] = "fp32"
    name = file.find_name("gradient_checkpointing", "activation_checkpointing")
    if file.rest.get(name) in ("offload", "offload_disk", "unsloth"):
        file.rest[name] = True
    file.values["train.recompute"] = file.take_flag(name, not file.is_axolotl)


def _convert_router_loss(file: Section) -> None:
    """Convert the balancing loss of experts, which TRL adds by default and axolotl on request."""
    config = file
    if file.is_axolotl:
        config = file.take_section(file.find_name("model_config", "overrides_of_model_config"))
    if file.is_axolotl and not config.take_flag("output_router_logits"):
        file.values["train.router_loss"] = 0.0
        config.drop("router_aux_loss_coef")
    elif "router_aux_loss_coef" in config.rest:
        file.values["train.router_loss"] = float(config.take_number("router_aux_loss_coef"))
    if config is not file:
        config.close()
