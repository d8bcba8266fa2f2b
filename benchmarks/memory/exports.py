"""Measure the peak memory of each kind of export, on a random model; this needs Linux.

    python -m benchmarks.memory.exports FOLDER [llama|moe]

The model and its runs are kept in FOLDER, so that another release can export the same runs. The
figures are the growth over a process that has imported the libraries.
"""

from __future__ import annotations

import multiprocessing
import resource
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import peft  # noqa: F401  Its import is no part of an export.
import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

from thinwire.app.cli.export import parse_export_args
from thinwire.app.export.export import export_run

SIZES = {"vocab_size": 16_000, "hidden_size": 1024, "num_attention_heads": 8}
MODELS = {
    "llama": transformers.LlamaConfig(**SIZES, num_hidden_layers=18, intermediate_size=2816),
    "moe": transformers.Qwen3MoeConfig(
        **SIZES, num_hidden_layers=8, num_experts=32, moe_intermediate_size=256, norm_topk_prob=True
    ),
}
RUNS = {"lora": ["--lora.rank=8", "--lora.targets=all-linear"], "full": []}
EXPORTS = [("lora", "adapter"), ("lora", "hf"), ("full", "hf"), ("full", "safetensors")]
GGUF_TYPES = ["f16", "q4_0", "q5_0", "q4_k_m"]  # The last one needs llama-quantize.


def prepare(folder: Path, name: str) -> None:
    """Save a model in bfloat16, and train it for one step in each way."""
    model = transformers.AutoModelForCausalLM.from_config(MODELS[name], dtype=torch.bfloat16)
    model.save_pretrained(folder / "base")
    tokens = ["end", "on", *sorted(pre_tokenizers.ByteLevel.alphabet())]  # GGUF needs a BPE.
    words = Tokenizer(models.BPE({token: k for k, token in enumerate(tokens)}, [("o", "n")]))
    words.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end")
    tokenizer.save_pretrained(folder / "base")
    (folder / "data.txt").write_text("one two " * 15)
    for run, options in RUNS.items():
        command = [
            *(sys.executable, "-m", "thinwire", "train", "--nproc=1", f"--out={folder / run}"),
            *(f"--model.path={folder / 'base'}", f"--data.path={folder / 'data.txt'}"),
            *("--model.context=4", "--model.dtype=float32", "--steps=1", "--train.batch=1"),
            *("--pipeline.microbatches=1", "--train.optimizer=sgd(momentum=0)", *options),
        ]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def megabytes(key: str) -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(key)) * 1024 / 1e6


def measure(run: Path, form: str, *options: str) -> None:
    resident, anonymous, began = megabytes("VmRSS"), [megabytes("RssAnon")], time.monotonic()

    def sample() -> None:
        while True:
            anonymous.append(megabytes("RssAnon"))
            time.sleep(0.002)

    threading.Thread(target=sample, daemon=True).start()
    export_run(
        *parse_export_args([str(run), f"--to={form}", f"--out={run.parent / 'out'}", *options])
    )
    label = " ".join([run.name, "--to", form, *options])
    print(
        f"{label}: peak RSS +{megabytes('VmHWM') - resident:.0f} MB, anonymous "
        f"+{max(anonymous) - anonymous[0]:.0f} MB, {time.monotonic() - began:.1f} s"
    )
    if "--dtype=q4_k_m" in options:
        peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024 / 1e6
        # Linux starts the peak of a child at that of its parent.
        print(f"llama-quantize: peak RSS of at most {peak:.0f} MB, with the file that it maps")
    shutil.rmtree(run.parent / "out")


def in_process(function: object, *arguments: object) -> None:
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    process.join()
    if process.exitcode:
        sys.exit(1)


if __name__ == "__main__":
    home = Path(sys.argv[1])
    if not home.exists():
        in_process(prepare, home, sys.argv[2] if len(sys.argv) > 2 else "llama")
    for kind, to in EXPORTS:
        in_process(measure, home / kind, to)
    for dtype in GGUF_TYPES if shutil.which("llama-quantize") else GGUF_TYPES[:-1]:
        in_process(measure, home / "lora", "gguf", f"--dtype={dtype}")
