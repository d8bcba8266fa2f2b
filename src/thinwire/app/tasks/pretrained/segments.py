"""Gives a model such as BERT the token types of pairs of texts, which follow from their tokens."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def find_separator(tokenizer: Any) -> int | None:
    """Return the token after which a pair has the second token type; None if it has no types."""
    pair, separator = tokenizer("a", "b", return_tensors="pt"), tokenizer.sep_token_id
    if separator is None or "token_type_ids" not in pair:
        return None
    is_usual = torch.equal(_token_type_ids(pair["input_ids"], separator), pair["token_type_ids"])
    return separator if is_usual else None


def _token_type_ids(ids: Tensor, separator: int) -> Tensor:
    ends = (ids == separator).long()
    return (ends.cumsum(1) - ends).clamp(max=1)


def add_token_type_hooks(model: Any, separator: int) -> None:
    """Add hooks that derive the token types from the input ids and pass them to the embedding."""
    types: list[Tensor] = []

    def record_types(layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        types[:] = [_token_type_ids(inputs[0], separator)]

    for name, layer in model.named_modules():
        if name.endswith("token_type_embeddings") and len(layer.weight) > 1:
            model.get_input_embeddings().register_forward_pre_hook(record_types)
            layer.register_forward_pre_hook(lambda layer, inputs: types[0])
