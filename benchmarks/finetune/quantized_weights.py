"""LoRA on quantized weights in two stages: memory, the time of a pass, and the loss.

# a quarter of an hour
python -m benchmarks.finetune.quantized_weights HuggingFaceTB/SmolLM2-135M-Instruct
"""

from __future__ import annotations

import argparse
import multiprocessing
import pydoc_data.topics
import re
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import peft
import torch

import thinwire as tw
from benchmarks.common.runs import train
from thinwire.models import loading
from thinwire.models.quantized import QuantizedLinear

FORMS = ("float32", "int8", "int6", "int5", "nf4")


def loaded(model: str, form: str) -> Any:
    lora = peft.LoraConfig(r=8, task_type="CAUSAL_LM")
    return tw.load(model, 0, 2, dtype=form, prepare=lambda m: peft.get_peft_model(m, lora))


def resident(name: str) -> float:
    return int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024


def memory(model: str, form: str) -> None:
    loading.build_skeleton(model, None, loading.load_config(model))  # which imports its code
    Path("/proc/self/clear_refs").write_text("5")
    before, stage = resident("VmRSS"), loaded(model, form)
    peak, tensors = resident("VmHWM") - before, [*stage.parameters(), *stage.buffers()]
    layers = [m for m in stage.modules() if isinstance(m, QuantizedLinear)]
    coded = sum(x.nbytes for m in layers for x in m.buffers())
    share = coded / sum(2 * m.in_features * len(m.codes) for m in layers)
    print(
        f"{form}: layers {coded / 1e6:.0f} MB, {share:.3f} of bf16; stage "
        f"{sum(x.nbytes for x in tensors) / 1e6:.0f}, embedding "
        f"{max(x.nbytes for x in tensors) / 1e6:.0f}, peak {peak / 1e6:.0f}",
        flush=True,
    )


def speed(model: str) -> None:
    stages = {form: loaded(model, form) for form in FORMS}
    for tokens in (64, 256):
        times: dict[str, list[float]] = {form: [] for form in FORMS}
        for form in FORMS * 3:
            began = time.process_time()
            stages[form](torch.randint(1000, (1, tokens))).sum().backward()
            times[form].append(time.process_time() - began)
        plain, *others = map(statistics.median, times.values())
        print(
            f"{tokens} tokens, {', '.join(FORMS[1:])} to float32:",
            *(f"{t / plain:.2f}" for t in others),
        )


def losses(model: str, steps: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        (text := Path(folder, "a.txt")).write_text("".join(pydoc_data.topics.topics.values()))
        words = [f"--model.path={model}", f"--data.path={text}", f"--steps={steps}", "--threads=1"]
        words += ["--lora.rank=8", "--model.context=32", "--train.batch=2", "--link.rate=none"]
        words += [
            "--forward=raw",
            "--backward=raw",
            "--data.validation=0.02",
            "--parallel.inprocess",
        ]
        words += ["--pipeline.schedule=V1F1B", "--pipeline.microbatches=1"]
        for form in FORMS:
            summary, _ = train([*words, f"--model.dtype={form}"])
            cpu = summary["cpu"][0]["step_ms"]
            print(f"{form}: loss {summary['val_loss']:.4f}, CPU {cpu:.0f} ms a step", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("model")
    parser.add_argument("--steps", type=int, default=100, help="0: no training")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for form in FORMS[1:]:
        (process := multiprocessing.Process(target=memory, args=(options.model, form))).start()
        process.join()
    speed(options.model)
    if options.steps:
        losses(options.model, options.steps)
