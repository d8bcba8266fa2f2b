"""The titles and columns of the pipeline benchmark's two tables: of steps, and of whole runs."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from thinwire.app.tools.bench.link_command import WIDTH, Columns, cell

if TYPE_CHECKING:
    from thinwire.app.tools.bench.pipeline.driver import PipelineBenchmark
    from thinwire.app.tools.bench.pipeline.workload import Workload

_NAMES: Columns = {
    "plan": cell("plan"),
    "schedule": lambda row: row["schedule"] + (f" ({row['ahead']})" if row["ahead"] else ""),
}
STEP_COLUMNS: Columns = {
    **_NAMES,
    "ms": cell("step_ms", ",.0f"),
    "est.": cell("predicted_ms", ",.0f"),
    "x\nstock": cell("x_stock", ".2f"),
    "x\npipe": cell("x_pipelining", ".1f"),
    "x\ncodec": cell("x_compression", ".1f"),
    "MB\nout": cell("bytes_forward", ".2f", 1e6),
    "back": cell("bytes_backward", ".2f", 1e6),
}


def build_run_columns(course: PipelineBenchmark) -> Columns:
    """Return the columns with the speed of each kind of epoch, and the ratios of whole runs."""
    work = course.workload
    sequences = work.replicas * work.microbatches * work.rows

    def format_prediction(row: dict[str, Any]) -> str:
        return f"{1e3 * sequences / row['predicted_ms']:.2f}" if row["predicted_ms"] else "–"

    columns = {
        **_NAMES,
        "epoch\n1": _part_cell("epochs", 0, "sequences_per_s", ".2f"),
        "2": _part_cell("epochs", 1, "sequences_per_s", ".2f"),
        "later": _part_cell("epochs", 2, "sequences_per_s", ".2f"),
        "est.": format_prediction,
        "bits\nout": _part_cell("epochs", 2, "bits_forward", ".1f"),
        "back": _part_cell("epochs", 2, "bits_backward", ".1f"),
    }
    for number, epochs in enumerate(course.epochs):
        columns[f"{epochs} ep.\nx GPipe"] = _part_cell("runs", number, "x_float32_gpipe", ".2f")
        columns[f"{epochs} ep.\nx best"] = _part_cell("runs", number, "x_float32_best", ".2f")
    return columns


def _part_cell(parts: str, number: int, name: str, form: str) -> Callable[[dict[str, Any]], str]:
    """Return a function that formats a field of one of a row's epochs or runs."""
    return lambda row: cell(name, form)(row[parts][number]) if row[parts] else "–"


def describe_workload(work: Workload) -> str:
    """Return sentences that say what is run, and what of it is assumed."""
    stages = f"{work.stages} stages"
    if work.replicas > 1:
        stages = f"{work.replicas} replicas of {stages}"
    if work.tied:
        stages += " with a tied embedding"
    return (
        f"{stages} send {work.microbatches} micro-batches of {list(work.shape)} a step. They sleep "
        f"instead of computing, for an assumed {1e3 * work.forward:g} ms forward and "
        f"{1e3 * work.backward:g} ms back."
    )


def describe_steps(work: Workload) -> str:
    """Return the title of the table of steps."""
    return (
        f"{_wrap(describe_workload(work), _name_activations(work))}\n"
        "ms: measured step; est.: predicted step; x stock: speed-up over torch's best pipeline\n"
        "x pipe: of the schedule in bf16 over FSDP2; x codec: of the plan over bf16"
    )


def describe_runs(work: Workload) -> str:
    """Return the title of the table of whole runs."""
    sentences = [describe_workload(work), _name_activations(work)]
    if work.scale > 1:
        sentences.append(
            f"Bytes and bandwidths are both {work.shrinkage:.4g} times smaller than shown, which "
            "also shrinks the time for coding."
        )
    if work.tied:
        sentences.append("Baselines leave the embedding untied, as the paper's code does.")
    return (
        f"{_wrap(*sentences)}\n"
        "epoch 1, 2, later: measured sequences a second; est.: predicted for later epochs\n"
        "bits: for each value in later epochs; paper: its first epoch is that of fp32\n"
        "x GPipe, x best: speed-up of a whole run over fp32 in the GPipe order, and in its best one"
    )


def _name_activations(work: Workload) -> str:
    return f"The activations come from {work.model or 'the built-in GPT'}."


def _wrap(*sentences: str) -> str:
    return textwrap.fill(" ".join(sentences), WIDTH)
