"""The tables on the papers beside that of AQ-SGD."""

from __future__ import annotations

import operator
import statistics

from scripts.results import sources
from scripts.results.replicas import read_runs_with_options
from scripts.results.tables import (
    Table,
    find_row,
    find_seconds,
    format_increase,
    format_mean,
    format_study_bits,
    get_study_loss,
    select_rows,
)

#: The target of a group of runs is so much above the last loss of its first one.
_MARGIN = 0.05


def tabulate_topk_on_text() -> Table:
    runs = sources.RUDAKOV_STUDY.read_rows()
    float32 = get_study_loss(find_row(runs, plan="float32"))
    rows = []
    for method in ("TopK {}, own masks", "TopK {}, shared mask", "EF21 {}", "AQ-SGD {}"):
        shares = [find_row(runs, plan=method.format(share)) for share in ("30 %", "10 %")]
        losses = [get_study_loss(run, codec) for run in shares for codec in ("off", "as-trained")]
        rows.append([method.replace(" {}", ""), *(f"{loss - float32:+.2f}" for loss in losses)])
    header = ["Loss above float32"]
    for share in ("30 %", "10 %"):
        header += [f"Top {share}, validated without compression", f"Top {share}, over the links"]
    return Table(header, rows, [sources.RUDAKOV_STUDY])


def tabulate_topk_on_images() -> Table:
    runs = sources.IMAGES_STUDY.read_rows()
    top = "topk:0.1/bf16"
    labels = {
        "fp32": "float32",
        "rudakov-int2 / rudakov-int8": "2 bits forward, 8 backward",
        "rudakov-int8 / rudakov-int2": "8 bits forward, 2 backward",
        "topk:0.3/bf16 / topk:0.3/bf16": "Top 30 %",
        f"{top} / {top}": "Top 10 %",
        "topk:0.05/bf16 / topk:0.05/bf16": "Top 5 %",
        f"ef({top},key=slot) / ef({top},key=slot)": "Top 10 % with EF",
        f"ef21({top},key=slot) / ef21({top},key=slot)": "Top 10 % with EF21",
        f"delta({top}) / {top}": "Top 10 % with AQ-SGD",
    }
    rows = []
    for plan, label in labels.items():
        scores = [score for run in select_rows(runs, plan=plan) for score in run["scores"]]
        cells = [
            format_mean([100 * x["accuracy"] for x in select_rows(scores, codec=codec)], ".1f")
            for codec in ("as-trained", "off", "off, recalibrated")
        ]
        rows.append([label, *cells])
    header = ["Accuracy in %", "Over the links", "Without compression", "After `recalibrate`"]
    return Table(header, rows, [sources.IMAGES_STUDY])


def tabulate_one_epoch() -> Table:
    runs = [run | run["settings"] for run in sources.ONE_EPOCH_STUDY.read_rows()]
    runs = select_rows(runs, **{"train.epochs": 1})
    float32 = select_rows(runs, plan="fp32", stages=2)
    labels = {
        "direct 4/8": "`int4`, `int8`",
        "tile/6": "`tile`, `int6`",
        "predicted tile/6": "The same with prediction",
    }
    rows = []
    for plan, label in labels.items():
        planned = select_rows(runs, plan=plan)
        increases = [
            format_increase(select_rows(planned, stages=stages), float32, get_study_loss)
            for stages in (2, 4)
        ]
        rows.append([label, format_study_bits(planned), *increases])
    header = ["Activations, gradients", "Bits", "Loss above float32, 2 stages", "4 stages"]
    return Table(header, rows, [sources.ONE_EPOCH_STUDY])


