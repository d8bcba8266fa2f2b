"""Whole runs of a pipeline over shaped links, first visits included, beside bf16.

    sudo .venv/bin/python -m benchmarks.pipeline.shaped_runs gpt distilgpt2    # ten minutes

The rival sends bf16 under torch's best schedule. It does so over thinwire's links, which are a
little faster than torch's own with two casts. Rows that the results have are not run again.
"""

from __future__ import annotations

import argparse
import itertools
import json
from pathlib import Path

from benchmarks.common.runs import document, download_model, train_shaped
from thinwire.app.tools.bench.pipeline.shaped import heed_signals

ROOT = Path(__file__).parents[2]
PLANS = {
    "bf16": "--forward bf16 --backward bf16 --pipeline.schedule Interleaved1F1B",
    "int4": "--forward int4 --backward int4",
    "default": "",
    "auto": "--forward auto --backward auto",
}
#: By model its stages, its links in Mbit/s and ms, and its plans.
MODELS = {
    "gpt": (2, [(100, 0), (30, 0), (30, 30), (10, 0)], ["bf16", "default", "auto"]),
    "distilgpt2": (4, [(10_000, 0), (100, 0), (30, 0), (30, 30), (3, 0)], ["bf16", "int4"]),
}


def options_of(model: str) -> list[str]:
    if model == "gpt":
        return ["--quick"]
    folder = download_model("distilbert/distilgpt2")
    sizes = "--lora.rank 8 --model.context 32 --train.batch 8 --steps 8 --data.validation 0.02"
    return ["--model.path", folder, "--data.path", str(ROOT / "LICENSE"), *sizes.split()]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("models", nargs="+", choices=list(MODELS))
    parser.add_argument("--json", type=Path, default=ROOT / "benchmarks/results/shaped_runs.json")
    args = parser.parse_args()
    heed_signals()
    rows = json.loads(args.json.read_text())["rows"] if args.json.exists() else []
    for model in args.models:
        stages, links, plans = MODELS[model]
        common = [*options_of(model), "--link.rate=none", "--threads=1"]
        for (rate, ms), plan in itertools.product(links, plans):
            row = {"model": model, "rate_mbit": rate, "latency_ms": ms, "plan": plan}
            if any(row.items() <= done.items() for done in rows):
                continue
            summary, _ = train_shaped([*common, *PLANS[plan].split()], stages, rate, ms / 1e3)
            names = ("train_s", "step_ms_median", "val_loss", "bits_per_value", "ahead")
            rows.append(row | {name: summary.get(name) for name in names})
            args.json.write_text(
                json.dumps(document("pipeline.shaped_runs", rows), indent=1) + "\n"
            )
            print(json.dumps(rows[-1]), flush=True)


if __name__ == "__main__":
    main()
