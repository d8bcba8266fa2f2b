"""Steps at sizes that no machine here has, simulated: the papers' models over slow links.

python -m benchmarks.pipeline.simulated_scale --out benchmarks/results/scale.json \\
    --plot benchmarks/results/scale.png

Everything here is simulated. Seconds of a stage for one micro-batch are inputs, not measurements:
they stand in MODELS, and every figure scales with them. A step is that of torch's own schedules;
of all plans the best schedule counts, and of a run of ten epochs the first sends first visits.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

import thinwire as tw
from thinwire.app.planning.simulation.costs import (
    EdgeCost,
    Host,
    MessageCost,
    Network,
    StageTimes,
    StepSpec,
)
from thinwire.app.planning.simulation.run import simulate
from thinwire.schemes import Delta

STAGES, EPOCHS, LATENCY = 8, 10, 0.001
RATES = (10e9, 1e9, 500e6, 300e6, 100e6)
#: Values of a micro-batch at a boundary, seconds of a stage forward and backward, micro-batches.
MODELS = {
    "GPT2-XL, 1 x 1024 x 1600": (1024 * 1600, 0.045, 0.135, 32),
    "DeBERTa-v2-xxlarge, 8 x 256 x 1536": (8 * 256 * 1536, 0.05, 0.15, 16),
}
PLANS = {
    "torch, fp32": None,
    "fp32": ("raw", "raw"),
    "bf16": ("bf16", "bf16"),
    "delta(int4) / int8": ("delta(int4)", "int8"),
    "delta(int4) / int4": ("delta(int4)", "int4"),
    "delta(int2,first=int4) / int4": ("delta(int2,first=int4)", "int4"),
}
SCHEDULES = ("1F1B", "Interleaved1F1B", "GPipe")
#: Of a codec at each end, for each byte of float32, on one AVX-512 core, as thinwire doctor found.
CODING = {"raw": 0.0, "bf16": 5e-10, "delta": 4e-10, "int": 1.2e-10}


def main() -> None:
    """Simulate, write what came out, and draw it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--plot", type=Path)
    options = parser.parse_args()
    rows = list(papers())
    document = {
        "simulated": True,
        "stages": STAGES,
        "epochs": EPOCHS,
        "latency_ms": 1e3 * LATENCY,
        "models": {name: list(what) for name, what in MODELS.items()},
        "rows": rows,
        "command": "python -m benchmarks.pipeline.simulated_scale",
    }
    options.out.write_text(json.dumps(document, indent=1) + "\n")
    if options.plot is not None:
        draw(rows, options.plot)
    for row in rows:
        print(f"{row['model'][:10]:10} {row['mbit']:6.0f} {row['plan']:30} x{row['slower']:.2f}")


def papers() -> Iterator[dict[str, Any]]:
    """The mean step of a run, by model, rate and plan, and how much slower than uncompressed at the
    highest rate it is."""
    for model, (values, forward, backward, microbatches) in MODELS.items():
        fastest = math.inf
        for rate in RATES:
            for name, plan in PLANS.items():
                first, later = (
                    min(
                        simulate(
                            StepSpec(
                                schedule,
                                STAGES,
                                microbatches,
                                [StageTimes(forward, backward)] * STAGES,
                                [edge(plan, values, is_first)] * (STAGES - 1),
                                Network([Host(rate, rate)] * STAGES, LATENCY),
                                syncs_result=plan is not None,
                            )
                        ).seconds
                        for schedule in SCHEDULES
                    )
                    for is_first in (True, False)
                )
                step = (first + (EPOCHS - 1) * later) / EPOCHS
                fastest = min(fastest, step) if plan is None else fastest
                yield {
                    "model": model,
                    "mbit": rate / 1e6,
                    "plan": name,
                    "first_s": round(first, 4),
                    "later_s": round(later, 4),
                    "slower": round(step / fastest, 4),
                }


def edge(plan: tuple[str, str] | None, values: int, is_first: bool) -> EdgeCost:
    """What crosses an edge for each micro-batch."""
    if plan is None:
        return EdgeCost(MessageCost(4.0 * values), MessageCost(4.0 * values), is_managed=False)
    ways = []
    for spec in plan:
        scheme = tw.scheme(spec)
        coder = scheme
        if isinstance(scheme, Delta):
            coder = scheme.first if is_first else scheme.change
        nbytes = coder.row_nbytes(values, torch.float32)
        seconds = 4 * values * next(s for kind, s in CODING.items() if spec.startswith(kind))
        ways.append(MessageCost(float(nbytes), seconds, seconds))
    return EdgeCost(*ways)


def draw(rows: list[dict[str, Any]], path: Path) -> None:
    """How much slower each plan gets as links do."""
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(1, len(MODELS), figsize=(10, 4), sharey=True)
    for axis, model in zip(axes, MODELS, strict=True):
        for name in PLANS:
            own = [row for row in rows if (row["model"], row["plan"]) == (model, name)]
            axis.plot([r["mbit"] for r in own], [r["slower"] for r in own], "o-", label=name)
        axis.set(xscale="log", yscale="log", xlabel="Mbit/s", title=f"{model} (simulated)")
        axis.invert_xaxis()
    axes[0].set_ylabel("times as long as fp32 at 10 Gbit/s")
    axes[0].legend()
    figure.tight_layout()
    figure.savefig(path, dpi=110)


if __name__ == "__main__":
    main()
