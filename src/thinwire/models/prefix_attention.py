"""Attention for a row that holds a prefix once, and then several texts that each continue it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models._transformers_internals import attention_of
from thinwire.models.attention_kernels import MATH, dtype_of, kernel_for
from thinwire.models.packing import masks_by_positions
from thinwire.utils import devices
from thinwire.utils._torch_internals import as_plain_tensors

#: Text by text, each has a copy of the prefix's keys. A CPU affords so many times the row for them.
_MOST_COPIES = 4
#: The models with a sliding window in all layers, and those that take a mask for each layer type.
#: Others ignore a ``sliding_window`` in their configuration.
_SLIDING = ("mistral", "mixtral", "ministral3", "phi3", "qwen3_moe")
_SLIDING_BY_LAYER = (
    *("qwen2", "qwen3", "qwen2_moe", "smollm3"),
    *("gemma2", "gemma3_text", "gemma4_text", "ministral"),
)


def takes_prefixes(model: Any) -> bool:
    """Return whether a model is tested to compute texts exactly with ``arguments_for``."""
    return masks_by_positions(model) and attention_of(model.config.get_text_config()) == "sdpa"


def switches_frequencies(model: Any, context: int) -> bool:
    """Return whether the rotary embedding of a prefix depends on the length of the text after it.

    LongRoPE takes other frequencies for a whole pass once a position exceeds the original context.
    """
    rope = getattr(model.config.get_text_config(), "rope_parameters", None) or {}
    if rope.get("rope_type") != "longrope":
        return False
    return bool(context > rope["original_max_position_embeddings"])


def arguments_for(
    config: Any, prefix: int, texts: Sequence[int], device: torch.device
) -> dict[str, Any]:
    """Return the positions and the mask for a row of ``prefix`` tokens and texts of these sizes."""
    if len(texts) == 1:  # This is an ordinary text.
        return {}
    positions = torch.cat([torch.arange(prefix), *(prefix + torch.arange(n) for n in texts)])
    owners = torch.repeat_interleave(torch.tensor([prefix, *texts]))
    positions, owners = devices.upload(torch.stack([positions, owners]), device)
    visible = ((owners == 0) | (owners == owners[:, None])).tril()[None, None]
    mask: Any = visible.as_subclass(_PrefixMask)
    mask.sizes = [prefix, *texts]

    # A model uses a given mask as it is, so that must have the model's sliding window.
    config = config.get_text_config()
    window = getattr(config, "sliding_window", None)
    if window and window < prefix + max(texts):
        near = (visible & (positions > positions[:, None] - window)).as_subclass(_PrefixMask)
        if config.model_type in _SLIDING_BY_LAYER:
            mask = {"full_attention": mask, "sliding_attention": near}
        elif config.model_type in _SLIDING:
            mask = near
    return {"position_ids": positions[None], "attention_mask": mask}


class _PrefixMask(Tensor):
    """A mask with which attention runs text by text wherever that is cheaper."""

    sizes: Sequence[int] = ()  # of the prefix and then of each text, unless there is a window
    _bias: Tensor | None = None

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        mask = kwargs.get("attn_mask")
        with as_plain_tensors():
            if func is not functional.scaled_dot_product_attention or not isinstance(mask, cls):
                return func(*args, **kwargs)
            if mask.sizes and _goes_by_text(args, mask.sizes):
                return _by_text(args, mask.sizes, kwargs)
            return func(*args, **kwargs | {"attn_mask": mask.bias(dtype_of(args[0]))})

    def bias(self, dtype: torch.dtype) -> Tensor:
        """Return the additive mask. Every layer would otherwise make and keep one of its own."""
        if self._bias is None or self._bias.dtype != dtype:
            size = self.shape[-1]
            # CUDA's kernel copies a mask whose rows are not aligned.
            rows = torch.zeros(1, 1, size, size + -size % 16, dtype=dtype, device=self.device)
            self._bias = rows[..., :size].masked_fill_(~self, -torch.inf)
        return self._bias


def _goes_by_text(tensors: Sequence[Tensor], sizes: Sequence[int]) -> bool:
    """A CPU saves the masked pairs. A GPU saves launches, unless a mask costs its fused kernel."""
    query, key, value = tensors
    if query.is_cpu:
        return (len(sizes) - 1) * sizes[0] <= _MOST_COPIES * sum(sizes)
    masked = kernel_for(query, key, value, is_masked=True)
    plain = kernel_for(query, key, value, is_masked=False)
    return masked is not None and plain is not None and masked.name == MATH != plain.name


def _by_text(tensors: Sequence[Tensor], sizes: Sequence[int], options: dict[str, Any]) -> Tensor:
    """Attend with queries, keys and values of the shape [1, heads, positions, features]."""

    def attend(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None = None) -> Tensor:
        masking: dict[str, Any] = {"attn_mask": mask, "is_causal": mask is None}
        output = functional.scaled_dot_product_attention(query, key, value, **options | masking)
        return output.transpose(1, 2)  # The model wants this layout, and gets it without a copy.

    prefix, *texts = zip(*(x.split([*sizes], dim=2) for x in tensors), strict=True)
    outputs = [attend(*prefix)]
    for query, key, value in texts:
        keys = torch.cat([prefix[1], key], dim=2)
        values = torch.cat([prefix[2], value], dim=2)
        if query.is_cpu:
            visible = torch.ones(query.shape[2], keys.shape[2], dtype=torch.bool).tril(sizes[0])
            outputs.append(attend(query, keys, values, visible))
        else:  # Without a mask, there must be a query for each key.
            queries = torch.cat([prefix[0], query], dim=2)
            outputs.append(attend(queries, keys, values)[:, sizes[0] :])
    return torch.cat(outputs, dim=1).transpose(1, 2)
