"""Token merging (Bolya et al. 2023, arXiv 2210.09461): similar tokens become their mean."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

#: How many tokens before the patches stand for the whole image, by transformers' ``model_type``.
#: In these models no block depends on where a token lies, or on how many there are.
_PREFIXES = {"vit": 1, "vit_msn": 1, "dinov2": 1, "dinov2_with_registers": 1, "deit": 2}
_PREFIXES |= {"clip": 1, "siglip": 0, "ijepa": 0}


def merge_tokens(x: Tensor, count: int, protected: int = 1) -> Tensor:
    """Shorten sequences by replacing similar tokens with their mean.

    Tokens are paired by bipartite matching on their cosine similarity, as in Token Merging (Bolya
    et al. 2023, arXiv 2210.09461). The remaining tokens keep their order.

    Args:
        x: The hidden states, of shape ``[rows, tokens, features]``.
        count: The number of tokens to remove from each row.
        protected: The number of leading tokens, such as a class token, that stay unchanged.

    Returns:
        A tensor of shape ``[rows, tokens - count, features]`` with the dtype of ``x``.

    Raises:
        ValueError: ``x`` is not three-dimensional, or ``count`` is not a non-negative integer that
            leaves at least one unprotected token.

    Example::

        merged = tw.merge_tokens(torch.randn(2, 197, 64), 128)
        assert merged.shape == (2, 69, 64)
    """
    if x.dim() != 3:
        raise ValueError(f"tokens are merged in [rows, tokens, features], not in {[*x.shape]}")
    patches = x[:, protected:]
    if not isinstance(count, int) or not 0 <= count < patches.shape[1]:
        raise ValueError(
            f"can't merge away {count!r} of the {patches.shape[1]} patches that are left"
        )
    sizes = torch.ones_like(patches[..., :1], dtype=torch.float32)
    while count:
        pairs = min(count, patches.shape[1] // 2)
        patches, sizes = _merge_pairs(patches, sizes, pairs)
        count -= pairs
    return torch.cat([x[:, :protected], patches.to(x.dtype)], dim=1)


def _merge_pairs(x: Tensor, sizes: Tensor, pairs: int) -> tuple[Tensor, Tensor]:
    """Bipartite matching: each odd token picks the most similar even one, and the best ``pairs``
    are joined. ``sizes``: how many patches each token is the mean of."""
    rows, tokens, _ = x.shape
    unit = functional.normalize(x.detach().float(), dim=-1)
    similarity, partner = (unit[:, 1::2] @ unit[:, ::2].mT).max(-1)
    best = similarity.argsort(descending=True, stable=True)[:, :pairs]
    leaving = 2 * best + 1
    place = best.new_ones(rows, tokens).scatter(1, leaving, 0).cumsum(1) - 1
    place = place.scatter(1, leaving, place.gather(1, 2 * partner.gather(1, best)))

    def sum_pairs(values: Tensor) -> Tensor:
        total = values.new_zeros(rows, tokens - pairs, values.shape[2])
        return total.scatter_add(1, place[..., None].expand_as(values), values)

    new_sizes = sum_pairs(sizes)
    return sum_pairs(x * sizes) / new_sizes, new_sizes


def count_prefix_tokens(model: nn.Module) -> int:
    """Return how many tokens of a vision transformer are no patches; raises ValueError for models
    that can't go on with fewer tokens."""
    config: Any = getattr(model, "config", None)
    if getattr(config, "model_type", None) in _PREFIXES:
        return _PREFIXES[config.model_type] + getattr(config, "num_register_tokens", 0)
    if any(kind.__name__ == "VisionTransformer" for kind in type(model).__mro__):
        return getattr(model, "num_prefix_tokens", 1)
    raise ValueError(
        "tokens are merged in plain vision transformers, such as ViT, DeiT and DINOv2, not in "
        + type(model).__name__.removesuffix("Stage")
    )
