"""Describes a model of transformers in llama.cpp's terms: its hyperparameters and its tensors."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from thinwire.config.config import ConfigError
from thinwire.tasks.pretrained.gguf import ARCHITECTURES

_NAMES = {
    "embed_tokens": "token_embd",
    "norm": "output_norm",
    "lm_head": "output",
    "input_layernorm": "attn_norm",
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.o_proj": "attn_output",
    "self_attn.q_norm": "attn_q_norm",
    "self_attn.k_norm": "attn_k_norm",
    "post_attention_layernorm": "ffn_norm",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
    "mlp.gate": "ffn_gate_inp",
    "mlp.experts.gate_up_proj": "ffn_gate_exps ffn_up_exps",
    "mlp.experts.down_proj": "ffn_down_exps",
    "mlp.shared_expert_gate": "ffn_gate_inp_shexp",
    "mlp.shared_expert.gate_proj": "ffn_gate_shexp",
    "mlp.shared_expert.up_proj": "ffn_up_shexp",
    "mlp.shared_expert.down_proj": "ffn_down_shexp",
}
#: Gemma 2 and 3 also normalize the outputs of the attention and of the feed-forward layer.
_OUTPUT_NORMS = {
    "post_attention_layernorm": "post_attention_norm",
    "pre_feedforward_layernorm": "ffn_norm",
    "post_feedforward_layernorm": "post_ffw_norm",
}
_NAME = re.compile(r"(?:model\.)?(?:language_model\.)?(?:layers\.(\d+)\.)?(.+?)(\.weight|\.bias)?")
_VISION = ("model.vision_tower.", "model.multi_modal_projector.")
#: llama.cpp recognizes Gemma's 27B models, which scale their attention in another way, by depth.
_BLOCKS_OF_27B = {"gemma2": 46, "gemma3": 62}
_NO_CAP = 1e6  # llama.cpp always caps the logits of Gemma 2, and this cap changes nothing.


class GgufConverter:
    """A model as llama.cpp computes it.

    Args:
        config: The model's configuration, whose ``model_type`` is among ``ARCHITECTURES``.

    Attributes:
        name: The name of the architecture in llama.cpp.
        metadata: The hyperparameters by their GGUF keys.
        constants: The tensors that llama.cpp needs and that the model does not store.
        notes: The ways in which llama.cpp will differ from transformers.

    Raises:
        ConfigError: The model has an option with which llama.cpp would compute something else.
    """

    def __init__(self, config: Any) -> None:
        self.name = ARCHITECTURES[config.model_type]
        self.constants: dict[str, Tensor] = {}
        self.notes: list[str] = []
        self._config = text = config.get_text_config()
        self._is_gemma = self.name.startswith("gemma")
        self._names = _NAMES | (_OUTPUT_NORMS if self.name in _BLOCKS_OF_27B else {})
        self._width = text.hidden_size // text.num_attention_heads
        self._head_dim: int = getattr(text, "head_dim", None) or self._width
        self._check_options()
        values = {
            "vocab_size": text.vocab_size,
            "context_length": text.max_position_embeddings,
            "block_count": text.num_hidden_layers,
            "embedding_length": text.hidden_size,
            "feed_forward_length": text.intermediate_size,
            "attention.head_count": text.num_attention_heads,
            "attention.head_count_kv": text.num_key_value_heads,
            "attention.key_length": self._head_dim,
            "attention.value_length": self._head_dim,
            "attention.layer_norm_rms_epsilon": float(text.rms_norm_eps),
            "rope.dimension_count": self._head_dim,
        }
        values |= self._rope_metadata()
        values |= self._window_metadata()
        values |= self._expert_metadata()
        values |= self._softcap_metadata(config.model_type)
        self.metadata = {f"{self.name}.{key}": value for key, value in values.items()}

    def convert_tensor(self, name: str, tensor: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors of GGUF for one of transformers, which may be on the meta device.

        The tensors of a vision tower yield none. Only the rows of a matrix are rearranged or
        scaled, so this also converts the factor B of a LoRA adapter.

        Raises:
            ConfigError: llama.cpp has no place for the tensor.
        """
        if name.startswith(_VISION):
            return
        match = _NAME.fullmatch(name)
        assert match is not None
        block, layer, kind = match[1], match[2], match[3] or ".weight"
        has_bias = self.name == "llama" or layer.endswith(("q_proj", "k_proj", "v_proj"))
        if layer not in self._names or (kind == ".bias" and not has_bias):
            raise self._unsupported_error(f"the tensor {name}")
        if layer == "lm_head" and self.name in ("gemma", "gemma2"):
            raise self._unsupported_error("a head that is not tied to the embedding")
        names = self._names[layer].split()
        if layer == "embed_tokens" and self.name == "qwen2moe" and self._config.tie_word_embeddings:
            yield "output.weight", tensor  # llama.cpp does not tie the head of this architecture.
        tensor = self._adjust_weight(names[0], tensor)
        chunks = tensor.chunk(2, dim=1) if len(names) == 2 else (tensor,)
        for gguf_name, chunk in zip(names, chunks, strict=True):
            yield (gguf_name if block is None else f"blk.{block}.{gguf_name}") + kind, chunk

    def _adjust_weight(self, layer: str, tensor: Tensor) -> Tensor:
        if self.name in ("llama", "smollm3") and layer in ("attn_q", "attn_k"):
            # RoPE rotates neighbouring rows there, and the two halves of a head in transformers.
            halves = torch.unflatten(tensor, 0, (-1, 2, self._head_dim // 2))
            return halves.transpose(1, 2).flatten(0, 2)
        if self._is_gemma and layer.endswith("norm"):
            tensor = tensor.float() + 1  # Gemma stores the difference from 1.
        if (self.name, layer) in (("gemma2", "attn_q"), ("gemma3", "attn_q_norm")):
            # llama.cpp does not read query_pre_attn_scalar, so the queries make up for it.
            is_27b = self._config.num_hidden_layers == _BLOCKS_OF_27B[self.name]
            assumed = self._width if is_27b else self._head_dim
            return tensor.float() * math.sqrt(assumed / self._config.query_pre_attn_scalar)
        return tensor

    def _unsupported_error(self, option: str) -> ConfigError:
        return ConfigError(
            f"llama.cpp can't run a {self._config.model_type} model with {option}; use --to hf"
        )

    def _check_options(self) -> None:
        """Refuse the options of transformers for which llama.cpp has fixed values."""
        gelu = ["gelu_pytorch_tanh", "gelu_new", "gelu"]
        activation = "hidden_activation" if self.name in _BLOCKS_OF_27B else "hidden_act"
        fixed: dict[str, list[Any]] = {activation: gelu if self._is_gemma else ["silu", "swish"]}
        if self.name.startswith("qwen2"):
            fixed["head_dim"] = [self._width]
        if self.name.endswith("moe"):
            fixed["norm_topk_prob"] = [self.name == "qwen3moe"]
            fixed |= {"decoder_sparse_step": [1], "mlp_only_layers": [[]]}
        if self.name == "smollm3":
            blocks = range(self._config.num_hidden_layers)
            fixed["no_rope_layers"] = [[int(block % 4 != 3) for block in blocks]]
        if self._is_gemma:
            fixed["use_bidirectional_attention"] = [False]
        for key, allowed in fixed.items():
            if (value := getattr(self._config, key, None)) not in (None, *allowed):
                raise self._unsupported_error(f"{key} = {value}")

    def _rope_metadata(self) -> dict[str, Any]:
        rope, values = self._config.rope_parameters, {}
        if self.name == "gemma3":
            local, rope = rope["sliding_attention"], rope["full_attention"]
            if local["rope_type"] != "default":
                raise self._unsupported_error("RoPE scaling in its sliding-window layers")
            values["rope.freq_base_swa"] = float(local["rope_theta"])
        values["rope.freq_base"] = float(rope["rope_theta"])
        fixed = {"partial_rotary_factor": 1, "beta_fast": 32, "beta_slow": 1, "truncate": True}
        for key, default in fixed.items():
            if rope.get(key) not in (None, default):
                raise self._unsupported_error(f"{key} = {rope[key]}")
        kind = rope["rope_type"]
        if kind in ("default", "dynamic"):  # Dynamic scaling begins beyond the context length.
            return values
        if kind == "linear":
            factor = float(rope["factor"])
            return values | {"rope.scaling.type": kind, "rope.scaling.factor": factor}
        if kind == "yarn" and self.name != "gemma3":
            return values | self._yarn_metadata(rope)
        if kind == "llama3" and self.name == "llama":
            plain = rope["rope_theta"] ** -(torch.arange(0, self._head_dim, 2) / self._head_dim)
            self.constants["rope_freqs.weight"] = plain / self._compute_scaled_rope(kind)[0]
            return values
        raise self._unsupported_error(f"RoPE scaling of the type {kind}")

    def _yarn_metadata(self, rope: dict[str, Any]) -> dict[str, Any]:
        original = rope["original_max_position_embeddings"]
        factor = float(rope["factor"] or self._config.max_position_embeddings / original)
        implicit = 1 + 0.1 * math.log(max(factor, 1))  # llama.cpp applies this factor by itself.
        return {
            "rope.scaling.type": "yarn",
            "rope.scaling.factor": factor,
            "rope.scaling.original_context_length": original,
            "rope.scaling.attn_factor": self._compute_scaled_rope("yarn")[1] / implicit,
        }

    def _compute_scaled_rope(self, kind: str) -> Any:
        """Return the frequencies of RoPE and its attention factor, as transformers has them."""
        from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

        return ROPE_INIT_FUNCTIONS[kind](self._config)

    def _window_metadata(self) -> dict[str, Any]:
        """Describe the sliding-window attention, which llama.cpp has only for Gemma."""
        config = self._config
        window, blocks = getattr(config, "sliding_window", None), config.num_hidden_layers
        kinds = getattr(config, "layer_types", None) or ["sliding_attention"] * blocks
        slides = [kind == "sliding_attention" for kind in kinds]
        if self.name in _BLOCKS_OF_27B:
            default = 2 if self.name == "gemma2" else 6
            for period in (default, *range(1, blocks + 2)):
                if slides == [(block + 1) % period != 0 for block in range(blocks)]:
                    values = {"attention.sliding_window": window}
                    if period != default:
                        values["attention.sliding_window_pattern"] = period
                    return values
            raise self._unsupported_error("irregular layer_types")
        is_used = self.name == "llama" or getattr(config, "use_sliding_window", False)
        if is_used and any(slides) and window and window < config.max_position_embeddings:
            self.notes.append(
                f"llama.cpp has no sliding window for {config.model_type} models, so the context "
                f"length is set to the window of {window:,} tokens"
            )
            return {"context_length": window}
        return {}

    def _expert_metadata(self) -> dict[str, Any]:
        if self._config.model_type not in ("mixtral", "qwen2_moe", "qwen3_moe"):
            return {}
        keys = {
            "expert_count": "num_local_experts" if self.name == "llama" else "num_experts",
            "expert_used_count": "num_experts_per_tok",
            "expert_feed_forward_length": "moe_intermediate_size",
            "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
        }
        return {k: getattr(self._config, n) for k, n in keys.items() if hasattr(self._config, n)}

    def _softcap_metadata(self, model_type: str) -> dict[str, Any]:
        """Describe the soft capping of logits, which Gemma 3 with a vision tower never applies."""
        if model_type == "gemma2":
            keys = ("attn_logit_softcapping", "final_logit_softcapping")
            return {key: float(getattr(self._config, key) or _NO_CAP) for key in keys}
        cap = self._config.final_logit_softcapping if model_type == "gemma3_text" else None
        return {"final_logit_softcapping": float(cap)} if cap else {}
