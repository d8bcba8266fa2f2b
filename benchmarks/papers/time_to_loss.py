"""The time to equal loss over shaped links, for the papers that claim a speed-up.

    sudo .venv/bin/python -m benchmarks.papers.time_to_loss gravac sidco    # ten minutes

Each row is one `thinwire train` with real computing, on two hosts of one core each. The target is
0.05 above the last validation loss of a comparison's first plan. A plan's time is that of its
training steps until then, between two validations on a straight line. Rows that the results have
are not run again.
"""

from __future__ import annotations

import argparse
import itertools
import json
from pathlib import Path
from typing import Any

from benchmarks.common.runs import document, read_document, train_shaped
from thinwire.app.tools.bench.pipeline.shaped import heed_signals
from thinwire.app.tools.study.slow_link import interpolate_seconds

RESULTS = Path(__file__).parents[1] / "results" / "time_to_loss.json"
MARGIN = 0.05
COMMON = "--threads 1 --link.rate none --data.validation 0.02 --parallel.data 2"
#: DGC has its own momentum, so all sparse plans use SGD: with momentum 0.9, or DGC with none. Its
#: gradients then arrive ten times as large, and are clipped accordingly.
SPARSE = "--parallel.pipeline 1 --pipeline.microbatches 1 --model.context 64 --train.batch 8"
SPARSE += " --steps 240 --train.eval-steps 20 --train.lr 0.05 --train.optimizer sgd --gradients"
#: By comparison its hosts, its Mbit/s, and the options of each plan.
COMPARISONS = {
    "gravac": (
        2,
        30,
        {
            "10 times": f"{SPARSE} ef(topk:0.1)",
            "100 times": f"{SPARSE} ef(topk:0.01)",
            "1000 times": f"{SPARSE} ef(topk:0.001)",
            "GraVAC": f"{SPARSE} gravac(ef(topk:0.1))",
            "Accordion": f"{SPARSE} accordion(ef(topk:0.1),every=20)",
        },
    ),
    "sidco": (
        2,
        30,
        {
            "top-k": f"{SPARSE} ef(topk:0.01)",
            "DGC": f"{SPARSE} dgc:0.01,warmup=0 --train.optimizer sgd(momentum=0) --train.clip 10",
            "SIDCo": f"{SPARSE} sidco:0.01",
        },
    ),
}


def curve(options: str, hosts: int, mbit: float) -> dict[str, Any]:
    """The seconds of training at each validation, its loss, and the bytes that a replica sends."""
    words = [*COMMON.split(), *options.split()]
    summary, records = train_shaped(words, hosts, mbit, every=True, equal_cpus=True)
    totals = itertools.accumulate(record.get("step_ms", 0) / 1e3 for record in records)
    points = [
        (s, r["val_loss_codec"])
        for s, r in zip(totals, records, strict=True)
        if "val_loss_codec" in r
    ]
    points.append((sum(r.get("step_ms", 0) for r in records) / 1e3, summary["val_loss_codec"]))
    return {
        "epoch_s": [round(seconds, 2) for seconds, _ in points],
        "epoch_val_loss": [round(loss, 4) for _, loss in points],
        "sent_bytes": summary["exchanges"][0]["sent_bytes"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("comparisons", nargs="+", choices=list(COMPARISONS))
    parser.add_argument("--json", type=Path, default=RESULTS)
    args = parser.parse_args()
    heed_signals()
    rows = read_document(args.json)["rows"]
    for hosts, mbit, plans in map(COMPARISONS.get, args.comparisons):
        for options in plans.values():
            if not any(row["options"] == options for row in rows):
                rows.append({"options": options, "rate_mbit": mbit, **curve(options, hosts, mbit)})
                args.json.write_text(
                    json.dumps(document("papers.time_to_loss", rows), indent=1) + "\n"
                )
        runs = {name: next(r for r in rows if r["options"] == o) for name, o in plans.items()}
        target = next(iter(runs.values()))["epoch_val_loss"][-1] + MARGIN
        for name, run in runs.items():
            intervals = [end - start for start, end in itertools.pairwise([0, *run["epoch_s"]])]
            losses = run["epoch_val_loss"]
            seconds = interpolate_seconds(zip(intervals, losses, strict=True), target)
            reached = "never" if seconds is None else f"after {seconds:.1f} s"
            whole = f"{run['epoch_s'][-1]:.1f} s and {run['sent_bytes'] / 1e6:.1f} MB"
            print(f"{name:12} {target:.3f} {reached}; {losses[-1]:.3f} after {whole}", flush=True)


if __name__ == "__main__":
    main()
