"""Gives torch's fused attention to models with attention sinks, such as gpt-oss.

A sink is a learned score of each head, which takes part in the softmax and has no value.
transformers computes it with eager attention, which keeps the scores of all pairs of positions.
Here the sink is one more key, whose value is zero and whose score comes from one more feature.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.models._transformers_internals import EAGER_ATTENTION
from thinwire.models.shells import make_shell
from thinwire.models.widening import autocast_input

_ADDED_FEATURES = 8  # One is needed, but CUDA's kernels take only multiples of 8.
_MASK_ALIGNMENT = 16  # CUDA's kernel copies a mask whose rows are not aligned.
_TRIED_SHAPE = 5, 8  # the positions and the features of a head in the trial
_Attention = Callable[..., tuple[Tensor, Tensor | None]]


def fuse_attention_with_sinks(model: nn.Module) -> None:
    """Let each layer with sinks use a fused kernel, if that gives its own results in a trial."""
    for layer in model.modules():
        source = sys.modules[type(layer).__module__]
        if isinstance(getattr(layer, "sinks", None), Tensor) and hasattr(source, EAGER_ATTENTION):
            vars(layer)["fuses_sinks"] = _agrees_with_eager(_replace_eager(source), layer)


@functools.cache
def _replace_eager(source: Any) -> _Attention:
    """Route the marked layers of a source file to ``attend_with_sinks``; return its own function.

    Models choose their masks by the name of their implementation, so that has to stay "eager".
    """
    eager: _Attention = getattr(source, EAGER_ATTENTION)

    def attend(layer: nn.Module, query: Tensor, *args: Any, **kwargs: Any) -> Any:
        # A single new token has few scores, and its cached keys are not worth a copy.
        is_fused = getattr(layer, "fuses_sinks", False) and query.shape[2] > 1
        return (attend_with_sinks if is_fused else eager)(layer, query, *args, **kwargs)

    setattr(source, EAGER_ATTENTION, attend)
    return eager


def _agrees_with_eager(eager: _Attention, layer: Any) -> bool:
    draw = functools.partial(torch.randn, generator=torch.Generator().manual_seed(0))
    heads = layer.sinks.numel()
    twin = make_shell(layer)
    twin.sinks = nn.Parameter(draw(layer.sinks.shape))
    query = draw(1, heads, *_TRIED_SHAPE)
    key, value = draw(2, 1, heads // getattr(layer, "num_key_value_groups", 1), *_TRIED_SHAPE)
    try:
        expected, _ = eager(twin, query, key, value, None, scaling=0.5)
        output, _ = attend_with_sinks(twin, query, key, value, None, scaling=0.5)
        return torch.allclose(output, expected, atol=1e-4)
    except Exception:  # noqa: BLE001  Another kind of sink fails in any way.
        return False


def attend_with_sinks(
    layer: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    scaling: float,
    dropout: float = 0.0,
    **_: Any,
) -> tuple[Tensor, None]:
    """Attend with tensors [rows, heads, positions, features] and an additive mask.

    Returns:
        The output [rows, positions, heads, features], and None in place of the weights.
    """
    query, key, value = map(autocast_input, (query, key, value))
    rows, heads, positions, features = query.shape
    sinks = (layer.sinks / scaling).to(query.dtype).view(heads, 1, 1)
    query = torch.cat([query, sinks.expand(rows, heads, positions, _ADDED_FEATURES)], dim=3)
    # The sink becomes the first key, and no other key has any of the new features.
    key = functional.pad(key, (0, _ADDED_FEATURES, 1, 0))
    key[:, :, 0, features].fill_(1)
    value = functional.pad(value, (0, _ADDED_FEATURES, 1, 0))
    if attention_mask is not None:
        keys = key.shape[2]
        padding = 1, -keys % _MASK_ALIGNMENT
        attention_mask = functional.pad(attention_mask.to(query.dtype), padding)[..., :keys]
    # Not every kernel that takes a mask takes grouped queries too.
    groups = heads // key.shape[1]
    output = functional.scaled_dot_product_attention(
        query,
        key.repeat_interleave(groups, dim=1),
        value.repeat_interleave(groups, dim=1),
        attn_mask=attention_mask,
        dropout_p=dropout,
        scale=scaling,
    )
    return output[..., :-_ADDED_FEATURES].transpose(1, 2).contiguous(), None
