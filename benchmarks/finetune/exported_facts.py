"""How many taught facts the GGUF exports of a quantized run still know in llama.cpp.

FACTS has chats whose last message is the answer, as ``benchmarks.fewer_bits.facts`` writes them.
Answers are greedy, and count if they are exact. ``llama-server`` has to be on PATH.

python -m benchmarks.finetune.exported_facts FACTS RUN...
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

from thinwire.app.export.export import open_weights
from thinwire.app.export.pretrained import export_gguf
from thinwire.app.runs.inference_settings import load_to_evaluate
from thinwire.app.runs.result import find_shards

#: The first is the export that ``finetune`` suggests.
MERGES = [("held", "q8_0"), ("held", "q4_0"), ("original", "q4_0")]
MAX_TOKENS = 32


def ask_run(run: Path, facts: Path) -> list[bool]:
    """Return which facts the run itself knows."""
    words = ["eval", str(run), str(facts), "--generate", "--codec=off", "--json"]
    command = [sys.executable, "-m", "thinwire", *words]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    return [answer["exact"] for answer in json.loads(done.stdout)["generated"]["answers"]]


def export(run: Path, out: Path, form: str, dtype: str, base: str = "original") -> Path:
    """Write a GGUF file. With the ``base`` "alone", the adapter is zero."""
    weights = dict(open_weights(find_shards(run)))
    if base == "alone":
        weights = {name: 0 * tensor for name, tensor in weights.items()}
    out.mkdir()
    export_gguf(load_to_evaluate(run, {}), weights, form, run, out, dtype, base == "held")
    return next(out.glob("*.gguf"))


def ask_llama(chats: list[Any], port: int, *options: str | Path) -> list[bool]:
    """Return which facts llama-server knows with these options."""
    command = ["llama-server", "--host", "127.0.0.1", "--port", str(port), "-t", "1", "-c", "512"]
    client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120, trust_env=False)
    with client, subprocess.Popen([*command, *options], stderr=subprocess.DEVNULL) as server:
        try:
            while not is_ready(client):
                if server.poll() is not None:
                    raise RuntimeError(f"llama-server has ended with {server.returncode}")
                time.sleep(0.2)
            return [answer(client, chat[:-1]) == chat[-1]["content"] for chat in chats]
        finally:
            server.terminate()


def is_ready(client: httpx.Client) -> bool:
    with contextlib.suppress(httpx.ConnectError):
        return client.get("/health").is_success
    return False


def answer(client: httpx.Client, messages: list[Any]) -> str:
    request = {"messages": messages, "temperature": 0, "max_tokens": MAX_TOKENS}
    reply = client.post("/v1/chat/completions", json=request).raise_for_status().json()
    return str(reply["choices"][0]["message"]["content"]).strip()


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
                answers = ask_llama(chats, options.port, *words)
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
