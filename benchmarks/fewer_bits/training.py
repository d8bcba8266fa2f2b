"""Paired training runs with the default plans and with ``raw``, on chats and on bookings.

    python -m benchmarks.fewer_bits.training             runs what is missing, 2 to 6 minutes each
    python -m benchmarks.fewer_bits.training --report    only prints the table

Both stages are in one process, and exchange real messages. Models are scored with the codec off.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.answers import __main__ as answers
from benchmarks.fewer_bits import chats

RESULTS = Path(__file__).parents[1] / "results" / "fewer_bits.jsonl"
MODELS = {"SmolLM2": answers.SMOL, "DistilGPT2": "distilbert/distilgpt2"}
STEPS = 48
BATCH = 8
HELD_OUT = 96
#: The adapters are those of ``finetune``. Its learning rate is raised, since the runs are short.
TRAINING = (
    "--data.validation 0 --data.loss completion --data.pack false --lora.rank 16 --lora.alpha 32 "
    "--lora.targets all-linear --train.lr 4e-4 --link.transport memory --link.rate none"
)


class Case(NamedTuple):
    """A row of the table. More epochs go over fewer samples, in as many steps."""

    task: str
    model: str
    epochs: int
    forward: str = "raw"
    backward: str = "raw"
    stages: int = 2


def measure(case: Case, seed: int) -> dict[str, Any]:
    """Train and evaluate one model."""
    model = MODELS[case.model]
    if case.task == "bookings":
        booking = answers.Case(case.forward, case.backward, case.stages, case.epochs, model)
        return answers.measure(booking, seed) | case._asdict()
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch, "data")
        run = Path(scratch, "run")
        data.mkdir()
        chats.write(data, STEPS * BATCH // case.epochs, HELD_OUT, model == answers.SMOL)
        summary = answers.thinwire(
            *("train", *TRAINING.split(), "--out", run, "--data.path", data / "train.jsonl"),
            *("--model.path", model, "--pipeline.stages", case.stages),
            *("--forward", case.forward, "--backward", case.backward),
            *("--train.batch", BATCH, "--train.seed", seed, "--steps", STEPS),
        )
        scored = answers.thinwire("eval", run, "--data.path", data, "--codec", "off")
    loss = scored["scores"][0]["loss"]
    return {**case._asdict(), "seed": seed, "bits": summary["bits_per_value"], "loss": loss}
