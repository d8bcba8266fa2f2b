"""The held-out loss of DPO over compressed links, beside that over raw links with the same seed.

SmolLM2-135M-Instruct is cut into two stages, which share one process and one core. A chosen answer
continues a passage of Python's manual, and a rejected one is taken from the docstrings of its
standard library. The learning rate is ten times the default, so that so short a run learns.

python -m benchmarks.fewer_bits.preferences
python -m benchmarks.fewer_bits.preferences --difference entropy:1 entropy:2 --seeds 1
"""

from __future__ import annotations

import argparse
import ast
import json
import random
import statistics
import sys
import sysconfig
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from benchmarks.common import runs

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPT_TOKENS = 12
TRAINED = 96
HELD_OUT = 32
OPTIONS = (
    f"--model.path {MODEL} --dpo --lora.rank 16 --lora.alpha 32 --lora.targets all-linear "
    "--train.lr 1e-4 --train.batch 4 --train.epochs 1 --model.context 512 --threads 1 "
    "--pipeline.stages 2 --pipeline.cuts 15 --link.transport memory --link.rate none"
)


def read_docstrings() -> Iterable[str]:
    for file in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.FunctionDef):
                yield ast.get_docstring(node) or ""


def tokenize_prose(tokenizer: Any, texts: Iterable[str]) -> list[int]:
    """Return the tokens of the longer paragraphs, without marks that would betray their source."""
    marks = dict.fromkeys(map(ord, "\"'*`’“”"))
    paragraphs = (part for text in texts for part in text.translate(marks).split("\n\n"))
    plain = dict.fromkeys(" ".join(part.split()) for part in paragraphs)
    kept = [f" {part}" for part in plain if part[:1].isalpha() and len(part) > 120]
    return [token for ids in tokenizer(kept).input_ids for token in ids]


def write_pairs(path: Path, shortest: int) -> None:
    """Write pairs whose answers have from ``shortest`` to 1.3 times as many tokens."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    manual = iter(tokenize_prose(tokenizer, (topics[name] for name in sorted(topics))))
    library = iter(tokenize_prose(tokenizer, read_docstrings()))
    draw = random.Random(0)

    def take(source: Any, role: str, count: int = 0) -> list[dict[str, str]]:
        count = count or draw.randint(shortest, round(1.3 * shortest))
        text = tokenizer.decode([next(source) for _ in range(count)]).strip()
        return [{"role": role, "content": f"Continue: {text}" if role == "user" else text}]

    with path.open("w") as file:
        for _ in range(TRAINED + HELD_OUT):
            pair = {
                "prompt": take(manual, "user", PROMPT_TOKENS),
                "chosen": take(manual, "assistant"),
                "rejected": take(library, "assistant"),
            }
            print(json.dumps(pair), file=file)


def measure(pairs: Path, plan: str, seed: int) -> dict[str, Any]:
    """Train with ``raw`` links, the ``default`` plan, or the default with another difference."""
    words = [*OPTIONS.split(), f"--data.path={pairs}", f"--train.seed={seed}"]
    words += [f"--data.seed={seed}", f"--data.validation={HELD_OUT / (TRAINED + HELD_OUT)}"]
    # Only the closing evaluation is needed.
    words += ["--train.eval-steps=1000"]
    if plan == "raw":
        words += ["--forward=raw", "--backward=raw"]
    elif plan != "default":
        words += [f"--plan.difference={plan}"]
    summary, steps = runs.train(words)
    links = {link["direction"]: link for link in summary["links"]}
    # The forward link counts the values of both passes, and the backward link those of one.
    bits = {
        direction: 8 * (link["payload_bytes"] + link["header_bytes"]) / links["backward"]["values"]
        for direction, link in links.items()
    }
    row = {"plan": plan, "seed": seed, "first_loss": steps[0]["loss"], "bits": bits}
    names = ("val_loss", "val_loss_codec", "val_rewards/accuracies", "val_rewards/margins")
    row |= {name: summary[name] for name in names}
    print(row, file=sys.stderr)
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=100, help="of the shortest answer")
    parser.add_argument("--difference", nargs="+", default=["default"], metavar="CODEC")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    plans = ["raw", *options.difference]
    cases = [(plan, seed) for seed in range(options.seeds) for plan in plans]
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(options.jobs) as pool:
        pairs = Path(folder, "pairs.jsonl")
        write_pairs(pairs, options.tokens)
        rows = list(pool.map(lambda case: measure(pairs, *case), cases))
    if options.json:
        print(json.dumps(runs.document("fewer_bits.preferences", rows), indent=1))
        return
    raw = statistics.fmean(row["val_loss"] for row in rows if row["plan"] == "raw")
    for plan in plans:
        loss = statistics.fmean(row["val_loss"] for row in rows if row["plan"] == plan)
        print(f"{plan:14}held-out loss {loss:.4f}, {loss - raw:+.4f} beside raw links")


if __name__ == "__main__":
    main()
