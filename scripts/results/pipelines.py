"""The tables on the speed of pipelines over slow links, and on the library's one line."""

from __future__ import annotations

import operator
import statistics
from collections.abc import Mapping

from scripts.results import sources
from scripts.results.sources import Row
from scripts.results.tables import (
    WEIGHTED,
    Table,
    find_row,
    find_seconds,
    format_bits,
    format_mean,
    select_rows,
)

#: The stored results have this name for weighted AQ-SGD.
_DEFAULT = "thinwire's default"
_BF16 = "bf16, best schedule"
_FLOAT32 = "float32, GPipe order"
PAPER = "The paper's AQ-SGD, GPipe order"
#: A run has reached float32's loss when it is within so much of it.
_MARGIN = 0.01


def _read_clock_runs() -> dict[str, Row]:
    """Return the runs on the slow link by their labels, with the best rival first."""
    labels = {
        _BF16: _BF16,
        "float32, best schedule": "float32, best schedule",
        _FLOAT32: _FLOAT32,
        "the paper's method": PAPER,
        _DEFAULT: WEIGHTED,
    }
    runs = sources.CLOCK.read_rows()
    return {label: find_row(runs, name=name) for name, label in labels.items()}


def _find_times_to_loss(runs: Mapping[str, Row]) -> dict[str, float]:
    """Return the seconds in which each run comes near float32's last loss, as all of them do."""
    target = runs[_FLOAT32]["val_loss_codec"][-1] + _MARGIN
    times = {}
    for label, run in runs.items():
        seconds = find_seconds(run["seconds"], run["val_loss_codec"], target)
        assert seconds is not None, label
        times[label] = seconds
    return times


def tabulate_headline() -> Table:
    """Return the README's excerpt of the next table."""
    clock = tabulate_clock()
    header = ["", "Whole command", "Speed-up over bf16", "Last loss"]
    rows = [
        [label, *(clock.get_cell(label, column) for column in header[1:])]
        for label in (_BF16, _FLOAT32, PAPER, WEIGHTED)
    ]
    return Table(header, rows)


def tabulate_clock() -> Table:
    runs = _read_clock_runs()
    times = _find_times_to_loss(runs)
    rows = [
        [
            label,
            format_bits([run], "bits_per_value"),
            f"{run['command_s']:.0f} s",
            f"{runs[_BF16]['command_s'] / run['command_s']:.1f}",
            f"{runs[_FLOAT32]['command_s'] / run['command_s']:.1f}",
            f"{run['val_loss_codec'][-1]:.3f}",
            f"{times[label]:.0f} s",
        ]
        for label, run in runs.items()
    ]
    header = ["", "Bits", "Whole command", "Speed-up over bf16"]
    header += ["Speed-up over float32 in the GPipe order"]
    return Table([*header, "Last loss", "Time to float32's loss"], rows, [sources.CLOCK])


def tabulate_overhead() -> Table:
    runs = sources.CLOCK.read_rows()
    labels = {"float32": "float32", "the paper's method": "The paper's AQ-SGD", _DEFAULT: WEIGHTED}
    row = [
        f"{find_row(runs, name=f'{name}, unlimited link')['seconds'][-1]:.0f}" for name in labels
    ]
    return Table(["", *labels.values()], [["Seconds of all steps", *row]], [sources.CLOCK])


def tabulate_clock_with_replicas() -> Table:
    stored = sources.CLOCK_REPLICAS.read_rows()
    runs = {}
    for label, unlimited, timed in (
        (_BF16, "bf16, unlimited link", "trial of bf16, --pipeline.schedule Ahead1F1B"),
        (_FLOAT32, "float32, unlimited link", _FLOAT32),
    ):
        # A rival's losses do not depend on the bandwidth, so only a few of its steps were timed.
        run = find_row(stored, name=unlimited)
        step_s = find_row(stored, name=timed)["step_s"]
        runs[label] = run | {"step_s": step_s, "seconds": [step * step_s for step in run["steps"]]}
    runs[WEIGHTED] = find_row(stored, name=_DEFAULT)
    times = _find_times_to_loss(runs)
    rows = [
        [
            label,
            f"{run['step_s']:.1f}",
            f"{times[label]:,.0f} s",
            f"{times[_BF16] / times[label]:.1f}",
            f"{times[_FLOAT32] / times[label]:.1f}",
            f"{run['val_loss_codec'][-1]:.3f}",
        ]
        for label, run in runs.items()
    ]
    header = ["", "Seconds per step", "Time to float32's loss", "Speed-up", "Over float32"]
    return Table([*header, "Last loss"], rows, [sources.CLOCK_REPLICAS])


def tabulate_uplink() -> Table:
    runs = sources.UPLINK.read_rows()
    labels = {"unlimited": "float32, unlimited link", "bf16": "bf16", "default": WEIGHTED}
    rows = []
    for name, label in labels.items():
        run = find_row(runs, run=name)
        rows.append([label, format_bits([run]), f"{run['seconds']:.0f}"])
    return Table(["", "Bits", "Seconds of all steps"], rows, [sources.UPLINK])


