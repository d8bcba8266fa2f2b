"""Paired training runs of pretrained models in deep pipelines, and with larger batches.

    python -m benchmarks.fewer_bits.depth TEXTS            runs what is missing, for minutes each
    python -m benchmarks.fewer_bits.depth TEXTS --tasks encoder --backward tokenwise:4
    python -m benchmarks.fewer_bits.depth --report         only prints the table

TEXTS has a folder for each of ``passages.NOVELS``, which ``benchmarks.quality.texts --novel``
writes. Each run is one ``thinwire train`` of three epochs, whose stages exchange real
messages. The runs of a seed have the same samples in the same order, the same new weights, and no
dropout. Models are scored with the codec off.

In deep pipelines, MiniLM names the novel of 16 words, and is scored on 1,000 other passages. The
language models continue passages of 36 words, and are scored on 64 others.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import runs
from benchmarks.fewer_bits import passages
from thinwire.app.tools.study.paired import paired

RESULTS = Path(__file__).parents[1] / "results" / "fewer_bits_depth.jsonl"
MINILM = "--model.path sentence-transformers/all-MiniLM-L6-v2 --model.kind classifier"
SMOL = "--model.path HuggingFaceTB/SmolLM2-135M-Instruct --data.pack false --plan.max-kl none"
GPT2 = "--model.path distilbert/distilgpt2 --data.pack false --plan.max-kl none"
LORA = "--lora.rank 16 --lora.alpha 32 --lora.targets all-linear"
#: The only validation is that at the end.
COMMON = "--train.epochs 3 --train.eval-steps 100000 --link.rate none --threads 1"


class Task(NamedTuple):
    """A model and its data: so many passages of so many ``words``."""

    options: str
    words: int
    training: int
    held_out: int


TASKS = {
    "batch": Task(f"{MINILM} {LORA}", 8, 1280, 600),
    "encoder": Task(MINILM, 16, 448, 1000),
    "lora": Task(f"{SMOL} {LORA}", 36, 48, 64),
    "decoder": Task(GPT2, 36, 48, 64),
}


class Case(NamedTuple):
    """A row of a table."""

    task: str
    stages: int
    batch: int
    lr: float
    forward: str = "default"
    backward: str = "default"

    @property
    def baseline(self) -> Case:
        """The task's first case without compression, whose loss no number of stages changes."""
        first = next(case for case in CASES if case.task == self.task)
        return first._replace(forward="raw", backward="raw")


#: With a batch of 64, the task has the fewest steps at which ``finetune`` takes that batch. The
#: learning rates of the encoder and of LoRA are twice the defaults, since the runs are short.
CASES = [
    Case("batch", 1, 16, 2e-4, "raw", "raw"),
    *(
        Case("batch", 1, batch, round(2e-4 * factor, 6), "raw", "raw")
        for batch in (64, 32)
        for factor in (1, math.sqrt(batch / 16))
    ),
    Case("encoder", 6, 16, 1e-4),
    Case("lora", 4, 4, 4e-4),
    Case("lora", 8, 4, 4e-4),
    Case("decoder", 6, 4, 5e-5),
]
Results = dict[Case, dict[int, dict[str, Any]]]


def _place_stages(case: Case) -> str:
    """Return the options that keep all stages in one process, unless that would hide a loss."""
    if case.task != "decoder" or case.forward == "raw":
        return "--link.transport memory"
    # Only between processes does a tied embedding cross a link.
    return f"--nproc {case.stages} --pipeline.deadline 3600 --pipeline.first-deadline 3600"


