"""Converts Llama and the families that vary it a little: Mistral, Qwen 2 and 3, Gemma 1 to 3."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.app.export.gguf.architecture import (
    GELU,
    NAMES,
    OUTPUT_NORMS,
    SILU,
    GgufConverter,
)

#: llama.cpp recognizes Gemma's 27B models, which scale their attention in another way, by depth.
_BLOCKS_OF_27B = {"gemma2": 46, "gemma3": 62}
_NO_CAP = 1e6  # llama.cpp always caps the logits of Gemma 2, and this cap changes nothing.


class LlamaConverter(GgufConverter):
    """A model whose blocks all have the same attention and feed-forward layer."""

    def describe_blocks(self) -> dict[str, Any]:
        config = self.config
        self.names = NAMES | (OUTPUT_NORMS if self.name in _BLOCKS_OF_27B else {})
        self.needs_head = self.name == "qwen2moe"
        self._is_gemma = self.name.startswith("gemma")
        self._width = config.hidden_size // config.num_attention_heads
        self._head_dim: int = getattr(config, "head_dim", None) or self._width
        self.check_options(self._list_fixed_options())
        values = {"feed_forward_length": config.intermediate_size}
        values |= self.head_metadata(self._head_dim, config.num_key_value_heads)
        values |= self._describe_rope()
        values |= self._window_metadata()
        values |= self._expert_metadata()
        return values | self._softcap_metadata()

    def has_tensor(self, layer: str, kind: str) -> bool:
        if layer == "lm_head" and self.name in ("gemma", "gemma2"):
            raise self.unsupported_error("a head that is not tied to the embedding")
        has_bias = self.name == "llama" or layer.endswith(("q_proj", "k_proj", "v_proj"))
        return kind == "weight" or has_bias

    def adjust_rows(self, layer: str, tensor: Tensor) -> Tensor:
        if self.name in ("llama", "smollm3") and layer in ("attn_q", "attn_k"):
            # RoPE rotates neighbouring rows there, and the two halves of a head in transformers.
            halves = torch.unflatten(tensor, 0, (-1, 2, self._head_dim // 2))
            return halves.transpose(1, 2).flatten(0, 2)
        if self._is_gemma and layer.endswith("norm"):
            tensor = tensor.float() + 1  # Gemma stores the difference from 1.
        if (self.name, layer) in (("gemma2", "attn_q"), ("gemma3", "attn_q_norm")):
            # llama.cpp does not read query_pre_attn_scalar, so the queries make up for it.
            is_27b = self.config.num_hidden_layers == _BLOCKS_OF_27B[self.name]
            assumed = self._width if is_27b else self._head_dim
            return tensor.float() * math.sqrt(assumed / self.config.query_pre_attn_scalar)
        return tensor

    def _list_fixed_options(self) -> dict[str, Sequence[Any]]:
        """Return the options of transformers for which llama.cpp has fixed values."""
        activation = "hidden_activation" if self.name in _BLOCKS_OF_27B else "hidden_act"
        fixed: dict[str, Sequence[Any]] = {activation: GELU if self._is_gemma else SILU}
        if self.name.startswith("qwen2"):
            fixed["head_dim"] = [self._width]
        if self.name.endswith("moe"):
            fixed["norm_topk_prob"] = [self.name == "qwen3moe"]
            fixed |= {"decoder_sparse_step": [1], "mlp_only_layers": [[]]}
        if self.name == "smollm3":
            blocks = range(self.config.num_hidden_layers)
            fixed["no_rope_layers"] = [[int(block % 4 != 3) for block in blocks]]
        if self._is_gemma:
            fixed["use_bidirectional_attention"] = [False]
        return fixed

    def _describe_rope(self) -> dict[str, Any]:
        rope = self.config.rope_parameters
        if self.name == "gemma3":
            local, rope = rope["sliding_attention"], rope["full_attention"]
            if local["rope_type"] != "default":
                raise self.unsupported_error("RoPE scaling in its sliding-window layers")
            if rope["rope_type"] == "yarn":
                raise self.unsupported_error("RoPE scaling of the type yarn")
            return self.rope_metadata(rope) | {"rope.freq_base_swa": float(local["rope_theta"])}
        if rope["rope_type"] == "llama3" and self.name == "llama":
            values = self.rope_metadata(rope | {"rope_type": "default"})
            plain = rope["rope_theta"] ** -(torch.arange(0, self._head_dim, 2) / self._head_dim)
            self.constants["rope_freqs.weight"] = plain / self.compute_scaled_rope("llama3")[0]
            return values
        return self.rope_metadata(rope)

    def _window_metadata(self) -> dict[str, Any]:
        """Describe the sliding-window attention, which llama.cpp has for Gemma, but not Llama."""
        config = self.config
        window, blocks = getattr(config, "sliding_window", None), config.num_hidden_layers
        kinds = getattr(config, "layer_types", None) or ["sliding_attention"] * blocks
        slides = [kind == "sliding_attention" for kind in kinds]
        if self.name in _BLOCKS_OF_27B:
            default = 2 if self.name == "gemma2" else 6
            values = {"attention.sliding_window": window}
            period = self.find_period(slides, default)
            if period != default:
                values["attention.sliding_window_pattern"] = period
            return values
        is_used = self.name == "llama" or getattr(config, "use_sliding_window", False)
        if is_used and any(slides) and window and window < config.max_position_embeddings:
            self.notes.append(
                f"llama.cpp has no sliding window for {config.model_type} models, so the context "
                f"length is set to the window of {window:,} tokens"
            )
            return {"context_length": window}
        return {}

    def _expert_metadata(self) -> dict[str, Any]:
        if self.config.model_type not in ("mixtral", "qwen2_moe", "qwen3_moe"):
            return {}
        keys = {
            "expert_count": "num_local_experts" if self.name == "llama" else "num_experts",
            "expert_used_count": "num_experts_per_tok",
            "expert_feed_forward_length": "moe_intermediate_size",
            "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
        }
        return {k: getattr(self.config, n) for k, n in keys.items() if hasattr(self.config, n)}

    def _softcap_metadata(self) -> dict[str, Any]:
        """Describe the soft capping of logits, which Gemma 3 with a vision tower never applies."""
        if self.model_type == "gemma2":
            keys = ("attn_logit_softcapping", "final_logit_softcapping")
            return {key: float(getattr(self.config, key) or _NO_CAP) for key in keys}
        cap = self.config.final_logit_softcapping if self.model_type == "gemma3_text" else None
        return {"final_logit_softcapping": float(cap)} if cap else {}
