"""A LoRA step with the head in chunks and with whole logits: memory, CPU time and differences.

python -m benchmarks.finetune.chunked_head     # two minutes, and 6 GB of memory
"""

from __future__ import annotations

import multiprocessing
import resource
import time
from typing import Any

import peft
import torch
import transformers

import thinwire as tw
from thinwire.pipeline.single_process import process_group

TOKENS, TRAINED, STEPS = 2048, 512, 3
SIZES = {"hidden_size": 256, "intermediate_size": 768, "num_hidden_layers": 4, "head_dim": 64}
SIZES |= {"vocab_size": 151936, "num_attention_heads": 4, "num_key_value_heads": 2}


def measured(chunked: bool) -> tuple[float, float, float, Any]:
    """Return the CPU seconds of a step, the peak RSS in MB, the loss and the gradients."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    config = transformers.Qwen3Config(**SIZES, tie_word_embeddings=True)
    lora = peft.LoraConfig(r=8, init_lora_weights=False)
    (stage,) = tw.split(peft.get_peft_model(transformers.Qwen3ForCausalLM(config), lora), 1)
    if chunked:
        stage.chunk_head()
    x = torch.randint(config.vocab_size, (1, TOKENS))
    target = x.roll(-1, 1)
    target[:, :-TRAINED] = -100
    with process_group():
        placed = [stage.on_pipeline(x)]
        schedule = tw.build_schedule("GPipe", placed, 1, tw.TokenLoss())
        pipeline, times = tw.Pipeline(schedule, placed, transport=tw.MemoryTransport()), []
        for _ in range(STEPS):
            stage.zero_grad()
            began = time.process_time()
            loss = pipeline.step(x, target=target).loss
            times.append(time.process_time() - began)
        pipeline.close()
    gradients = torch.cat([p.grad.flatten() for p in stage.parameters() if p.grad is not None])
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024e-6
    return min(times), peak, loss, gradients.numpy()


def main() -> None:
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        chunked, whole = pool.map(measured, (True, False), chunksize=1)
    for name, (seconds, peak, loss, _) in (("in chunks", chunked), ("whole", whole)):
        print(f"{name}: {seconds:.1f} CPU seconds a step, {peak:,.0f} MB, loss {loss:.6f}")
    difference = abs(chunked[3] - whole[3]).max() / abs(whole[3]).max()
    print(f"time {chunked[0] / whole[0]:.2f}; gradients differ by {difference:.1e} of the largest")


if __name__ == "__main__":
    main()
