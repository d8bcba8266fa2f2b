"""Replicas that hardly talk: loss and bytes of SparseLoCo, and time over a slow link.

    # a GPT of 137,000 parameters; ten minutes
    python -m benchmarks.data_parallel.rare_exchanges loss
    # the default GPT, eight replicas; a minute
    python -m benchmarks.data_parallel.rare_exchanges bytes
    # ten rounds on three texts; three minutes
    python -m benchmarks.data_parallel.rare_exchanges few-rounds
    # 19 million, shaped; as long
    sudo .venv/bin/python -m benchmarks.data_parallel.rare_exchanges time

Each row is one `thinwire train`, written to results/rare_exchanges.json when it ends. Rows that are
there are not run again.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from benchmarks.common.runs import document, train, train_shaped
from thinwire.app.tools.bench.pipeline.shaped import heed_signals

RESULTS = Path(__file__).parents[1] / "results" / "rare_exchanges.json"
COMMON = "--parallel.pipeline 1 --pipeline.microbatches 1 --threads 1 --link.rate none"
LOCAL = "--parallel.sync-every 30"
SMALL = "--model.layers 2 --model.dim 64 --model.context 64 --train.batch 8 --train.lr 2e-3"
LARGE = "--model.layers 6 --model.dim 512 --model.heads 8 --train.batch 2 --train.lr 2e-4"
LARGE += " --model.context 64 --data.validation 0.02 --parallel.data 2"
FOUR_BITS = "ef(int4:symmetric)"
SHORT = f"{SMALL} --parallel.data 2 --parallel.sync-every 20 --steps 200"
SPARSE = f"{LARGE} {LOCAL} --gradients sparseloco"
#: The options of each run, and the Mbit/s to which its link is shaped, if at all.
RUNS = {
    "loss": [
        (f"{SMALL} {LOCAL} --steps 960 --parallel.data {n} --train.seed {s} --gradients {g}", 0)
        for s in range(3)
        for n in (2, 4, 8)[: 3 if s == 0 else 2]
        for g in (FOUR_BITS, "sparseloco")
    ],
    "bytes": [
        (f"--quick --steps 4 --parallel.sync-every 1 --parallel.data 8 --gradients {g}", 0)
        for g in (FOUR_BITS, "sparseloco")
    ],
    "few-rounds": [
        (f"{SHORT} --data.path {text} --gradients {gradients}", 0)
        for text in ("docs", "src/thinwire/codecs", "/usr/share/common-licenses")
        for gradients in (FOUR_BITS, "sparseloco")
    ],
    "time": [
        (f"{LARGE} --steps 150", 100),
        (f"{SPARSE} --steps 390", 100),
        (f"{SPARSE} --steps 300 --parallel.outer-lr 1", 100),
        (f"{SPARSE} --steps 90 --parallel.fragments 2 --parallel.overlap 10", 30),
    ],
}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("parts", nargs="+", choices=list(RUNS))
    parser.add_argument("--json", type=Path, default=RESULTS)
    args = parser.parse_args()
    heed_signals()
    rows = json.loads(args.json.read_text())["rows"] if args.json.exists() else []
    done = {(row["options"], row["rate_mbit"]) for row in rows}
    for options, rate in (run for part in args.parts for run in RUNS[part] if run not in done):
        words = [*COMMON.split(), *options.split()]
        results = figures(*(train_shaped(words, 2, rate) if rate else train(words)))
        rows.append({"options": options, "rate_mbit": rate, **results})
        args.json.write_text(
            json.dumps(document("data_parallel.rare_exchanges", rows), indent=1) + "\n"
        )
        print(json.dumps(rows[-1]), flush=True)


def figures(summary: dict[str, Any], steps: list[dict[str, Any]]) -> dict[str, float]:
    """What a run reached and a replica sent, and the largest share of a step that waited for an
    exchange; the last step is left out, since nothing follows that could hide one."""
    names = ("val_loss", "train_s", "step_ms_median", "parameters")
    exchanges = summary["exchanges"]
    waits = [step["timers_ms"]["exchange"] / step["step_ms"] for step in steps[:-1]]
    return {name: round(summary[name], 4) for name in names if name in summary} | {
        "sent_bytes": sum(exchange["sent_bytes"] for exchange in exchanges) // len(exchanges),
        "longest_wait": round(max(waits), 4),
    }


if __name__ == "__main__":
    main()
