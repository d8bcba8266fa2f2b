"""Makes the positions and attention masks with which each text sees only its prefix and itself.

Attention with a mask computes all pairs of positions. In a small model that costs more than packing
saves, so a CPU runs text by text. An accelerator keeps the mask, since the launches for each text
would cost more there.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.models._transformers_internals import get_attention
from thinwire.models.attention_kernels import MATH, infer_dtype, match_kernel
from thinwire.models.flattening.texts import FlatTexts
from thinwire.utils import devices
from thinwire.utils._torch_internals import as_plain_tensors

#: Text by text, each has a copy of the prefix's keys. A CPU affords so many times the row for them.
_MOST_COPIES = 4
#: The setting that limits how far back a position sees, for each of transformers' layer types.
_WINDOWS = {"sliding_attention": "sliding_window", "chunked_attention": "attention_chunk_size"}


class MaskForm(enum.Enum):
    """The ``attention_mask`` that a model takes. It uses a given mask as it is."""

    BY_LAYER_TYPE = enum.auto()  # a dictionary with a mask for each type of layer
    SLIDING = enum.auto()  # one mask, with the sliding window that all layers have
    FULL = enum.auto()  # one mask, without a window


def list_mask_forms(config: Any) -> list[MaskForm]:
    """Return the forms that a model with this configuration may take, the likeliest first."""
    config = config.get_text_config()
    forms = []
    if getattr(config, "layer_types", None):
        forms.append(MaskForm.BY_LAYER_TYPE)
    if getattr(config, "sliding_window", None):
        forms.append(MaskForm.SLIDING)
    return [*forms, MaskForm.FULL]


def _find_windows(config: Any, texts: FlatTexts) -> dict[str, int]:
    """Return the windows that are shorter than the longest text, by the type of their layers."""
    config = config.get_text_config()
    windows = {kind: getattr(config, name, None) for kind, name in _WINDOWS.items()}
    return {kind: size for kind, size in windows.items() if size and size < texts.longest}


def make_arguments(
    config: Any,
    form: MaskForm,
    texts: FlatTexts,
    like: Tensor,
    may_split: bool = True,
) -> dict[str, Any]:
    """Return ``position_ids`` and ``attention_mask`` for a model's ``forward``.

    Args:
        config: The configuration of the whole model.
        form: The form of the mask.
        texts: The texts of the pass.
        like: A tensor with the device and the dtype of the hidden states.
        may_split: Whether attention may run text by text.
    """
    config = config.get_text_config()
    positions, last_seers = devices.upload(texts.label_tokens(), like.device)
    columns = torch.arange(texts.width, device=like.device)
    visible = (columns[:, None] <= last_seers[:, None, None, :]).tril()
    windows = _find_windows(config, texts)

    def finish(visible: Tensor, has_window: bool) -> Tensor:
        if get_attention(config) != "sdpa":  # Eager attention adds the mask to its scores.
            zeros = torch.zeros_like(visible, dtype=like.dtype)
            return zeros.masked_fill_(~visible, torch.finfo(like.dtype).min)
        if not may_split:
            return visible
        mask: Any = visible.as_subclass(_TextsMask)
        mask.has_window = has_window
        if texts.is_one_full_row:
            mask.segments = texts.split_into_segments()
        return mask  # type: ignore[no-any-return]

    def limit(kind: str) -> Tensor:
        size = windows[kind]
        seen = positions[:, None, None, :]
        seeing = positions[:, None, :, None]
        if kind == "chunked_attention":
            return finish(visible & (seen // size == seeing // size), has_window=True)
        return finish(visible & (seen > seeing - size), has_window=True)

    masks: Any
    if form is MaskForm.SLIDING and "sliding_attention" in windows:
        masks = limit("sliding_attention")
    elif form is MaskForm.BY_LAYER_TYPE:
        full = finish(visible, has_window=False)
        kinds = dict.fromkeys(config.layer_types)
        masks = {kind: limit(kind) if kind in windows else full for kind in kinds}
    else:
        masks = finish(visible, has_window=False)
    return {"position_ids": positions, "attention_mask": masks}


def open_mask(mask: Tensor, ahead: Tensor) -> Tensor:
    """Return a mask of ``make_arguments`` in which each token sees ``ahead`` [rows, width] more."""
    columns = torch.arange(ahead.shape[1], device=ahead.device)
    later = (columns <= (columns + ahead)[:, None, :, None]).triu()
    if mask.is_floating_point():
        return mask.masked_fill(later, 0)
    opened = (mask | later).as_subclass(_TextsMask)
    opened.segments = getattr(mask, "segments", {})
    opened.has_window = True  # As with a window, causal attention can't replace it.
    return opened


class _TextsMask(Tensor):
    """A mask with which torch's fused attention runs text by text wherever that is cheaper."""

    #: If attention may be split, the result of ``FlatTexts.split_into_segments``.
    segments: Mapping[range, Sequence[range]] = {}
    has_window = False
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
            if mask.segments and _attends_by_text(args, mask):
                return _attend_by_text(args, mask, kwargs)
            return func(*args, **kwargs | {"attn_mask": mask.bias(infer_dtype(args[0]))})

    def bias(self, dtype: torch.dtype) -> Tensor:
        """Return the additive mask. Every layer would otherwise make and keep one of its own."""
        if self._bias is None or self._bias.dtype != dtype:
            size = self.shape[-1]
            # CUDA's kernel copies a mask whose rows are not aligned.
            shape = len(self), 1, size, size + -size % 16
            rows = torch.zeros(shape, dtype=dtype, device=self.device)
            self._bias = rows[..., :size].masked_fill_(~self, -torch.inf)
        return self._bias


