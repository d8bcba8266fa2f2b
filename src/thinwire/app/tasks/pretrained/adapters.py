"""Adds LoRA adapters to a pretrained model, and chooses the layers that are trained whole."""

from __future__ import annotations

import copy
import dataclasses
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from torch import nn

from thinwire.app.config.config import Config, ConfigError, LoraConfig
from thinwire.app.runs import adapter_config
from thinwire.models.files import Files
from thinwire.models.initial_weights import parameters_on_meta
from thinwire.models.loading import classifies, find_missing
from thinwire.models.shrinking.layers import LAYOUT
from thinwire.models.stored_weights import list_tied_names
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import one_line
from thinwire.utils.spec import nearest

_ALL_LINEAR = "all-linear"
_CLASSIFIERS = {  # PEFT's task types, by the ending of the model's class name
    "ForSequenceClassification": "SEQ_CLS",
    "ForTokenClassification": "TOKEN_CLS",
    "ForImageClassification": None,
}
_USUAL_HEADS = ("classifier", "score")  # PEFT trains these in every text classifier
#: PEFT's file, the beginning of the names in it, and their end for the rows of trainable tokens.
ADAPTER_FILE = "adapter_model.safetensors"
PEFT_PREFIX = "base_model.model."
ROWS_SUFFIX = ".token_adapter.trainable_tokens_delta"


class DefaultTargets(NamedTuple):
    """As much of ``all-linear`` as PEFT accepts for a model."""

    targets: str  # as ``lora.targets``
    adapts_experts: bool  # whether they include the routed experts of a mixture
    notes: list[str]  # lines on the layers that get no adapters


def add_adapters(model: Any, config: Config, adds_new_layers: bool = True) -> Any:
    """Return ``model`` with the LoRA adapters of a run; frozen layers get none.

    Args:
        model: A model of the transformers library without weights. It is changed in place.
        config: The run's settings. Without ``lora.rank`` the model is returned as it is.
        adds_new_layers: Whether ``find_new_layers`` are trained too, which needs the base's
            files. An export names them in ``lora.modules_to_save`` instead.

    Raises:
        ConfigError: A setting names a layer that the model lacks or that can't be trained so.
    """
    lora = config.lora
    if lora.rank is None:
        return model
    if lora.layout is not None:
        return _add_lora_from_layout(model, config, adapter_config.parse_layout(lora.layout))
    new = find_new_layers(model, config) if adds_new_layers else ()
    if defaults_to_all_linear(model, config):
        accepted = choose_default_targets(model, config)
        lora = dataclasses.replace(lora, targets=accepted.targets if accepted else _ALL_LINEAR)
    return _add_lora(model, lora, new)


def _add_lora(model: Any, lora: LoraConfig, new: Iterable[str]) -> Any:
    """Adapt the layers in ``lora.targets``, and make the ``new`` ones trainable."""
    layers = [name for name, _ in model.named_modules()]
    frozen = [*_frozen_modules(model)]
    targets = _resolve_targets(model, lora.targets)
    names = [] if isinstance(targets, str) else [name for name in targets if name != _ALL_LINEAR]
    settings = _lora_kwargs(model, lora, _modules_to_save(model, lora, new, frozen))
    routers = [name for name, layer in model.named_modules() if _is_router(layer)]
    if skipped := [*frozen, *(routers if _ALL_LINEAR in targets else ())]:
        settings["exclude_modules"] = rf"({'|'.join(map(re.escape, skipped))})(\..*)?"
    if isinstance(targets, list) and _ALL_LINEAR in targets:
        targets = _ALL_LINEAR
        if names:  # PEFT expands all-linear only where it stands alone
            linear = _inject_lora(copy.deepcopy(model), _ALL_LINEAR, settings).active_peft_config
            targets = [*linear.target_modules, *names]
            for key in ("target_parameters", "rank_pattern", "alpha_pattern"):
                settings[key] = getattr(linear, key)
    # Fused experts are no modules, so PEFT takes their names in an argument of its own.
    if stacks := {*names}.intersection(_expert_stacks(model)):
        targets = [name for name in targets if name not in stacks]
        settings["target_parameters"] = sorted(
            {*stacks, *(settings.get("target_parameters") or ())}
        )
    peft_model = _inject_lora(model, targets, settings)
    _check_targets(peft_model, names if lora.targets else (), layers)
    # PEFT's exclude_modules does not apply to fused experts.
    for name in frozen:
        model.get_submodule(name).requires_grad_(False)
    return peft_model


