"""Converts Gemma 4, with its experts, per-layer embeddings and shared keys and values."""

from __future__ import annotations

from typing import Any

import torch

from thinwire.app.export.gguf.architecture import GELU, NAMES, OUTPUT_NORMS, GgufConverter

_OWN_NAMES = {
    "layer_scalar": "layer_output_scale",
    "router.proj": "ffn_gate_inp",
    "router.scale": "ffn_gate_inp.scale",
    "router.per_expert_scale": "ffn_down_exps.scale",
    "experts.gate_up_proj": "ffn_gate_up_exps",  # An adapter needs the names of published files.
    "experts.down_proj": "ffn_down_exps",
    "pre_feedforward_layernorm_2": "pre_ffw_norm_2",
    "post_feedforward_layernorm_1": "post_ffw_norm_1",
    "post_feedforward_layernorm_2": "post_ffw_norm_2",
    "embed_tokens_per_layer": "per_layer_token_embd",
    "per_layer_model_projection": "per_layer_model_proj",
    "per_layer_projection_norm": "per_layer_proj_norm",
    "per_layer_input_gate": "inp_gate",
    "per_layer_projection": "proj",
    "post_per_layer_input_norm": "post_norm",
}
_SLIDING, _FULL = "sliding_attention", "full_attention"
_UNROTATED = 1e30  # A frequency that is divided by this is as good as 0.


class Gemma4Converter(GgufConverter):
    """A model whose sliding-window and full attention have heads of their own sizes."""

    names = NAMES | OUTPUT_NORMS | _OWN_NAMES
    unadaptable = ("per_layer_token_embd", "per_layer_model_proj")

    def describe_blocks(self) -> dict[str, Any]:
        config = self.config
        self.check_options({"hidden_activation": GELU, "use_bidirectional_attention": ["vision"]})
        per_layer_width = getattr(config, "hidden_size_per_layer_input", None) or 0
        if per_layer_width:
            self.check_options({"vocab_size_per_layer_input": [config.vocab_size]})
        values = self._describe_attention() | self._describe_sharing()
        values["embedding_length_per_layer_input"] = per_layer_width
        # Without this key, llama.cpp caps at 30.
        values["final_logit_softcapping"] = float(config.final_logit_softcapping or 0)
        if getattr(config, "enable_moe_block", False):
            values["expert_count"] = config.num_experts
            values["expert_used_count"] = config.top_k_experts
            values["expert_feed_forward_length"] = config.moe_intermediate_size
        return values

    def _describe_attention(self) -> dict[str, Any]:
        kinds = self.config.layer_types
        heads = [self._read_heads(block) for block in range(len(kinds))]
        widths = {kind: width for kind, (width, _) in zip(kinds, heads, strict=True)}
        local_width = widths.get(_SLIDING, widths[_FULL])
        values = self.head_metadata(widths[_FULL], [count for _, count in heads])
        values |= self._describe_rope(widths[_FULL])
        return values | {
            "attention.sliding_window": self.config.sliding_window,
            "attention.sliding_window_pattern": [kind == _SLIDING for kind in kinds],
            "attention.key_length_swa": local_width,
            "attention.value_length_swa": local_width,
            "rope.dimension_count_swa": local_width,
        }

    def _read_heads(self, block: int) -> tuple[int, int]:
        """Return the width of a block's heads, and the number of its key-value heads."""
        config = self.config
        if getattr(config, "per_layer_config", None):
            config = config.per_layer_config[block]
        elif config.layer_types[block] == _FULL:  # Earlier releases of transformers
            count = config.num_global_key_value_heads if config.attention_k_eq_v else None
            return config.global_head_dim or config.head_dim, count or config.num_key_value_heads
        return config.head_dim, config.num_key_value_heads

    def _describe_rope(self, width: int) -> dict[str, Any]:
        """Describe RoPE, which in full attention rotates only the pairs of high frequencies."""
        local, full = (self.config.rope_parameters[kind] for kind in (_SLIDING, _FULL))
        if local["rope_type"] != "default":
            raise self.unsupported_error("RoPE scaling in its sliding-window layers")
        if full["rope_type"] not in ("default", "proportional"):
            raise self.unsupported_error(f"RoPE scaling of the type {full['rope_type']}")
        divisors = torch.ones(width // 2)
        if full["rope_type"] == "proportional":
            divisors *= full.get("factor", 1)
            divisors[int(full.get("partial_rotary_factor", 1) * width // 2) :] = _UNROTATED
        self.constants["rope_freqs.weight"] = divisors
        return {
            "rope.freq_base": float(full["rope_theta"]),
            "rope.freq_base_swa": float(local["rope_theta"]),
        }

    def _describe_sharing(self) -> dict[str, Any]:
        """Describe the last blocks, which reuse earlier keys and may have wider MLPs instead."""
        config = self.config
        shared = config.num_kv_shared_layers
        unshared = config.num_hidden_layers - shared
        # llama.cpp takes the keys of each kind of attention from these two places.
        if shared and config.layer_types[:unshared][-2:] != [_SLIDING, _FULL]:
            raise self.unsupported_error(f"num_kv_shared_layers = {shared} for its layer_types")
        width = config.intermediate_size
        if config.use_double_wide_mlp:
            width = [width] * unshared + [2 * width] * shared
        return {"attention.shared_kv_layers": shared, "feed_forward_length": width}
