"""Estimates the memory of a pretrained model's stage from the shapes of its weights."""

from __future__ import annotations

import collections
import re
from typing import Any

from torch import nn

from thinwire.models.experts import quantizable_experts
from thinwire.models.narrow import vocabulary_matrices
from thinwire.models.quantized import quantizable
from thinwire.pipeline.chunked_head import LOGITS_A_CHUNK
from thinwire.train.settings.config import CAUSAL, KINDS, SEQ2SEQ, Config
from thinwire.train.tasks.base import Activations

_BITS = {"int8": 8.3, "nf4": 4.55}  # of a weight, with its share of the scales and outliers
#: A block keeps about as many values as enter and leave its matrices. These are the bytes for each,
#: and those that its backward pass adds, in float32 and in half precision, as measured on Qwen3.
_KEPT, _BACKWARD = {False: 4.0, True: 2.8}, {False: 2.0, True: 1.7}
_ALL_LEARN = 1.25  # times as much is kept for the gradients of all weights
_SCRATCH = 25e6  # bytes in which quantized rows are widened
_COPIES_OF_LOGITS = 4  # the logits, their log-softmax, and the gradients of both
_BLOCK = re.compile(r".*?\.\d+\.")


def weight_sizes(model: nn.Module, config: Config) -> dict[str, float]:
    """Return the bytes that each of the weights of ``model`` takes once it is loaded."""
    sizes = {name: float(x.nbytes) for name, x in model.state_dict().items()}
    if bits := _BITS.get(config.model.dtype):
        experts = quantizable_experts(model) if config.data.rules > 2 else set()
        sizes |= {name: sizes[name] * bits / 32 for name in quantizable(model) | experts}
    narrowed = vocabulary_matrices(model) if config.narrows else set()
    return sizes | {name: sizes[name] / 2 for name in narrowed}


def activations_of(
    stage: Any, rows: int, positions: int, config: Config, is_mixed: bool
) -> Activations:
    """Estimate a micro-batch of ``rows`` x ``positions`` tokens; ``is_mixed``: under autocast."""
    text, tokens = stage._whole_config.get_text_config(), rows * positions
    is_half = is_mixed or config.model.dtype == "bfloat16"
    features = _features_of_blocks(stage, text) or [0]
    if text._attn_implementation == "eager":  # which keeps the scores and their softmax
        scores = 2 * getattr(text, "num_attention_heads", 0) * positions
        features = [count + scores for count in features]
    kept = _KEPT[is_half] * (_ALL_LEARN if config.lora.rank is None else 1)
    held = tokens * sum(features) * kept
    passing = tokens * max(features) * _BACKWARD[is_half]
    boundary = 4 * tokens * getattr(text, "hidden_size", 0)
    if config.train.recompute or config.train.offload:
        is_narrow = config.model.dtype == "bfloat16" or (is_mixed and config.narrows)
        held = len(features) * boundary / (2 if is_narrow else 1)
        passing += tokens * max(features) * kept
    passing += _SCRATCH * (config.model.dtype in _BITS)
    if stage.stage_index == stage.num_stages - 1:
        passing = max(passing, _of_head(stage, tokens * getattr(text, "vocab_size", 0), config))
    return Activations(held, boundary, passing + boundary)


def _features_of_blocks(stage: nn.Module, text: Any) -> list[int]:
    """Return, for each block, how many values of a token enter and leave its matrices."""
    active = getattr(text, "num_experts_per_tok", None) or 1
    features = collections.Counter[str]()
    for name, weight in stage.named_parameters():
        if (block := _BLOCK.match(name)) and weight.dim() > 1 and "lora_" not in name:
            is_experts = weight.dim() == 3 and "experts" in name
            features[block[0]] += (
                active * sum(weight.shape[1:]) if is_experts else sum(weight.shape)
            )
    return [*features.values()]


def _of_head(stage: Any, logits: int, config: Config) -> int:
    if KINDS[config.model.kind] not in (CAUSAL, SEQ2SEQ):
        return 0
    if KINDS[config.model.kind] == SEQ2SEQ or config.data.rules < 3:
        return _COPIES_OF_LOGITS * 4 * logits
    head = stage.get_output_embeddings() or nn.Identity()
    learned = sum(p.nbytes for p in head.parameters() if p.requires_grad)
    return 2 * (4 * min(logits, LOGITS_A_CHUNK) + learned)
