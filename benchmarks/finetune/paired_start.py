"""The seconds until ``eval`` and ``chat`` show their first result, with a paired machine.

Both machines are processes on loopback, each on its own core. ``--against`` names the Python of
another installation, whose commands alternate with those of this one. It needs Linux.

python -m benchmarks.finetune.paired_start --against OTHER/.venv/bin/python
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

CHATS = Path(__file__).parents[2] / "examples" / "chats.jsonl"
MACHINES = ("office", "attic")
#: Each command, the pattern of its first result, and the streams that may show it. ``eval`` has its
#: first losses in its line of progress.
COMMANDS = {
    "eval runs/one runs/two other.jsonl --base --nodes 2": (r"\d\.\d{4}", ".out", ".err"),
    "chat runs/one --nodes 2 --tokens 8": (r"\w", ".out"),
}
_REST_S = 5  # for the staying machine to end its last job


@contextlib.contextmanager
def start_command(python: str, home: Path, words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command on the machine whose folder is ``home``, at most until the context ends."""
    core = sorted(os.sched_getaffinity(0))[MACHINES.index(home.name)]
    command = ["taskset", "-c", str(core), python, "-m", "thinwire", *words.split()]
    variables = {"XDG_CONFIG_HOME": f"{home}-config", "THINWIRE_CACHE": f"{home}-cache"}
    with (
        (home.parent / "message").open() as message,
        home.with_suffix(".out").open("w") as out,
        home.with_suffix(".err").open("w") as err,
        subprocess.Popen(
            command, cwd=home, env=os.environ | variables, stdin=message, stdout=out, stderr=err
        ) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


def wait_for_text(process: subprocess.Popen[bytes], home: Path, pattern: str, *streams: str) -> str:
    """Return the first match in the output of a command, as soon as it is there."""
    while True:
        has_ended = process.poll() is not None
        texts = [home.with_suffix(stream).read_text(errors="replace") for stream in streams]
        match = re.search(pattern, "".join(texts))
        if match:
            return match[0]
        if has_ended:
            raise SystemExit(home.with_suffix(".err").read_text())
        time.sleep(0.05)


@contextlib.contextmanager
def pair_machines(python: str, model: str, port: int) -> Iterator[Path]:
    """Train a run on two machines that stay paired, and yield the folder of the first."""
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        office, attic = (root / name for name in MACHINES)
        office.mkdir()
        attic.mkdir()
        (root / "message").write_text("My printer is very hot.\n")
        chats = CHATS.read_text().splitlines(keepends=True)
        (office / "other.jsonl").write_text("".join(chats[:8]))
        (office / "chats.jsonl").write_text("".join(chats[8:]))
        words = f"finetune {model} chats.jsonl --nodes 2 --out runs/one --steps 2 --arrange none"
        words += f" --train.examples 0 --address 127.0.0.1:{port} --listen 127.0.0.1:{port}"
        with start_command(python, office, words) as training:
            join = wait_for_text(training, office, r"join \S+ --key \S+", ".err")
            stack.enter_context(start_command(python, attic, f"{join} --stay"))
            if training.wait():
                raise SystemExit(office.with_suffix(".err").read_text())
        shutil.copytree(office / "runs/one", office / "runs/two")
        yield office


def time_first_result(python: str, office: Path, words: str) -> float:
    """Run one of ``COMMANDS`` to its end, and return the seconds until its first result."""
    time.sleep(_REST_S)
    began = time.monotonic()
    with start_command(python, office, words) as process:
        wait_for_text(process, office, *COMMANDS[words])
        seconds = time.monotonic() - began
        if process.wait():
            raise SystemExit(office.with_suffix(".err").read_text())
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", nargs="+", default=[], metavar="PYTHON")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--turns", type=int, default=3, help="how often each command is repeated")
    parser.add_argument("--port", type=int, default=29700, help="the port of the first pair")
    options = parser.parse_args()
    pythons = [sys.executable, *(str(Path(name).absolute()) for name in options.against)]
    with contextlib.ExitStack() as stack:
        offices = {
            python: stack.enter_context(pair_machines(python, options.model, port))
            for port, python in enumerate(pythons, options.port)
        }
        for words in COMMANDS:
            times = collections.defaultdict(list)
            for python in pythons * options.turns:
                times[python].append(time_first_result(python, offices[python], words))
            print(words)
            for python, seconds in times.items():
                ratio = statistics.median(times[sys.executable]) / statistics.median(seconds)
                turns = ", ".join(f"{turn:.1f}" for turn in seconds)
                print(f"  {python}: {turns} s; this installation takes {ratio:.2f} of that")


if __name__ == "__main__":
    main()
