"""How many taught facts the GGUF exports of a quantized run still know in llama.cpp.

FACTS has chats whose last message is the answer, as ``benchmarks.fewer_bits.facts`` writes them.
Answers are greedy, and count if they are exact. ``llama-server`` has to be on PATH.

python -m benchmarks.finetune.exported_facts FACTS RUN...
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.common.llama import ask_llama
from thinwire.app.export.export import open_weights
from thinwire.app.export.pretrained import export_gguf
from thinwire.app.runs.inference_settings import load_to_evaluate
from thinwire.app.runs.result import find_shards
from thinwire.app.runs.stored_run import StoredRun

#: The first is the export that ``finetune`` suggests.
MERGES = [("held", "q8_0"), ("held", "q4_0"), ("original", "q4_0")]


def ask_run(run: Path, facts: Path) -> list[bool]:
    """Return which facts the run itself knows."""
    words = ["eval", str(run), str(facts), "--generate", "--codec=off", "--json"]
    command = [sys.executable, "-m", "thinwire", *words]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    return [answer["exact"] for answer in json.loads(done.stdout)["generated"]["answers"]]


def export(run: Path, out: Path, form: str, dtype: str, base: str = "original") -> Path:
    """Write a GGUF file. With the ``base`` "alone", the adapter is zero."""
    weights = dict(open_weights(StoredRun(run).read_config(), find_shards(run)))
    if base == "alone":
        weights = {name: 0 * tensor for name, tensor in weights.items()}
    out.mkdir()
    export_gguf(load_to_evaluate(run, {}), weights, form, run, out, dtype, base == "held")
    return next(out.glob("*.gguf"))


def iter_exports(run: Path, scratch: Path) -> Iterator[tuple[str, list[str | Path]]]:
    """Yield the name of each export, and the options with which llama-server runs it."""
    for base, dtype in MERGES:
        yield f"{base}, {dtype}", ["-m", export(run, scratch / (base + dtype), "gguf", dtype, base)]
    adapter = export(run, scratch / "adapter", "gguf-adapter", "f16")
    model = export(run, scratch / "alone", "gguf", "q8_0", "alone")
    yield "adapter on q8_0", ["-m", model, "--lora", adapter]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("facts", type=Path)
    parser.add_argument("runs", type=Path, nargs="+")
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--out", type=Path, help="a file to which a JSON line a run is added")
    options = parser.parse_args()
    chats = [json.loads(line)["messages"] for line in options.facts.read_text().splitlines()]
    for run in options.runs:
        known = ask_run(run, options.facts)
        exact = {"run": sum(known)}
        kept = {}  # of the facts that the run knows
        with tempfile.TemporaryDirectory() as scratch:
            for name, words in iter_exports(run, Path(scratch)):
                texts = ask_llama([chat[:-1] for chat in chats], options.port, *words)
                answers = [a == chat[-1]["content"] for a, chat in zip(texts, chats, strict=True)]
                exact[name] = sum(answers)
                kept[name] = sum(a and b for a, b in zip(answers, known, strict=True))
        seed = load_to_evaluate(run, {}).train.seed
        line = json.dumps({"seed": seed, "facts": len(chats), "exact": exact, "kept": kept})
        print(line, flush=True)
        if options.out:
            with options.out.open("a") as file:
                print(line, file=file)


if __name__ == "__main__":
    main()
