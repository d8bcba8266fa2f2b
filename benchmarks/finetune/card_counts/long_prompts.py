"""Measures the memory, the traffic and the time of a long prompt, for a whole model on two cards.

The model has its published size, and the cut that ``plan`` chooses for such cards. Each
stage is loaded as by ``serve``, in a process whose card has its real memory. After a short prompt,
one long prompt is counted and another is timed. They fill the context that the stages have agreed
on, up to ``--tokens``. The host's time for a mixture of experts includes the simulation of values.
"""

from __future__ import annotations

import argparse
import functools
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.finetune.card_counts.models import MODELS, Model

KEYS = ("model", "dtype")
COLUMNS = (
    *("Model", "Two cards", "Weights", "Context", "Prompt", "Usable, GB", "Loaded, GB"),
    *("Peaks, GB", "Link, MB", "Link, s", "Hosts' CPU, s", "Cards, s"),
)
UPLOAD_MBIT = 20


def plan_cuts(model: Model, folder: Path) -> str:
    """Return the cut of ``folder/model`` for two of its cards."""
    from tests.models import todays

    # These have the lengths of the README's chats, of which all 3,000 would take minutes.
    chats = todays.write_chats(folder / "chats.jsonl", 200, shortest=200, longest=1000)
    card = f"{model.card.name} {model.card.gib:g}GB"
    dtype = "nf4" if model.dtype == "mxfp4" else model.dtype
    command = [sys.executable, "-m", "thinwire", "plan", folder / "model", chats, "--json"]
    command += [f"--cards={card}, {card}", f"--upload={UPLOAD_MBIT}mbit", f"--model.dtype={dtype}"]
    plan = json.loads(subprocess.check_output(command))
    fastest = next(way for way in plan["ways"] if way["kind"] == "pipeline")
    return fastest["settings"]["pipeline.cuts"]


def measure_rows(family: str, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield a model's row, with the figures of each stage."""
    from tests.null_cuda import runs, served_jobs, served_runs

    model = MODELS[family]
    job = functools.partial(
        served_jobs.measure_prompt, most=options.tokens, needs_values=model.has_experts
    )
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        runs.save_sparse_model(family, folder / "model")
        cuts = plan_cuts(model, folder)
        stages = served_runs.run_job(job, folder, model.dtype, [model.card] * 2, cuts)
    row = {"model": model.name, "card": model.card.name, "dtype": model.dtype, "cuts": cuts}
    row["is_answered"] = not any(stage["is_out_of_memory"] for stage in stages)
    yield row | {"stages": stages}


def format_cells(row: dict[str, Any]) -> list[str]:
    """Return the cells of a row of the table."""
    stages = row["stages"]
    first = stages[0]

    def format_stages(key: str, unit: float = 1) -> str:
        return ", ".join(f"{stage[key] / unit:.1f}" for stage in stages)

    cells = [row["model"], row["card"], row["dtype"]]
    cells += [f"{first['context']:,}" if first["context"] else "–", f"{first['tokens']:,}"]
    cells += [f"{first['usable_bytes'] / 1e9:.1f}", format_stages("loaded_bytes", 1e9)]
    if not row["is_answered"]:
        return [*cells, "out of memory", "–", "–", "–", "–"]
    megabytes = first["sent_bytes"] / 1e6
    cells += [format_stages("peak_bytes", 1e9), f"{megabytes:.0f}"]
    cells += [f"{8 * megabytes / UPLOAD_MBIT:.0f}"]
    return [*cells, format_stages("host_seconds"), format_stages("card_seconds")]
