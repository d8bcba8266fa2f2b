"""Converts Qwen3.5 to 3.8, in which most blocks have linear attention (a gated delta net)."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from thinwire.app.export.gguf.architecture import NAMES, SILU, GgufConverter

_OWN_NAMES = {
    "post_attention_layernorm": "post_attention_norm",
    "linear_attn.in_proj_qkv": "attn_qkv",
    "linear_attn.in_proj_z": "attn_gate",
    "linear_attn.in_proj_a": "ssm_alpha",
    "linear_attn.in_proj_b": "ssm_beta",
    "linear_attn.conv1d": "ssm_conv1d",
    "linear_attn.dt": "ssm_dt",
    "linear_attn.A_log": "ssm_a.",  # This name has no ending.
    "linear_attn.norm": "ssm_norm",
    "linear_attn.out_proj": "ssm_out",
}


class Qwen35Converter(GgufConverter):
    """A dense model or a mixture of experts, without its layer for multi-token prediction."""

    names = NAMES | _OWN_NAMES
    unadaptable = ("ssm_conv1d",)

    def describe_blocks(self) -> dict[str, Any]:
        config = self.config
        width = config.linear_key_head_dim
        self.check_options({"hidden_act": SILU, "linear_value_head_dim": [width]})
        is_linear = [kind == "linear_attention" for kind in config.layer_types]
        values = self.head_metadata(config.head_dim, config.num_key_value_heads)
        values |= self._describe_rope()
        values |= {
            "full_attention_interval": self.find_period(is_linear, 4),
            "ssm.conv_kernel": config.linear_conv_kernel_dim,
            "ssm.state_size": width,
            "ssm.group_count": config.linear_num_key_heads,
            "ssm.time_step_rank": config.linear_num_value_heads,
            "ssm.inner_size": config.linear_num_value_heads * width,
        }
        if self.name == "qwen35":
            return values | {"feed_forward_length": config.intermediate_size}
        return values | {
            "expert_count": config.num_experts,
            "expert_used_count": config.num_experts_per_tok,
            "expert_feed_forward_length": config.moe_intermediate_size,
            "expert_shared_feed_forward_length": config.shared_expert_intermediate_size,
        }

    def _describe_rope(self) -> dict[str, Any]:
        rope = dict(self.config.rope_parameters)
        rotated = int(self.config.head_dim * rope.pop("partial_rotary_factor", 1))
        # Time, height and width take turns, and all are a text's position. llama.cpp would not
        # rotate a pair that other sections leave over.
        sections = [len(range(axis, rotated // 2, 3)) for axis in range(3)]
        values = {"rope.dimension_count": rotated, "rope.dimension_sections": [*sections, 0]}
        return self.rope_metadata(rope) | values

    def has_tensor(self, layer: str, kind: str) -> bool:
        return kind == "weight" or layer == "linear_attn.dt"

    def adjust_rows(self, layer: str, tensor: Tensor) -> Tensor:
        if layer.endswith("norm") and layer != "ssm_norm":
            return tensor.float() + 1  # These norms store the difference from 1.
        if layer in ("attn_qkv", "ssm_conv1d"):
            start = 2 * self.config.linear_num_key_heads * self.config.linear_key_head_dim
            rows = tensor.flatten(1)  # The convolution has one channel in each group.
            return torch.cat([rows[:start], self._reorder_value_heads(rows[start:])])
        if layer == "ssm_a.":
            return self._reorder_value_heads(-tensor.float().exp())
        if layer in ("attn_gate", "ssm_alpha", "ssm_beta", "ssm_dt"):
            return self._reorder_value_heads(tensor)
        return tensor

    def adjust_columns(self, layer: str, tensor: Tensor) -> Tensor:
        return self._reorder_value_heads(tensor.T).T if layer == "ssm_out" else tensor

    def _reorder_value_heads(self, tensor: Tensor) -> Tensor:
        """Let the key heads take turns; transformers keeps the value heads of each together."""
        keys, values = self.config.linear_num_key_heads, self.config.linear_num_value_heads
        return torch.unflatten(tensor, 0, (keys, values // keys, -1)).transpose(0, 1).flatten(0, 2)
