"""Paired training runs with the default plans and with ``raw``, on chats and on bookings.

    python -m benchmarks.fewer_bits.training             runs what is missing, 2 to 6 minutes each
    python -m benchmarks.fewer_bits.training --report    only prints the table

Both stages are in one process, and exchange real messages. Models are scored with the codec off.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.answers import __main__ as answers
from benchmarks.fewer_bits import chats
from thinwire.planning.resolve import budgets
from thinwire.tools.study.paired import paired

RESULTS = Path(__file__).parents[1] / "results" / "fewer_bits.jsonl"
MODELS = {"SmolLM2": answers.SMOL, "DistilGPT2": "distilbert/distilgpt2"}
SEEDS = {"chats": 3, "bookings": 1}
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


def cases() -> list[Case]:
    """Return the runs with the default plan. Each is paired with one that is not compressed."""
    return [
        Case(task, model, epochs, *budgets.pairs_for(2, caches=epochs > 1)[-1])
        for task in SEEDS
        for model in MODELS
        for epochs in (1, 3)
    ]


def stored(case: Case) -> dict[int, dict[str, Any]]:
    """Return the results of a case so far, by seed."""
    rows = map(json.loads, RESULTS.read_text().splitlines() if RESULTS.exists() else ())
    return {row["seed"]: row for row in rows if case._asdict().items() <= row.items()}


def _exact(case: Case) -> str:
    """Return the share of exact answers, with the binomial error of one model."""
    if case.task != "bookings":
        return ""
    share = statistics.fmean(row["matches"] / row["prompts"] for row in stored(case).values())
    return f"{100 * share:.1f} ± {100 * math.sqrt(share * (1 - share) / answers.PROMPTS):.1f}"


def line(case: Case) -> str:
    raw = Case(*case[:3])
    rows = stored(case).values()
    losses, baseline = ({k: row["loss"] for k, row in stored(one).items()} for one in (case, raw))
    bits = (statistics.fmean(row["bits"][way] for row in rows) for way in ("forward", "backward"))
    cells = (
        *case[:3],
        " + ".join(f"{number:.2f}" for number in bits),
        len(rows),
        f"{statistics.fmean(baseline.values()):.4f}",
        paired(losses, baseline),
        _exact(case),
        _exact(raw),
    )
    return f"| {' | '.join(map(str, cells))} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--report", action="store_true", help="only print the table")
    for default in () if parser.parse_args().report else cases():
        for case in (default, Case(*default[:3])):
            for seed in sorted({*range(SEEDS[case.task])} - stored(case).keys()):
                result = json.dumps(measure(case, seed))
                with RESULTS.open("a") as file:
                    print(result, file=file)
    print(
        "| Task | Model | Epochs | Bits | Seeds | Loss of `raw` | Above it | Exact in % | `raw` |"
    )
    print("|---" * 9 + "|")
    print(*map(line, filter(stored, cases())), sep="\n")


if __name__ == "__main__":
    main()