def tabulate_time_to_loss() -> Table:
    runs = read_runs_with_options(sources.TIME_TO_LOSS)
    groups = (
        (
            "ef(topk:0.1)",
            "gravac(ef(topk:0.1))",
            "accordion(ef(topk:0.1),every=20)",
            "ef(topk:0.001)",
        ),
        ("ef(topk:0.01)", "sidco:0.01", "dgc:0.01,warmup=0"),
    )
    rows = []
    for specs in groups:
        target = find_row(runs, gradients=specs[0])["epoch_val_loss"][-1] + _MARGIN
        for spec in specs:
            run = find_row(runs, gradients=spec)
            seconds = find_seconds(run["epoch_s"], run["epoch_val_loss"], target)
            rows.append(
                [
                    f"`{spec}`",
                    f"{target:.3f}",
                    "never" if seconds is None else f"{seconds:.1f}",
                    f"{run['epoch_val_loss'][-1]:.3f}",
                    f"{run['sent_bytes'] / 1e6:.1f}",
                ]
            )
    header = ["", "Target loss", "Seconds to it", "Last loss", "MB per replica"]
    return Table(header, rows, [sources.TIME_TO_LOSS])


def tabulate_layerwise() -> Table:
    runs = sources.LAYERWISE.read_rows()
    rows = []
    for spec in ("lgreco(ef(topk:0.01))", "lgreco(int4:symmetric,round=stochastic)"):
        for model, label in {"gpt": "Small GPT", "distilbert/distilgpt2": "DistilGPT2"}.items():
            run = find_row(runs, spec=spec, model=model)
            rows.append([f"`{spec}`", label, f"{run['bytes']:.2f}", f"{run['error']:.2f}"])
    header = ["", "Model", "Share of the rival's bytes", "Error, relative to the rival's"]
    return Table(header, rows, [sources.LAYERWISE])


def tabulate_gossip() -> Table:
    runs = sources.GOSSIP.read_rows()
    labels = {
        "raw": "All-reduce in float32",
        "signs in one direction": "Signs to the server, with error feedback",
        "liec(sign,every=32)": "`liec(sign,every=32)`",
        "choco(sign,gamma=0.8)": "Tuned CHOCO on a ring, `choco(sign,gamma=0.8)`",
        "powergossip:ring": "`powergossip:ring`",
        "powergossip:ring,gamma=1.308": "The same with the authors' `gamma=1.308`",
    }
    rows = []
    for method, label in labels.items():
        seeds = select_rows(runs, method=method)
        accuracy = format_mean([run["accuracy"] for run in seeds], ".2f")
        rows.append([label, accuracy, f"{seeds[0]['payload_bytes'] / 1e6:.0f}"])
    return Table(["", "Accuracy in %", "MB per replica"], rows, [sources.GOSSIP])


def tabulate_recommender() -> Table:
    timed = sources.RECOMMENDER_TIME.read_rows()
    scored = sources.RECOMMENDER_AUC.read_rows()
    float32_ms = find_row(timed, forward="raw")["step_ms"]
    float32 = select_rows(scored, options="--forward=raw --backward=raw")
    rows = []
    for run in timed[1:]:
        options = f"--forward={run['forward']} --backward={run['backward']}"
        # The other plans have only the seed that was timed.
        seeds = select_rows(scored, options=options) or [run | {"seed": 0}]
        rows.append(
            [
                f"`{run['forward']}`, `{run['backward']}`",
                f"{float32_ms / run['step_ms']:.1f}",
                format_increase(seeds, float32, operator.itemgetter("auc")),
            ]
        )
    header = ["Vectors, gradients", "Speed-up over float32", "AUC above float32"]
    return Table(header, rows, [sources.RECOMMENDER_TIME, sources.RECOMMENDER_AUC])


def tabulate_presets() -> Table:
    runs = sources.PRESETS.read_rows()
    lossless = select_rows(runs, preset="naive-mpc")
    rows = []
    for preset in ("mzhybrid", "zhybrid", "naive-zfp"):
        seeds = select_rows(runs, preset=preset)
        saving = statistics.mean(run["uncompressed_bytes"] / run["sent_bytes"] for run in seeds)
        increase = format_increase(seeds, lossless, operator.itemgetter("val_loss"), 3)
        rows.append([f"`{preset}`", f"{saving:.1f}", increase])
    header = ["Preset", "Times fewer bytes than float32", "Loss above the lossless `naive-mpc`"]
    return Table(header, rows, [sources.PRESETS])
