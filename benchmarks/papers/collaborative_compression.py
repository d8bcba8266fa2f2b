"""Collaborative Compression of a pretrained ResNet-18 to half its FLOPs, beside its two halves.

    python -m benchmarks.papers.collaborative_compression 0 1 2    # the seeds; four minutes each

ImageNet's weights are fine-tuned on 4,096 images of Fashion-MNIST at 56 pixels. 256 of these score
the weights. The result is tested as it is, and after fine-tuning on 1,024 images.
"""

from __future__ import annotations

import argparse

import torch
from torch import nn

import thinwire as tw
from benchmarks.common.fashion_mnist import Batches, batches, scores
from tests.models.families import vision


def images(split: str, count: int, seed: int = 0) -> Batches:
    resized = nn.Upsample(scale_factor=2, mode="bilinear")
    return [(resized(x), y) for x, y in batches(split, count, 32, seed)]


def tuned(model: nn.Module, data: Batches, lr: float) -> nn.Module:
    optimizer = torch.optim.AdamW(model.train().parameters(), lr, fused=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(data))
    for x, y in data:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        schedule.step()
    return model.eval()


def pretrained(seed: int, data: Batches) -> nn.Module:
    torch.manual_seed(seed)
    model = vision("timm").create_model(
        "resnet18.a1_in1k", pretrained=True, in_chans=1, num_classes=10
    )
    return tuned(model, data, 1e-3)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("seeds", type=int, nargs="+")
    torch.set_num_threads(1)
    for seed in parser.parse_args().seeds:
        data, test = images("train", 4096, seed), images("t10k", 1000)
        model = pretrained(seed, data)
        print(f"seed {seed} whole     loss {{:.3f}}, {{:.1f}} %".format(*scores(model, test)))
        for method in ("prune", "decompose", "both"):
            shrunk = tw.collaborative_compress(model, 0.5, data[:8], method=method)
            before = scores(shrunk.model, test)
            after = scores(tuned(shrunk.model, data[8:40], 1e-4), test)
            figures = "loss {:.3f}, {:.1f} %; fine-tuned {:.3f}, {:.1f} %".format(*before, *after)
            print(f"seed {seed} {method:9} {figures} ({shrunk.method})", flush=True)


if __name__ == "__main__":
    main()
