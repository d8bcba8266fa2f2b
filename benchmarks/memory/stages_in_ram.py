"""What a stage of a pretrained model takes of memory, beside its share of the whole.

    python -m benchmarks.memory.stages_in_ram --out benchmarks/results/memory.json
    python -m benchmarks.memory.stages_in_ram --recompute \\
        --out benchmarks/results/memory_recompute.json

A Llama with untied embeddings and random weights is written into a temporary folder, loaded by 1, 2
and 4 processes with ``tw.load``, a stage each, and trained for some steps with AdamW. Counted are a
process's own pages (RssAnon, looked at every 5 ms) above those after the imports. The share is that
of one process, plus one set of buffers at the stage's boundaries: a step's hidden states, and their
gradients.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import thinwire as tw

SIZES = {"hidden_size": 768, "intermediate_size": 2048, "num_hidden_layers": 12}
VOCABULARY, LENGTH, ROWS, PARTS, STEPS = 16_000, 128, 8, 8, 3


def resident() -> int:
    """Bytes of this process's own pages."""
    found = re.search(r"RssAnon:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return 1024 * int(found[1])


class Peak(threading.Thread):
    """The most pages seen."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.most = 0

    def run(self) -> None:
        while True:
            self.most = max(self.most, resident())
            time.sleep(0.005)


def recomputed(model: Any) -> Any:
    """The model, whose activations are computed again in the backward pass."""
    model.gradient_checkpointing_enable()
    return model


def worker(model: str, recompute: bool) -> None:
    """One stage: load, train, and tell."""
    import transformers.models.llama.modeling_llama  # noqa: F401  part of the baseline

    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    baseline, peak = resident(), Peak()
    peak.start()
    module = tw.load(model, rank, ranks, prepare=recomputed if recompute else None)
    module.train()
    example = torch.empty(ROWS // PARTS, LENGTH, dtype=torch.int64)
    placed = module.on_pipeline(example)
    schedule = tw.build_schedule("Interleaved1F1B", [placed], PARTS, tw.TokenLoss())
    pipeline = tw.Pipeline(schedule, [placed], tw.Plan("tile", "int8"))
    optimizer = torch.optim.AdamW(module.parameters(), 1e-4)
    for step in range(STEPS):
        generator = torch.Generator().manual_seed(step)
        x = torch.randint(VOCABULARY, (ROWS, LENGTH), generator=generator)
        pipeline.step(*([] if rank else [x]), target=x.roll(-1, 1))
        optimizer.step()
        optimizer.zero_grad()
    told: list[Any] = [None] * ranks
    parameters = sum(p.numel() for p in module.parameters())
    dist.all_gather_object(told, [parameters, peak.most - baseline])
    if rank == 0:
        print(json.dumps(told))
    pipeline.close()
    dist.destroy_process_group()


def measured(model: str, processes: int, recompute: bool) -> list[list[int]]:
    """Parameters and bytes of each process."""
    words = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    words += ["--nproc-per-node", str(processes), "-m", "benchmarks.memory.stages_in_ram"]
    words += ["--model", model]
    words += ["--recompute"] if recompute else []
    found = subprocess.run(words, stdout=subprocess.PIPE, text=True, check=True)
    lines: list[list[int]] = json.loads(found.stdout.splitlines()[-1])
    return lines


def main() -> None:
    """Measure 1, 2 and 4 processes, and write what was found."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path)
    parser.add_argument("--model", help="the folder of the model, in a process of a measurement")
    parser.add_argument("--recompute", action="store_true", help="activations in the backward")
    options = parser.parse_args()
    if options.model is not None:
        worker(options.model, options.recompute)
        return
    import transformers

    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY, num_attention_heads=12, tie_word_embeddings=False, **SIZES
    )
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
        whole = measured(folder, 1, options.recompute)[0]
        for processes in (2, 4):
            found = measured(folder, processes, options.recompute)
            for stage, (parameters, nbytes) in enumerate(found):
                edges = (stage > 0) + (stage < processes - 1)
                buffers = 2 * edges * ROWS * LENGTH * SIZES["hidden_size"] * 4
                share = whole[1] / processes + buffers
                rows.append(
                    {
                        "processes": processes,
                        "stage": stage,
                        "parameters": parameters,
                        "megabytes": round(nbytes / 1e6, 1),
                        "of_its_share": round(nbytes / share, 3),
                    }
                )
                print(rows[-1], flush=True)
    document = {
        "parameters": whole[0],
        "one_process_megabytes": round(whole[1] / 1e6, 1),
        "torch": torch.__version__,
        "date": time.strftime("%Y-%m-%d"),
        "command": "python -m benchmarks.memory.stages_in_ram" + " --recompute" * options.recompute,
        "rows": rows,
    }
    print(f"one process: {document['one_process_megabytes']:,} MB, {whole[0]:,} parameters")
    if options.out is not None:
        options.out.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
