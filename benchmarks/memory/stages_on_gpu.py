"""The device memory of each stage of Qwen3-8B and Qwen3-30B-A3B, measured and estimated.

The models have random weights and their real configurations, but few layers. The full depth is
extrapolated from two depths.

# needs 10 GB of disk
python -m benchmarks.memory.stages_on_gpu --device cuda
PYTHONPATH=tests/fake_gpu FAKE_GPU=cuda FAKE_GPU_COUNT=2 \\
    python -m benchmarks.memory.stages_on_gpu --device cuda
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import save_file
from tokenizers import Tokenizer, models, pre_tokenizers

SHARED: dict[str, Any] = {"vocab_size": 151936, "num_attention_heads": 32, "head_dim": 128}
MODELS = {
    "Qwen3-8B": transformers.Qwen3Config(
        **SHARED,
        num_hidden_layers=36,
        hidden_size=4096,
        intermediate_size=12288,
        num_key_value_heads=8,
    ),
    "Qwen3-30B-A3B": transformers.Qwen3MoeConfig(
        **SHARED,
        num_hidden_layers=48,
        hidden_size=2048,
        moe_intermediate_size=768,
        num_key_value_heads=4,
        num_experts=128,
        num_experts_per_tok=8,
        norm_topk_prob=True,
    ),
}
TOKENS, TRAINED, DEPTHS = 2048, 256, (2, 4)
TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}{{ m.content }} </s>"
    "{% endgeneration %}{% else %}{{ m.content }} {% endif %}{% endfor %}"
)


def save_tokenizer(folder: Path, size: int) -> None:
    """Write a tokenizer with a chat template, whose words are the numbers below ``size``."""
    words = Tokenizer(models.WordLevel({"</s>": 0} | {str(k): k for k in range(1, size)}, "</s>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="</s>", chat_template=TEMPLATE
    ).save_pretrained(folder)


def save(config: Any, layers: int, folder: Path) -> None:
    """Write a checkpoint with so many layers, one file for each tensor, and chats for it."""
    values = config.to_dict() | {"num_hidden_layers": layers, "dtype": "bfloat16"}
    values.pop("layer_types", None)
    config = type(config)(**values)
    with torch.device("meta"):
        shapes = transformers.AutoModelForCausalLM.from_config(config).state_dict()
    for name, like in shapes.items():
        if not (folder / f"{name}.safetensors").exists():
            x = torch.empty_like(like, device="cpu").normal_(float(like.dim() == 1), 0.02)
            save_file({name: x}, folder / f"{name}.safetensors")
    index = {"weight_map": {name: f"{name}.safetensors" for name in shapes}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    config.save_pretrained(folder)
    save_tokenizer(folder, 1000)
    with (folder / "chats.jsonl").open("w") as file:
        for numbers in torch.randint(1, 1000, (16, TOKENS)).tolist():
            prompt, answer = numbers[TRAINED:], numbers[: TRAINED - 1]
            row = {"prompt": " ".join(map(str, prompt)), "completion": " ".join(map(str, answer))}
            print(json.dumps(row), file=file)


def memory(folder: Path, layers: int, options: list[str]) -> list[tuple[float, float]]:
    """Take one step, and return the measured and the estimated GB of each stage."""
    command = [sys.executable, "-m", "thinwire", "train", f"--out={folder / f'run-{layers}'}"]
    command += [f"--model.path={folder}", f"--data.path={folder / 'chats.jsonl'}", "--json"]
    command += ["--model.dtype=nf4", "--lora.rank=8", "--lora.targets=q_proj,k_proj,v_proj,o_proj"]
    command += ["--train.recompute", f"--model.context={TOKENS}", "--data.loss=assistant"]
    command += ["--train.batch=3", "--pipeline.microbatches=3", "--nproc=2", "--steps=1"]
    command += ["--data.validation=0", "--link.rate=none", "--pipeline.first-deadline=3600"]
    done = subprocess.run([*command, *options], stdout=subprocess.PIPE, check=True)
    return [
        ((rank["device_peak"] or rank["ram_peak"]) / 1e9, sum(rank["estimate"].values()) / 1e9)
        for rank in json.loads(done.stdout)["memory"]
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other options go to thinwire.")
    parser.add_argument("--only", choices=MODELS)
    arguments, options = parser.parse_known_args()
    for name in [arguments.only] if arguments.only else MODELS:
        found = []
        with tempfile.TemporaryDirectory() as folder:
            for layers in DEPTHS:
                save(MODELS[name], layers, Path(folder))
                found.append(torch.tensor(memory(Path(folder), layers, options)))
        full = MODELS[name].num_hidden_layers
        found.append(found[0].lerp(found[1], (full - DEPTHS[0]) / (DEPTHS[1] - DEPTHS[0])))
        for layers, stages in zip((*DEPTHS, full), found, strict=True):
            texts = (f"{peak:.3f} GB (estimate {guess:.3f})" for peak, guess in stages.tolist())
            print(f"{name}, {layers} layers: {', '.join(texts)}", flush=True)


if __name__ == "__main__":
    main()
