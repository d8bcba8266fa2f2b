"""The time and the RAM until a run on a large file has ended its first step, beside `datasets`.

python -m benchmarks.finetune.time_to_first_step     # a quarter of an hour; it needs the hub

The run is one epoch long, so that it tokenizes the whole file. Its model is tiny, and has the
tokenizer of SmolLM2. The texts are the Python sources of the installed packages.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from thinwire.utils.cgroups import count_usable_cores

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
ROLES = ("user", "assistant") * 2
MESSAGE_CHARACTERS = 500
#: What a user of `datasets` writes. It runs with the tokenizer's threads, and with processes.
MAP = """
import sys, datasets, transformers

model, path, cache, processes = sys.argv[1:]
tokenizer = transformers.AutoTokenizer.from_pretrained(model)

def tokenize(rows):
    if "text" in rows:
        return {"input_ids": tokenizer(rows["text"])["input_ids"]}
    return {"input_ids": tokenizer.apply_chat_template(rows["messages"])["input_ids"]}

rows = datasets.load_dataset("json", data_files=path, cache_dir=cache)["train"]
rows.map(tokenize, batched=True, num_proc=int(processes) or None, remove_columns=rows.column_names)
print("mapped", flush=True)
"""


def save_model(folder: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(TOKENIZER)
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=len(tokenizer), num_hidden_layers=2, **sizes)
    LlamaForCausalLM(config).save_pretrained(folder)


def iter_rows(kind: str) -> Iterator[dict[str, object]]:
    """Yield rows without end. Each has its number, so that none is a copy of another."""
    paths = sorted(Path(sysconfig.get_path("purelib")).rglob("*.py"))
    for number, path in enumerate(itertools.cycle(paths)):
        text = f"# {number}\n" + path.read_text("utf-8", "ignore")[:100_000]
        if kind == "texts":
            yield {"text": text}
            continue
        starts = range(0, len(text) - MESSAGE_CHARACTERS, MESSAGE_CHARACTERS)
        pieces = (f"{number} {text[at : at + MESSAGE_CHARACTERS]}" for at in starts)
        for contents in zip(*[pieces] * len(ROLES), strict=False):
            pairs = zip(ROLES, contents, strict=True)
            yield {"messages": [{"role": role, "content": content} for role, content in pairs]}


def write(path: Path, kind: str, size: float) -> None:
    with path.open("w") as file:
        for row in iter_rows(kind):
            print(json.dumps(row), file=file)
            if file.tell() >= size:
                return


def measure(command: list[str], last_words: str, log: Path) -> tuple[float, float]:
    """Return the seconds until a command prints these words, and its processes' peak RAM in MB."""
    peak = 0
    began = time.perf_counter()
    with (
        log.open("w") as file,
        psutil.Popen(command, stdout=file, stderr=subprocess.STDOUT, start_new_session=True) as run,
    ):
        while run.poll() is None and last_words not in log.read_text():
            with contextlib.suppress(psutil.Error):  # A process has just ended.
                processes = [run, *run.children(recursive=True)]
                peak = max(peak, sum(process.memory_full_info().pss for process in processes))
            time.sleep(0.5)
        seconds = time.perf_counter() - began
        with contextlib.suppress(ProcessLookupError):
            os.killpg(run.pid, signal.SIGINT)
    if last_words not in log.read_text():
        sys.exit(log.read_text())
    return seconds, peak / 1e6


def compare(model: str, kind: str, megabytes: int, folder: Path) -> str:
    path = folder / "data.jsonl"
    write(path, kind, megabytes * 1e6)
    log = folder / "log"
    command = [sys.executable, "-m", "thinwire", "finetune", model, str(path), "--nproc=1"]
    command += ["--train.epochs=1", "--train.batch=1", "--model.context=1024", "--train.examples=0"]
    seconds, ram = measure([*command, f"--out={folder}/run"], "step 1/", log)
    line = f"{kind}, {megabytes} MB: {seconds:.1f} s and {ram:.0f} MB of RAM"
    for processes in (0, count_usable_cores()):
        words = [model, str(path), f"{folder}/cache-{processes}", str(processes)]
        theirs, ram = measure([sys.executable, "-c", MAP, *words], "mapped", log)
        way = "processes" if processes else "threads"
        line += f"; map with {way}: {theirs:.1f} s and {ram:.0f} MB, ratio {seconds / theirs:.2f}"
    return line


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="+", default=["texts", "chats"])
    parser.add_argument("--megabytes", nargs="+", type=int, default=[10, 100])
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as model:
        save_model(Path(model))
        for kind, megabytes in itertools.product(arguments.kinds, arguments.megabytes):
            with tempfile.TemporaryDirectory() as folder:
                print(compare(model, kind, megabytes, Path(folder)), flush=True)


if __name__ == "__main__":
    main()
