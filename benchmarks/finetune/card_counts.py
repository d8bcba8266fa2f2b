"""Counts the bytes, products, launches and waits of a training step and of a generated token.

The models have their published widths, on torch's CUDA build with a card that computes nothing.
One period of their layers and two are counted, and the difference is scaled to the whole model. A
step has two texts of 1,000 tokens, with activation checkpointing and adapters of rank 16. A
token follows 512 others. Each way to widen the weights is forced in turn, and TRL's QLoRA with
bitsandbytes runs beside them, without the hub's kernels. Seconds are estimates from the peak rates
of a data sheet, which no card reaches.

It needs ``make plain`` and a C++ compiler, but neither a GPU nor a download.

python -m benchmarks.finetune.card_counts --json benchmarks/results/card_counts.json   # 7 minutes
python -m benchmarks.finetune.card_counts --only qwen3 --dtypes nf4 --paths triton --largest 5
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import importlib.util
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from tests.null_cuda.build import Card, with_card
from tests.plain_install import PLAIN

ROOT = Path(__file__).parents[2]
DTYPES = ("bfloat16", "int8", "int6", "int5", "nf4", "mxfp4")
PATHS = ("torch", "bitsandbytes", "triton", "trl")
KEYS = ("model", "card", "dtype", "path")  # of a row
LAUNCH_S = 8e-6  # An assumption: the host needs at least so long for a launch.


class Model(NamedTuple):
    """A model's name, its card in the manual, and after how many layers their pattern repeats."""

    name: str
    card: str
    period: int
    dtypes: tuple[str, ...] = DTYPES[:-1]
    has_experts: bool = False


MODELS = {
    "qwen3": Model("Qwen3-8B", "RTX 3060", 1),
    "qwen3.5": Model("Qwen3.5-27B", "RTX 4060 Ti", 4),
    "gemma4": Model("Gemma 4 31B", "RTX 3090", 6),
    "gpt-oss": Model("gpt-oss-20b", "RTX 3060", 2, ("nf4", "mxfp4"), has_experts=True),
}


def list_paths(model: Model, dtype: str) -> list[str]:
    """Return the paths that a format has. bitsandbytes leaves experts in 16 bits under TRL."""
    if dtype == "nf4":
        return [path for path in PATHS if not (path == "trl" and model.has_experts)]
    return ["torch"] if dtype == "bfloat16" else ["torch", "triton"]


def count_rows(
    family: str, dtype: str, paths: list[str], card_name: str
) -> Iterator[dict[str, Any]]:
    """Yield the counts of the whole model for each path."""
    from tests.models import todays
    from tests.null_cuda import counted_runs, runs
    from thinwire.planning.arrange.cards import parse_cards

    model = MODELS[family]
    (card,) = parse_cards(card_name)
    counters = collections.defaultdict(list)
    for periods in (1, 2):
        with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
            folder = Path(scratch)
            layers = periods * model.period
            runs.save_sparse_model(family, folder / "model", num_hidden_layers=layers)
            counted_runs.write_texts(folder)
            if own := [path for path in paths if path != "trl"]:
                for path, *pair in counted_runs.count_thinwire(folder, dtype, own, card):
                    counters[path].append(pair)
            if "trl" in paths:
                counters["trl"].append(counted_runs.count_trl(folder, card))
    periods = todays.published_config(family).get_text_config().num_hidden_layers // model.period

    def scale(one: dict[str, float], two: dict[str, float]) -> dict[str, float]:
        return {key: one[key] + (periods - 1) * (two[key] - one[key]) for key in one | two}

    for path, depths in counters.items():
        row: dict[str, Any] = {"model": model.name, "card": card.name, "dtype": dtype, "path": path}
        for work, one, two in zip(("step", "token"), *depths, strict=True):
            counts = scale(one.counts, two.counts)
            seconds = max(counts.pop("device_s"), LAUNCH_S * counts["launches"])
            row[work] = {key: round(x) for key, x in counts.items()}
            row[work]["estimated_seconds"] = round(seconds, 4)
            row[work]["by_name"] = scale(one.bytes_by_name, two.bytes_by_name)
        step = row["step"]
        row["token_ratio"] = round(row["token"]["bytes"] / row["token"]["weights"], 3)
        if "widened" in step:
            row["widening_ratio"] = round(step["widening"] / step["widened"], 3)
        yield row


