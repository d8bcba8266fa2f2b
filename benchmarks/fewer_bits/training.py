"""Paired training runs with the default plans and with ``raw``, on chats of natural text.

    python -m benchmarks.fewer_bits.training             runs what is missing, 4 to 10 minutes each
    python -m benchmarks.fewer_bits.training --report    only prints the table

Both stages are in one process, and exchange real messages. Models are scored with the codec off.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.answers.__main__ import SMOL, default_plan, thinwire
from benchmarks.fewer_bits import chats
from thinwire.tools.study.paired import paired

RESULTS = Path(__file__).parents[1] / "results" / "fewer_bits.jsonl"
MODELS = {"SmolLM2": SMOL, "DistilGPT2": "distilbert/distilgpt2"}
SEEDS = 3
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

    model: str
    epochs: int
    forward: str = "raw"
    backward: str = "raw"

    @property
    def baseline(self) -> Case:
        """The same run without compression."""
        return Case(self.model, self.epochs)


CASES = [Case(model, epochs, *default_plan(epochs)) for model in MODELS for epochs in (1, 3)]


def measure(case: Case, seed: int) -> dict[str, Any]:
    """Train and evaluate one model."""
    model = MODELS[case.model]
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch, "data")
        run = Path(scratch, "run")
        data.mkdir()
        chats.write(data, STEPS * BATCH // case.epochs, HELD_OUT, has_template=model == SMOL)
        summary = thinwire(
            *("train", *TRAINING.split(), "--out", run, "--data.path", data / "train.jsonl"),
            *("--model.path", model, "--pipeline.stages", 2),
            *("--forward", case.forward, "--backward", case.backward),
            *("--train.batch", BATCH, "--train.seed", seed, "--steps", STEPS),
        )
        scored = thinwire("eval", run, "--data.path", data, "--codec", "off")
    loss = scored["scores"][0]["loss"]
    return {**case._asdict(), "seed": seed, "bits": summary["bits_per_value"], "loss": loss}


def stored(case: Case) -> dict[int, dict[str, Any]]:
    """Return the results of a case so far, by seed."""
    rows = map(json.loads, RESULTS.read_text().splitlines() if RESULTS.exists() else ())
    return {row["seed"]: row for row in rows if case._asdict().items() <= row.items()}


def losses(case: Case) -> dict[int, float]:
    return {seed: row["loss"] for seed, row in stored(case).items()}


def line(case: Case) -> str:
    rows = stored(case).values()
    baseline = losses(case.baseline)
    bits = (statistics.fmean(row["bits"][way] for row in rows) for way in ("forward", "backward"))
    cells = (
        case.model,
        case.epochs,
        " + ".join(f"{number:.2f}" for number in bits),
        f"{statistics.fmean(baseline.values()):.4f}",
        paired(losses(case), baseline),
    )
    return f"| {' | '.join(map(str, cells))} |"


def run_missing(case: Case) -> None:
    for seed in sorted({*range(SEEDS)} - stored(case).keys()):
        result = json.dumps(measure(case, seed))
        with RESULTS.open("a") as file:
            print(result, file=file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--report", action="store_true", help="only print the table")
    if not parser.parse_args().report:
        for case in CASES:
            run_missing(case.baseline)
            run_missing(case)
    print("| Model | Epochs | Bits | Loss with `raw` | Above it |")
    print("|---" * 5 + "|")
    print(*map(line, filter(stored, CASES)), sep="\n")


if __name__ == "__main__":
    main()
