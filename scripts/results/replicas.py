"""The tables on data parallelism."""

from __future__ import annotations

import operator
import re
import statistics

from scripts.results import sources
from scripts.results.sources import Row, Source
from scripts.results.tables import (
    Table,
    find_row,
    find_seconds,
    format_increase,
    format_mean,
    get_study_loss,
    select_rows,
)


def read_runs_with_options(source: Source) -> list[Row]:
    """Return the runs of a file, with each option of their command line as a further field."""
    return [
        run | dict(re.findall(r"--[\w.]*?([\w-]+) (?!--)(\S+)", run["options"]))
        for run in source.read_rows()
    ]


def tabulate_exchange() -> Table:
    labels = {"stock fp32": "torch, float32", "stock fp16 hook": "torch's float16 hook"}
    runs = sources.EXCHANGE.read_rows()
    hook_ms = find_row(runs, plan="stock fp16 hook")["exchange_ms"]
    rows = [
        [
            labels.get(run["plan"], f"`{run['plan']}`"),
            f"{run['bytes_sent'] / 1e6:.2f}",
            f"{run['exchange_ms']:,.0f}",
            f"{hook_ms / run['exchange_ms']:.1f}",
        ]
        for run in runs
    ]
    return Table(["", "MB", "ms per exchange", "Speed-up"], rows, [sources.EXCHANGE])


def tabulate_replicated_pipeline() -> Table:
    labels = {"fp32": "float32", "bf16": "bf16", "int4 / int8 / int4": "Compressed"}
    files = [sources.REPLICAS, sources.REPLICAS_30]
    target = find_row(sources.REPLICAS_30.read_rows(), plan="int4 / int8 / int4")["val_loss"]
    rows = []
    for plan, label in labels.items():
        # The first turn is the faster one of each rival.
        runs = [find_row(source.read_rows(), plan=plan, turn=0) for source in files]
        # The losses of the epochs are stored with fewer digits than the last one.
        times = [find_seconds(run["epoch_s"], run["epoch_val_loss"], target + 1e-4) for run in runs]
        rows.append([label, f"{runs[0]['val_loss']:.4f}", *(f"{time:.0f}" for time in times)])
    header = ["", "Last loss", "Seconds to equal loss at 100 Mbit/s", "At 30 Mbit/s"]
    return Table(header, rows, files)


def tabulate_gradients() -> Table:
    runs = sources.REPLICAS_STUDY.read_rows()
    float32 = select_rows(runs, plan="fp32")
    cases = {
        "links alone": ("compressed", "raw"),
        "links, gradients rounded at random": ("compressed", "int4:symmetric,round=stochastic"),
        "links, gradients with error feedback": ("compressed", "ef(int4:symmetric)"),
    }
    for spec in ("powersgd:4", "ef(sign)", "ef(topk:0.01)"):
        cases[f"raw / raw / {spec}"] = ("float32", spec)
    rows = [
        [f"`{spec}`", links, format_increase(select_rows(runs, plan=plan), float32, get_study_loss)]
        for plan, (links, spec) in cases.items()
    ]
    header = ["Between replicas", "Between stages", "Loss above float32"]
    return Table(header, rows, [sources.REPLICAS_STUDY])


def tabulate_local_steps() -> Table:
    rows = []
    for run in select_rows(read_runs_with_options(sources.LOCAL_STEPS), rate_mbit=100):
        label = f"`{run['gradients']}`" if "gradients" in run else "Gradients in 4 bits"
        if "outer-lr" in run:
            label += f" with `--parallel.outer-lr {run['outer-lr']}`"
        rows.append([label, run["steps"], f"{run['val_loss']:.3f}", f"{run['train_s']:.0f}"])
    return Table(["", "Steps", "Loss", "Seconds"], rows, [sources.LOCAL_STEPS])


def tabulate_sharded_diloco() -> Table:
    runs = sources.SHARDED_DILOCO.read_rows()
    diloco = select_rows(runs, spec="ef(int4:symmetric)")
    sparse = select_rows(runs, spec="sparseloco")
    get_loss = operator.itemgetter("val_loss")
    sent = [statistics.mean(run["sent_bytes"] for run in group) for group in (diloco, sparse)]
    losses = [format_mean([*map(get_loss, group)], ".3f") for group in (diloco, sparse)]
    increase = format_increase(sparse, diloco, get_loss, 3)
    rows = [
        ["DiLoCo in 4 bits", f"{sent[0] / 1e3:,.0f}", "", losses[0], ""],
        ["`sparseloco`", f"{sent[1] / 1e3:,.0f}", f"{sent[0] / sent[1]:.1f}", losses[1], increase],
    ]
    header = ["", "kB sent by a replica", "Times fewer bytes", "Loss", "Loss above DiLoCo"]
    return Table(header, rows, [sources.SHARDED_DILOCO])


def tabulate_sparseloco() -> Table:
    runs = read_runs_with_options(sources.SPARSELOCO)
    rows = []
    for steps, replicas in (("960", "2"), ("960", "4"), ("960", "8"), ("200", "2")):
        alike = select_rows(runs, steps=steps, data=replicas)
        # The short runs differ in their texts, and the others in their seeds.
        alike = [run | {"seed": run.get("seed", run.get("path"))} for run in alike]
        diloco = select_rows(alike, gradients="ef(int4:symmetric)")
        sparse = select_rows(alike, gradients="sparseloco")
        sent = [statistics.mean(run["sent_bytes"] for run in group) for group in (diloco, sparse)]
        rounds = int(steps) // int(alike[0]["sync-every"])
        increase = format_increase(sparse, diloco, operator.itemgetter("val_loss"), 3)
        rows.append([replicas, str(rounds), f"{sent[0] / sent[1]:.1f}", increase])
    header = ["Replicas", "Rounds", "Times fewer bytes than DiLoCo in 4 bits", "Loss above it"]
    return Table(header, rows, [sources.SPARSELOCO])
