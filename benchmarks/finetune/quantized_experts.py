"""Quantized experts: the loss of a small trained mixture, and the memory and time of a real layer.

python -m benchmarks.finetune.quantized_experts     # two minutes
"""

from __future__ import annotations

import pydoc_data.topics
import tempfile
import time
from typing import Any

import torch
import transformers
from torch.nn import functional

import thinwire as tw

FORMS = ("float32", "int8", "int6", "int5", "nf4")


def mixture(layers: int, width: int, inner: int, experts: int, top_k: int) -> Any:
    config = transformers.Qwen3MoeConfig(
        vocab_size=256,
        num_hidden_layers=layers,
        hidden_size=width,
        moe_intermediate_size=inner,
        num_experts=experts,
        num_experts_per_tok=top_k,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=16,
        norm_topk_prob=True,
    )
    return transformers.Qwen3MoeForCausalLM(config)


def losses(folder: str, steps: int = 400) -> None:
    """Train on the bytes of Python's help texts, and evaluate on every tenth row of them."""
    text = torch.tensor([*"".join(pydoc_data.topics.topics.values()).encode()])
    rows = text.unfold(0, 64, 64)
    held, training = rows[::10], rows[torch.arange(len(rows)) % 10 > 0]
    model = mixture(layers=2, width=64, inner=64, experts=8, top_k=2)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    for _ in range(steps):
        batch = training[torch.randint(len(training), (16,))]
        model(batch, labels=batch, output_router_logits=True).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(folder)
    for form in FORMS:
        with torch.no_grad():
            logits = tw.load(folder, 0, 1, dtype=form)(held)
        print(f"{form}: loss {functional.cross_entropy(logits[:, :-1].mT, held[:, 1:]):.4f}")


def layer(folder: str) -> None:
    """Measure 8 experts of Qwen3-30B-A3B's size, at the 128 tokens each gets of 2048."""
    mixture(layers=1, width=2048, inner=768, experts=8, top_k=8).save_pretrained(folder)
    x = torch.randn(1, 128, 2048, requires_grad=True)
    for form in FORMS:
        block = tw.load(folder, 0, 1, dtype=form).model.layers[0].mlp.requires_grad_(False)
        times = []
        for _ in range(5):
            began = time.process_time()
            block(x).sum().backward()
            times.append(time.process_time() - began)
        size = sum(t.nbytes for t in (*block.experts.parameters(), *block.experts.buffers()))
        print(f"{form}: {size / (2 * 8 * 3 * 2048 * 768):.3f} of bf16, {min(times) * 1e3:.0f} ms")


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.manual_seed(0)
    for measure in (losses, layer):
        with tempfile.TemporaryDirectory() as scratch:
            measure(scratch)
