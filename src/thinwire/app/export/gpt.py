"""Exports the built-in GPT as a GPT-2 model of the transformers library."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from thinwire.app.config.config import ModelConfig
from thinwire.models.tensor_files import to_layout, write_tensors

_VOCABULARY = 256  # bytes
#: GPT-2's names for the layers of a block. Its matrices are transposed.
_BLOCK_NAMES = {
    "attention_norm": "ln_1",
    "qkv": "attn.c_attn",
    "attention_out": "attn.c_proj",
    "mlp_norm": "ln_2",
    "mlp_in": "mlp.c_fc",
    "mlp_out": "mlp.c_proj",
}
_OTHER_NAMES = {
    "embedding.token.weight": "transformer.wte.weight",
    "embedding.position.weight": "transformer.wpe.weight",
    "head.norm.weight": "transformer.ln_f.weight",
    "head.norm.bias": "transformer.ln_f.bias",
    "head.output.weight": "lm_head.weight",
}


def save_as_gpt2(
    config: ModelConfig, weights: Mapping[str, Tensor], out: Path, dtype: torch.dtype | None = None
) -> None:
    """Write ``config.json`` and ``model.safetensors`` into ``out``; tokens are bytes."""
    settings = {
        "architectures": ["GPT2LMHeadModel"],
        "model_type": "gpt2",
        "activation_function": "gelu",
        "n_layer": config.layers,
        "n_embd": config.dim,
        "n_head": config.heads,
        "n_positions": config.context,
        "vocab_size": _VOCABULARY,
        "tie_word_embeddings": config.tied,
        "attn_pdrop": config.dropout,
        "embd_pdrop": 0.0,
        "resid_pdrop": config.dropout,
        "bos_token_id": None,
        "eos_token_id": None,
        "dtype": str(dtype or torch.float32).removeprefix("torch."),
    }
    (out / "config.json").write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")
    layout = dict(_to_gpt2_tensor(*item) for item in to_layout(weights).items())
    tensors = (_to_gpt2_tensor(*item) for item in weights.items())
    write_tensors(layout, tensors, out / "model.safetensors", dtype)


def _to_gpt2_tensor(name: str, tensor: Tensor) -> tuple[str, Tensor]:
    if name in _OTHER_NAMES:
        return _OTHER_NAMES[name], tensor
    _, block, layer, kind = name.split(".")
    is_matrix = tensor.ndim == 2
    gpt2_name = f"transformer.h.{block}.{_BLOCK_NAMES[layer]}.{kind}"
    return gpt2_name, tensor.T.contiguous() if is_matrix else tensor
