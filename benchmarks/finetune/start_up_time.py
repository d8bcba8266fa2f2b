"""The CPU seconds of a whole ``thinwire finetune`` command, beside those of a minimal TRL script.

Both train LoRA adapters of a random Qwen3 of 8 million parameters, and save them. With one step on
short chats, almost all of the time is the start. With one epoch of 128 chats of 40 to 800 tokens,
``finetune`` has its defaults, so it also validates and writes examples. TRL runs in each precision
that the CPU has, and the fastest counts.

python -m benchmarks.finetune.start_up_time
"""

from __future__ import annotations

import argparse
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.finetune.against_trl import write_inputs
from benchmarks.finetune.trl_runs import BATCH, DTYPES, list_precisions
from thinwire.utils import devices

#: One chat a pass is TRL's fastest configuration for chats of uneven lengths on a CPU.
SCRIPT = f"""
import sys, datasets, peft, trl

settings = trl.SFTConfig(
    sys.argv[1], num_train_epochs=1, max_steps=int(sys.argv[2]), per_device_train_batch_size=1,
    gradient_accumulation_steps={BATCH}, gradient_checkpointing=False, use_cpu=True,
    assistant_only_loss=True, report_to=[], bf16=sys.argv[3] == "bfloat16",
    model_init_kwargs=dict(dtype=sys.argv[3]),
)
trainer = trl.SFTTrainer(
    "model", settings, train_dataset=datasets.Dataset.from_json("chats.jsonl", cache_dir="."),
    peft_config=peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"),
)
trainer.train()
trainer.save_model()
"""

#: The lengths of the chats, TRL's ``max_steps``, and the options of ``finetune``.
CASES = {
    "one step": ((10, 20), 1, "--steps 1 --train.examples 0"),
    "one epoch": ((40, 800), -1, "--train.epochs 1"),
}


def cpu_seconds(words: str, folder: Path) -> float:
    """Return the CPU seconds of Python with these arguments, with those of its children."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, *words.split()], cwd=folder, check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=3, help="how often each run is repeated")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    for name in options.cases:
        lengths, steps, more = CASES[name]
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            write_inputs(folder, 128, *lengths)
            (folder / "script.py").write_text(SCRIPT)
            finetune = f"-m thinwire finetune model chats.jsonl --train.batch {BATCH} {more}"
            finetune += " --device cpu --threads 1"
            theirs = {DTYPES[precision]: [] for precision in list_precisions(devices.CPU)}
            ours = []
            for turn in range(options.turns):
                for dtype, seconds in theirs.items():
                    seconds.append(cpu_seconds(f"script.py trl-{turn} {steps} {dtype}", folder))
                ours.append(cpu_seconds(f"{finetune} --out run-{turn}", folder))
        trl_s = min(map(statistics.median, theirs.values()))
        own_s = statistics.median(ours)
        print(f"{name}: {own_s:.1f} s against TRL's {trl_s:.1f} s, {own_s / trl_s:.2f} times")


if __name__ == "__main__":
    main()
