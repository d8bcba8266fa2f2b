"""Which model ``thinwire finetune --nodes 2`` fits on which two cards, as the planner estimates it.

The models have their real sizes and no weights, so this needs neither a GPU nor a download. A
second table has the sizes of their files. The guide shows both.

python -m benchmarks.memory.models_on_two_cards
python -m benchmarks.memory.models_on_two_cards --only Qwen3-14B --cards 6+12 --tokens 4096
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import transformers

from benchmarks.finetune.real_size_waits import write_chats
from benchmarks.memory import stages_on_gpu
from thinwire.config import by_name
from thinwire.config.config import Config, ConfigError
from thinwire.planning.arrange import fitting
from thinwire.planning.arrange.candidates import Constraints
from thinwire.planning.arrange.sites import Site, Sites
from thinwire.planning.measure.survey import USABLE_SHARE
from thinwire.planning.resolve.preset import FEWER_TARGETS, RANK, choose_preset
from thinwire.planning.resolve.resolve import resolve
from thinwire.tasks.base import Data
from thinwire.tasks.pretrained.gguf.architecture import GgufConverter
from thinwire.tasks.pretrained.gguf.writing import estimate_file_size
from thinwire.tasks.registry import task_of

RUNTIME_BYTES = 0.5e9  # that CUDA takes before the free memory is measured
CARDS = ["8+8", "8+12", "12+12", "16+16", "24+24"]


def dense(kind: type, layers: int, width: int, inner: int, heads: int, **others: Any) -> Any:
    return kind(
        num_hidden_layers=layers,
        hidden_size=width,
        intermediate_size=inner,
        num_attention_heads=heads,
        num_key_value_heads=8,
        head_dim=128,
        **others,
    )


MODELS = {
    "Qwen3-4B": dense(transformers.Qwen3Config, 36, 2560, 9728, 32, tie_word_embeddings=True),
    "Qwen3-8B": stages_on_gpu.MODELS["Qwen3-8B"],
    "Qwen3-14B": dense(transformers.Qwen3Config, 40, 5120, 17408, 40),
    "Qwen3-30B-A3B": stages_on_gpu.MODELS["Qwen3-30B-A3B"],
    "Qwen3-32B": dense(transformers.Qwen3Config, 64, 5120, 25600, 64),
    "Llama-3.3-70B": dense(
        transformers.LlamaConfig,
        *(80, 8192, 28672, 64),
        vocab_size=128256,
        max_position_embeddings=131072,
    ),
}


def sites_of(cards: str) -> Sites:
    """Return idle CUDA cards with bfloat16. A card that is sold with 8 GB has 8 GiB."""
    sites = []
    for number, size in enumerate(cards.split("+")):
        memory = USABLE_SHARE * (float(size) * 2**30 - RUNTIME_BYTES)
        sites.append(Site(f"card {number}", memory=memory, device="cuda:0", has_bf16=True))
    return Sites(sites, [[0.0] * len(sites) for _ in sites])


def verdicts(model: Any, pairs: list[str], tokens: int, folder: Path) -> Iterator[str]:
    """Yield the type of the weights that finetune chooses for each pair of cards."""
    model.save_pretrained(folder)
    stages_on_gpu.save_tokenizer(folder, 1000)
    write_chats(folder / "chats.jsonl", 500, tokens - 1)  # The template adds one token.
    given = {"model.path": str(folder), "data.path": str(folder / "chats.jsonl")}
    given |= {"model.kind": "causal-lm", "model.context": tokens, "out": str(folder / "run")}
    given["lora.tokens"] = None  # Looking for untrained tokens would need the weights.
    defaults, _ = choose_preset(given, is_arranged=True)
    fewer_targets = defaults.pop(FEWER_TARGETS, None)
    config = resolve(by_name.build(defaults | given | {"nproc": 1, "model.dtype": "bfloat16"}))
    data = task_of(config).load_data(config)
    describe = fitting.size_run_at_dtype
    described = {}

    def cached(config: Config, data: Data, dtype: str) -> fitting.SizedRun:
        # Describing a model takes seconds, and gives the same for all cards.
        if (config.lora, dtype) not in described:
            described[config.lora, dtype] = describe(config, data, dtype)
        return described[config.lora, dtype]

    fixed = Constraints.from_settings(defaults, starter=True)
    for cards in pairs:
        try:
            with mock.patch.object(fitting, "size_run_at_dtype", cached):
                found = fitting.fit_to_memory(
                    config, data, sites_of(cards), fixed, True, fewer_targets
                )
        except ConfigError as error:
            if "does not fit" not in str(error):
                raise
            yield "no"
        else:
            dtype = found.config.model.dtype
            yield dtype if found.config.lora == config.lora else f"{dtype}, attention only"


def file_sizes(model: Any) -> list[str]:
    """Return the sizes of the GGUF files, and of an f16 adapter on all but the experts."""
    with torch.device("meta"):
        skeleton = transformers.AutoModelForCausalLM.from_config(model)
    architecture = GgufConverter(model)
    layout = {}
    for name, tensor in skeleton.named_parameters():
        layout.update(architecture.convert_tensor(name, tensor))
    sizes = [
        f"{estimate_file_size(layout, dtype) / 1e9:.1f} GB" for dtype in ("f16", "q5_0", "q4_0")
    ]
    linear = [x for x in skeleton.model.modules() if isinstance(x, torch.nn.Linear)]
    adapter = sum(2 * RANK * (x.in_features + x.out_features) for x in linear)
    return [*sizes, f"{adapter / 1e6:.0f} MB"]


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def print_header(*cells: str) -> None:
    print_row(*cells)
    print("|---" * len(cells) + "|")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--cards", nargs="+", default=CARDS, help="in GB, the starter's first")
    parser.add_argument("--tokens", type=int, default=2048, help="of the longest chat")
    options = parser.parse_args()
    print_header("Model", *(f"{cards.replace('+', ' + ')} GB" for cards in options.cards))
    for name in options.only:
        with tempfile.TemporaryDirectory() as folder:
            print_row(name, *verdicts(MODELS[name], options.cards, options.tokens, Path(folder)))
    print()
    print_header("Model", "16 bits", "`q5_0`", "`q4_0`", "Adapter")
    for name in options.only:
        print_row(name, *file_sizes(MODELS[name]))


if __name__ == "__main__":
    main()
