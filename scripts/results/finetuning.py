"""The tables on the speed of ``finetune`` beside TRL."""

from __future__ import annotations

import statistics

from scripts.results import sources
from scripts.results.tables import Table, find_row, select_rows

_RUNS = {"TRL": "TRL, one host", "one": "thinwire, one host", "two": "thinwire, two hosts"}


def _format_range(values: list[float], spec: str) -> str:
    """Format the median of some rounds, with the lowest and the highest."""
    return f"{statistics.median(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"


def tabulate_whole_command() -> Table:
    runs = select_rows(sources.REAL_MODEL.read_rows(), part="command")
    trl = find_row(runs, run="TRL")
    rows = [
        [
            _RUNS[run["run"]],
            f"{run['adapter_s']:,.0f}",
            f"{run['command_s']:,.0f}",
            f"{trl['command_s'] / run['command_s']:.1f}",
            f"{run.get('command_mb', 0):.0f}",
        ]
        for run in (trl, find_row(runs, run="two"))
    ]
    header = ["", "Seconds until the adapter is ready", "Whole command", "Speed-up", "MB sent"]
    return Table(header, rows, [sources.REAL_MODEL])


def tabulate_steps_beside_trl() -> Table:
    runs = select_rows(sources.REAL_MODEL.read_rows(), part="steps")
    rates = {name: [run["rate"] for run in select_rows(runs, run=name)] for name in _RUNS}
    rows = []
    for name, label in _RUNS.items():
        ratios = [ours / trl for ours, trl in zip(rates[name], rates["TRL"], strict=True)]
        planned = [run["planned"] for run in select_rows(runs, run=name) if run.get("planned")]
        rows.append(
            [
                label,
                _format_range(rates[name], ".0f"),
                "1" if name == "TRL" else _format_range(ratios, ".1f"),
                _format_range(planned, ".2f") if planned else "",
            ]
        )
    header = ["", "Tokens per second", "Speed-up", "Predicted rate / real rate"]
    return Table(header, rows, [sources.REAL_MODEL])


def tabulate_random_models() -> Table:
    runs = sources.RANDOM_MODELS.read_rows()
    workloads = {
        label: select_rows(runs, model=model)
        for model, label in {"qwen3": "Qwen3", "qwen3.5": "Qwen3.5", "gemma4": "Gemma 4"}.items()
    }
    workloads["Qwen3, shared system prompt"] = sources.SHARED_PROMPT.read_rows()
    rows = []
    for label, workload in workloads.items():
        rates = {run["run"]: run["rate"] for run in workload}
        ratios = [
            f"{rates[name] / rates['TRL']:.1f}" if name in rates else "not run"
            for name in ("one", "two-arranged", "two-bf16")
        ]
        rows.append([label, f"{rates['TRL']:.0f}", *ratios])
    header = [
        "",
        "TRL's tokens per second",
        "Speed-up on one host",
        "On two",
        "On two, sending bf16",
    ]
    return Table(header, rows, [sources.RANDOM_MODELS, sources.SHARED_PROMPT])


def tabulate_dpo_speed() -> Table:
    turns = sources.DPO_SPEED.read_rows()
    keys = ("trl", "thinwire", "ratio")
    row = [_format_range([turn[key] for turn in turns], ".1f") for key in keys]
    header = ["TRL's pairs per second", "thinwire's", "Speed-up"]
    return Table(header, [row], [sources.DPO_SPEED])


def tabulate_answers() -> Table:
    results = sources.ANSWERS.read_rows()
    runs = select_rows(results, part="speed")
    rows = []
    for tokens in dict.fromkeys(run["tokens"] for run in runs):
        rival = min(select_rows(runs, tokens=tokens, run="peft"), key=lambda run: run["seconds"])
        one, two = (find_row(runs, tokens=tokens, run=name) for name in ("one", "two"))
        rows.append(
            [
                str(tokens),
                f"{rival['seconds']:.1f} (batches of {rival['batch']})",
                f"{one['seconds']:.1f}",
                f"{rival['seconds'] / one['seconds']:.2f}",
                f"{two['seconds']:.1f}",
                f"{min(rival['equal'], two['equal'])} of {one['equal']}",
            ]
        )
    header = ["Tokens of an answer", "transformers and PEFT", "thinwire", "Speed-up"]
    return Table([*header, "thinwire, two hosts", "Equal answers"], rows, [sources.ANSWERS])


def tabulate_answers_memory() -> Table:
    runs = select_rows(sources.ANSWERS.read_rows(), part="memory")
    rows = [[f"{x['questions']:,}", f"{x['seconds']:.0f}", f"{x['peak_mb']:,}"] for x in runs]
    return Table(["Questions", "Seconds", "Peak memory, MB"], rows, [sources.ANSWERS])
