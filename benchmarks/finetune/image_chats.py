"""``thinwire finetune`` beside TRL's ``SFTTrainer``, on chats with images.

SmolVLM learns to read generated receipts of uneven lengths, without image splitting. All runs
train the same LoRA adapters of the language model, with one thread for each process. TRL runs in
each precision that the CPU has, and the fastest counts; ``finetune`` chooses its own dtype.
TRL's time is that of ``train()``, without activation checkpointing or validation. The time of
``finetune`` is that of encoding the images, also the held-out ones, plus that of its steps.

The run ``one`` has one process and an empty cache. The runs ``two`` and ``two-raw`` have two
stages, with the default codecs and with raw links, and their validation losses are compared. They
reuse the images that an earlier run has encoded, so their times are not compared with TRL's.

python -m benchmarks.finetune.image_chats
python -m benchmarks.finetune.image_chats --runs two two-raw --chats 64
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.common.runs import document, download_model, read_run
from benchmarks.finetune.trl_runs import DTYPES, list_precisions
from thinwire.utils import devices

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
RANK = 16
LEARNING_RATE = 2e-4
TARGETS = r".*text_model.*_proj"
GOODS = ("bread", "milk", "apples", "rice", "coffee", "butter", "cheese", "onions", "soap", "honey")
#: The options of each run of ``finetune``, in the order in which they run.
RUNS = {
    "one": "--nproc 1",
    "two": "--nproc 2 --pipeline.stages 2",
    "two-raw": "--nproc 2 --pipeline.stages 2 --forward raw --backward raw",
}


def write_chats(path: Path, count: int, seed: int) -> None:
    """Write chats about receipts of one to eight lines, and their images beside the file."""
    from PIL import Image, ImageDraw, ImageFont

    draw = random.Random(seed)
    with path.open("w") as file:
        for number in range(count):
            goods = draw.sample(GOODS, draw.randint(1, 8))
            text = "\n".join(f"{good} {draw.uniform(1, 40):.2f}" for good in goods)
            image = Image.new("RGB", (512, 512), tuple(draw.choices(range(215, 256), k=3)))
            corner = (draw.randrange(20, 180), draw.randrange(20, 70))
            font = ImageFont.load_default(draw.randrange(28, 40))
            ImageDraw.Draw(image).text(corner, text, "black", font, spacing=14)
            image_path = path.with_name(f"{path.stem}-{number}.png")
            image.save(image_path)
            question = [{"type": "image"}, {"type": "text", "text": "What is written here?"}]
            messages = [
                {"role": "user", "content": question},
                {"role": "assistant", "content": [{"type": "text", "text": text}]},
            ]
            print(json.dumps({"messages": messages, "images": [str(image_path)]}), file=file)


def train_with_trl(folder: Path, options: argparse.Namespace, precision: str) -> dict[str, Any]:
    """Train with TRL in this process, and return its seconds and steps."""
    import datasets
    import peft
    import transformers
    import trl

    processor = transformers.AutoProcessor.from_pretrained(MODEL)
    processor.image_processor.do_image_splitting = False
    chats = datasets.Dataset.from_json(str(folder / "chats.jsonl"), cache_dir=folder)
    settings = trl.SFTConfig(
        str(folder / "trl"),
        num_train_epochs=options.epochs,
        per_device_train_batch_size=options.trl_rows,
        gradient_accumulation_steps=options.batch // options.trl_rows,
        learning_rate=LEARNING_RATE,
        max_length=None,
        assistant_only_loss=True,
        activation_checkpointing=False,
        model_init_kwargs={"dtype": DTYPES[precision], "device_map": {"": "cpu"}},
        bf16=precision == "bf16",
        use_cpu=True,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    with contextlib.redirect_stdout(sys.stderr):
        trainer = trl.SFTTrainer(
            MODEL,
            settings,
            train_dataset=chats.cast_column("images", datasets.List(datasets.Image())),
            processing_class=processor,
            peft_config=peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules=TARGETS),
        )
        began = time.perf_counter()
        result = trainer.train()
    seconds = time.perf_counter() - began
    return {"seconds": seconds, "steps": result.global_step, "precision": precision}


def train_with_thinwire(folder: Path, name: str, options: argparse.Namespace) -> dict[str, Any]:
    """Run ``finetune`` as one of the ``RUNS``, and return its seconds, steps and last loss."""
    line = f"finetune {MODEL} chats.jsonl --data.validation held-out.jsonl --out {name}"
    line += f" --train.epochs {options.epochs} --train.batch {options.batch}"
    line += f" --train.lr {LEARNING_RATE} --lora.rank {RANK} --lora.targets {TARGETS}"
    line += " --device cpu --threads 1 --link.rate none"
    line += f" --train.examples 0 --train.load-best-model-at-end false {RUNS[name]}"
    subprocess.run(
        [sys.executable, "-m", "thinwire", *line.split()],
        cwd=folder,
        env=os.environ | {"THINWIRE_CACHE": str(folder / "cache")},
        stdout=sys.stderr,
        check=True,
    )
    summary, steps = read_run(folder / name)
    return {
        "seconds": summary["images"]["seconds"] + sum(step["step_ms"] for step in steps) / 1e3,
        "steps": len(steps),
        "precision": summary["config"]["model"]["dtype"],
        "images": summary["images"],
        "val_loss": summary["val_loss"],
    }


def measure_run(
    folder: Path, name: str, options: argparse.Namespace, precision: str | None = None
) -> dict[str, Any]:
    """Return a run's row. Each has a new process, so its wall time includes imports and loading."""
    began = time.perf_counter()
    if name == "trl":
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            row = pool.submit(train_with_trl, folder, options, precision).result()
    else:
        row = train_with_thinwire(folder, name, options)
    return {"run": name, **row, "wall_seconds": time.perf_counter() - began}