def format_cells(row: dict[str, Any]) -> list[str]:
    """Return the cells of a row of the table."""
    cells = [row[key] for key in KEYS]
    for work, ratio, unit in (("step", "widening_ratio", 1e12), ("token", "token_ratio", 1e9)):
        counts = row[work]
        cells += [f"{counts['bytes'] / 1e9:,.1f}", f"{row[ratio]:.2f}" if ratio in row else "–"]
        cells += [f"{counts['flops'] / unit:,.0f}", f"{counts['launches']:,}"]
        cells += [str(counts.get("waits", "–")), f"{counts['estimated_seconds']:.3g}"]
    return cells


def print_table(options: argparse.Namespace) -> None:
    """Count the rows that are asked for; those that the file of ``--json`` has are replaced."""
    from benchmarks.memory.models_on_two_cards import print_header, print_row

    rest = "Launches", "Waits", "Seconds (estimate)"
    step = "Step: GB", "Widening / codes and values", "TFLOP", *rest
    print_header(
        "Model", "Card", "Weights", "Path", *step, "Token: GB", "/ weights", "GFLOP", *rest
    )
    stored = json.loads(options.json.read_text()) if options.json and options.json.exists() else []
    rows = {tuple(row[key] for key in KEYS): row for row in stored}
    for family in options.only:
        model = MODELS[family]
        for dtype in (dtype for dtype in model.dtypes if dtype in options.dtypes):
            paths = [path for path in list_paths(model, dtype) if path in options.paths]
            for row in (
                count_rows(family, dtype, paths, options.card or model.card) if paths else ()
            ):
                print_row(*format_cells(row))
                for work in ("step", "token"):
                    largest = collections.Counter(row[work].pop("by_name"))
                    for name, nbytes in largest.most_common(options.largest):
                        print(f"    {work}: {nbytes / 1e9:,.2f} GB in {name}", flush=True)
                rows[tuple(row[key] for key in KEYS)] = row
            if options.json:
                lines = ",\n".join(map(json.dumps, rows.values()))
                options.json.write_text(f"[\n{lines}\n]\n")


def run_on_null_card() -> int:
    """Run this command again in the plain install, with a card that has room for any model."""
    trl = importlib.util.find_spec("trl")
    has_compiler = shutil.which(os.environ.get("CXX", "c++"))
    if not (trl and trl.origin and has_compiler and (PLAIN / "bin/python").exists()):
        print("this needs Linux, a C++ compiler, TRL, and then: make plain", file=sys.stderr)
        return 2
    environment = os.environ | with_card(Card("RTX 3090", 80)) | {"HF_HUB_OFFLINE": "1"}
    with tempfile.TemporaryDirectory() as borrowed:
        # The plain install has all that TRL needs, but not TRL itself.
        packages = Path(trl.origin).parents[1]
        for folder in (packages / "trl", *packages.glob("trl-*.dist-info")):
            Path(borrowed, folder.name).symlink_to(folder)
        environment["PYTHONPATH"] += f":{ROOT}:{borrowed}"
        command = [PLAIN / "bin/python", "-m", "benchmarks.finetune.card_counts", *sys.argv[1:]]
        return subprocess.run(command, env=environment, check=False).returncode


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--dtypes", nargs="+", choices=DTYPES, default=DTYPES)
    parser.add_argument("--paths", nargs="+", choices=PATHS, default=PATHS)
    parser.add_argument("--card", help="take its figures and its fastest dtype, as those of a T4")
    parser.add_argument("--largest", type=int, default=0, help="list so many operators by bytes")
    parser.add_argument("--json", type=Path, help="result file, made or continued")
    options = parser.parse_args()
    if "NULL_CUDA_NAME" not in os.environ:
        sys.exit(run_on_null_card())
    print_table(options)


if __name__ == "__main__":
    main()
