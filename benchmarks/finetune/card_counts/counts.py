"""Counts the bytes, products, launches and waits of a training step and of a generated token.

The models have their published widths. One period of their layers and two are counted, and the
difference is scaled to the whole model. A step has two texts of 1,000 tokens, with activation
checkpointing and the adapters of ``finetune``. A token follows 512 others. Each way to widen the
weights is forced in turn, and TRL's QLoRA with bitsandbytes runs beside them, without the hub's
kernels. A card's seconds come from the peak rates of its data sheet, which no card reaches.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.finetune.card_counts.models import MODELS, Model

PATHS = ("torch", "bitsandbytes", "triton", "trl")
KEYS = ("model", "card", "dtype", "path")
_OF_BOTH = ("Launches", "Waits", "Card's seconds")
COLUMNS = (
    *("Model", "Card", "Weights", "Path"),
    *("Step: GB", "Widening / codes and values", "TFLOP", *_OF_BOTH),
    *("Token: GB", "/ weights", "GFLOP", *_OF_BOTH),
)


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
    from thinwire.app.planning.arrange.cards import parse_cards

    model = MODELS[family]
    (card,) = parse_cards(card_name)
    counted = collections.defaultdict(list)
    for periods in (1, 2):
        with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
            folder = Path(scratch)
            layers = periods * model.period
            runs.save_sparse_model(family, folder / "model", num_hidden_layers=layers)
            counted_runs.write_texts(folder)
            if own := [path for path in paths if path != "trl"]:
                for path, run in counted_runs.count_thinwire(folder, dtype, own, card):
                    counted[path].append(run)
            if "trl" in paths:
                counted["trl"].append(counted_runs.count_trl(folder, card))
    first, *others = (deeper.adapted for _, deeper in counted.values())
    assert all(adapted == first for adapted in others), f"adapters differ: {first} and {others}"
    periods = todays.published_config(family).get_text_config().num_hidden_layers // model.period

    def scale(one: dict[str, float], two: dict[str, float]) -> dict[str, float]:
        return {key: one[key] + (periods - 1) * (two[key] - one[key]) for key in one | two}

    for path, (shallow, deeper) in counted.items():
        row: dict[str, Any] = {"model": model.name, "card": card.name, "dtype": dtype, "path": path}
        row["adapted_layers"] = periods * len(shallow.adapted)
        for work in ("step", "token"):
            one = getattr(shallow, work)
            two = getattr(deeper, work)
            counts = scale(one.counts, two.counts)
            seconds = counts.pop("device_s")
            row[work] = {key: round(x) for key, x in counts.items()}
            row[work]["card_seconds"] = round(seconds, 4)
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
        cells += [f"{counts['flops'] / unit:,.0f}"]
        cells += [f"{counts[key]:,}" if key in counts else "–" for key in ("launches", "waits")]
        cells += [f"{counts['card_seconds']:.3g}"]
    return cells


def measure_rows(family: str, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield a model's rows for the formats and paths that are asked for."""
    model = MODELS[family]
    for dtype in model.dtypes:
        paths = [path for path in list_paths(model, dtype) if path in options.paths]
        if dtype not in options.dtypes or not paths:
            continue
        for row in count_rows(family, dtype, paths, options.card or model.card.name):
            by_name = {work: row[work].pop("by_name") for work in ("step", "token")}
            yield row
            for work, sizes in by_name.items():
                for name, nbytes in collections.Counter(sizes).most_common(options.largest):
                    print(f"    {work}: {nbytes / 1e9:,.2f} GB in {name}", flush=True)