def describe_row(row: dict[str, Any]) -> str:
    line = f"{row['run']:8}{row['seconds']:7.1f} s for {row['steps']} steps in {row['precision']}"
    if "images" in row:
        line += f", with {row['images']['seconds']:.1f} s to encode {row['images']['encoded']}"
        line += f" images; validation loss {row['val_loss']:.4f}"
    return f"{line}; {row['wall_seconds']:.1f} s for the whole command"


def compare_runs(rows: dict[str, dict[str, Any]]) -> dict[str, float]:
    """Print and return the comparisons for which both runs are there."""
    comparisons = {}
    if {"trl", "one"} <= rows.keys():
        speedup = rows["trl"]["seconds"] / rows["one"]["seconds"]
        wall_speedup = rows["trl"]["wall_seconds"] / rows["one"]["wall_seconds"]
        comparisons |= {"speedup": speedup, "wall_speedup": wall_speedup}
        print(f"finetune is {speedup:.2f} times as fast as TRL ({wall_speedup:.2f} in wall time).")
    if {"two", "two-raw"} <= rows.keys():
        difference = rows["two"]["val_loss"] - rows["two-raw"]["val_loss"]
        comparisons["val_loss_above_raw"] = difference
        print(f"The default codecs change the validation loss by {difference:+.4f}.")
    return comparisons


def parse_options() -> argparse.Namespace:
    names = ["trl", *RUNS]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", nargs="+", choices=names, default=names)
    parser.add_argument("--chats", type=int, default=16)
    parser.add_argument("--held-out", type=int, default=4, help="further chats for validation")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--batch", type=int, default=4)
    parser.add_argument("--trl-rows", type=int, default=1, help="of a pass; one needs no padding")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.batch % options.trl_rows:
        parser.error("--batch must be a multiple of --trl-rows")
    options.runs = [name for name in names if name in options.runs]  # "one" needs the empty cache.
    return options


def main() -> None:
    options = parse_options()
    os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "TQDM_DISABLE": "1"}

    # The first run's wall time must not include the download.
    download_model(MODEL)
    rows = {}
    with (
        tempfile.TemporaryDirectory() as scratch,
        contextlib.redirect_stdout(sys.stderr if options.json else sys.stdout),
    ):
        folder = Path(scratch)
        write_chats(folder / "chats.jsonl", options.chats, seed=0)
        write_chats(folder / "held-out.jsonl", options.held_out, seed=1)
        for name in options.runs:
            precisions = list_precisions(devices.CPU) if name == "trl" else [None]
            tried = [measure_run(folder, name, options, precision) for precision in precisions]
            rows[name] = min(tried, key=lambda row: row["seconds"])
            print(describe_row(rows[name]), flush=True)
        comparisons = compare_runs(rows)
    if options.json:
        results = document("finetune.image_chats", list(rows.values()))
        print(json.dumps(results | comparisons, indent=1))


if __name__ == "__main__":
    main()
