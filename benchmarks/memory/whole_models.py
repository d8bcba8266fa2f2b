"""Fine-tunes whole models for two steps on torch's CUDA build, with two cards that compute nothing.

It prints each card's estimate beside the peak of torch's own allocator. It needs ``make plain``,
but neither a GPU nor a download, and takes some minutes for each row.

python -m benchmarks.memory.whole_models
python -m benchmarks.memory.whole_models --only gpt-oss --tokens 4000 --gib 16 --keep runs/null
"""

from __future__ import annotations

import argparse
import os
import tempfile
from pathlib import Path

from benchmarks.memory.models_on_two_cards import print_header, print_row
from tests.null_cuda import runs
from tests.null_cuda.build import Card
from tests.plain_install import find_foreign_lines

#: For each family, its model, and the cards that the manual gives it.
MODELS = {
    "qwen3": ("Qwen3-8B", [Card("RTX 3060", 12), Card("RTX 3050", 6)]),
    "qwen3.5": ("Qwen3.5-27B", [Card("RTX 4060 Ti", 16, 89)]),
    "gemma4": ("Gemma 4 31B", [Card("RTX 3090", 24), Card("RTX 4060 Ti", 16, 89)]),
    "gpt-oss": ("gpt-oss-20b", [Card("RTX 3060", 12)]),
}


def measure_row(family: str, card: Card, folder: Path, options: argparse.Namespace) -> list[str]:
    """Run a model on two such cards, and return the cells of its row after the name."""
    runs.save_sparse_model(family, folder / "model")
    tunes = "1" if options.tune else ""
    settings, machines = runs.finetune(
        folder,
        [card, card],
        options=[f"--model.dtype={options.dtype}"] if options.dtype else [],
        tokens=options.tokens,
        timeout=3600,
        chats=options.chats,
        NULL_CUDA_TUNES=tunes,
    )
    return [
        f"{card.gib:g} GB",
        settings["model.dtype"],
        ", ".join(f"{machine.estimate / 1e9:.1f}" for machine in machines),
        ", ".join(f"{machine.peak / 1e9:.1f}" for machine in machines),
        ", ".join(f"{machine.estimate / machine.peak:.2f}" for machine in machines),
        str(max(len(machine.select("load")) for machine in machines)),
        str(sum(len(find_foreign_lines(machine.output)) for machine in machines)),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--tokens", type=int, default=2000, help="of the longest chat")
    parser.add_argument("--chats", type=os.path.abspath, help="a file, instead of made-up chats")
    parser.add_argument("--dtype", help="of the weights, instead of the finest that fits")
    parser.add_argument("--gib", type=float, help="the memory of a card, instead of the manual's")
    parser.add_argument("--tune", action="store_true", help="let Triton compile all its variants")
    parser.add_argument("--keep", type=Path, help="a new folder for the runs and their output")
    options = parser.parse_args()
    print_header(
        "Model",
        "Cards",
        "Weights",
        "Estimates, GB",
        "Peaks, GB",
        "Ratios",
        "Loads",
        "Foreign lines",
    )
    for family in options.only:
        name, cards = MODELS[family]
        if options.gib:
            cards = [cards[0]._replace(gib=options.gib)]
        for card in cards:
            with tempfile.TemporaryDirectory() as scratch:
                folder = Path(options.keep or scratch, f"{family}-{card.gib:g}").absolute()
                print_row(name, *measure_row(family, card, folder, options))


if __name__ == "__main__":
    main()
