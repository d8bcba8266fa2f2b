"""Three epochs of ``finetune`` on two hosts, over a link that stands for 20 Mbit/s beside two GPUs.

The model and the chats are those of ``benchmarks.finetune.against_trl``, and all computing is real.
The link is narrowed until it has as many bits for each value that the unlimited run computes as 20
Mbit/s have for a model of width 4,096 at 2,000 tokens a second. The hosts are network namespaces,
and need root.

python -m benchmarks.fewer_bits.uplink
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common.runs import document, read_run
from benchmarks.finetune import against_trl
from thinwire.app.tools.bench.pipeline import shaped
from thinwire.network.tls.key import Key

BITS_A_VALUE = 20e6 / (4096 * 2000)
UNLIMITED = 1e10
RUNS = {
    "default": "",
    # An arrangement would give these two to one machine, which a model of 8B does not fit.
    "unweighted": (
        "--forward predicted(entropy:4,by=mean) --backward tokenwise:1.9 --arrange none "
        "--pipeline.microbatch-tokens 128"
    ),
    "bf16": "--forward bf16 --backward bf16 --arrange none",
}


def measure(folder: Path, options: str, rate: float) -> dict[str, Any]:
    latency = 0.0 if rate == UNLIMITED else against_trl.ROUND_TRIP_S / 2
    with shaped.shaped_hosts(2, rate, "1mb" if rate == UNLIMITED else "5kb", latency) as hosts:
        out = against_trl.finetune(folder, f"--train.epochs 3 --parallel.data 1 {options}", hosts)
    summary, steps = read_run(out)
    seconds = [step["step_ms"] / 1e3 for step in steps]
    epoch = len(steps) // 3
    return {
        "mbit_s": rate / 1e6,
        "forward": summary["config"]["plan"]["forward"],
        "bits": summary["bits_per_value"],
        "tokens": round(sum(step["tokens_per_s"] * step["step_ms"] / 1e3 for step in steps)),
        "seconds": sum(seconds),
        "by_epoch": [sum(seconds[k * epoch : (k + 1) * epoch]) for k in range(3)],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chats", type=int, default=96)
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=[*RUNS])
    options = parser.parse_args()
    os.environ |= {"THINWIRE_KEY": Key(None).text, "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        against_trl.write_inputs(folder, options.chats, 40, 800)
        unlimited = measure(folder, "", UNLIMITED)
        rate = BITS_A_VALUE * against_trl.WIDTH * unlimited["tokens"] / unlimited["seconds"]
        rows = [{"run": "unlimited", **unlimited}]
        for name in options.runs:
            row = measure(folder, RUNS[name], rate)
            rows.append({"run": name, **row, "times": row["seconds"] / unlimited["seconds"]})
    print(json.dumps(document("fewer_bits.uplink", rows), indent=1))


if __name__ == "__main__":
    main()
