"""Cuts a prompt into the pieces that pass the stages one after the other."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from thinwire.models.generate.texts import OPENING_TOKENS

#: The tokens in all rows of a pass. Each pass widens quantized weights, so fewer would cost time.
PIECE_TOKENS = 512


def list_stops(
    start: int, stop: int, rows: int, unbroken: int, marks: Collection[int] = ()
) -> list[int]:
    """Return where the passes from ``start`` to ``stop`` end, if none may before ``unbroken``."""
    step = max(1, PIECE_TOKENS // rows)
    stops = {*range(start, stop, step), *marks}
    return [*sorted(at for at in stops if start < at < stop and at >= unbroken), stop]


def find_message_end(prompt: Tensor, ends: Collection[int]) -> int:
    """Return a position near the end of a chat's last message, which the next turn still has.

    It is behind the token that ends the message, if that is one of ``ends``.
    """
    first = max(0, len(prompt) - OPENING_TOKENS)
    tail = enumerate(prompt[first:-1].tolist(), first + 1)
    guess = max(first, len(prompt) // 2)
    return max((behind for behind, token in tail if token in ends), default=guess)


def find_rope_switches(stage: Any) -> set[int]:
    """Return the lengths beyond which a model with long RoPE takes its long factors."""
    return {
        rope["original_max_position_embeddings"]
        for rope in _list_ropes(stage)
        if rope.get("rope_type") == "longrope"
    }


def count_unbroken(stage: Any, ids: Tensor) -> int:
    """Return how many positions of the prompts ``ids`` [rows, positions] need a single pass."""
    length = ids.shape[1]
    # Long and dynamic RoPE encode all positions of a pass by its last one.
    counts = [switch + 1 for switch in find_rope_switches(stage) if length > switch]
    is_dynamic = any(rope.get("rope_type") == "dynamic" for rope in _list_ropes(stage))
    if is_dynamic and length > _get_text_config(stage).max_position_embeddings:
        counts.append(length)
    images = getattr(stage, "images", None)
    if images is not None:
        # The mask for tokens that see later ones of their image is made only for a first pass.
        _, ahead = images.table.look_up(ids)
        counts += (torch.arange(length) + ahead + 1)[ahead > 0].tolist()
    return max(counts, default=0)


def _get_text_config(stage: Any) -> Any:
    config = getattr(stage, "config", None)
    return getattr(config, "text_config", config)


def _list_ropes(stage: Any) -> list[dict[str, Any]]:
    rope = getattr(_get_text_config(stage), "rope_parameters", None) or {}
    # Some models have parameters for each type of layer.
    return [found for found in (rope, *rope.values()) if isinstance(found, dict)]