def tabulate_paper_setting() -> Table:
    runs = sources.PAPER_SETTING.read_rows()
    rows = []
    for rate in sorted({run["rate_mbit"] for run in runs}):
        # Each plan has its sequences per second in three epochs and in ten, in its best schedule.
        speeds = {
            plan: max(
                [whole["sequences_per_s"] for whole in run["runs"]]
                for run in select_rows(runs, rate_mbit=rate, plan=plan)
            )
            for plan in ("fp32", "bf16", "paper", "default")
        }
        bf16 = speeds.pop("bf16")[0]
        float32 = speeds.pop("fp32")[0]
        ratios = [", ".join(f"{x / bf16:.2f}" for x in pair) for pair in speeds.values()]
        rows.append([f"{rate:,.0f}", f"{bf16:.2f}", f"{float32 / bf16:.2f}", *ratios])
    header = ["Mbit/s", "bf16's sequences per second", "Speed-up of float32"]
    header += ["Speed-up of the paper's AQ-SGD", "Speed-up of weighted AQ-SGD"]
    return Table(header, rows, [sources.PAPER_SETTING])


def tabulate_bandwidths() -> Table:
    remarks = {
        sources.PIPELINE: "",
        sources.PIPELINE_LATENCY: ", with a latency of 30 ms",
        sources.PIPELINE_BUSY: ", with both cores busy",
    }
    rows = []
    for source, remark in remarks.items():
        runs = source.read_rows()
        for rate in sorted({run["rate_mbit"] for run in runs}):
            on_link = select_rows(runs, rate_mbit=rate)
            torch_ms = min(run["step_ms"] for run in select_rows(on_link, plan="stock bf16"))
            ours_ms = find_row(on_link, plan="int4 / int4", schedule="Ahead1F1B")["step_ms"]
            times = [f"{torch_ms:,.0f}", f"{ours_ms:.0f}", f"{torch_ms / ours_ms:.2f}"]
            rows.append([f"{rate:,.0f}{remark}", *times])
    header = ["Mbit/s", "ms per step with torch in bf16", "With `int4`", "Speed-up"]
    return Table(header, rows, [*remarks])


def tabulate_coding() -> Table:
    runs = sources.CODING.read_rows()
    header = [
        f"Epoch {run['epoch']}" if run["forward"].startswith("delta") else "Without a cache"
        for run in runs
    ]
    row = [f"{run['added_percent']:.1f} %" for run in runs]
    return Table(["", *header], [["Time added to a step", *row]], [sources.CODING])


def tabulate_codecs() -> Table:
    runs = select_rows(sources.CODECS.read_rows(), dtype="fp32", numel=4 * 2**20)
    cases = (
        ("Encode `int4`", "encode", "int4", "fbgemm"),
        ("Decode `int4`", "decode", "int4", "fbgemm"),
        ("Encode a change in `int4`", "delta_encode", "int4", "fbgemm"),
        ("Encode `topk:0.01`", "encode", "topk:0.01", "torch.topk"),
        ("Encode `sidco:0.01`", "encode", "sidco:0.01", "torch.topk"),
    )
    rows = []
    for label, operation, codec, peer in cases:
        run = find_row(runs, op=operation, codec=codec, peer=peer)
        rows.append([label, f"{run['ms']:.1f}", f"`{peer}`", f"{run['x_peer']:.1f}"])
    return Table(["", "ms", "Rival", "Speed-up"], rows, [sources.CODECS])


def tabulate_own_pipeline_loss() -> Table:
    runs = sources.OWN_LOSS.read_rows()
    rows = []
    for epochs in (1, 4):
        of_length = select_rows(runs, epochs=epochs)
        by_epoch = zip(*map(operator.itemgetter("share_of_bytes"), of_length), strict=True)
        row = [str(epochs), ", ".join(f"{statistics.mean(shares):.3f}" for shares in by_epoch)]
        for stages in (2, 4):
            seeds = select_rows(of_length, stages=stages)
            row.append(format_mean([x["loss"] - x["uncompressed_loss"] for x in seeds], "+.4f"))
        rows.append(row)
    header = ["Epochs", "Share of float32's bytes, by epoch", "Loss above float32, 2 stages"]
    return Table([*header, "4 stages"], rows, [sources.OWN_LOSS])


def tabulate_own_pipeline_speed() -> Table:
    runs = sources.OWN_SPEED.read_rows()
    best_s = min(run["step_s"] for run in select_rows(runs, how="torch in bf16"))
    rows = []
    for schedule in ("GPipe", "1F1B", "Ahead1F1B"):
        scheduled = select_rows(runs, schedule=schedule)
        torch_s = find_row(scheduled, how="torch in bf16")["step_s"]
        ours_s = find_row(scheduled, how="compress_pipeline", codecs="default")["step_s"]
        rows.append([f"`{schedule}`", f"{torch_s:.2f}", f"{ours_s:.2f}", f"{best_s / ours_s:.1f}"])
    header = ["Schedule", "Seconds per step with torch in bf16", "With `compress_pipeline`"]
    return Table([*header, "Speed-up over bf16's best"], rows, [sources.OWN_SPEED])
