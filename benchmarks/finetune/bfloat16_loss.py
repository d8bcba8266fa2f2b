"""The validation loss of ``thinwire finetune`` on a CPU, in bfloat16 and in float32.

Both dtypes train on the same chats in the same order, for each of several seeds. ``--out`` gets the
results, and a second start skips the runs that are there.

python -m benchmarks.finetune.bfloat16_loss
"""

from __future__ import annotations

import argparse
import itertools
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.common import runs
from benchmarks.finetune.real_model import MODEL, write_chats
from thinwire.utils.disk import write_atomically

DTYPES = ("float32", "bfloat16")
OPTIONS = "--steps 200 --train.batch 2 --train.examples 0 --device cpu --threads 1"


def measure_loss(model: str, data: Path, dtype: str, seed: int) -> float:
    """Return the validation loss at the end of one run."""
    out = data.with_name(f"{dtype}-{seed}")
    command = [sys.executable, "-m", "thinwire", "finetune", model, str(data), *OPTIONS.split()]
    command += ["--model.dtype", dtype, "--train.seed", str(seed), "--out", str(out)]
    subprocess.run(command, check=True, stdout=sys.stderr)
    summary, _ = runs.read_run(out)
    return float(summary["val_loss"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--dtypes", nargs="+", choices=DTYPES, default=DTYPES)
    parser.add_argument("--out", type=Path, default=runs.OUT / "bfloat16_loss.json")
    options = parser.parse_args()
    options.out.parent.mkdir(parents=True, exist_ok=True)
    rows = runs.read_document(options.out)["rows"]
    model = runs.download_model(MODEL)
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder, "chats.jsonl")
        write_chats(data, model, 680, 30, 700)
        for seed, dtype in itertools.product(options.seeds, options.dtypes):
            if not any((row["seed"], row["dtype"]) == (seed, dtype) for row in rows):
                loss = measure_loss(model, data, dtype, seed)
                rows.append({"seed": seed, "dtype": dtype, "val_loss": loss})
                results = runs.document("finetune.bfloat16_loss", rows)
                write_atomically(options.out, json.dumps(results, indent=1))
    for seed in options.seeds:
        losses = (f"{row['dtype']} {row['val_loss']:.4f}" for row in rows if row["seed"] == seed)
        print(f"seed {seed}: {', '.join(losses)}")


if __name__ == "__main__":
    main()