def measure(case: Case, seed: int, texts: Path) -> dict[str, Any]:
    """Train and evaluate one model."""
    task = TASKS[case.task]
    count = task.training + task.held_out
    rows = passages.draw_rows(texts, task.words, count, MINILM in task.options, seed)
    with tempfile.TemporaryDirectory() as scratch:
        training = Path(scratch, "training.jsonl")
        held_out = Path(scratch, "held-out.jsonl")
        training.write_text("".join(rows[: task.training]))
        held_out.write_text("".join(rows[task.training :]))
        options = (
            f"{task.options} {COMMON} --pipeline.stages {case.stages} --train.batch {case.batch} "
            f"--train.lr {case.lr} --forward {case.forward} --backward {case.backward} "
            f"--train.seed {seed} --data.path {training} --data.validation {held_out}"
        )
        summary, steps = runs.train(f"{options} {_place_stages(case)}".split())
    plan = summary["config"]["plan"]
    return {
        **case._asdict(),
        "seed": seed,
        "schemes": [plan["forward"], plan["backward"]],
        "steps": steps[-1]["step"],
        "bits": summary["bits_per_value"],
        "first_loss": steps[0]["loss"],
        **{name: value for name, value in summary.items() if name.startswith("val_")},
    }


def load_results(file: Path) -> Results:
    """Return the finished runs by case and seed."""
    results: Results = {}
    for row in map(json.loads, file.read_text().splitlines() if file.exists() else ()):
        case = Case(*(row[name] for name in Case._fields))
        results.setdefault(case, {})[row["seed"]] = row
    return results


def run_missing(cases: Sequence[Case], seeds: int, texts: Path, file: Path) -> None:
    """Run the cases of one task seed by seed, so that an interrupted job leaves whole pairs."""
    for seed in range(seeds):
        for case in (cases[0].baseline, *cases):
            if seed not in load_results(file).get(case, {}):
                line = json.dumps(measure(case, seed, texts))
                with file.open("a") as out:
                    print(line, file=out)


def format_row(case: Case, results: Results) -> str:
    """Return a case's row, with the baseline's mean scores and the differences from them."""
    rows = results[case]
    row = next(iter(rows.values()))
    bits = "raw"
    if case.forward != "raw":
        ways = ("forward", "backward")
        means = (statistics.fmean(x["bits"][way] for x in rows.values()) for way in ways)
        bits = " + ".join(f"{mean:.2f}" for mean in means)
    cells = [case.task, case.stages, case.batch, f"{case.lr:g}", row["steps"], len(rows), bits]
    for name in ("val_loss", "val_accuracy"):
        if name not in row:
            cells += ["", ""]
            continue
        scores = {seed: x[name] for seed, x in rows.items()}
        exact = {seed: results[case.baseline][seed][name] for seed in rows}
        cells += [f"{statistics.fmean(exact.values()):.4f}", paired(scores, exact)]
    return f"| {' | '.join(map(str, cells))} |"


def print_table(results: Results) -> None:
    names = ["Task", "Stages", "Batch", "Rate", "Steps", "Seeds", "Bits"]
    names += ["Baseline's loss", "Above it", "Baseline's accuracy", "Above it"]
    print(f"| {' | '.join(names)} |")
    print("|---" * len(names) + "|")
    for case in sorted(results):
        if case != case.baseline:
            print(format_row(case, results))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("texts", type=Path, nargs="?", help="the folder with the novels")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seeds", type=int, default=3, help="the number of seeds")
    parser.add_argument("--forward", help="a scheme to try instead of the default")
    parser.add_argument("--backward", help="a codec to try instead of the default")
    parser.add_argument("--results", type=Path, default=RESULTS, help="the file of results")
    parser.add_argument("--report", action="store_true", help="only print the table")
    options = parser.parse_args()
    if not options.report and options.texts is None:
        parser.error("name the folder with the novels, or give --report")
    schemes = {way: vars(options)[way] for way in ("forward", "backward") if vars(options)[way]}
    for task in () if options.report else options.tasks:
        cases = [case._replace(**schemes) for case in CASES if case.task == task]
        run_missing(cases, options.seeds, options.texts, options.results)
    print_table(load_results(options.results))


if __name__ == "__main__":
    main()
