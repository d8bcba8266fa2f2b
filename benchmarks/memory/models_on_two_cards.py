"""Which model packs chats, shares a prefix and keeps a cache, and which two cards hold it.

The answers are those of thinwire's own trials and of its planner. The models have their real sizes
and no weights, so this needs neither a GPU nor a download. The table takes a few minutes. A second
one has the sizes of GGUF files.

python -m benchmarks.memory.models_on_two_cards
python -m benchmarks.memory.models_on_two_cards --only Qwen3-14B --dtypes int8 bfloat16 --tokens 512
python -m benchmarks.memory.models_on_two_cards --files
"""

from __future__ import annotations

import argparse
import bisect
import tempfile
from pathlib import Path
from typing import Any

import torch
import transformers

import thinwire as tw
from tests.models import todays
from thinwire.app.config.choices import RANK, Arrangement, Recipe, compose
from thinwire.app.config.given import Given
from thinwire.app.export.gguf.families import build_converter
from thinwire.app.export.gguf.writing import estimate_file_size
from thinwire.app.planning.arrange import fitting
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.measure.survey import USABLE_SHARE
from thinwire.app.planning.resolve.dtypes import DTYPES
from thinwire.app.planning.resolve.preset import choose_recipe
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.tasks.registry import task_of
from thinwire.models.tracing.caches import keeps_cache

RUNTIME_BYTES = 0.5e9  # that CUDA takes before the free memory is measured
CARD_SIZES = (6, 8, 12, 16, 24, 32, 48)  # in GB
#: The models of 2026, with their names in tests/models/todays.toml.
FAMILIES = {
    "Qwen3.5 to 3.8, 27B": "qwen3.5",
    "Qwen3.6-35B-A3B": "qwen3.5-moe",
    "Gemma 4 31B": "gemma4",
    "Gemma 4 26B-A4B": "gemma4-moe",
    "Gemma 4 E4B": "gemma4-e4b",
    "gpt-oss-20b": "gpt-oss",
    "Nemotron 3 Nano": "nemotron-h",
    "GLM-4.7-Flash": "glm",
}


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


OLDER = {
    "Qwen3-4B": dense(transformers.Qwen3Config, 36, 2560, 9728, 32, tie_word_embeddings=True),
    "Qwen3-8B": dense(transformers.Qwen3Config, 36, 4096, 12288, 32),
    "Qwen3-14B": dense(transformers.Qwen3Config, 40, 5120, 17408, 40),
    "Qwen3-30B-A3B": transformers.Qwen3MoeConfig(
        num_hidden_layers=48,
        hidden_size=2048,
        moe_intermediate_size=768,
        num_attention_heads=32,
        num_key_value_heads=4,
        head_dim=128,
        num_experts=128,
        num_experts_per_tok=8,
        norm_topk_prob=True,
    ),
    "Qwen3-32B": dense(transformers.Qwen3Config, 64, 5120, 25600, 64),
    "Llama-3.3-70B": dense(
        transformers.LlamaConfig,
        *(80, 8192, 28672, 64),
        vocab_size=128256,
        max_position_embeddings=131072,
    ),
}
TINY: dict[str, Any] = {"num_hidden_layers": 2, "hidden_size": 64, "vocab_size": 512}
TINY |= {"intermediate_size": 64, "moe_intermediate_size": 16}
#: The rows of the manual's table.
USUAL = [*FAMILIES, "Qwen3-8B", "Qwen3-30B-A3B"]


def make_two_cards(size: int) -> Sites:
    """Return idle CUDA cards with bfloat16. A card that is sold with 8 GB has 8 GiB."""
    memory = USABLE_SHARE * (size * 2**30 - RUNTIME_BYTES)
    sites = [Site(f"card {k}", memory=memory, device="cuda:0", has_bf16=True) for k in range(2)]
    return Sites(sites, [[0.0, 0.0], [0.0, 0.0]])


def find_smallest_cards(run: fitting.SizedRun, fixed: Constraints) -> str:
    """Return the least usual size of two equal cards on which the planner can arrange a run."""

    def fits(size: int) -> bool:
        sites = fitting.set_arithmetic(make_two_cards(size), run.config)
        closest = Search(run.work, sites, (), fixed=fixed).find_closest_fit()
        return closest is not None and not closest.missing

    index = bisect.bisect_left(CARD_SIZES, True, key=fits)
    return f"{CARD_SIZES[index]} GB" if index < len(CARD_SIZES) else "no"


def try_cache(name: str) -> bool:
    """Return whether two stages generate with a cache.

    That trial needs weights, so it takes a tiny model of the same class.
    """
    if name in FAMILIES:
        model = todays.build(FAMILIES[name])
    else:
        tiny = type(OLDER[name])(**TINY)
        model = transformers.AutoModelForCausalLM.from_config(tiny)
    return all(map(keeps_cache, tw.split(model.eval(), 2)))


def describe_model(name: str, dtypes: list[str], tokens: int, folder: Path) -> list[str]:
    """Return a model's row of the table, for a run with the defaults of finetune."""
    model = OLDER[name] if name in OLDER else todays.published_config(FAMILIES[name])
    model.save_pretrained(folder)
    todays.tokenizer_of(FAMILIES.get(name, "qwen3")).save_pretrained(folder)
    chats = todays.write_chats(folder / "chats.jsonl", 500, longest=tokens)
    given = {"model.path": str(folder), "data.path": chats, "out": str(folder / "run")}
    given |= {"model.kind": "causal-lm", "model.context": tokens}
    given["lora.tokens"] = None  # Looking for untrained tokens would need the weights.
    measured = Given(given, arrange="auto")
    recipe = choose_recipe(measured, {})  # Two cards keep its batch.
    label = name
    if recipe.fewer_targets:  # finetune gives up the adapters of experts before it refuses.
        recipe = recipe.reduce_targets()
        label += ", attention only"
    config = resolve(compose(measured, recipe, Arrangement(nproc=1)))
    data = task_of(config).load_data(config)
    runs = [fitting.size_run(config, data, Recipe(dtype=dtype)) for dtype in dtypes]
    fixed = Constraints(starter=True)
    cards = [find_smallest_cards(run, fixed) for run in runs]
    abilities = runs[0].model.can_pack, runs[0].model.shares_prefixes, try_cache(name)
    return [label, *cards, *("yes" if is_able else "no" for is_able in abilities)]


def file_sizes(model: Any) -> list[str]:
    """Return the sizes of the GGUF files, and of an f16 adapter on all but the experts."""
    with torch.device("meta"):
        skeleton = transformers.AutoModelForCausalLM.from_config(model)
    converter = build_converter(model)
    layout = {}
    for name, tensor in skeleton.named_parameters():
        layout.update(converter.convert_tensor(name, tensor))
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
    parser.add_argument("--only", nargs="+", choices=[*FAMILIES, *OLDER], default=USUAL)
    parser.add_argument("--dtypes", nargs="+", choices=DTYPES, default=["nf4"])
    parser.add_argument("--tokens", type=int, default=2000, help="of the longest chat")
    parser.add_argument("--files", action="store_true", help="print the second table instead")
    options = parser.parse_args()
    if options.files:
        print_header("Model", "16 bits", "`q5_0`", "`q4_0`", "Adapter")
        for name, model in OLDER.items():
            print_row(name, *file_sizes(model))
        return
    print_header("Model", *(f"`{dtype}`" for dtype in options.dtypes), "Packs", "Shares", "Caches")
    for name in options.only:
        with tempfile.TemporaryDirectory() as folder:
            print_row(*describe_model(name, options.dtypes, options.tokens, Path(folder)))


if __name__ == "__main__":
    main()