def _add_lora_from_layout(model: Any, config: Config, layout: dict[str, Any]) -> Any:
    """Adapt the layers that PEFT's own arguments name, so that a stored adapter fits."""
    frozen = [*_frozen_modules(model)]
    default_targets = _resolve_targets(model, config.lora.targets)
    targets = layout.pop("target_modules", default_targets)
    settings = _lora_kwargs(model, config.lora, []) | layout
    peft_model = _inject_lora(model, _ALL_LINEAR if targets == [_ALL_LINEAR] else targets, settings)
    _check_targets(peft_model, (), ())
    for name in frozen:
        model.get_submodule(name).requires_grad_(False)
    return peft_model


def find_new_layers(model: Any, config: Config) -> list[str]:
    """Return a classifier's output layer and the layers that its checkpoint lacks.

    The answer depends on names alone, so all ranks agree without fetching each other's shards.
    """
    if not classifies(model):
        return []
    with blame("--model.path", OSError, ValueError):
        absent = find_missing(model, Files(config.model.source))
    outputs = [
        name
        for name, layer in model.named_modules()
        if getattr(layer, "out_features", None) == model.config.num_labels
        and not name.startswith(f"{model.base_model_prefix}.")
    ]
    return sorted({*outputs, *(name.rpartition(".")[0] for name in absent)} - {""})


def defaults_to_all_linear(model: Any, config: Config) -> bool:
    """Return whether a run with LoRA names no targets, and PEFT has none for its model either."""
    lora = config.lora
    if lora.rank is None or lora.targets is not None or lora.layout is not None:
        return False
    return _resolve_targets(model, None) == [_ALL_LINEAR]


def choose_default_targets(model: Any, config: Config) -> DefaultTargets | None:
    """Find out on a shallow copy of ``model`` which of its linear layers PEFT can adapt.

    Returns None if it refuses all of them for another reason, which the run will report.
    """
    shallow = _copy_distinct_blocks(model)

    def try_targets(targets: str) -> Any:
        lora = dataclasses.replace(config.lora, targets=targets, modules_to_save=None)
        try:
            return _add_lora(copy.deepcopy(shallow), lora, ())
        except ConfigError:
            return None

    targets = _ALL_LINEAR
    notes = []
    adapted = try_targets(targets)
    if adapted is None:
        names = _linear_names(shallow)
        refused = [name for name in names if try_targets(name) is None]
        targets = ",".join(name for name in names if name not in refused)
        adapted = try_targets(targets) if targets else None
        if adapted is None:
            return None
        if refused:
            notes.append(
                f"adapters: none on {', '.join(refused)}, which PEFT refuses in this model"
            )
    stacks = _expert_stacks(shallow)
    # PEFT moves a module whose parameters it adapts into a wrapper, which changes their names.
    adapts_experts = _expert_stacks(adapted) != stacks
    if stacks and not adapts_experts:
        note = "adapters: none on the routed experts"
        with_experts = ",".join([targets, *stacks])
        if try_targets(with_experts) is None:
            notes.append(f"{note}, which PEFT refuses with these settings")
        else:
            notes.append(f"{note}; to adapt them too: --lora.targets {with_experts}")
    return DefaultTargets(targets, adapts_experts, notes)


def _copy_distinct_blocks(model: Any) -> Any:
    """Return a copy of ``model`` with one block of each kind, and none of a vision tower.

    Blocks that share weights all stay, since such a weight takes no adapter.
    """
    tied = {id(model.get_parameter(names[0])) for names in list_tied_names(model)}
    language_model = model.get_decoder() if hasattr(model.config, "text_config") else model
    trained = {*language_model.modules()}
    kinds = set()
    replaced: dict[int, Any] = {}
    for name, blocks in model.named_modules():
        if not isinstance(blocks, nn.ModuleList) or block_prefix(name):
            continue
        for block in blocks:
            is_frozen = not any(parameter.requires_grad for parameter in block.parameters())
            kind = (name, *(key for key, _ in block.named_parameters()))
            is_repeated = kind in kinds and tied.isdisjoint(map(id, block.parameters()))
            if is_frozen or is_repeated or block not in trained:
                replaced[id(block)] = nn.Identity()
            else:
                kinds.add(kind)
    return copy.deepcopy(model, replaced)


