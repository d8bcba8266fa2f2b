"""The tables on large models, which ran without a card, and on many machines."""

from __future__ import annotations

from scripts.results import sources
from scripts.results.tables import Table, find_row


def tabulate_card_counts() -> Table:
    runs = sources.CARD_COUNTS.read_rows()
    paths = {"triton": "thinwire with Triton", "torch": "With plain torch", "trl": "TRL's QLoRA"}
    rows = []
    for part, spec in {"step": ",.0f", "token": ".1f"}.items():
        for model in ("Qwen3-8B", "Qwen3.5-27B", "Gemma 4 31B"):
            counts = [find_row(runs, model=model, dtype="nf4", path=path)[part] for path in paths]
            rows.append([f"A {part} of {model}", *(f"{x['bytes'] / 1e9:{spec}}" for x in counts)])
    return Table(["GB moved", *paths.values()], rows, [sources.CARD_COUNTS])


def tabulate_card_token() -> Table:
    rows = [
        [
            f"{run['model']}, {run['dtype']}",
            f"{run['thinwire_launches']:,}",
            f"{run['peft_launches']:,}",
            f"{run['thinwire_ms']:.0f}",
            f"{run['peft_ms']:.0f}",
            f"{run['card_ms']:.0f} on an {run['card']}",
        ]
        for run in sources.CARD_TOKEN.read_rows()
    ]
    header = ["A token of", "Kernel launches", "Launches with PEFT", "CPU's ms"]
    header += ["CPU's ms with PEFT", "GPU's ms, estimated"]
    return Table(header, rows, [sources.CARD_TOKEN])


def tabulate_card_load() -> Table:
    runs = sources.CARD_LOAD.read_rows()
    dtypes = ("int8", "int6", "int5", "nf4")
    times = [find_row(runs, model="Qwen3.5-27B", dtype=dtype)["all_threads"] for dtype in dtypes]
    row = ["Seconds on two threads", *(f"{time['seconds']:.0f}" for time in times)]
    return Table(["", *(f"`{dtype}`" for dtype in dtypes)], [row], [sources.CARD_LOAD])


def tabulate_card_prompts() -> Table:
    rows = []
    for run in sources.CARD_PROMPTS.read_rows():
        first = run["stages"][0]
        rows.append(
            [
                f"{run['model']}, {run['dtype']}",
                run["card"],
                f"{first['usable_bytes'] / 1e9:.1f}",
                ", ".join(f"{stage['peak_bytes'] / 1e9:.1f}" for stage in run["stages"]),
                f"{first['sent_bytes'] / 1e6:.0f}",
            ]
        )
    header = ["", "Two cards", "Usable GB", "Peak GB", "MB sent"]
    return Table(header, rows, [sources.CARD_PROMPTS])


def tabulate_machines() -> Table:
    rows = [
        [
            str(run["machines"]),
            str(run["replicas"]),
            f"{run['step_1_s']:.0f}",
            str(run["connections"]),
            f"{run['bytes_a_step'] / 1e3:.0f}",
        ]
        for run in sources.SIZES.read_rows()
    ]
    header = ["Machines", "Replicas", "Seconds to step 1", "Connections of the first machine"]
    return Table([*header, "Its kB per step"], rows, [sources.SIZES])


def tabulate_forecasts() -> Table:
    rows = [
        [run["case"].capitalize(), f"{run['announced_s']:.2f}", f"{run['real_s']:.2f}"]
        for run in sources.FORECASTS.read_rows()
    ]
    return Table(["", "Announced seconds per step", "Real seconds"], rows, [sources.FORECASTS])


def tabulate_plans() -> Table:
    rows = [
        [
            str(run["cards"]),
            str(run["replicas"]),
            f"{run['step_ms'] / 1e3:.0f}",
            f"{100 * run['bytes_share']:.0f} %",
        ]
        for run in sources.PLANS.read_rows()
    ]
    header = ["Cards", "Replicas", "Estimated seconds per step", "Share that waits for bytes"]
    return Table(header, rows, [sources.PLANS])
