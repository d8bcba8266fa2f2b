"""The speed of the codecs ``entropy`` and ``tokenwise`` at width 4,096, and the bias of the latter.

    python -m benchmarks.codecs.budget_speed [FOLDER]

Activations and gradients come from the middle of the causal language model in FOLDER, or of the
built-in GPT. For the speed, the channels of its 1,024 tokens are repeated. Each time is the
least of 100, on one thread, and the last column is the part of it that each kernel takes.
"""

from __future__ import annotations

import collections
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from safetensors.torch import load_file
from torch import Tensor

import thinwire as tw
from thinwire.app.tools.bench.pipeline import activations
from thinwire.native import library, token_kernels
from thinwire.utils import devices

FORWARD, BACKWARD = "entropy:4", "tokenwise:1.9"
WIDTH = 4096
CODINGS = 1000


def timed(name: str, x: Tensor, work: Callable[[], object]) -> None:
    """Print the speed of ``work`` on ``x``, with its profile in nanoseconds a value."""
    call, runs = token_kernels.call_kernel, []

    def counted(kernel: str, *arguments: Any) -> int:
        start = time.perf_counter()
        result = call(kernel, *arguments)
        runs[-1][kernel] += time.perf_counter() - start
        return result

    with mock.patch.object(token_kernels, "call_kernel", counted):
        for _ in range(100):
            runs.append(collections.defaultdict[str, float](float))
            start = time.perf_counter()
            work()
            runs[-1]["the rest"] = time.perf_counter() - start - sum(runs[-1].values())
    best = min(runs, key=lambda run: sum(run.values()))
    parts = ", ".join(f"{part} {1e9 * seconds / x.numel():.2f}" for part, seconds in best.items())
    print(f"{name:42} {x.numel() / sum(best.values()) / 1e6:5.0f} M/s  ns: {parts}")


def time_codec(spec: str, x: Tensor) -> None:
    """Time both directions of a codec, with buffers that exist already."""
    codec, y = tw.codec(spec), torch.zeros_like(x)
    out = torch.zeros(codec.max_nbytes(x.shape, x.dtype), dtype=torch.uint8)
    payload = codec.encode(x).clone()
    timed(f"{spec} encode", x, lambda: codec.encode(x, out=out))
    timed(f"{spec} decode", x, lambda: codec.decode(payload, x.shape, x.dtype, out=y))


def time_scheme(spec: str, x: Tensor) -> None:
    """Time both ends of a link at later visits, with all that they learn or store."""
    scheme, visit = tw.scheme(spec), tw.Visit((0,), (x.numel(),), torch.arange(1), False)
    sender, receiver, sent = scheme.sender(), scheme.receiver(), collections.deque[Any]()
    inputs = [x, 1.1 * x]

    def send() -> None:
        sender.begin_step([visit])
        sent.append(sender.encode(inputs[len(sent) % 2], 0, visit))
        sender.end_step()

    def receive() -> None:
        receiver.begin_step([visit])
        receiver.decode(sent.popleft(), 0, visit)
        receiver.end_step()

    for first in (send, receive):
        first()
    timed(f"{spec} sender", x, send)
    timed(f"{spec} receiver", x, receive)


def measure_bias(gradients: Tensor) -> None:
    """Print the relative error of the mean of many codings, and what noise alone would leave."""
    codec = tw.codec(BACKWARD)
    total, variance = torch.zeros_like(gradients, dtype=torch.float64), 0.0
    for seed in range(CODINGS):
        y = codec.decode(codec.encode(gradients, seed=seed), gradients.shape, gradients.dtype)
        total += y
        variance += float((y - gradients).square().sum()) / CODINGS
    energy, mean = float(gradients.square().sum()), total / CODINGS
    error, noise = float((mean - gradients).square().sum()) / energy, variance / energy / CODINGS
    print(
        f"{BACKWARD}: one coding is off by {(variance / energy) ** 0.5:.3f}, the mean of {CODINGS} "
        f"by {error**0.5:.5f}; noise alone would leave {noise**0.5:.5f}, so the bias is about "
        f"{max(error - noise, 0) ** 0.5:.4f}; slope {float((mean * gradients).sum()) / energy:.4f}"
    )


def main() -> None:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        activations.record(sys.argv[1] if sys.argv[1:] else None, file := Path(folder) / "recorded")
        recorded = {name: x.clone() for name, x in load_file(file).items()}
    print(f"{devices.product_name(devices.CPU)}, level {library.level()}")
    wide = {}
    for name, x in recorded.items():
        tokens = x.flatten(0, 1)
        wide[name] = tokens.repeat(1, -(-WIDTH // x.shape[2]))[None, :, :WIDTH].contiguous()
    time_codec(FORWARD, wide["activations"])
    time_codec(BACKWARD, wide["gradients"])
    time_scheme(f"predicted({FORWARD},by=mean)", wide["activations"])
    time_scheme(f"delta(entropy:2,first={FORWARD})", wide["activations"])
    measure_bias(recorded["gradients"][:1])


if __name__ == "__main__":
    main()
