"""Measures the host's CPU time for a generated token, beside that of transformers with PEFT.

A model has its published depth and narrow layers, which changes hardly a call. It is loaded as by
``serve``, in one stage, with all trials taken as passed. PEFT has bitsandbytes' NF4 where our
weights are quantized. No driver runs, so a real card costs the host more.

The card works while the host queues, so the estimate of a token is the longer of their two times.
That of the card is counted at the published widths.
"""

from __future__ import annotations

import argparse
import functools
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.finetune.card_counts import counts
from benchmarks.finetune.card_counts.models import MODELS

KEYS = ("model", "dtype")
COLUMNS = (
    *("Model", "Weights", "Launches", "PEFT's", "Host, ms", "PEFT's", "Ratio"),
    *("Card", "Card, ms", "Token, ms (estimate)"),
)


def measure_rows(family: str, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield a model's row. A mixture of experts has none, since routing needs simulated values."""
    import torch
    import transformers

    from tests.models import todays
    from tests.null_cuda import served_jobs, served_runs

    model = MODELS[family]
    if model.has_experts:
        return
    transformers.logging.disable_progress_bar()
    depth = todays.published_config(family).get_text_config().num_hidden_layers
    job = functools.partial(served_jobs.time_token, is_quantized=model.dtype != "bfloat16")
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        todays.save(family, folder / "model", num_hidden_layers=depth, dtype=torch.bfloat16)
        (figures,) = served_runs.run_job(job, folder, model.dtype, [model.card])
    assert not figures.pop("is_out_of_memory")
    fastest_path = counts.list_paths(model, model.dtype)[-1]
    (counted,) = counts.count_rows(family, model.dtype, [fastest_path], model.card.name)
    card_ms = round(1e3 * counted["token"]["card_seconds"], 1)
    row = {"model": model.name, "dtype": model.dtype, "card": model.card.name, **figures}
    yield row | {"card_ms": card_ms, "estimated_ms": max(card_ms, figures["thinwire_ms"])}


def format_cells(row: dict[str, Any]) -> list[str]:
    """Return the cells of a row of the table."""
    return [
        row["model"],
        row["dtype"],
        f"{row['thinwire_launches']:,}",
        f"{row['peft_launches']:,}",
        f"{row['thinwire_ms']:.0f}",
        f"{row['peft_ms']:.0f}",
        f"{row['ratio']:.2f}",
        row["card"],
        f"{row['card_ms']:.0f}",
        f"{row['estimated_ms']:.0f}",
    ]
