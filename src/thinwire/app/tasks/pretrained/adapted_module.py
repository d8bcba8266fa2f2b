"""Builds a run's whole module, with its adapters, frozen blocks and activation checkpointing."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.tasks.base import SHARED_MODELS
from thinwire.app.tasks.pretrained.adapters import add_adapters
from thinwire.app.tasks.pretrained.meta_model import build_meta_model, drop_towers, untie_head
from thinwire.models import find_adapter, token_rows
from thinwire.utils import devices
from thinwire.utils.console.errors import blame


def get_module(
    config: Config, classes: Sequence[str], example: Tensor | None, trains: bool
) -> tuple[Any, list[str]]:
    """Return the whole model with its adapters, and its towers, which no stage has.

    The model has no weights. It is taken from ``SHARED_MODELS`` if a fitting one is there.
    """
    shared = SHARED_MODELS.get({})
    # Activation checkpointing changes a plan only by giving gradients to frozen first blocks.
    may_freeze = bool(config.train.frozen) or config.lora.targets != "all-linear"
    key = config.model, config.lora, may_freeze and _has_checkpointing(config)
    if key not in shared:
        shared[key] = _build_module(config, classes, example, trains)
    module, towers = shared[key]
    return module, towers


def _build_module(
    config: Config, classes: Sequence[str], example: Tensor | None, trains: bool
) -> tuple[Any, list[str]]:
    model = build_meta_model(config, classes, example)
    untie_head(model, config)
    _, towers = drop_towers(model)
    for name in towers:
        model.get_submodule(name).requires_grad_(False)
    _freeze_blocks(model, config)
    if _has_checkpointing(config):
        _checkpoint_activations(model, config)
    if alpha := config.train.neftune_noise_alpha:
        reader = model.get_encoder() if model.config.is_encoder_decoder else model
        add_noise = functools.partial(_add_neftune_noise, alpha)
        reader.get_input_embeddings().register_forward_hook(add_noise)
    return _prepare_lora(model, config, adds_new_layers=trains), towers


def _freeze_blocks(model: Any, config: Config) -> None:
    """Freeze the first blocks and the layers before them."""
    frozen, adapter = config.train.frozen, find_adapter(model)
    if not frozen:
        return
    blocks = adapter.pieces(model)
    if frozen > blocks:
        raise ConfigError(
            f"train.frozen is {frozen} but {config.model.path} has {blocks} blocks: "
            f"nothing would be left to train; with {blocks} the head alone is trained"
        )
    if frozen == blocks and getattr(model.config, "tie_word_embeddings", False):
        raise ConfigError(
            f"train.frozen is {frozen}, all blocks of {config.model.path}, whose head is "
            "its embedding, and frozen too: nothing would be left to train"
        )
    first = dict(adapter.part(model, 0, frozen).module.named_parameters())
    if frozen < blocks:
        rest = dict(adapter.part(model, frozen, blocks).module.named_parameters())
    else:  # the head stands in the last piece
        body = adapter.part(model, blocks - 1, blocks).module
        inner = f"{getattr(adapter, 'layers', '')}."
        rest = {n: p for n, p in body.named_parameters() if not n.startswith(inner)}
    for name, parameter in first.items():
        if name not in rest:
            parameter.requires_grad_(False)


def _has_checkpointing(config: Config) -> bool:
    return bool(config.train.recompute or config.train.offload or config.train.recompute_above)


def _checkpoint_activations(model: Any, config: Config) -> None:
    """Keep only the inputs of blocks for the backward pass, in RAM if the run asks for that."""
    enable = getattr(model, "activation_checkpointing_enable", model.gradient_checkpointing_enable)
    if not config.train.offload or devices.kind_of(config.device) in ("cpu", "mps"):
        enable()  # these compute in RAM
    elif "offload" in inspect.signature(enable).parameters:
        enable(offload=True)
    else:
        raise ConfigError("--train.offload needs a newer transformers; pip install -U transformers")


def _prepare_lora(model: Any, config: Config, adds_new_layers: bool) -> Any:
    """Return the result of ``add_adapters``, with leaner layers and the rows of ``lora.tokens``."""
    peft_model, lora = add_adapters(model, config, adds_new_layers), config.lora
    if lora.rank is not None:
        from thinwire.models.lora import cast_small_matrices, keep_masters  # which needs PEFT

        cast_small_matrices(model)
        keep_masters(model)
    with blame(f"--lora.tokens {lora.tokens}", ValueError):
        if lora.tokens is not None:
            token_rows.add(model, lora.token_ids, with_embedding=not config.train.frozen)
    return peft_model


def _add_neftune_noise(alpha: float, embedding: nn.Module, tokens: Any, x: Tensor) -> Tensor:
    """Add NEFTune's uniform noise (arXiv 2310.05914), whose norm does not depend on the shape."""
    bound = alpha / x[0].numel() ** 0.5
    return x + torch.empty_like(x).uniform_(-bound, bound) if embedding.training else x
