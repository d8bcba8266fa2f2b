"""Why PowerGossip ends below all-reduce in a short run: one change of the recipe at a time.

    python -m benchmarks.data_parallel.gossip_ablation [NAME ...]    # a minute for each recipe

Eight ResNet-8 on a ring train for 192 steps of 16 images each, as ``thinwire train`` would have
them. All are in this process, and gossip is written out here, so that it can take forms which the
product does not have. ``benchmarks.data_parallel.rare_exchanges gossip`` runs the product itself.
"""

from __future__ import annotations

import argparse
import copy
import math
from typing import NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.common.fashion_mnist import batches, scores
from thinwire.app.tasks.vision.resnet import ResNetStage

REPLICAS, STEPS = 8, 192


class Recipe(NamedTuple):
    rank: int | None = 1  # None: exact gossip; 0: the mean of all replicas
    gamma: float = 1.0
    iterations: int = 1
    lr: float = 0.1
    gossip_first: bool = False  # of the models at which the gradients are taken
    square: bool = False  # a convolution is [outputs × height, inputs × width]


RECIPES = {
    "all-reduce": Recipe(rank=0),
    "rank-1": Recipe(),
    "paper's-order": Recipe(gossip_first=True),
    "higher-lr": Recipe(lr=0.3),
    "square-layout": Recipe(square=True),
    "16-iterations": Recipe(iterations=16),
    "exact": Recipe(rank=None),
    "exact-but-slow": Recipe(rank=None, gamma=1 / 32),
}


@torch.no_grad()
def moves(x: Tensor, recipe: Recipe, step: int, factors: list[Tensor]) -> Tensor:
    """How one iteration moves a parameter of all replicas, ``x`` of ``[replicas, …]``."""
    if recipe.rank == 0:
        return x.mean(0) - x
    difference = x - x.roll(-1, 0)
    if recipe.rank and x.dim() > 2:
        is_square = recipe.square and x.dim() == 5
        laid = difference.transpose(2, 3) if is_square else difference
        matrix = laid.flatten(3).flatten(1, 2) if is_square else laid.flatten(2)
        matrix = matrix.mT if step % 2 else matrix
        known = factors.pop() if factors else torch.randn(*matrix.shape[:2], recipe.rank)
        basis = torch.linalg.qr(known)[0]
        factors.append(matrix.mT @ basis)
        near = basis @ factors[0].mT
        near = (near.mT if step % 2 else near).reshape(laid.shape)
        difference = near.transpose(2, 3) if is_square else near
    return recipe.gamma / 3 * (difference.roll(1, 0) - difference)


def trained(recipe: Recipe, seed: int) -> nn.Module:
    """The mean of the replicas after training."""
    torch.manual_seed(seed)
    mean = ResNetStage("resnet8", 0, 0, 3, 1, 10).to(memory_format=torch.channels_last)
    models = [copy.deepcopy(mean) for _ in range(REPLICAS)]
    alike = list(zip(*(model.parameters() for model in models), strict=True))
    optimizer = torch.optim.SGD(sum(alike, ()), recipe.lr, 0.9, weight_decay=5e-4, nesterov=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda t: min((t + 1) / 19, (1 + math.cos(math.pi * t / STEPS)) / 2)
    )
    data, factors = batches("train", 8192, 16) * 3, [[] for _ in alike]
    for step in range(STEPS):
        optimizer.zero_grad()
        for model, (x, y) in zip(models, data[REPLICAS * step :], strict=False):
            nn.functional.cross_entropy(model(x), y).backward()
        if not recipe.gossip_first:
            optimizer.step()
        for turn in range(step * recipe.iterations, (step + 1) * recipe.iterations):
            for tensors, own in zip(alike, factors, strict=True):
                for x, move in zip(
                    tensors, moves(torch.stack(tensors), recipe, turn, own), strict=True
                ):
                    x.data += move
        if recipe.gossip_first:
            optimizer.step()
        schedule.step()
    states = [model.state_dict() for model in models]
    mean.load_state_dict({name: sum(s[name] for s in states) / REPLICAS for name in states[0]})
    return mean


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("recipes", nargs="*", default=list(RECIPES), help=", ".join(RECIPES))
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name in options.recipes:
        loss, accuracy = scores(trained(RECIPES[name], options.seed), batches("t10k", 5000, 100))
        print(f"{name:15} loss {loss:.3f}, {accuracy:.1f} %", flush=True)
