"""Does `auto` beat every fixed width where links differ? Time to equal loss over three edges.

python -m benchmarks.pipeline.auto_bit_widths --json benchmarks/results/automatic.json

Four hosts on a switch, each a network namespace with an upstream of its own rate, hold a stage each
(see benchmarks/data_parallel/replicated_pipeline.py, whose runs these are). The first, which has
the data, is an office behind a slow uplink. All plans take turns, each of which has a seed of its
own; its target is the worst final validation loss among the plans, codec on. A restart resumes
after the last run in the file.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from pathlib import Path
from typing import Any

from benchmarks.common.runs import document
from benchmarks.data_parallel.replicated_pipeline import HOSTS, sampler_of, seconds_to
from thinwire.app.tools.bench.pipeline.shaped import heed_signals, shape, shaped_hosts, why_not

RATES = (2e6, 40e6, 15e6, 25e6)  # bit/s that each host sends
COMMON = (
    "--threads 1 --model.dim 64 --train.samples 640 --train.batch 32 --data.validation 0.02 "
    "--link.rate none --out run"
)
_S = ":round=stochastic"  # rounded to the nearest, int4 loses more through several links
PLANS = {
    "auto": ("auto", "auto"),
    "8 / 8": ("delta(int8)", "int8"),
    "4 / 8": ("delta(int4)", "int8"),
    "4 / 4": ("delta(int4)", f"int4{_S}"),
    "3 / 6": ("delta(int3)", "int6"),
    "2 / 8": ("delta(int2)", "int8"),
    "2 / 4": ("delta(int2)", f"int4{_S}"),
    "2 / 4, first and second visits 4": ("delta(int2,first=int4,second=int4)", f"int4{_S}"),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--epochs", type=int, default=6, help="of 20 steps")
    parser.add_argument("--plans", nargs="+", default=list(PLANS), choices=list(PLANS))
    parser.add_argument("--json", type=Path, required=True, help="result file, made or continued")
    args = parser.parse_args()
    heed_signals()
    if problem := why_not():
        print(f"no shaped link on this machine: {problem}", file=sys.stderr)
        return 1
    rows: list[dict[str, Any]] = []
    if args.json.exists():
        rows = json.loads(args.json.read_text())["rows"]
    done = {(row["turn"], row["plan"]) for row in rows}
    with shaped_hosts(HOSTS, max(RATES), "20kb") as hosts:
        for host, rate in zip(hosts, RATES, strict=True):
            shape(host, rate, "5kb")
        for turn in range(args.turns):
            for plan in args.plans:
                if (turn, plan) in done:
                    continue
                forward, backward = PLANS[plan]
                options = [*COMMON.split(), "--forward", forward, "--backward", backward]
                options += ["--train.epochs", str(args.epochs), "--train.seed", str(turn)]
                rows.append({"turn": turn, "plan": plan, **sampler_of(hosts, options)})
                args.json.write_text(
                    json.dumps(document("pipeline.auto_bit_widths", rows), indent=1) + "\n"
                )
                print(f"{plan:20} {rows[-1]['step_ms']:6.0f} ms a step", flush=True)
    print(table(rows))
    return 0


def table(rows: list[dict[str, Any]]) -> str:
    """Seconds of each plan until it is where the worst one ends, the mean of its turns, as
    Markdown."""
    turns = {row["turn"] for row in rows}
    targets = {
        turn: max(row["epoch_val_loss"][-1] for row in rows if row["turn"] == turn)
        for turn in turns
    }
    lines = [
        "| changes / gradients | ms a step | validation loss | s to equal loss |",
        "|---|---|---|---|",
    ]
    for plan in PLANS:
        runs = [row for row in rows if row["plan"] == plan]
        if runs:
            means = (
                statistics.mean(run["step_ms"] for run in runs),
                statistics.mean(run["val_loss"] for run in runs),
                statistics.mean(seconds_to(targets[run["turn"]], run) for run in runs),
            )
            lines.append(f"| {plan} | {means[0]:.0f} | {means[1]:.4f} | {means[2]:.1f} |")
    return "\n".join(lines)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