def _attends_by_text(tensors: Sequence[Tensor], mask: _TextsMask) -> bool:
    """A CPU saves the masked pairs. A GPU saves launches, unless a mask costs its fused kernel."""
    query, key, value = tensors
    if query.is_cpu:
        copied = sum(len(segment) for seen in mask.segments.values() for segment in seen)
        return copied <= _MOST_COPIES * query.shape[2]
    if mask.has_window:  # Each text would need a mask too.
        return False
    masked = match_kernel(query, key, value, is_masked=True)
    plain = match_kernel(query, key, value, is_masked=False)
    return masked is not None and plain is not None and masked.name == MATH != plain.name


def _attend_by_text(tensors: Sequence[Tensor], mask: _TextsMask, options: dict[str, Any]) -> Tensor:
    """Attend with queries, keys and values of the shape [1, heads, positions, features]."""
    sizes = [*map(len, mask.segments)]
    queries, keys, values = (
        dict(zip(mask.segments, x.split(sizes, dim=2), strict=True)) for x in tensors
    )

    def join(pieces: Mapping[range, Tensor], path: Sequence[range]) -> Tensor:
        return torch.cat([pieces[x] for x in path], dim=2) if path[1:] else pieces[path[0]]

    outputs = []
    for segment, seen in mask.segments.items():
        path = [*seen, segment]
        query = queries[segment]
        visible = None
        if query.is_cpu and (seen or mask.has_window):
            rows = mask[0, 0, segment.start : segment.stop]
            visible = torch.cat([rows[:, x.start : x.stop] for x in path], dim=1)
        else:  # Without a mask, there must be a query for each key.
            query = join(queries, path)
        masking: dict[str, Any] = {"attn_mask": visible, "is_causal": visible is None}
        output = functional.scaled_dot_product_attention(
            query, join(keys, path), join(values, path), **options | masking
        )
        # The model wants this layout, and gets it without a copy.
        outputs.append(output.transpose(1, 2)[:, -len(segment) :])
    return torch.cat(outputs, dim=1).transpose(1, 2)
