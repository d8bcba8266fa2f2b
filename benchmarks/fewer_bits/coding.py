"""The CPU time of forward schemes at a width of 4,096, with all that their ends learn and store.

A step has four messages of random activations whose tokens follow Zipf's law. The schemes take
turns over three epochs.

python -m benchmarks.fewer_bits.coding
"""

from __future__ import annotations

import argparse
import statistics
import time

import torch
from torch import Tensor

import thinwire as tw
from benchmarks.fewer_bits.ranking import SCHEMES

WIDTH = 4096
MESSAGES = 4
STEPS = 8  # of an epoch


def step_seconds(ends: tuple[tw.Sender, tw.Receiver], x: Tensor, visits: list[tw.Visit]) -> float:
    sender, receiver = ends
    began = time.thread_time()
    sender.begin_step(visits)
    receiver.begin_step(visits)
    for number, visit in enumerate(visits):
        y = receiver.decode(sender.encode(x[number], number, visit), number, visit)
        sender.observe_gradient(number, y)  # Like a gradient, it has just been decoded.
    sender.end_step()
    receiver.end_step()
    return time.thread_time() - began


def visit_of(key: int, tokens: int) -> tw.Visit:
    ids = (150_000 ** torch.rand(1, tokens)).long()
    target = ids.masked_fill(torch.arange(tokens) < tokens // 2, -100)
    context = {"token": ids, "target": target}
    return tw.Visit((key,), (tokens * WIDTH,), torch.arange(1), False, context)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=512, help="of a message")
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    specs = [SCHEMES[0], *SCHEMES[-2:]]
    ends = {spec: (tw.scheme(spec).sender(), tw.scheme(spec).receiver()) for spec in specs}
    visits = [visit_of(key, options.tokens) for key in range(STEPS * MESSAGES)]
    values = torch.randn(MESSAGES, 1, options.tokens, WIDTH) + torch.randn(WIDTH)
    for epoch in range(1, 4):
        seconds: dict[str, list[float]] = {spec: [] for spec in specs}
        for first in range(0, len(visits), MESSAGES):
            x = (values + 0.2 * torch.randn_like(values)).to(getattr(torch, options.dtype))
            for spec in specs:
                seconds[spec].append(step_seconds(ends[spec], x, visits[first : first + MESSAGES]))
        medians = [1e9 * statistics.median(seconds[spec]) / values.numel() for spec in specs]
        for spec, median in zip(specs, medians, strict=True):
            print(
                f"epoch {epoch}: {median:.2f} ns a value, {median / medians[0]:.2f} times, {spec}"
            )


if __name__ == "__main__":
    main()
