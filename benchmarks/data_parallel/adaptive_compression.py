"""What ``lgreco`` saves of a model's gradients, and how much of them ``sidco`` keeps.

    python -m benchmarks.data_parallel.adaptive_compression gpt distilbert/distilgpt2

trains the small GPT, and a causal model that transformers reads, for a few steps in this process.
Widths are chosen by the gradients of the last step but one. Given are their bytes, and the error of
the last step's gradients, as shares of those of the uniform width; then the values that ``sidco``
keeps of each tensor as a share of those asked for.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.common.runs import document
from thinwire.app.config.config import DataConfig, ModelConfig
from thinwire.app.tasks.gpt import model as gpt
from thinwire.app.tasks.gpt import text
from thinwire.codecs import codec
from thinwire.data_parallel.exchanges import exchange
from thinwire.data_parallel.exchanges.knapsack import fewest_bytes

UNIFORM = ("int4:symmetric,round=stochastic", "ef(topk:0.01)")
SHARES = ("0.1", "0.01", "0.001")
CONTEXT, ROWS = 128, 4


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("models", nargs="+", help="gpt, or a name or folder for transformers")
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--json", type=Path, help="file to write the results to")
    given = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rows = []
    for name in given.models:
        net, loss = small_gpt() if name == "gpt" else pretrained(name)
        before, after = last_gradients(net, loss, given.steps)
        for row in (*widths(before, after), *shares(after)):
            rows.append({"model": name, **row})
            print(
                "  ".join(
                    f"{value:.3f}" if isinstance(value, float) else value
                    for value in rows[-1].values()
                ),
                flush=True,
            )
    if given.json:
        given.json.write_text(
            json.dumps(document("data_parallel.adaptive_compression", rows), indent=1) + "\n"
        )


def widths(before: list[Tensor], after: list[Tensor]) -> Iterator[dict[str, Any]]:
    for spec in UNIFORM:
        options = exchange(spec).variants()
        sizes = [[option.nbytes(x.shape) for option in options] for x in before]
        errors = [[option.error(x) for option in options] for x in before]
        uniform = [options.index(exchange(spec))] * len(before)
        planned = fewest_bytes(sizes, errors, uniform)
        sent = [sum(row[k] for row, k in zip(sizes, c, strict=True)) for c in (planned, uniform)]
        lost = [
            sum(options[k].error(x) for x, k in zip(after, choice, strict=True))
            for choice in (planned, uniform)
        ]
        yield {"spec": f"lgreco({spec})", "bytes": sent[0] / sent[1], "error": lost[0] / lost[1]}


def shares(gradients: list[Tensor]) -> Iterator[dict[str, Any]]:
    for share in SHARES:
        coder, ratios = codec(f"sidco:{share}"), []
        for x in (x.reshape(1, -1) for x in gradients if x.numel() >= 1 << 14):
            kept = coder.decode(coder.encode(x), x.shape, x.dtype).count_nonzero()
            ratios.append(int(kept) / coder.kept(x.shape[1]))
        yield {"spec": str(coder), "least": min(ratios), "most": max(ratios)}


def last_gradients(
    net: nn.Module, loss: Callable[[int], Tensor], steps: int
) -> tuple[list[Tensor], list[Tensor]]:
    """Train for some steps; returns the gradients of the last two."""
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-4)
    gradients: list[list[Tensor]] = []
    for step in range(steps):
        optimizer.zero_grad()
        loss(step).backward()
        if step >= steps - 2:
            gradients.append([p.grad for p in net.parameters() if p.grad is not None])
        optimizer.step()
    return gradients[0], gradients[1]


def small_gpt() -> tuple[nn.Module, Callable[[int], Tensor]]:
    config = ModelConfig()
    samples = text.ChunkSamples(text.load_text(DataConfig(), config.context).train, config.context)
    net = gpt.build_stage(config, 0, 1, seed=0)

    def loss(step: int) -> Tensor:
        batch = samples.get_batch(torch.arange(ROWS) + ROWS * step)
        return functional.cross_entropy(net(batch.inputs).flatten(0, 1), batch.target.flatten())

    return net, loss


def pretrained(name: str) -> tuple[nn.Module, Callable[[int], Tensor]]:
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    training = text.load_text(DataConfig(), ModelConfig().context).train
    assert isinstance(training, bytes)
    ids = tokenizer(training.decode("utf-8", "replace"), add_special_tokens=False)["input_ids"]
    tokens = torch.tensor(ids).unfold(0, CONTEXT, CONTEXT)
    net = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)

    def loss(step: int) -> Tensor:
        rows = tokens[ROWS * step :][:ROWS]
        logits = net(rows).logits[:, :-1]
        return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())

    return net, loss


if __name__ == "__main__":
    main()
