"""A model of the AQ-SGD paper's size on two hosts, from a file of chats to answers in llama.cpp.

    sudo env PATH="$PATH" .venv/bin/python -m benchmarks.papers.paper_size

`finetune` trains LoRA adapters of SmolLM2-1.7B-Instruct on examples/chats.jsonl, once with its
default links and once with `raw` ones. A host is one core in a network namespace, and the link has
20 Mbit/s. Each run is exported to GGUF, and answers in llama.cpp, whose llama-server has to be on
PATH. The questions are those of the chats, but about three devices that the file does not have.

`--out` gets the results and each host's output. A second start skips the runs that are there.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common.llama import ask_llama
from benchmarks.common.runs import (
    OUT,
    count_sent_bytes,
    document,
    download_model,
    give_own_cores,
    guard_shaped_runs,
    read_document,
    read_run,
)
from thinwire.app.tools.bench.pipeline import shaped
from thinwire.network.tls.key import Key
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.disk import write_atomically

MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
CHATS = Path(__file__).parents[2] / "examples/chats.jsonl"
MBIT = 20
FINETUNE = "--nodes 2 --model.dtype int6 --pipeline.cuts 12 --train.lr 1e-3 --train.epochs 2"
PLANS = {"default": "", "raw": "--forward raw --backward raw"}
#: The export that ``finetune`` suggests for a quantized base.
EXPORT = "--to gguf --dtype q8_0"
KNOWN_DEVICE = "scanner"
NEW_DEVICES = ("tablet", "speaker", "projector")


def make_new_chats() -> list[list[dict[str, str]]]:
    """Return the chats about one device of the file, rewritten for devices that it lacks."""
    lines = [line for line in CHATS.read_text().splitlines() if KNOWN_DEVICE in line]
    return [
        json.loads(line.replace(KNOWN_DEVICE, device))["messages"]
        for device in NEW_DEVICES
        for line in lines
    ]


def finetune(model: str, options: str, scratch: Path, logs: list[Path]) -> dict[str, Any]:
    """Train ``scratch``/run on two hosts, and return the command's seconds and bytes."""
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(shaped.shaped_hosts(2, MBIT * 1e6, "5kb"))
        address = hosts[0].address
        start = ["finetune", model, str(CHATS), *FINETUNE.split(), *options.split()]
        commands = [[*start, "--address", address, "--out", "run"], ["join", address]]
        environment = {"THINWIRE_KEY": Key(None).text}
        began = time.monotonic()
        processes = []
        for host, command, log in zip(hosts, commands, logs, strict=True):
            output = stack.enter_context(log.open("w"))
            words = ["-m", "thinwire", *command, "--threads", "1"]
            process = shaped.python(
                words, host, env=environment, cwd=scratch, stdout=output, stderr=output
            )
            processes.append(stack.enter_context(process))
        give_own_cores(processes)
        if any(process.wait() for process in processes):
            raise SystemExit(logs[0].read_text())
        return {
            "command_s": time.monotonic() - began,
            "command_mb": sum(map(count_sent_bytes, hosts)) / 1e6,
        }


def ask_export(scratch: Path, port: int) -> list[dict[str, str]]:
    """Export ``scratch``/run, and return llama.cpp's answers beside the expected ones."""
    command = [sys.executable, "-m", "thinwire", "export", str(scratch / "run"), *EXPORT.split()]
    subprocess.run([*command, "--out", scratch / "gguf"], check=True, stdout=subprocess.DEVNULL)
    (file,) = (scratch / "gguf").glob("*.gguf")
    chats = make_new_chats()
    answers = ask_llama([chat[:-1] for chat in chats], port, "-m", file)
    return [
        {"prompt": prompt["content"], "expected": expected["content"], "answer": answer}
        for (prompt, expected), answer in zip(chats, answers, strict=True)
    ]


def measure(model: str, plan: str, folder: Path, port: int) -> dict[str, Any]:
    """Train, export and ask with one of the ``PLANS``."""
    logs = [folder / f"{plan}-{host}.log" for host in ("first", "second")]
    print(f"{plan}: training; {logs[0]} shows the progress", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory(dir=folder.absolute()) as name:
        scratch = Path(name)
        command = finetune(download_model(model), PLANS[plan], scratch, logs)
        summary, _ = read_run(scratch / "run")
        print(f"{plan}: exporting, and asking llama.cpp", file=sys.stderr, flush=True)
        answers = ask_export(scratch, port)
    kept = ("parameters", "steps", "val_loss_before", "val_loss", "bits_per_value", "train_s")
    sent = sum(link["payload_bytes"] + link["header_bytes"] for link in summary["links"])
    return {
        "model": model,
        "plan": plan,
        **{name: summary[name] for name in kept},
        "base_kl": summary["base_divergence"]["kl"],
        "link_kl": (summary.get("link_divergence") or {}).get("kl"),  # Exact links are not probed.
        "steps_mb": sent / 1e6,
        "ram_peaks_gb": [rank["ram_peak"] / 1e9 for rank in summary["memory"]],
        **command,
        "answers": answers,
    }


def describe(row: dict[str, Any]) -> str:
    """Return a line on one run."""
    bits = row["bits_per_value"]
    exact = sum(answer["answer"] == answer["expected"] for answer in row["answers"])
    return (
        f"{row['plan']}: {bits['forward']:.2f} + {bits['backward']:.2f} bits, "
        f"validation loss {row['val_loss']:.4f}, {exact} of {len(row['answers'])} exact answers; "
        f"steps {row['train_s']:.0f} s and {row['steps_mb']:.1f} MB, "
        f"whole command {row['command_s']:.0f} s and {row['command_mb']:.0f} MB; "
        f"{max(row['ram_peaks_gb']):.1f} GB of RAM a host"
    )


def compare(model: str, folder: Path, port: int) -> None:
    """Make the missing runs, and print a line for each plan."""
    folder.mkdir(parents=True, exist_ok=True)
    file = folder / "paper_size.json"
    rows = {(row["model"], row["plan"]): row for row in read_document(file)["rows"]}
    for plan in PLANS:
        if (model, plan) not in rows:
            rows[model, plan] = measure(model, plan, folder, port)
            results = document("papers.paper_size", list(rows.values()))
            write_atomically(file, json.dumps(results, indent=1) + "\n")
        print(describe(rows[model, plan]), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default=MODEL, help="another model; it is cut after 12 blocks")
    parser.add_argument(
        "--out", type=Path, default=OUT / "paper-size", metavar="DIR", help="default: %(default)s"
    )
    parser.add_argument("--port", type=int, default=8080, help="the port of llama-server")
    options = parser.parse_args()
    with guard_shaped_runs(parser):
        if shutil.which("llama-server") is None:
            raise ConfigError("llama.cpp's llama-server is not on PATH, which sudo may have reset")
        compare(options.model, options.out, options.port)


if __name__ == "__main__":
    main()
