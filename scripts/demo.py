"""``make demo``: fine-tunes a small model over a slow link, and compares with uncompressed steps.

Further arguments are options of both runs, as in: make demo ARGS="--link.rate 500kbit"
"""

from __future__ import annotations

import functools
import json
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app import cli
from thinwire.app.launch import preparing
from thinwire.app.launch.local import processes
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console, show_torch_loading, waiting
from thinwire.utils.console.streams import erase_on_output
from thinwire.utils.signals import handle_signals
from thinwire.utils.units import bytes_text

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FILES = ("config.json", "tokenizer_config.json", "tokenizer.json", "model.safetensors")
# With several epochs, the default codec of finetune is AQ-SGD.
FINETUNE = (
    f"finetune {MODEL} examples/chats.jsonl --nproc 2 --link.rate 1mbit "
    "--train.lr 2e-3 --train.epochs 2 --train.samples 48 --train.examples 2"
)
BUILT_IN = (
    "train --quick --nproc 2 --link.rate 10mbit --train.epochs 4 --forward delta(int2) "
    "--backward int4"
)
#: Uncompressed steps are slow, so only a few are timed.
UNCOMPRESSED = "--forward raw --backward raw --steps 3"
ONLY_STEPS = "--data.validation 0 --train.examples 0 --export-to none"


def fetch_model() -> str:
    """Download the model unless the cache has it; returns why that has failed, or ""."""
    from thinwire.models.files import Files

    try:
        with waiting(console(to_stderr=True), f"fetching {MODEL} …"):
            files = Files(MODEL)
            for name in FILES:
                files.need(name)
    except OSError as error:
        return str(error)
    return ""


def run_thinwire(words: Sequence[str], folder: Path, errors: Path | None = None) -> dict[str, Any]:
    """Run a command into ``folder``, and return its summary. A failure ends the demo.

    The command is silent if it has a file for its ``errors``.
    """
    words = [*words, "--out", str(folder)]
    sys.stdout.flush()
    # A fork of this process does not import the libraries again.
    process = processes.start_worker(words, functools.partial(cli.main, words), errors, ())
    with handle_signals(lambda *_: None, [signal.SIGINT]):  # The command gets it too, and stops.
        code = process.wait()
    if code:
        print(errors.read_text() if errors else "", end="", file=sys.stderr)
        sys.exit(code)
    return dict(json.loads((folder / "summary.json").read_bytes()))


def time_uncompressed_steps(words: Sequence[str]) -> dict[str, Any]:
    """Return the summary of a few steps of the same run, whose link is not compressed."""
    screen = console(to_stderr=True)
    with (
        tempfile.TemporaryDirectory() as name,
        status_line.pulsing(screen),
        waiting(screen, "timing a few steps without compression …"),
    ):
        words = [*words, *UNCOMPRESSED.split()]
        return run_thinwire(words, Path(name, "run"), Path(name, "errors"))


def measure_step(summary: Mapping[str, Any]) -> tuple[float, float]:
    """Return the mean bytes and the median seconds of a training step."""
    from thinwire.app.jobs.compare import count_training_bytes  # which imports torch

    return count_training_bytes(summary) / summary["steps"], summary["step_ms_median"] / 1e3


def format_comparison(compressed: Mapping[str, Any], uncompressed: Mapping[str, Any]) -> str:
    """Return the table of both runs' steps."""
    nbytes, seconds = measure_step(compressed)
    plain_bytes, plain_seconds = measure_step(uncompressed)
    gain = f"{plain_bytes / nbytes:.1f}x fewer bytes, {plain_seconds / seconds:.1f}x as fast"
    rate = compressed["config"]["link"]["rate"]
    is_narrow = uncompressed["config"]["model"]["dtype"] == "bfloat16"
    label = f"uncompressed ({'bf16' if is_narrow else 'fp32'})"
    return (
        f"{f'a step over {rate}':22}{'sent':>8}{'time':>8}\n"
        f"{label:22}{bytes_text(plain_bytes):>8}{plain_seconds:>6.1f} s\n"
        f"{'AQ-SGD':22}{bytes_text(nbytes):>8}{seconds:>6.1f} s   {gain}"
    )


def main(arguments: Sequence[str]) -> None:
    with show_torch_loading():
        processes.preload_modules(preparing.ALL_MODULES)
    failure = processes.run_in_fork(fetch_model)  # Downloads leave threads behind.
    if failure:
        print(f"The demo can't fetch its model: {failure}")
        print("It trains the small built-in GPT instead, also with AQ-SGD.\n")
    words = [*(BUILT_IN if failure else FINETUNE).split(), *arguments]
    print(f"$ {shlex.join(['thinwire', *words])}")
    compressed = run_thinwire(words, Path("runs", time.strftime("demo-%Y%m%d-%H%M%S")))
    print()
    if not failure:
        words += ONLY_STEPS.split()
    print(format_comparison(compressed, time_uncompressed_steps(words)))


if __name__ == "__main__":
    with erase_on_output():
        main(sys.argv[1:])
