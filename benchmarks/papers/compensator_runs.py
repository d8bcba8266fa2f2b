"""Runs that are compensated: test accuracy in %. What is in --work is not done again.

# ResNet-8 behind topk:0.1, used without; 3 seeds
python -m benchmarks.papers.compensator_runs digits
# the same on Fashion-MNIST
python -m benchmarks.papers.compensator_runs fashion
# trained with all tokens, used with merged ones
python -m benchmarks.papers.compensator_runs dinov2
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from PIL import Image
from sklearn.datasets import load_digits

from benchmarks.common import idx

FASHION = Path("/usr/share/datasets/fashion-mnist")
ALONE = ("--parallel.inprocess", "--link.rate=none", "--backward=raw", "--pipeline.microbatches=2")
RESNET = ("--model.kind=resnet8", "--train.batch=64")
ON_FASHION = (f"--data.path={FASHION}", "--train.samples=8192", "--data.validation=0.02")
Rows = Iterator[dict[str, float]]


def thinwire(command: str, out: Path, *words: Any) -> Any:
    """What a command prints that writes ``out``."""
    kept = out.with_name(f"{out.name}.json")
    if not kept.exists():
        line = [command, *map(str, words), f"--out={out}", "--json", "--threads=1"]
        kept.write_bytes(subprocess.check_output([sys.executable, "-m", "thinwire", *line]))
    return json.loads(kept.read_text())


def write_images(folder: Path, pixels: Any, labels: Any) -> str:
    """Write images, a third of them to test on; returns the option that names them."""
    for number, (image, label) in enumerate(zip(pixels, labels, strict=True)):
        own = folder / ("train" if number % 3 else "test") / str(int(label))
        own.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(own / f"{number}.png")
    return f"--data.path={folder}"


def mismatch(work: Path, words: Any, trained: str, used: str, *options: str) -> dict[str, float]:
    thinwire("train", work / "run", *ALONE, *words, f"--forward={trained}")
    matched = thinwire("train", work / "matched", *ALONE, *words, f"--forward={used}")
    line = (work / "run", f"--to={used}", "--split=test", *options)
    bias = thinwire("compensate", work / "bias", *line, "--rank=0")["scores"]["compensated"]
    scores = thinwire("compensate", work / "rungs", *line)["scores"] | {"biases alone": bias}
    right = {name: score["accuracy"] for name, score in scores.items()}
    return right | {"matched": matched["test_accuracy_codec"]}


def digits(work: Path) -> Rows:
    data = load_digits()
    path = write_images(work / "digits", (15 * data.images).astype("uint8"), data.target)
    for seed in range(3):
        words = (*RESNET, path, "--train.epochs=10", f"--train.seed={seed}")
        words += ("--pipeline.stages=3", "--pipeline.microbatches=4")  # one link loses too little
        yield mismatch(work / f"digits-{seed}", words, "topk:0.1", "raw")


def fashion(work: Path) -> Rows:
    for seed in range(3):
        words = (*RESNET, *ON_FASHION, f"--train.seed={seed}")
        yield mismatch(work / f"fashion-{seed}", words, "topk:0.1", "raw")


def dinov2(work: Path) -> Rows:
    pixels = idx.read_idx_tensor(FASHION / "train-images-idx3-ubyte.gz", 3)[:2400].numpy()
    labels = idx.read_idx_tensor(FASHION / "train-labels-idx1-ubyte.gz", 1)[:2400]
    words = ["--model.path=facebook/dinov2-small", write_images(work / "clothes", pixels, labels)]
    words += ["--data.size=84", "--train.epochs=1", "--train.lr=3e-5", "--pipeline.cuts=4"]
    yield mismatch(work / "dinov2", words, "raw", "merge:27", "--steps=100")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("what", choices=["digits", "fashion", "dinov2"])
    parser.add_argument("--work", type=Path, default=Path("runs/other-use"))
    options = parser.parse_args()
    for row in globals()[options.what](options.work):
        print(", ".join(f"{name} {100 * value:.1f}" for name, value in row.items()), flush=True)
