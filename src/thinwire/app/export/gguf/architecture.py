"""Describes a model of transformers in llama.cpp's terms: its hyperparameters and its tensors.

This file has what all architectures share. Each file in ``families`` adds what is special to some.
"""

from __future__ import annotations

import abc
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.config.llama_cpp import ARCHITECTURES

#: The names of layers in GGUF. A layer with two names is split, and a name may have its own ending.
NAMES = {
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
#: Gemma 2 to 4 also normalize the outputs of the attention and of the feed-forward layer.
OUTPUT_NORMS = {
    "post_attention_layernorm": "post_attention_norm",
    "pre_feedforward_layernorm": "ffn_norm",
    "post_feedforward_layernorm": "post_ffw_norm",
}
GELU, SILU = ("gelu_pytorch_tanh", "gelu_new", "gelu"), ("silu", "swish")
_NAME = re.compile(
    r"(?:model\.)?(?:language_model\.)?(?:layers\.(\d+)\.)?(.+?)(?:[._](weight|bias))?"
)
_TOWERS = (
    "model.vision_tower.",
    "model.audio_tower.",
    "model.visual.",
    "model.multi_modal_projector.",
    "model.embed_vision.",
    "model.embed_audio.",
)


class GgufConverter(abc.ABC):
    """A model as llama.cpp computes it.

    Args:
        config: The model's configuration, whose ``model_type`` is among ``ARCHITECTURES``.

    Attributes:
        name: The name of the architecture in llama.cpp.
        config: The configuration of the language model.
        metadata: The hyperparameters by their GGUF keys.
        constants: The tensors that llama.cpp needs and that the model does not store.
        notes: The ways in which llama.cpp will differ from transformers.

    Raises:
        ConfigError: The model has an option with which llama.cpp would compute something else.
    """

    names: Mapping[str, str] = NAMES
    #: The layers whose weights transformers stores with the inputs as rows.
    transposed: Sequence[str] = ()
    #: The layers to which llama.cpp applies no adapter, although it loads one without a complaint.
    unadaptable: Sequence[str] = ()
    #: Whether llama.cpp wants a tensor for the head even if that is tied to the embedding.
    needs_head = False

    def __init__(self, config: Any) -> None:
        self.model_type: str = config.model_type
        self.name = ARCHITECTURES[config.model_type]
        self.config = text = config.get_text_config()
        self.constants: dict[str, Tensor] = {}
        self.notes: list[str] = []
        values = {
            "vocab_size": text.vocab_size,
            "context_length": text.max_position_embeddings,
            "block_count": text.num_hidden_layers,
            "embedding_length": text.hidden_size,
            "attention.head_count": text.num_attention_heads,
            "attention.layer_norm_rms_epsilon": float(text.rms_norm_eps),
        }
        values |= self.describe_blocks()
        self.metadata = {f"{self.name}.{key}": value for key, value in values.items()}

    @abc.abstractmethod
    def describe_blocks(self) -> dict[str, Any]:
        """Check the family's options, and return its hyperparameters by keys without a prefix."""

    def has_tensor(self, layer: str, kind: str) -> bool:
        """Return whether llama.cpp applies the "weight" or "bias" of a layer in ``names``."""
        return kind == "weight"

    def adjust_rows(self, layer: str, tensor: Tensor) -> Tensor:
        """Rearrange or scale the outputs of a layer, which is named as in GGUF."""
        return tensor

    def adjust_columns(self, layer: str, tensor: Tensor) -> Tensor:
        """Rearrange the inputs of a layer, which is named as in GGUF."""
        return tensor

    def split_experts(self, tensor: Tensor) -> Sequence[Tensor]:
        """Return the gates and the up projections of fused experts."""
        return tensor.chunk(2, dim=1)

    def convert_tensor(self, name: str, tensor: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors of GGUF for one of transformers, which may be on the meta device.

        The tensors of a vision or audio tower yield none. Embeddings and experts yield views.

        Raises:
            ConfigError: llama.cpp has no place for the tensor.
        """
        if name.startswith(_TOWERS):
            return
        layer, _, targets = self._find_targets(name)
        if layer == "token_embd" and self.needs_head and self.config.tie_word_embeddings:
            yield "output.weight", tensor
        if self.is_transposed(name):
            tensor = tensor.mT
        yield from self._convert_rows(layer, targets, self.adjust_columns(layer, tensor))

    def is_transposed(self, name: str) -> bool:
        """Return whether a tensor of transformers has its inputs as rows."""
        layer, kind, _ = self._find_targets(name)
        return layer in self.transposed and kind == "weight"

    def convert_factors(self, name: str, a: Tensor, b: Tensor) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors of a GGUF adapter that adds ``b @ a`` to a tensor of transformers.

        Raises:
            ConfigError: llama.cpp would leave the adapter of this tensor out.
        """
        if name.startswith(_TOWERS):
            return
        layer, _, targets = self._find_targets(name)
        if layer in self.unadaptable:
            raise ConfigError(f"llama.cpp applies no adapter to {name}; use --to gguf")
        if layer in self.transposed:
            a, b = b.mT, a.mT
        a = self.adjust_columns(layer, a)
        for target, rows in self._convert_rows(layer, targets, b):
            # For an embedding, llama.cpp looks tokens up in the rows of its first factor.
            pair = (rows, a.mT) if layer == "token_embd" else (a, rows)
            yield from zip((f"{target}.lora_a", f"{target}.lora_b"), pair, strict=True)

    def _find_targets(self, name: str) -> tuple[str, str, list[str]]:
        """Return a tensor's first layer in GGUF, its kind, and the full names of its parts."""
        match = _NAME.fullmatch(name)
        assert match is not None
        block, source, kind = match[1], match[2], match[3] or "weight"
        if source not in self.names or not self.has_tensor(source, kind):
            raise self.unsupported_error(f"the tensor {name}")
        layers = self.names[source].split()
        prefix = "" if block is None else f"blk.{block}."
        targets = [prefix + (layer if "." in layer else f"{layer}.{kind}") for layer in layers]
        return layers[0], kind, [target.removesuffix(".") for target in targets]

    def _convert_rows(
        self, layer: str, targets: Sequence[str], tensor: Tensor
    ) -> Iterator[tuple[str, Tensor]]:
        tensor = self.adjust_rows(layer, tensor)
        parts = self.split_experts(tensor) if len(targets) == 2 else (tensor,)
        yield from zip(targets, parts, strict=True)

    def unsupported_error(self, option: str) -> ConfigError:
        return ConfigError(
            f"llama.cpp can't run a {self.config.model_type} model with {option}; use --to hf"
        )

    def check_options(self, fixed: Mapping[str, Sequence[Any]]) -> None:
        """Refuse other values than these, for options that llama.cpp does not have."""
        for key, allowed in fixed.items():
            value = getattr(self.config, key, None)
            if value not in (None, *allowed):
                raise self.unsupported_error(f"{key} = {value}")

    def find_period(self, marks: Sequence[bool], usual: int) -> int:
        """Return n such that every n-th block lacks the mark, as llama.cpp describes layers."""
        for period in (usual, *range(1, len(marks) + 2)):
            if marks == [(block + 1) % period != 0 for block in range(len(marks))]:
                return period
        raise self.unsupported_error("irregular layer_types")

    def head_metadata(self, head_dim: int, key_value_heads: int | list[int]) -> dict[str, Any]:
        return {
            "attention.head_count_kv": key_value_heads,
            "attention.key_length": head_dim,
            "attention.value_length": head_dim,
            "rope.dimension_count": head_dim,
        }

    def rope_metadata(self, rope: Mapping[str, Any]) -> dict[str, Any]:
        """Describe RoPE, which may be scaled linearly or with YaRN."""
        fixed = {"partial_rotary_factor": 1, "beta_fast": 32, "beta_slow": 1, "truncate": True}
        for key, default in fixed.items():
            if rope.get(key) not in (None, default):
                raise self.unsupported_error(f"{key} = {rope[key]}")
        values: dict[str, Any] = {"rope.freq_base": float(rope["rope_theta"])}
        kind = rope["rope_type"]
        if kind in ("default", "dynamic"):  # Dynamic scaling begins beyond the context length.
            return values
        if kind == "linear":
            factor = float(rope["factor"])
            return values | {"rope.scaling.type": kind, "rope.scaling.factor": factor}
        if kind == "yarn":
            return values | self._yarn_metadata(rope)
        raise self.unsupported_error(f"RoPE scaling of the type {kind}")

    def _yarn_metadata(self, rope: Mapping[str, Any]) -> dict[str, Any]:
        original = rope["original_max_position_embeddings"]
        factor = float(rope["factor"] or self.config.max_position_embeddings / original)
        implicit = 1 + 0.1 * math.log(max(factor, 1))  # llama.cpp applies this factor by itself.
        return {
            "rope.scaling.type": "yarn",
            "rope.scaling.factor": factor,
            "rope.scaling.original_context_length": original,
            "rope.scaling.attn_factor": self.compute_scaled_rope("yarn")[1] / implicit,
        }

    def compute_scaled_rope(self, kind: str) -> Any:
        """Return the frequencies of RoPE and its attention factor, as transformers has them."""
        from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

        return ROPE_INIT_FUNCTIONS[kind](self.config)
