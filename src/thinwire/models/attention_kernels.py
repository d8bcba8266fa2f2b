"""Leads attention to the cheapest of torch's kernels.

Where no fused kernel takes its arguments, an accelerator falls back to the math kernel, which keeps
the scores of all pairs. Some fused kernels only lack grouped queries, and get repeated keys and
values. On a CPU, a batch that is generated skips most of its padding.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models._transformers_internals import get_sdpa, ungroup_heads
from thinwire.models.activation_checkpointing import hide_from_checkpointing
from thinwire.models.cpu_attention import route_to_cpu_kernel
from thinwire.models.kernel_trial import Draw, find_fault
from thinwire.utils import optional_kernels

_ROWS = 8  # of a padded batch, that attend in one call on a CPU
MATH = "math"
_KERNEL = "fused attention with repeated keys"
_TRIED_POSITIONS = 64  # Some fused kernels take no fewer.


class Heads(NamedTuple):
    """The numbers of query heads and of key-value heads, and the features of a key and a value."""

    queries: int
    keys: int
    key_size: int
    value_size: int


class Kernel(NamedTuple):
    """The name of an attention kernel, and whether keys and values are repeated to get it."""

    name: str
    repeats: bool = False


def get_heads(config: Any) -> Heads | None:
    """Return the heads in the configuration of a text model; None if it names none."""
    if getattr(config, "is_heterogeneous", False):  # It refuses to name what differs by layer.
        config = config.per_layer_config[0]
    queries = getattr(config, "num_attention_heads", None)
    width = getattr(config, "hidden_size", None)
    if not (isinstance(queries, int) and isinstance(width, int) and queries):
        return None
    keys = getattr(config, "num_key_value_heads", None) or queries
    size = getattr(config, "head_dim", None) or width // queries
    # DeepSeek's latent attention has keys and values of different sizes.
    key_size = getattr(config, "qk_head_dim", None) or size
    heads = Heads(queries, keys, key_size, getattr(config, "v_head_dim", None) or size)
    return heads if all(isinstance(number, int) for number in heads) else None


def find_kernel(
    device: torch.device, dtype: torch.dtype, heads: Heads, is_masked: bool
) -> Kernel | None:
    """Return the kernel with which ``device`` trains such attention; None if the trial fails.

    This computes on the device, so a process that must not hold a context there can't call it.
    """
    try:
        name = _try_kernel(device, dtype, heads, is_masked)
        if name != MATH or heads.keys == heads.queries or not optional_kernels.are_allowed():
            return Kernel(name)
        name = _try_kernel(device, dtype, heads._replace(keys=heads.queries), is_masked)
        if name == MATH or not _passes_with_repeats(device, dtype, heads, is_masked):
            return Kernel(MATH)
    except (RuntimeError, TypeError):  # The device lacks the dtype, or is full.
        return None
    return Kernel(name, repeats=True)


@functools.cache
def _passes_with_repeats(
    device: torch.device, dtype: torch.dtype, heads: Heads, is_masked: bool
) -> bool:
    """Return whether the fused kernel for repeated keys has the results of grouped queries."""

    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return _call_sdpa(query, key, value, is_masked)

    def attend_fused(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return attend(query, *_repeat_heads(query, key, value))

    draw_inputs = functools.partial(draw_attention, heads, dtype)
    optional_kernels.note_trial(_KERNEL, device)
    fault = find_fault(attend_fused, attend, draw_inputs, device, trains=True)
    if fault is not None:
        optional_kernels.note_fault(_KERNEL, device, fault)
    return fault is None


def draw_attention(heads: Heads, dtype: torch.dtype, draw: Draw) -> dict[str, Tensor]:
    """Return the queries, keys and values of a trial."""
    return {
        "query": draw(1, heads.queries, _TRIED_POSITIONS, heads.key_size).to(dtype),
        "key": draw(1, heads.keys, _TRIED_POSITIONS, heads.key_size).to(dtype),
        "value": draw(1, heads.keys, _TRIED_POSITIONS, heads.value_size).to(dtype),
    }


def _call_sdpa(query: Tensor, key: Tensor, value: Tensor, is_masked: bool) -> Tensor:
    """Attend to earlier positions, which a mask or a flag selects."""
    mask = None
    if is_masked:
        mask = query.new_ones(1, 1, query.shape[2], key.shape[2], dtype=torch.bool).tril()
    is_grouped = key.shape[1] != query.shape[1]
    return functional.scaled_dot_product_attention(
        query, key, value, attn_mask=mask, is_causal=not is_masked, enable_gqa=is_grouped
    )


def _repeat_heads(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
    groups = query.shape[1] // key.shape[1]
    return key.repeat_interleave(groups, dim=1), value.repeat_interleave(groups, dim=1)


@functools.cache
def _try_kernel(device: torch.device, dtype: torch.dtype, heads: Heads, is_masked: bool) -> str:
    """Run attention on a few positions, and read the name of its kernel from autograd's graph.

    torch's ``_fused_sdp_choice`` would be shorter, but not every backend has it.
    """

    zeros = functools.partial(torch.zeros, dtype=dtype, device=device, requires_grad=True)
    with torch.inference_mode(False), torch.enable_grad(), hide_from_checkpointing():
        output = _call_sdpa(**draw_attention(heads, dtype, zeros), is_masked=is_masked)
    operations = " ".join(_iter_operations(output.grad_fn))
    if "Softmax" in operations:
        return MATH
    known = re.search("Flash|Efficient|Cudnn", operations)
    return known[0].lower() if known else "fused"


def _iter_operations(node: Any) -> Iterator[str]:
    """Yield the names of a node of autograd's graph and of all nodes before it."""
    if node is not None:
        yield node.name()
        for earlier, _ in node.next_functions:
            yield from _iter_operations(earlier)


