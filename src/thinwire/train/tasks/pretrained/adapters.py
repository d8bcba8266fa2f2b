"""LoRA's adapters beside the layers of a pretrained model."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

from thinwire.console.words import one_line
from thinwire.models.loading import parameters_on_meta
from thinwire.models.shrinking.layers import LAYOUT
from thinwire.spec import nearest
from thinwire.train.settings.config import ConfigError, LoraConfig

_ALL = "all-linear"
_KINDS = {  # as PEFT calls them, by how the names of models end
    "ForSequenceClassification": "SEQ_CLS",
    "ForTokenClassification": "TOKEN_CLS",
    "ForImageClassification": None,
}


def adapted(model: Any, config: LoraConfig) -> Any:
    """``model`` with LoRA's adapters beside its layers, which learn alone."""
    if config.rank is None:
        return model
    import peft

    targets = None if config.targets is None else config.targets.replace(" ", "").split(",")
    usual = peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING
    if targets is None and (model.config.model_type not in usual or hasattr(model.config, LAYOUT)):
        targets = [_ALL]
    try:
        with parameters_on_meta(), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT sets it right by itself
            found = peft.get_peft_model(model, _lora(model, config, targets))
    except ValueError as error:
        raise ConfigError(f"--lora.targets: {one_line(error)}") from None
    _check_targets(model, found, targets or [])
    return found


def _lora(model: Any, config: LoraConfig, targets: list[str] | None) -> Any:
    """What PEFT is to add to a model."""
    import peft

    name, alpha, heads = type(model).__name__, config.alpha, None
    usual = "SEQ_2_SEQ_LM" if model.config.is_encoder_decoder else "CAUSAL_LM"
    kind = next((kind for end, kind in _KINDS.items() if name.endswith(end)), usual)
    if kind is None:  # PEFT does not know which layers are the head
        heads = [n for n, _ in model.named_children() if n != model.base_model_prefix]
    frozen = [
        n.removesuffix(".weight")
        for n, p in model.named_parameters()
        if p.dim() > 1 and not p.requires_grad
    ]
    settings: dict[str, Any] = {"lora_alpha": alpha, "lora_dropout": config.dropout}
    return peft.LoraConfig(
        r=config.rank or 0,
        target_modules=_ALL if targets == [_ALL] else targets,
        exclude_modules=[*(heads or ()), *frozen] or None,
        modules_to_save=heads,
        task_type=kind,
        **settings,
    )


def _check_targets(model: Any, found: Any, targets: Sequence[str]) -> None:
    """Refuse layers that the model has not, and those to which no adapter can be merged."""
    for target in targets:
        known = {name.rpartition(".")[2]: name for name, _ in model.named_modules()}
        whole = any(f".{name}".endswith(f".{target}") for name, _ in found.named_modules())
        if target != _ALL and not whole:
            raise ConfigError(
                f"--lora.targets: the model has no layer '{target}'{nearest(target, known)}"
            )
    names: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(parameter), []).append(name)
    for shared in names.values():
        if len(shared) > 1 and any(".base_layer." in name for name in shared):
            raise ConfigError(
                f"--lora.targets: {' and '.join(n.replace('.base_layer', '') for n in shared)} are "
                "one matrix, to which no adapter can be merged; adapt other layers"
            )
