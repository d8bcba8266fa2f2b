"""HALP beside its special cases and its rivals.

python -m benchmarks.halp             # floors, divergence, saturation, the stall; 20 seconds
python -m benchmarks.halp replicas    # four ranks that exchange four bits; a minute
python -m benchmarks.halp speed       # linear models in integers; eight minutes, and 4 GB
python -m benchmarks.halp resnet      # beside LP-SGD on Fashion-MNIST; five minutes
python -m benchmarks.halp gpt         # the same on a small GPT; two minutes
"""

from __future__ import annotations

import argparse

import torch

from benchmarks.halp.floors import replicas, table
from benchmarks.halp.networks import gpt, resnet
from benchmarks.halp.speed import speed

if __name__ == "__main__":
    parts = {part.__name__: part for part in (table, replicas, speed, resnet, gpt)}
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("part", nargs="?", default="table", choices=list(parts))
    torch.set_num_threads(1)
    parts[parser.parse_args().part]()