def _linear_names(model: nn.Module) -> list[str]:
    """Return the distinct last names of the linear layers in a model's blocks."""
    names = (
        name.rpartition(".")[2]
        for name, layer in model.named_modules()
        if isinstance(layer, nn.Linear) and block_prefix(name) and not _is_router(layer)
    )
    # A number would match the blocks themselves.
    return [name for name in dict.fromkeys(names) if not name.isdecimal()]


def is_expert_stack(name: str, parameter: nn.Parameter) -> bool:
    """Return whether a parameter holds one projection of all experts of a mixture."""
    return parameter.dim() == 3 and "experts" in name


def _expert_stacks(model: nn.Module) -> list[str]:
    """Return the distinct endings of the names of fused experts, such as ``experts.down_proj``."""
    names = (name for name, x in model.named_parameters() if is_expert_stack(name, x))
    return sorted({".".join(name.split(".")[-2:]) for name in names})


def attention_targets(model: nn.Module) -> str:
    """Return the linear layers of a model's attention as ``lora.targets``."""
    inside: dict[str, None] = {}
    outside = set()
    for name, layer in model.named_modules():
        path, _, last = name.rpartition(".")
        if isinstance(layer, nn.Linear) and re.search("attn|attention", path):
            inside[last] = None
        else:
            outside.add(last)
    return ",".join(name for name in inside if name not in outside and not name.isdecimal())


def is_within_layers(name: str, layers: Iterable[str]) -> bool:
    """Return whether ``name`` is one of ``layers`` or a part of one; PEFT matches endings."""
    return any(f".{layer}." in f".{name}." for layer in layers)


def block_prefix(name: str) -> str | None:
    """Return the prefix of a tensor's block, such as ``model.layers.3.``, or None outside one."""
    return match[0] if (match := re.match(r".*?\.\d+\.", name)) else None


def _split_names(text: str | None) -> list[str]:
    return (text or "").replace(",", " ").split()


def _match_suffix(suffix: str, names: Iterable[str]) -> list[str]:
    return [name for name in names if f".{name}".endswith(f".{suffix}")]


def _unknown_layer_error(setting: str, name: str, layers: Iterable[str]) -> ConfigError:
    candidates = {layer.rpartition(".")[2]: layer for layer in layers}
    hint = nearest(name, candidates)
    return ConfigError(f"--lora.{setting}: the model has no layer '{name}'{hint}")


def _frozen_modules(module: nn.Module, prefix: str = "") -> Iterator[str]:
    """Yield the largest modules whose parameters are all frozen, such as a vision tower."""
    for name, child in module.named_children():
        flags = {parameter.requires_grad for parameter in child.parameters()}
        if flags == {False}:
            yield prefix + name
        elif False in flags:
            yield from _frozen_modules(child, f"{prefix}{name}.")


def _is_router(layer: nn.Module) -> bool:
    """Return whether a linear layer is a router that returns a tuple, which LoRA can't wrap."""
    return isinstance(layer, nn.Linear) and type(layer).__name__.endswith("Router")


def _resolve_targets(model: Any, text: str | None) -> str | list[str]:
    """Return the layers to adapt, as a regular expression or as a list of names."""
    from peft.utils import TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING as USUAL

    if text is None:
        default = USUAL.get(model.config.model_type)
        if default is None:
            default = USUAL.get(model.config.get_text_config().model_type)
        if default is None or hasattr(model.config, LAYOUT):
            return [_ALL_LINEAR]
        return default if isinstance(default, str) else [*default]
    if re.search(r"[^\w.,\s-]", text):
        return text
    return _split_names(text)


