"""The tables on what compression, larger batches and exports do to a model."""

from __future__ import annotations

import operator
import statistics

from scripts.results import sources
from scripts.results.tables import (
    WEIGHTED,
    Table,
    find_row,
    format_bits,
    format_increase,
    format_mean,
    format_study_bits,
    get_study_loss,
    select_rows,
)

_VAL_LOSS = operator.itemgetter("val_loss")


def tabulate_aq_sgd_loss() -> Table:
    runs = sources.AQ_SGD_STUDY.read_rows()
    float32 = select_rows(runs, plan="float32")
    labels = {
        f"{method} {bits}": f"{method[0].upper()}{method[1:]} {bits}"
        for bits in ("2/4", "3/6", "4/8")
        for method in ("direct", "AQ-SGD")
    }
    labels["thinwire's default"] = WEIGHTED
    rows = []
    for plan, label in labels.items():
        seeds = select_rows(runs, plan=plan)
        exported = format_increase(seeds, float32, get_study_loss, 3)
        linked = format_increase(seeds, float32, lambda x: get_study_loss(x, "as-trained"), 3)
        rows.append([label, format_study_bits(seeds), exported, linked])
    header = ["Bits forward/backward", "Bits really sent", "Loss above float32"]
    return Table([*header, "Over the compressed links"], rows, [sources.AQ_SGD_STUDY])


def tabulate_guarantee() -> Table:
    rows = [
        [
            f"{run['name']}: `{run['scheme']}`",
            *(f"{norm:.2g}" for norm in run["squared_gradient"]),
            f"{run['last_error']:.2g}",
        ]
        for run in sources.GUARANTEE.read_rows()
    ]
    header = ["", "T = 100", "400", "1,600", "6,400", "Relative error of the last messages"]
    return Table(header, rows, [sources.GUARANTEE])


def tabulate_long_run() -> Table:
    runs = sources.LONG_RUN.read_rows()
    rows = []
    for links, label in {"raw": "float32", "default": WEIGHTED}.items():
        seeds = select_rows(runs, links=links)
        rows.append(
            [
                label,
                format_bits(seeds),
                ", ".join(f"{run['loss']:.3f}" for run in seeds),
                *(", ".join(str(run[key]) for run in seeds) for key in ("answers", "reworded")),
            ]
        )
    header = ["", "Bits", "Loss of each seed", "Facts known, of 40", "Known when rephrased"]
    return Table(header, rows, [sources.LONG_RUN])


def tabulate_depth() -> Table:
    runs = sources.DEPTH.read_rows()
    cases = (
        ("MiniLM, all weights", "encoder", 6),
        ("DistilGPT2, all weights", "decoder", 6),
        ("SmolLM2-135M, LoRA", "lora", 4),
        ("SmolLM2-135M, LoRA", "lora", 8),
    )
    rows = []
    for label, task, stages in cases:
        # Without compression, the number of stages does not change a loss.
        float32 = select_rows(runs, task=task, forward="raw")
        seeds = select_rows(runs, task=task, forward="default", stages=stages)
        increase = format_increase(seeds, float32, _VAL_LOSS)
        rows.append([label, str(stages), str(seeds[0]["steps"]), format_bits(seeds), increase])
    return Table(["", "Stages", "Steps", "Bits", "Loss above float32"], rows, [sources.DEPTH])


def tabulate_dpo_loss() -> Table:
    runs = sources.DPO_LOSS.read_rows()
    float32 = select_rows(runs, plan="raw")
    seeds = select_rows(runs, plan="default")
    row = [
        format_bits(seeds),
        f"{statistics.mean(map(_VAL_LOSS, float32)):.4f}",
        format_increase(seeds, float32, _VAL_LOSS),
    ]
    return Table(["Bits", "Loss with float32", "Loss above it"], [row], [sources.DPO_LOSS])


def tabulate_largest_model() -> Table:
    runs = sources.PAPER_SIZE.read_rows()
    rows = []
    for plan, label in {"raw": "float32", "default": WEIGHTED}.items():
        run = find_row(runs, plan=plan)
        exact = [x for x in run["answers"] if x["answer"] == x["expected"]]
        rows.append(
            [
                label,
                format_bits([run], "bits_per_value"),
                f"{run['val_loss']:.4f}",
                f"{len(exact)} of {len(run['answers'])}",
                f"{run['train_s']:.0f}",
                f"{run['steps_mb']:.1f}",
                f"{run['command_mb']:.0f}",
            ]
        )
    header = ["", "Bits", "Loss", "Exact answers", "Seconds of the steps", "MB of the steps"]
    return Table([*header, "MB in all"], rows, [sources.PAPER_SIZE])


def tabulate_small_gpt() -> Table:
    cases = [
        run["case"] | {"val_loss": run.get("val_loss")} for run in sources.SMALL_GPT.read_rows()
    ]
    runs = select_rows(cases, epochs=3, lr=1e-3, layers=4, ulp=False)
    float32 = select_rows(runs, forward="raw", backward="raw", stages=2)
    plans = (
        ("delta(int4)", "int8"),
        ("delta(int4)", "int4"),
        ("delta(int4)", "int4:round=stochastic"),
        ("delta(int2,first=int6,second=int4)", "int4"),
        ("delta(int2)", "int4"),
        ("int4", "int8"),
        ("int2", "int4"),
    )
    rows = []
    for forward, backward in plans:
        planned = select_rows(runs, forward=forward, backward=backward)
        increases = [
            format_increase(select_rows(planned, stages=stages), float32, _VAL_LOSS)
            for stages in (2, 4)
        ]
        rows.append([f"`{forward}`", f"`{backward}`", *increases])
    header = ["Activations", "Gradients", "Loss above float32, 2 stages", "4 stages"]
    return Table(header, rows, [sources.SMALL_GPT])


def tabulate_batches() -> Table:
    runs = select_rows(sources.BATCHES.read_rows(), task="batch")
    rows = [
        [
            str(run["batch"]),
            f"{run['lr']:.1e}",
            str(run["steps"]),
            f"{100 * run['val_accuracy']:.1f}",
        ]
        for run in sorted(runs, key=operator.itemgetter("batch", "lr"))
    ]
    return Table(["Batch", "Learning rate", "Steps", "Accuracy in %"], rows, [sources.BATCHES])


def tabulate_bfloat16() -> Table:
    runs = sources.BFLOAT16.read_rows()
    float32 = select_rows(runs, dtype="float32")
    row = [
        format_mean([*map(_VAL_LOSS, float32)], ".3f"),
        format_increase(select_rows(runs, dtype="bfloat16"), float32, _VAL_LOSS),
    ]
    return Table(["Loss in float32", "Above it in bfloat16"], [row], [sources.BFLOAT16])


def tabulate_exports() -> Table:
    labels = {
        "run": "The run",
        "held, q8_0": "Merged into `held`, `q8_0`",
        "held, q4_0": "`held`, `q4_0`",
        "original, q4_0": "`original`, `q4_0`",
        "adapter on q8_0": "GGUF adapter on `q8_0`",
    }
    rows = [
        [str(run["seed"]), *(str(run["exact"][name]) for name in labels)]
        for run in sources.EXPORTS.read_rows()
    ]
    return Table(["Seed", *labels.values()], rows, [sources.EXPORTS])
