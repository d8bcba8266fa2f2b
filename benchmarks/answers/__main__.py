"""Fine-tunes with each plan on a task with checkable answers, and scores the generated answers.

    python -m benchmarks.answers             runs what is missing, about 7 minutes of a core each
    python -m benchmarks.answers --report    only prints the table

All stages of a run are in one process, and exchange real messages. Each model is evaluated with
the codec off on 200 held-out prompts, by ``thinwire eval --generate``.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.answers import bookings
from thinwire.app.planning.resolve import budgets
from thinwire.app.tools.study.paired import Difference, paired

RESULTS = Path(__file__).parents[1] / "results" / "answers.jsonl"
SMOL, GPT2 = "HuggingFaceTB/SmolLM2-135M-Instruct", "openai-community/gpt2"
_NAMES = {SMOL: "SmolLM2", GPT2: "GPT-2"}
STEPS, BATCH, PROMPTS = 150, 4, 200
_TRAINING = (
    "--data.validation 0 --data.loss completion --data.pack false --lora.rank 8 "
    "--lora.targets all-linear --pipeline.microbatches 1 --link.transport memory --link.rate none"
)
_UNTRAINED = ("--steps", 1, "--train.lr", 1e-30)


class Case(NamedTuple):
    """A row of the table. With no epochs, it is the model before training.

    The hard task has twice the learning rate, and ends while the model is still learning the hours.
    """

    forward: str = "raw"
    backward: str = "raw"
    stages: int = 2
    epochs: int = 1
    model: str = SMOL
    is_hard: bool = False

    @property
    def baseline(self) -> Case:
        """The uncompressed run, which has the same bits in any number of stages."""
        return Case(epochs=self.epochs, model=self.model, is_hard=self.is_hard)


def _pair(forward: float, backward: float, stages: int = 2, model: str = SMOL) -> Case:
    return Case(f"predicted(entropy:{forward},by=mean)", f"tokenwise:{backward}", stages, 1, model)


def default_plan(epochs: int) -> tuple[str, str]:
    """Return the forward and backward schemes that a LoRA run in two stages takes by default."""
    return budgets.default_schemes(links=1, caches=epochs > 1, trains_all=False)


#: The number of seeds of each case.
CASES = {
    Case(epochs=0): 1,
    Case(): 3,
    Case(*default_plan(1)): 1,
    _pair(4, 1.9): 3,
    _pair(3, 1.4): 3,
    _pair(1.5, 1): 1,
    Case("tile", "int8"): 1,
    Case("tile", "randk:0.1/bf16,unbiased"): 1,
    _pair(4, 1.9, stages=4): 3,
    _pair(2, 1, stages=4): 1,
    Case("tile", "int8", stages=4): 1,
    Case(epochs=3): 1,
    Case(*default_plan(3), epochs=3): 1,
    Case("delta(entropy:2,first=entropy:4,by=mean)", "tokenwise:1.9", epochs=3): 1,
    Case("delta(int4)", "int8", epochs=3): 1,
    Case("delta(int4)", "int8", stages=4, epochs=3): 1,
    Case(model=GPT2): 1,
    Case(*default_plan(1), model=GPT2): 1,
    _pair(4, 1.9, model=GPT2): 1,
    Case(epochs=3, model=GPT2): 1,
    Case(*default_plan(3), epochs=3, model=GPT2): 1,
    Case(is_hard=True): 3,
    _pair(2.5, 1.5)._replace(is_hard=True): 3,
}


def thinwire(*words: object) -> Any:
    command = [sys.executable, "-m", "thinwire", *map(str, words), "--threads", "1", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(done.stderr)
    return json.loads(done.stdout)


def measure(case: Case, seed: int) -> dict[str, Any]:
    """Train and evaluate one model. More epochs go over fewer samples, in as many steps."""
    with tempfile.TemporaryDirectory() as scratch:
        data, run = Path(scratch) / "data", Path(scratch) / "run"
        data.mkdir()
        bookings.write(data, STEPS * BATCH // max(case.epochs, 1), PROMPTS, case.is_hard)
        rate = 1e-3 if case.is_hard else 5e-4
        summary = thinwire(
            *("train", *_TRAINING.split(), "--out", run, "--data.path", data / "train.jsonl"),
            *("--model.path", case.model, "--pipeline.stages", case.stages),
            *("--forward", case.forward, "--backward", case.backward),
            *("--train.batch", BATCH, "--train.seed", seed),
            *(("--steps", STEPS, "--train.lr", rate) if case.epochs else _UNTRAINED),
        )
        scored = thinwire("eval", run, "--data.path", data, "--codec", "off", "--generate")
    return {
        **case._asdict(),
        "seed": seed,
        "bits": summary["bits_per_value"],
        "loss": scored["scores"][0]["loss"],
        "prompts": scored["generated"]["prompts"],
        "matches": scored["generated"]["matches"],
    }


def stored() -> dict[Case, dict[int, dict[str, Any]]]:
    """Return the results so far, by case and seed."""
    found: dict[Case, dict[int, dict[str, Any]]] = {}
    for row in map(json.loads, RESULTS.read_text().splitlines() if RESULTS.exists() else ()):
        found.setdefault(Case(*(row[name] for name in Case._fields)), {})[row["seed"]] = row
    return found


def table() -> str:
    """Return the results in Markdown. Errors of losses are standard errors over seeds, and those of
    exact matches are binomial, for one model on all prompts."""
    names = [
        "Model",
        "Epochs",
        "Stages",
        "Forward",
        "Backward",
        "Bits",
        "Seeds",
        "Loss",
        "Above `raw`",
        "Exact in %",
    ]
    lines = ["| " + " | ".join(names) + " |", "|---" * len(names) + "|"]
    found = stored()
    for case in filter(found.__contains__, CASES):
        rows = found[case].values()
        losses, baseline = (
            {seed: row["loss"] for seed, row in found.get(one, {}).items()}
            for one in (case, case.baseline)
        )
        bits = [
            statistics.fmean(row["bits"][way] for row in rows) for way in ("forward", "backward")
        ]
        share = statistics.fmean(row["matches"] / row["prompts"] for row in rows)
        is_default = (case.forward, case.backward) == default_plan(case.epochs)
        cells = (
            *(
                _NAMES[case.model] + ", hard task" * case.is_hard,
                case.epochs,
                case.stages,
            ),
            "**the default**" if is_default else f"`{case.forward}`",
            *(f"`{case.backward}`", f"{bits[0]:.2f} + {bits[1]:.2f}"),
            *(len(rows), Difference(tuple(losses.values())).text(signed=False)),
            "" if case == case.baseline else paired(losses, baseline) or "",
            f"{100 * share:.1f} ± {100 * math.sqrt(share * (1 - share) / PROMPTS):.1f}",
        )
        lines.append("| " + " | ".join(map(str, cells)) + " |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--report", action="store_true", help="only print the table")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time (default 2)")
    options = parser.parse_args()
    found = stored()
    missing = [
        (c, s) for c, seeds in CASES.items() for s in range(seeds) if s not in found.get(c, ())
    ]

    def run(case_and_seed: tuple[Case, int]) -> None:
        line = json.dumps(measure(*case_and_seed))
        with RESULTS.open("a") as file:
            print(line, file=file)
        print(line, file=sys.stderr, flush=True)

    with ThreadPoolExecutor(options.jobs) as pool:
        list(pool.map(run, () if options.report else missing))
    print(table())


if __name__ == "__main__":
    main()
