"""``thinwire finetune --dpo`` beside TRL's ``DPOTrainer`` on one core, in pairs a second.

Both train the same LoRA adapters of a random model for one epoch. A pair's prompt and its two
answers are equally long, so TRL has no padding. It runs without activation checkpointing, and
with each precision and number of pairs in a pass; the fastest counts. Computing its reference
beforehand would only move that time.

python -m benchmarks.finetune.preferences
python -m benchmarks.finetune.preferences --family qwen3.5
python -m benchmarks.finetune.preferences --like HuggingFaceTB/SmolLM2-135M-Instruct --batch 2
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch

from benchmarks.common.runs import document, read_run
from benchmarks.finetune import families
from benchmarks.finetune.against_trl import FAMILY
from benchmarks.finetune.trl_runs import find_lora_targets, list_precisions, load_model
from thinwire.utils import devices

STEPS = 11  # of which the first is not timed


def write_pairs(path: Path, count: int, tokens: int) -> None:
    draw = random.Random(0)

    def draw_message(role: str, words: int) -> list[dict[str, str]]:
        return [{"role": role, "content": " ".join(draw.choices(families.WORDS, k=words))}]

    with path.open("w") as file:
        for _ in range(count):
            pair = {"prompt": draw_message("user", tokens)}
            for side in ("chosen", "rejected"):
                pair[side] = draw_message("assistant", tokens - 1)  # The template ends it.
            print(json.dumps(pair), file=file)


def time_trl(folder: Path, batch: int, pairs_a_pass: int, precision: str, steps: int = -1) -> float:
    """Return the pairs that TRL trains in a second."""
    import datasets
    import peft
    import transformers
    import trl

    ends: list[float] = []

    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            ends.append(time.perf_counter())

    settings = trl.DPOConfig(
        str(folder / "trl"),
        num_train_epochs=1,
        max_steps=steps,
        per_device_train_batch_size=pairs_a_pass,
        gradient_accumulation_steps=batch // pairs_a_pass,
        max_length=None,
        activation_checkpointing=False,
        bf16=precision == "bf16",
        use_cpu=True,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = trl.DPOTrainer(
        load_model(folder, precision),
        args=settings,
        train_dataset=datasets.Dataset.from_json(str(folder / "pairs.jsonl"), cache_dir=folder),
        processing_class=transformers.AutoTokenizer.from_pretrained(folder / "model"),
        peft_config=peft.LoraConfig(r=16, lora_alpha=32, target_modules=find_lora_targets(folder)),
        callbacks=[Clock()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    return batch * (len(ends) - 1) / (ends[-1] - ends[0])


def time_thinwire(folder: Path, batch: int) -> float:
    """Return the pairs that ``finetune`` trains in a second."""
    out = Path(tempfile.mkdtemp(dir=folder), "run")
    line = f"finetune model pairs.jsonl --dpo --train.batch {batch} --train.epochs 1 --out {out}"
    line += " --device cpu --threads 1 --data.validation 0 --train.examples 0"
    command = [sys.executable, "-m", "thinwire", *line.split()]
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    _, (_, *steps) = read_run(out)
    return 1e3 * batch / statistics.fmean(step["step_ms"] for step in steps)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--family", choices=families.SIZES, default=FAMILY)
    sizes.add_argument("--like", metavar="MODEL", help="use the sizes of this folder or hub id")
    parser.add_argument("--tokens", type=int, default=150, help="of a prompt, and of each answer")
    parser.add_argument("--batch", type=int, choices=(1, 2, 4, 8, 16), default=8)
    parser.add_argument("--turns", type=int, default=3, help="how often each run is repeated")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    os.environ |= {"OMP_NUM_THREADS": "1", "TQDM_DISABLE": "1"}
    torch.set_num_threads(1)
    batch = options.batch
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        like = options.like
        model = families.build_like(like) if like else families.build_small(options.family)
        families.save_model(model, folder / "model")
        write_pairs(folder / "pairs.jsonl", STEPS * batch, options.tokens)
        passes = [count for count in (1, 2, 4, 8, 16) if count <= batch]
        settings = itertools.product(passes, list_precisions(devices.CPU))
        pairs, precision = max(settings, key=lambda x: time_trl(folder, batch, *x, steps=3))
        rows = []
        for _ in range(options.turns):
            rates = {"trl": time_trl(folder, batch, pairs, precision)}
            rates["thinwire"] = time_thinwire(folder, batch)
            rows.append(rates | {"ratio": rates["thinwire"] / rates["trl"]})
    if options.json:
        setting = {"trl_pairs": pairs, "trl_precision": precision}
        print(json.dumps(document("finetune.preferences", rows) | setting, indent=1))
        return
    for row in rows:
        print(
            f"{row['thinwire']:.2f} pairs a second, {row['ratio']:.2f} times TRL's "
            f"{row['trl']:.2f} in {precision}, with {pairs} in a pass"
        )


if __name__ == "__main__":
    main()
