"""Repeating keys and values for a fused kernel changes no result. No accelerator is needed."""

from types import SimpleNamespace

import torch
from torch.nn import functional

from thinwire.models import attention_kernels
from thinwire.models._transformers_internals import get_sdpa


def test_repeated_keys_and_values_give_the_grouped_attention_of_torch(monkeypatch):
    monkeypatch.setattr(attention_kernels, "_needs_repeats", lambda *_: True)
    generator = torch.Generator().manual_seed(0)
    query, key, value = (torch.randn(2, heads, 5, 8, generator=generator) for heads in (6, 2, 2))
    layer = SimpleNamespace(num_key_value_groups=3, is_causal=True)
    found, _ = attention_kernels._attend(get_sdpa(), layer, query, key, value, None)
    expected = functional.scaled_dot_product_attention(
        query, key, value, is_causal=True, enable_gqa=True
    )
    torch.testing.assert_close(found, expected.transpose(1, 2))
