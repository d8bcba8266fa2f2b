"""Converts gpt-oss, whose attention has sinks and whose experts have biases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from thinwire.app.export.gguf.architecture import NAMES, GgufConverter

_OWN_NAMES = {
    "post_attention_layernorm": "post_attention_norm",
    "self_attn.sinks": "attn_sinks",
    "mlp.router": "ffn_gate_inp",
}


class GptOssConverter(GgufConverter):
    """A mixture of experts in which blocks with and without a sliding window take turns."""

    names = NAMES | _OWN_NAMES
    transposed = ("ffn_gate_exps", "ffn_down_exps")
    needs_head = True

    def describe_blocks(self) -> dict[str, Any]:
        config = self.config
        self.check_options({"swiglu_alpha": [1.702], "swiglu_limit": [7], "attention_bias": [True]})
        values = self.head_metadata(config.head_dim, config.num_key_value_heads)
        values |= self._describe_rope()
        period = self.find_period([kind == "sliding_attention" for kind in config.layer_types], 2)
        if period != 2:
            values["attention.sliding_window_pattern"] = period
        return values | {
            "attention.sliding_window": config.sliding_window or config.max_position_embeddings,
            "feed_forward_length": config.intermediate_size,
            "expert_count": config.num_local_experts,
            "expert_used_count": config.num_experts_per_tok,
            "expert_feed_forward_length": config.intermediate_size,
        }

    def _describe_rope(self) -> dict[str, Any]:
        rope = dict(self.config.rope_parameters)
        # The published models have this option, so it is not refused.
        if not rope.pop("truncate", True) and rope["rope_type"] == "yarn":
            self.notes.append(
                "llama.cpp rounds the range of YaRN for every gpt-oss model, so its logits differ "
                "a little from those of transformers"
            )
        return self.rope_metadata(rope)

    def has_tensor(self, layer: str, kind: str) -> bool:
        return True

    def split_experts(self, tensor: Tensor) -> Sequence[Tensor]:
        return tensor[:, 0::2], tensor[:, 1::2]
