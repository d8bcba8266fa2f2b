"""Trains the rows of a few tokens in an otherwise frozen embedding and head.

This is the arithmetic of PEFT's ``trainable_token_indices``. PEFT copies the whole matrix in every
call and computes a gradient of that size, which takes gigabytes with today's vocabularies. Here a
layer has a small float32 parameter with the changes of its rows, and a hook adds their effect.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.utils._torch_internals import get_view_base, own_parameters

CHANGES = "token_changes"  # the name of the parameter, of shape [tokens, width]


def add(model: Any, tokens: Sequence[int], with_embedding: bool = True) -> None:
    """Make the rows of ``tokens`` trainable in a language model that has no weights yet.

    Args:
        model: A model of the transformers library, with or without PEFT's layers in it.
        tokens: The ids of the tokens.
        with_embedding: Whether an embedding that is not tied to the head is trained too.

    Raises:
        ValueError: The model lacks a token, or its head is no plain linear layer.
    """
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if not isinstance(head, nn.Linear):
        raise ValueError("the model's head is trained or adapted already, or is no linear layer")
    if max(tokens) >= head.out_features:
        raise ValueError(f"the model has only {head.out_features:,} tokens")
    layers: list[nn.Module] = [head]
    is_tied = embedding.weight is head.weight
    if isinstance(embedding, nn.Embedding) and (is_tied or with_embedding):
        layers.append(embedding)
    changes: dict[Any, nn.Parameter] = {}  # by the matrix, so that tied layers share them
    for layer in layers:
        weight: Any = layer.weight
        own = nn.Parameter(torch.empty(len(tokens), weight.shape[1], device="meta"))
        layer.register_parameter(CHANGES, changes.setdefault(weight, own))
        layer.register_buffer("token_ids", torch.tensor(tokens), persistent=False)
        # It runs before the hooks that add noise or change the dtype.
        hook = _add_to_logits if layer is head else _add_to_embeddings
        layer.register_forward_hook(hook, prepend=True)


def iter_layers(model: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield the layers that have trainable rows with their names, the embedding first."""
    return (
        (name, layer) for name, layer in model.named_modules() if CHANGES in own_parameters(layer)
    )


def _add_to_logits(layer: Any, inputs: tuple[Tensor, ...], logits: Tensor) -> Tensor:
    hidden = inputs[0]
    more = functional.linear(hidden, layer.token_changes.to(hidden.dtype)).to(logits.dtype)
    # Autograd would copy the gradient of a view several times.
    if get_view_base(logits) is not None:
        return logits.index_add(-1, layer.token_ids, more)
    # A linear layer does not keep its result for the backward pass, so it can be overwritten.
    return logits.index_add_(-1, layer.token_ids, more)


def _add_to_embeddings(layer: Any, inputs: tuple[Tensor, ...], embedded: Tensor) -> Tensor:
    is_token = inputs[0][..., None] == layer.token_ids
    more: Tensor = is_token.to(layer.token_changes.dtype) @ layer.token_changes
    scale: Tensor | float = getattr(layer, "embed_scale", 1.0)  # Gemma scales inside the layer.
    return embedded + (more * scale).to(embedded.dtype)
