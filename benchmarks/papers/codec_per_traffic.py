"""A codec for each kind of traffic: the recommender, and the presets.

    # examples/recommender.py, three seeds; four minutes
    python -m benchmarks.papers.codec_per_traffic auc
    # the same over shaped links; two minutes
    sudo .venv/bin/python -m benchmarks.papers.codec_per_traffic time
    # pipeline × tensor × data, three seeds; 20 minutes
    python -m benchmarks.papers.codec_per_traffic presets

Each part is written to traffic_<part>.json in the folder ``--out``, row by row.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.common.runs import document, place, train
from thinwire.app.config.traffic import PRESETS
from thinwire.app.tools.bench.hosts import limit
from thinwire.app.tools.bench.pipeline.shaped import heed_signals, python, shaped_hosts

Rows = Iterator[dict[str, Any]]
BENCHMARKS = Path(__file__).parents[1]
RECOMMENDER = [str(BENCHMARKS.parent / "examples" / "recommender.py"), "--json"]
PLANS = [("raw", "raw"), ("bound:0.01", "raw"), ("bound:0.01", "bound:0.01")]
THREE_WAYS = (
    "--parallel.pipeline 2 --parallel.tensor 2 --parallel.data 2 --pipeline.microbatches 2 "
    "--model.dim 64 --model.context 64 --train.lr 3e-3 --steps 150 --link.rate none --threads 1"
)


def auc() -> Rows:
    start = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    plans = [[f"--forward={f}", f"--backward={b}"] for f, b in PLANS] + [["--adapt"]]
    for plan, seed in itertools.product(plans, range(3)):
        command = [*start, *RECOMMENDER, *plan, f"--seed={seed}"]
        shown = subprocess.run(command, check=True, capture_output=True).stdout
        yield {"options": " ".join(plan), "seed": seed, **json.loads(shown.splitlines()[-1])}


def time() -> Rows:
    for forward, backward in [*PLANS, ("fp16", "fp16"), ("int8", "int8")]:
        command = [*RECOMMENDER, f"--forward={forward}", f"--backward={backward}"]
        with contextlib.ExitStack() as stack:
            hosts = stack.enter_context(shaped_hosts(2, 1e8, "5kb", 0.0))
            limit(hosts, 1e8)
            first, _ = (
                stack.enter_context(
                    python(command, host, env=place(rank, hosts), stdout=subprocess.PIPE)
                )
                for rank, host in enumerate(hosts)
            )
            last = first.stdout.read().splitlines()[-1]
        yield {"forward": forward, "backward": backward, **json.loads(last)}


def presets() -> Rows:
    for seed, preset in itertools.product(range(3), PRESETS):
        summary, _ = train(f"{THREE_WAYS} --plan.traffic {preset} --train.seed {seed}".split())
        coded = summary["links"] + summary["exchanges"] + summary["tensor"]
        yield {"preset": preset, "seed": seed, "val_loss": summary["val_loss"]} | {
            name: sum(link[name] for link in coded) for name in ("sent_bytes", "uncompressed_bytes")
        }


def main() -> None:
    parts = {part.__name__: part for part in (auc, time, presets)}
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("parts", nargs="+", choices=list(parts))
    parser.add_argument(
        "--out", type=Path, default=BENCHMARKS / "results", help="default: %(default)s"
    )
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    heed_signals()
    for name in options.parts:
        rows = []
        for row in parts[name]():
            rows.append(row)
            text = json.dumps(document("papers.codec_per_traffic", rows), indent=1)
            (options.out / f"traffic_{name}.json").write_text(text + "\n")
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
