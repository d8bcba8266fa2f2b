"""Computes the memory that the weights of a pretrained model take once they are loaded."""

from __future__ import annotations

from torch import nn

from thinwire.config.config import QUANTIZED, Config
from thinwire.data.rules import switches
from thinwire.models.experts import quantizable_experts
from thinwire.models.narrow import vocabulary_matrices
from thinwire.models.quantized import empty_parts, quantizable


def bytes_per_weight(model: nn.Module, config: Config) -> dict[str, float]:
    """Return the bytes that each of the weights of ``model`` takes once it is loaded."""
    tensors, form = model.state_dict(), config.model.dtype
    sizes = {name: float(x.nbytes) for name, x in tensors.items()}
    if form in QUANTIZED:
        with_experts = switches(config.data.rules).quantizes_experts
        experts = quantizable_experts(model) if with_experts else set()
        for name in quantizable(model) | experts:
            sizes[name] = sum(x.nbytes for x in empty_parts(tensors[name].shape, form).values())
    narrowed = vocabulary_matrices(model) if config.has_bf16_vocab else set()
    return sizes | {name: sizes[name] / 2 for name in narrowed}
