"""Estimates the memory of a pretrained model's stage from the shapes of its weights."""

from __future__ import annotations

import collections
from typing import Any

from torch import nn

from thinwire.models.experts import quantizable_experts
from thinwire.models.narrow import vocabulary_matrices
from thinwire.models.quantized import empty_parts, quantizable
from thinwire.pipeline.chunked_head import LOGITS_A_CHUNK
from thinwire.settings.config import CAUSAL, KINDS, QUANTIZED, SEQ2SEQ, Config
from thinwire.tasks.base import Activations
from thinwire.tasks.pretrained.adapters import block_of

#: A block keeps about as many values as enter and leave its matrices. These are the bytes for each,
#: and those that its backward pass adds, in float32 and in half precision, as measured on Qwen3.
_KEPT, _BACKWARD = {False: 4.0, True: 2.8}, {False: 2.0, True: 1.7}
_ALL_LEARN = 1.25  # times as much is kept for the gradients of all weights
_SCRATCH = 25e6  # bytes in which quantized rows are widened
_COPIES_OF_LOGITS = 4  # the logits, their log-softmax, and the gradients of both


def weight_sizes(model: nn.Module, config: Config) -> dict[str, float]:
    """Return the bytes that each of the weights of ``model`` takes once it is loaded."""
    tensors, form = model.state_dict(), config.model.dtype
    sizes = {name: float(x.nbytes) for name, x in tensors.items()}
    if form in QUANTIZED:
        experts = quantizable_experts(model) if config.data.rules > 2 else set()
        for name in quantizable(model) | experts:
            sizes[name] = sum(x.nbytes for x in empty_parts(tensors[name].shape, form).values())
    narrowed = vocabulary_matrices(model) if config.narrows else set()
    return sizes | {name: sizes[name] / 2 for name in narrowed}


def activations_of(
    stage: Any, rows: int, positions: tuple[int, int], config: Config, is_mixed: bool
) -> Activations:
    """Estimate a micro-batch in a stage.

    Args:
        stage: A stage of ``split``.
        rows: The samples of the micro-batch.
        positions: The tokens of a sample that enter the model, and those of its decoder.
        config: The run's settings.
        is_mixed: Whether the stage runs under autocast.
    """
    text = stage._whole_config.get_text_config()
    is_half = is_mixed or config.model.dtype == "bfloat16"
    values = {block: rows * count for block, count in _values(stage, text, positions).items()}
    learning = {block_of(name) for name, p in stage.named_parameters() if p.requires_grad}
    keeping = [values[block] for block in values if block in learning or not config.train.frozen]
    kept = _KEPT[is_half] * (_ALL_LEARN if config.lora.rank is None else 1)
    held, passing = sum(keeping) * kept, max(values.values(), default=0) * _BACKWARD[is_half]
    boundary = 4 * rows * positions[0] * getattr(text, "hidden_size", 0)
    if config.train.recompute or config.train.offload:
        is_narrow = config.model.dtype == "bfloat16" or (is_mixed and config.narrows)
        held = len(keeping) * boundary / (2 if is_narrow else 1)
        passing += max(keeping, default=0) * kept
    passing += _SCRATCH * (config.model.dtype in QUANTIZED)
    if stage.stage_index == stage.num_stages - 1:
        logits = rows * positions[1] * getattr(text, "vocab_size", 0)
        passing = max(passing, _of_head(stage, logits, config))
    return Activations(held, boundary, passing + boundary)


def _values(stage: nn.Module, text: Any, positions: tuple[int, int]) -> dict[str, int]:
    """Return, for each block, how many values of a sample enter and leave its matrices."""
    active = getattr(text, "num_experts_per_tok", None) or 1
    features = collections.Counter[str]()
    for name, weight in stage.named_parameters():
        if (block := block_of(name)) and weight.dim() > 1 and "lora_" not in name:
            is_experts = weight.dim() == 3 and "experts" in name
            features[block] += active * sum(weight.shape[1:]) if is_experts else sum(weight.shape)
    is_eager = text._attn_implementation == "eager"  # which keeps the scores and their softmax
    scores = 2 * getattr(text, "num_attention_heads", 0) * positions[0] * is_eager
    return {block: (n + scores) * positions["decoder." in block] for block, n in features.items()}


def _of_head(stage: Any, logits: int, config: Config) -> int:
    if KINDS[config.model.kind] not in (CAUSAL, SEQ2SEQ):
        return 0
    if KINDS[config.model.kind] == SEQ2SEQ or config.data.rules < 3:
        return _COPIES_OF_LOGITS * 4 * logits
    head = stage.get_output_embeddings() or nn.Identity()
    learned = sum(p.nbytes for p in head.parameters() if p.requires_grad)
    return 2 * (4 * min(logits, LOGITS_A_CHUNK) + learned)
