"""The manual's table of what ``thinwire plan`` says of some models, two cards and 3,000 chats.

The models have their real sizes and no weights, so this needs neither a GPU nor a download.

python -m benchmarks.memory.hours_on_two_cards
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import tempfile
from pathlib import Path

from benchmarks.memory.models_on_two_cards import FAMILIES, OLDER, print_header, print_row
from tests.models import todays
from thinwire.app import cli

ROWS = {
    "Qwen3-8B": "RTX 3060",
    "Qwen3.5 to 3.8, 27B": "RTX 4060 Ti 16GB",
    "Gemma 4 31B": "RTX 3090",
}


def plan_row(name: str, card: str, folder: Path) -> list[str]:
    """Return the cells of a model's row."""
    model = OLDER[name] if name in OLDER else todays.published_config(FAMILIES[name])
    model.save_pretrained(folder)
    todays.tokenizer_of(FAMILIES.get(name, "qwen3")).save_pretrained(folder)
    chats = todays.write_chats(folder / "chats.jsonl", 3000, shortest=200, longest=1000)
    words = ["plan", str(folder), chats, "--cards", card, "--upload", "20mbit", "--json"]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        cli.main(words)
    plan = json.loads(output.getvalue())
    return [name, card, describe_ways(plan["alone"]), describe_ways([plan["all"], plan["nf4"]])]


def describe_ways(ways: list[dict | None]) -> str:
    """Return the hours with each type of weights."""
    cells = {way["weights"]: f"{way['hours']:.1f} h, {way['weights']}" for way in ways if way}
    return "; ".join(cells.values()) or "does not fit"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=[*ROWS])
    options = parser.parse_args()
    print_header("Model", "Card", "On one", "On two")
    for name in options.only:
        with tempfile.TemporaryDirectory() as folder:
            print_row(*plan_row(name, ROWS[name], Path(folder)))


if __name__ == "__main__":
    main()
