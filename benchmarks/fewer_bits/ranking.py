"""Ranks forward schemes by the KL divergence and by the error of the LoRA gradient that they cause.

Three epochs on chats of natural text are recorded once, and then sent through both ends of each
scheme. The harm is measured in two steps of each epoch, with the adapters of those steps and an
exact backward message. The senders learn from gradients in ``tokenwise:1.9``.

python -m benchmarks.fewer_bits.ranking DistilGPT2 --epoch 64
python -m benchmarks.fewer_bits.ranking SmolLM2 --recording steps.pt --schemes int4 tile
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import thinwire as tw
from benchmarks.answers.__main__ import SMOL
from benchmarks.fewer_bits import chats
from benchmarks.fewer_bits.recording import EPOCHS, Message, Model, record
from thinwire import frame

MODELS = {"SmolLM2": SMOL, "DistilGPT2": "distilbert/distilgpt2"}
BATCH = 8
SCHEMES = (
    "predicted(entropy:4,by=mean)",
    "predicted(entropy:3.2,by=mean)",
    "delta(entropy:1.4,first=entropy:3.2,second=entropy:2,by=mean)",
    "predicted(entropy:3.2,by=token,weighted)",
    "delta(entropy:1.4,first=entropy:3.2,second=entropy:2,by=token,weighted)",
)


def visit_of(message: Message) -> tw.Visit:
    lengths = tuple(length * message["x"].shape[2] for length in message["lengths"])
    context = {name: message[name] for name in ("token", "target")}
    keys = message["keys"]
    return tw.Visit(tuple(keys), lengths, torch.tensor(keys), len(set(lengths)) > 1, context)


def replayed(spec: str, steps: list[dict[str, Any]]) -> Iterator[tuple[list[Tensor], float]]:
    """Yield the tensors that the receiver gets in each step, and the bits for each value."""
    sender = tw.scheme(spec).sender()
    receiver = tw.scheme(spec).receiver()
    backward = tw.scheme("tokenwise:1.9")
    for step in steps:
        visits = [visit_of(message) for message in step["messages"]]
        sender.begin_step(visits)
        receiver.begin_step(visits)
        received = []
        nbytes = 0
        for number, (message, visit) in enumerate(zip(step["messages"], visits, strict=True)):
            sections = sender.encode(message["x"], number, visit)
            nbytes += frame.nbytes(sections)
            received.append(receiver.decode(sections, number, visit))
            returned = backward.sender().encode(message["gradient"], number, visit)
            sender.observe_gradient(number, backward.receiver().decode(returned, number, visit))
        sender.end_step()
        receiver.end_step()
        yield received, 8 * nbytes / sum(visit.values for visit in visits)


def effects(model: Model, messages: list[Message], received: list[Tensor]) -> tuple[Tensor, Tensor]:
    """Return the log-probabilities of a step's answers, and the gradient of all adapters."""
    for adapter in model.adapters:
        adapter.grad = None
    outputs = []
    for message, y in zip(messages, received, strict=True):
        outputs.append(model.second_stage(message, y))
        model.sent.backward(model.received.grad)
    return torch.cat(outputs), torch.cat([adapter.grad.flatten() for adapter in model.adapters])


def harms(model: Model, steps: list[dict[str, Any]], specs: list[str]) -> Tensor:
    """Return the bits, the KL divergence and the gradient's error, by scheme and by epoch."""
    found = []
    for step, *by_scheme in zip(steps, *(replayed(spec, steps) for spec in specs), strict=True):
        if not step["adapters"]:
            continue
        for adapter, values in zip(model.adapters, step["adapters"], strict=True):
            adapter.data = values
        messages = step["messages"]
        exact, exact_gradient = effects(model, messages, [message["x"] for message in messages])
        for received, bits in by_scheme:
            output, gradient = effects(model, messages, received)
            divergence = (exact.exp() * (exact - output)).sum(1).mean()
            error = (gradient - exact_gradient).norm() / exact_gradient.norm()
            found.append([bits, divergence, error])
    return torch.tensor(found).view(EPOCHS, -1, len(specs), 3).mean(1).permute(1, 2, 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("--schemes", nargs="+", default=SCHEMES)
    parser.add_argument("--epoch", type=int, choices=(16, 32, 64), default=16, help="in steps")
    parser.add_argument("--recording", type=Path, help="a file that keeps the recorded steps")
    options = parser.parse_args()
    torch.set_num_threads(1)
    model = Model(MODELS[options.model])
    with tempfile.TemporaryDirectory() as scratch:
        file = options.recording or Path(scratch, "steps.pt")
        if not file.exists():
            count = options.epoch * BATCH
            chats.write(Path(scratch, "train.jsonl"), count)
            torch.save(record(model, Path(scratch, "train.jsonl"), BATCH), file)
        found = harms(model, torch.load(file, weights_only=True), options.schemes)
    print("| Scheme | Bits in each epoch | KL × 1,000 | Error of the gradient in % |")
    print("|---" * 4 + "|")
    for spec, (bits, divergences, errors) in zip(options.schemes, found, strict=True):
        columns = bits, 1000 * divergences, 100 * errors
        cells = (", ".join(f"{x:.1f}" for x in column) for column in columns)
        print(f"| `{spec}` | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
