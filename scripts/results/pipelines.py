"""The tables on the speed of pipelines over slow links, and on the library's one line."""

from __future__ import annotations

import itertools
import math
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
    format_increase,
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


def tabulate_one_line_loss() -> Table:
    runs = sources.ONE_LINE_LOSS.read_rows()
    jobs = {"finetune": "DistilGPT2", "bytes": "GPT on bytes", "tokens": "GPT on tokens"}
    plans = {"default": "default", "bits=2.5": "`bits=2.5`", "tile": "`tile` and `int6`"}
    cases = [
        (job_label, plan_label, {"job": job, "plan": plan})
        for job, job_label in jobs.items()
        for plan, plan_label in plans.items()
    ]
    cases += [
        ("GPT on tokens, one cut", "default", {"job": "tokens", "cuts": 1}),
        ("GPT on bytes, four epochs", "default", {"job": "bytes", "epochs": 4}),
        ("The same with dropout", "default", {"job": "bytes", "epochs": 4, "dropout": 0.1}),
    ]
    rows = []
    for job_label, plan_label, fields in cases:
        case = {"text": "austen", "plan": "default", "cuts": 3, "epochs": 1, "dropout": 0} | fields
        compressed = select_rows(runs, **case)
        baselines = select_rows(runs, **case | {"plan": "uncompressed", "cuts": 0})
        bits = statistics.mean(run["bits"] for run in compressed)
        increase = format_increase(compressed, baselines, operator.itemgetter("loss"))
        rows.append([job_label, plan_label, f"{bits:.2f}", increase])
    header = ["Job", "Links", "Bits, both ways", "Loss above float32"]
    return Table(header, rows, [sources.ONE_LINE_LOSS])


def tabulate_one_line_steps() -> Table:
    runs = sources.ONE_LINE_STEPS.read_rows()

    def find_best(how: str, mbit: int, fills_cache: bool = False) -> float:
        found = select_rows(runs, how=how, mbit=mbit, fills_cache=fills_cache)
        return min(float(run["step_s"]) for run in found)

    mbits = sorted({run["mbit"] for run in runs})
    labels = {"tile": "`tile` and `int6`", "default": "default", "bits=3.5": "`bits=3.5`"}
    rows = [["torch in bf16", *(f"{find_best('bf16', mbit):.2f} s" for mbit in mbits), "", ""]]
    for how, label in labels.items():
        ratios = [find_best("bf16", mbit) / find_best(how, mbit) for mbit in mbits]
        row = [label, *(f"{ratio:.2f}" for ratio in ratios)]
        is_cached = how != "tile"
        row.append(f"{find_best('bf16', 1000) / find_best(how, 1000, is_cached):.2f}")
        rows.append([*row, _format_break_even(mbits, ratios)])
    header = ["Speed-up over bf16", *(f"{mbit:,} Mbit/s" for mbit in mbits)]
    header += ["First 8 steps at 1,000", "Stops paying at"]
    return Table(header, rows, [sources.ONE_LINE_STEPS])


def _format_break_even(mbits: list[int], ratios: list[float]) -> str:
    """Return the bandwidth at which the speed-up is 1, by interpolating between logarithms."""
    for (slow, above), (fast, below) in itertools.pairwise(zip(mbits, ratios, strict=True)):
        if above >= 1 > below:
            share = math.log(above) / math.log(above / below)
            return f"{slow * (fast / slow) ** share / 1000:.1f} Gbit/s"
    return f"over {mbits[-1] / 1000:g} Gbit/s"


def tabulate_one_line_coding() -> Table:
    steps = sources.ONE_LINE_STEPS.read_rows()
    rows = []
    for how, label in (("default", "default"), ("bits=3.5", "`bits=3.5`")):
        run = find_row(sources.ONE_LINE_CODING.read_rows(), how=how)
        ratios = [f"{run[key] / run['alone_s']:.2f}" for key in ("first_s", "later_s", "back_s")]
        share = max(one["thread_cpu_s"] / one["cpu_s"] for one in select_rows(steps, how=how))
        rows.append([label, f"{1000 * run['alone_s']:.0f} ms", *ratios, f"{share:.0%}"])
    header = ["Links", "`entropy` alone", "First visit", "Later visit", "Gradient"]
    return Table([*header, "Share in the training thread"], rows, [sources.ONE_LINE_CODING])