def _modules_to_save(
    model: Any, lora: LoraConfig, new: Iterable[str], frozen: Sequence[str]
) -> list[str]:
    """Return PEFT's ``modules_to_save``, none of which lies within another."""
    layers = [name for name, _ in model.named_modules()]
    saved = [*new]
    for name in _split_names(lora.modules_to_save):
        if not (matches := _match_suffix(name, layers)):
            raise _unknown_layer_error("modules-to-save", name, layers)
        trainable = [layer for layer in matches if not is_within_layers(layer, frozen)]
        if not trainable:
            raise ConfigError(f"--lora.modules-to-save: '{name}' is frozen; name other layers")
        saved += [name] if trainable == matches else trainable
    if type(model).__name__.endswith("ForImageClassification"):  # PEFT does not know their heads
        saved += [name for name, _ in model.named_children() if name != model.base_model_prefix]
    elif classifies(model):
        saved += [name for name in _USUAL_HEADS if _match_suffix(name, layers)]
    outermost = {*saved}
    for name in sorted(outermost, key=lambda name: (-len(name), name)):
        if all(
            is_within_layers(layer, outermost - {name}) for layer in _match_suffix(name, layers)
        ):
            outermost.remove(name)
    return sorted(outermost)


def _lora_kwargs(model: Any, lora: LoraConfig, saved: list[str]) -> dict[str, Any]:
    """Return the arguments of PEFT's ``LoraConfig``, without the targets."""
    settings = {
        "r": lora.rank,
        "lora_alpha": lora.alpha,
        "lora_dropout": lora.dropout,
        "modules_to_save": saved or None,
        "task_type": _peft_task_type(model),
    }
    for shared in list_tied_names(model):
        if any(is_within_layers(name, saved) for name in shared):
            head = model.get_output_embeddings()
            # PEFT knows the embedding by this name, and rebuilds the head without a bias.
            is_known = len(shared) == 2 and _match_suffix("embed_tokens.weight", shared[:1])
            if not is_known or head is None or getattr(head, "bias", None) is not None:
                raise ConfigError(
                    f"--lora.modules-to-save: {' and '.join(shared)} are one matrix, which PEFT "
                    "can't keep tied; name other layers, or train all weights"
                )
            layers = [name.removesuffix(".weight") for name in shared]
            others = [name for name in saved if not _match_suffix(name, layers)]
            settings |= {"ensure_weight_tying": True, "modules_to_save": [*others, layers[0]]}
    return settings


def _peft_task_type(model: Any) -> str | None:
    """Return PEFT's task type; with None, an adapter names the class of its model instead."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    name = type(model).__name__
    if classifies(model):
        return next(task for ending, task in _CLASSIFIERS.items() if name.endswith(ending))
    if model.config.is_encoder_decoder:
        return "SEQ_2_SEQ_LM"
    is_usual = MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(model.config.model_type) == name
    return "CAUSAL_LM" if is_usual else None


def _inject_lora(model: Any, targets: str | list[str], settings: dict[str, Any]) -> Any:
    import peft

    try:
        with parameters_on_meta(), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT sets it right by itself
            warnings.filterwarnings("ignore", "Model has `tie_word")  # _check_targets refuses it
            config = peft.LoraConfig(target_modules=targets, **copy.deepcopy(settings))
            return peft.get_peft_model(model, config)
    except re.error as error:
        raise ConfigError(
            f"--lora.targets {targets} is not a valid regular expression: {error}"
        ) from None
    except ValueError as error:
        raise ConfigError(f"--lora.targets: {one_line(error)}") from None
    except TypeError as error:  # PEFT's answer to a list of layers
        raise ConfigError(f"--lora.modules-to-save: {one_line(error)}") from None


def _check_targets(peft_model: Any, names: Sequence[str], layers: Sequence[str]) -> None:
    """Refuse layers that the model lacks, and those whose adapter can't run or be merged."""
    model, config = peft_model.get_base_model(), peft_model.active_peft_config
    for name in names:
        is_fused = config.target_parameters and name not in config.target_modules
        if not is_fused and not _match_suffix(name, layers):
            raise _unknown_layer_error("targets", name, layers)
    for name in peft_model.base_model.targeted_module_names:
        if _is_router(model.get_submodule(name).get_base_layer()):
            raise ConfigError(f"--lora.targets: PEFT can't adapt the router {name}; leave it out")
    for shared in list_tied_names(model):
        if any(".base_layer." in name for name in shared):
            raise ConfigError(
                f"--lora.targets: {' and '.join(n.replace('.base_layer', '') for n in shared)} are "
                "one matrix, to which no adapter can be merged; adapt other layers, and train it "
                "with --lora.modules-to-save"
            )
