"""``--compare``: the same steps compressed, uncompressed and in bf16, over the same link."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from thinwire.app.config.config import CheckpointConfig, Config, PlanConfig, ResolvedConfig
from thinwire.app.runs import run_folder
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.tasks.base import Data
from thinwire.app.train.checkpoint.stop import Stop
from thinwire.app.train.place import RankPlace
from thinwire.app.train.report.overview import write_report
from thinwire.app.train.report.traffic import EVALUATION
from thinwire.app.train.trainer import run_training
from thinwire.utils.console.bar import clock_text
from thinwire.utils.console.screen import say, small_table
from thinwire.utils.console.words import counted
from thinwire.utils.disk import write_json

BASELINES = {"fp32": PlanConfig("raw", "raw", "raw"), "bf16": PlanConfig("bf16", "bf16", "bf16")}
_LABELS = {"fp32": "uncompressed (fp32)"}
#: The entries of a summary that are compared, if it has them.
_METRICS = [
    f"{split}_{metric}{codec}"
    for split in ("val", "test")
    for metric in ("loss", "accuracy")
    for codec in ("", "_codec")
]


def run_comparison(
    config: ResolvedConfig,
    data: Data,
    place: RankPlace,
    stored: RunFolder,
    screen: Console,
    stop: Stop,
) -> dict[str, Any]:
    """Train as configured, then uncompressed and in bf16, each in its own folder."""
    runs: dict[str, dict[str, Any]] = {}
    shard_dir = config.checkpoint.dir
    for name, plan in {"compressed": config.plan, **BASELINES}.items():
        run_config = ResolvedConfig.freeze(
            config,
            plan=plan,
            traffic=Config.traffic if name in BASELINES else config.traffic,
            compare=False,
            checkpoint=CheckpointConfig(
                config.checkpoint.every,
                None if shard_dir is None else str(Path(shard_dir) / name),
                minutes=config.checkpoint.minutes,
            ),
        )
        folder = run_folder.create_subfolder(stored, name, run_config, place.rank)
        if runs:
            say(screen, f"\nThe same steps {_LABELS.get(name, f'in {name}')}:")
        runs[name] = run_training(
            run_config,
            data,
            place,
            folder,
            screen,
            stop,
            show_overview=not runs,
            show_results=False,
        )
    document = {"runs": runs, "comparison": compare_summaries(runs)}
    screen.print()
    say(screen, format_comparison(runs, separator=";\n"))
    screen.print(build_table(runs))
    say(screen, f"run folders: {stored.folder}")
    if place.rank == 0:
        write_json(stored.folder / "comparison.json", document["comparison"])
        write_report(stored.folder, screen)
    return document


def compare_summaries(runs: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    """Compare speed, traffic and loss of ``compressed`` with ``fp32`` and ``bf16``.

    Keys:
        against_fp32, against_bf16: The comparison with each of these runs. ``speedup_step`` is the
            ratio of the median step times, ``speedup_run`` that of the times of all steps, and
            ``traffic_ratio`` that of the training bytes. ``val_loss_difference`` and
            ``val_loss_codec_difference`` are the compressed run's loss minus the other's. Image
            classifiers also have such differences for accuracies and the test split.
    """
    ours = runs["compressed"]
    sent = count_training_bytes(ours)
    return {
        f"against_{name}": {
            "speedup_step": baseline["step_ms_median"] / ours["step_ms_median"],
            "speedup_run": baseline["train_s"] / ours["train_s"],
            "traffic_ratio": count_training_bytes(baseline) / sent if sent else None,
            **{f"{n}_difference": ours[n] - baseline[n] for n in _METRICS if n in ours},
        }
        for name, baseline in runs.items()
        if name != "compressed"
    }


def count_training_bytes(run: Mapping[str, Any]) -> int:
    """Return the bytes sent during training, without evaluation."""
    kinds = run["traffic"]["kinds"]
    return sum(sent["sent_bytes"] for sent in kinds if sent["kind"] != EVALUATION)


def format_comparison(runs: Mapping[str, dict[str, Any]], separator: str = "; ") -> str:
    """Summarize the comparison: training times, losses and accuracies."""
    ours = runs["compressed"]
    fp32 = runs["fp32"]
    bf16 = runs["bf16"]
    times = [_format_time(run, ours) for run in (ours, fp32, bf16)]
    text = (
        f"The same {counted(ours['steps'], 'step')}: {times[0]} instead of {times[1]} uncompressed "
        f"and {times[2]} in bf16{separator}validation loss {ours['val_loss']:.4f} instead of "
        f"{fp32['val_loss']:.4f}"
    )
    if "val_accuracy" in ours:
        accuracies = (f"{100 * run['val_accuracy']:.2f} %" for run in (ours, fp32))
        text += f", accuracy {' instead of '.join(accuracies)}"
    return f"{text}."


def _format_time(run: Mapping[str, Any], shortest: Mapping[str, Any]) -> str:
    """Format the time of a run, with a digit more if the shortest one took under 10 s."""
    seconds = run["train_s"]
    if min(seconds, shortest["train_s"]) < 10:
        return f"{seconds:.1f} s"
    return f"{seconds:.0f} s" if seconds < 600 else clock_text(seconds)


def build_table(runs: Mapping[str, dict[str, Any]]) -> Table:
    """Build a table with a row per run: time, speed-up over fp32, traffic, loss and accuracy."""
    steps = counted(runs["compressed"]["steps"], "step")
    accuracies = "val_accuracy" in runs["fp32"]
    headings = ["time", "a step", "speed", "sent", "loss"]
    if accuracies:
        headings.append("accuracy")
    comparison = small_table(f"The same {steps}", *headings)
    for name, run in runs.items():
        cells = [
            f"  {_LABELS.get(name, name)}",
            _format_time(run, run),
            f"{run['step_ms_median']:.0f} ms",
            f"{runs['fp32']['train_s'] / run['train_s']:.2f}x",
            f"{run['traffic']['sent_bytes'] / 1e6:,.1f} MB",
            f"{run['val_loss']:.4f}",
        ]
        if accuracies:
            cells.append(f"{100 * run['val_accuracy']:.2f} %")
        comparison.add_row(*cells)
    return comparison