def prefer_fused_kernels() -> None:
    """Let all models of this process repeat keys and values where only that gets a fused kernel."""
    from transformers import AttentionInterface

    # Models compare the name of their implementation with "sdpa", so another name would not do.
    AttentionInterface.register("sdpa", functools.partial(_attend, get_sdpa()))


def _attend(
    sdpa: Callable[..., Any],
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Call transformers' ``sdpa`` on tensors of the shape [rows, heads, positions, features]."""
    if attention_mask is not None and _is_padded_step(query, key, attention_mask, kwargs):
        outputs = [
            sdpa(module, *tensors, *args, **kwargs)[0]
            for tensors in _cut_padding(query, key, value, attention_mask)
        ]
        return torch.cat(outputs), None
    if _needs_repeats(query, key, value, attention_mask is not None):
        key, value = _repeat_heads(query, key, value)
        module = ungroup_heads(module)
    with route_to_cpu_kernel(module, query):
        return sdpa(module, query, key, value, attention_mask, *args, **kwargs)


def _is_padded_step(query: Tensor, key: Tensor, mask: Tensor, options: Mapping[str, Any]) -> bool:
    """Return whether many texts get one token each on a CPU, which would read all their padding."""
    if not query.is_cpu or torch.compiler.is_compiling():
        return False
    is_plain = mask.dtype == torch.bool and options.get("position_bias") is None
    return is_plain and len(key) > _ROWS and mask.shape == (len(key), 1, 1, key.shape[2])


def _cut_padding(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor
) -> Iterator[tuple[Tensor, ...]]:
    """Yield the tensors of a few rows at a time, from the first position that one of them sees."""
    starts = mask.flatten(1).byte().argmax(1).tolist()
    for first in range(0, len(starts), _ROWS):
        rows = slice(first, first + _ROWS)
        seen = slice(min(starts[rows]), None)
        yield query[rows], key[rows, :, seen], value[rows, :, seen], mask[rows, :, :, seen]


def _needs_repeats(query: Tensor, key: Tensor, value: Tensor, is_masked: bool) -> bool:
    if query.is_cpu or query.is_meta or torch.compiler.is_compiling():
        return False
    # A single new token has few scores, and its cached keys are not worth a copy.
    if query.shape[1] == key.shape[1] or query.shape[2] == 1:
        return False
    kernel = match_kernel(query, key, value, is_masked)
    return kernel is not None and kernel.repeats


def match_kernel(query: Tensor, key: Tensor, value: Tensor, is_masked: bool) -> Kernel | None:
    """Return the same as ``find_kernel``, for tensors [rows, heads, positions, features]."""
    heads = Heads(query.shape[1], key.shape[1], key.shape[3], value.shape[3])
    return find_kernel(query.device, infer_dtype(query), heads, is_masked)


def infer_dtype(query: Tensor) -> torch.dtype:
    """Return the dtype in which attention computes with these queries."""
    kind = query.device.type
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else query.dtype
