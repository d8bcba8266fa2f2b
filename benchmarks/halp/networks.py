"""HALP beside SGD in float32 and on a fixed grid of 8 bits (LP-SGD), on two networks.

LP-SGD has a grid for each tensor, which reaches some multiple of the tensor's largest initial
value, or of 1 for vectors. All take the same batches for the same epochs, without momentum.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

import thinwire as tw
from benchmarks.common.fashion_mnist import Batches, batches, scores
from thinwire.app.config.config import DataConfig, ModelConfig
from thinwire.app.tasks.gpt import text
from thinwire.app.tasks.gpt.model import build_stage
from thinwire.app.tasks.vision.resnet import ResNetStage

EPOCHS = 4


def optimizer_of(model: nn.Module, name: str, lr: float, knob: float, period: int) -> tw.optim.HALP:
    if name == "HALP":
        return tw.optim.HALP(model.parameters(), lr, period, mu=knob)
    if name == "SGD":
        return tw.optim.HALP(model.parameters(), lr, None, bits=None)
    largest = [(p, float(p.detach().abs().max()) if p.dim() > 1 else 1) for p in model.parameters()]
    return tw.optim.LPSGD([{"params": [p], "scale": knob * x / 127} for p, x in largest], lr, 1.0)


def compare(make: Callable[[], nn.Module], data: Batches, held_out: Batches, tried: list) -> None:
    def backward(model: nn.Module, some: Batches) -> None:
        for x, y in some:
            (nn.functional.cross_entropy(model(x), y) / len(some)).backward()

    for name, lr, knob in tried:
        torch.manual_seed(0)
        model, start = make(), time.process_time()
        optimizer = optimizer_of(model, name, lr, knob, len(data))
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(data))
        for batch in data * EPOCHS:
            optimizer.step(partial(backward, model, [batch]), partial(backward, model, data))
            schedule.step()
        seconds, (loss, accuracy) = time.process_time() - start, scores(model, held_out)
        setting = {"HALP": f"mu {knob}", "LP-SGD": f"reach {knob}", "SGD": ""}[name]
        figures = f"loss {loss:.3f}, {accuracy:.1f} %, {seconds:.0f} s of CPU"
        print(f"{name:7} lr {lr:<4} {setting:9} {figures}", flush=True)


def resnet() -> None:
    def make() -> nn.Module:
        return ResNetStage("resnet8", 0, 0, 3, 1, 10).to(memory_format=torch.channels_last)

    tried = [("SGD", 0.5, 0), ("LP-SGD", 0.5, 2), ("LP-SGD", 0.5, 4), ("LP-SGD", 0.5, 16)]
    tried += [("HALP", 0.5, 0.1), ("HALP", 0.2, 0.1)]
    compare(make, batches("train", 4096, 64), batches("t10k", 2000, 100), tried)


def gpt() -> None:
    class Flat(nn.Sequential):
        def forward(self, tokens: Tensor) -> Tensor:
            return super().forward(tokens).flatten(0, 1)

    def of(split: Tensor, count: int) -> Batches:
        samples = text.ChunkSamples(split, 64)
        parts = map(samples.get_batch, torch.arange(min(count, len(samples))).split(8))
        return [(part.inputs, part.target.flatten()) for part in parts]

    config, texts = ModelConfig(layers=2, dim=64, context=64), text.load_text(DataConfig(), 64)
    tried = [("SGD", 0.5, 0), ("LP-SGD", 0.5, 4), ("LP-SGD", 0.5, 16), ("LP-SGD", 0.5, 64)]
    tried += [("HALP", lr, mu) for lr in (0.2, 0.5) for mu in (0.1, 1)]
    data = of(texts.train, 1024), of(texts.validation, 256)
    compare(lambda: Flat(build_stage(config, 0, 1, seed=0)), *data, tried)
