"""``make demo``: fine-tunes a small model over a slow link, and compares with two simpler links.

Further arguments are options of all runs, as in: make demo ARGS="--link.rate 500kbit"
"""

from __future__ import annotations

import functools
import itertools
import json
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app import cli
from thinwire.app.launch import preflight
from thinwire.app.launch.local import processes
from thinwire.app.runs.metrics import read_metrics
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console, show_torch_loading, waiting
from thinwire.utils.console.streams import erase_on_output
from thinwire.utils.signals import handle_signals
from thinwire.utils.units import bytes_text

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FILES = ("config.json", "tokenizer_config.json", "tokenizer.json", "model.safetensors")
# With several epochs, finetune takes weighted AQ-SGD. Three reach its fewest bits.
FINETUNE = (
    f"finetune {MODEL} examples/chats.jsonl --nproc 2 --link.rate 1mbit "
    "--train.lr 3e-3 --train.epochs 3 --train.samples 32 --train.examples 2"
)
BUILT_IN = (
    "train --quick --nproc 2 --link.rate 10mbit --train.epochs 4 --forward delta(int2) "
    "--backward int4"
)
BF16 = "bf16"
#: The paper's baseline quantizes each activation by itself, in about as many bits as AQ-SGD.
DIRECT = "2 bits, no AQ-SGD"
#: The demo should end within three minutes, so each rival takes only a few steps.
FEW_STEPS = "--steps 3"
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


def run_rival(name: str, words: Sequence[str], forward: str, backward: str) -> dict[str, Any]:
    """Return the summary of a few steps of the same run with other codecs."""
    screen = console(to_stderr=True)
    with (
        tempfile.TemporaryDirectory() as folder,
        status_line.pulsing(screen),
        waiting(screen, f"timing a few steps with {name} …"),
    ):
        words = [*words, *FEW_STEPS.split(), "--forward", forward, "--backward", backward]
        return run_thinwire(words, Path(folder, "run"), Path(folder, "errors"))


def count_bytes(record: Mapping[str, Any]) -> int:
    """Return the bytes that a run's steps have sent up to a summary, or a record of its metrics."""
    from thinwire.app.jobs.compare import count_training_bytes  # which imports torch

    return count_training_bytes(record)


def format_row(name: str, summary: Mapping[str, Any]) -> str:
    """Return a run's mean bytes and median time of a step, and the harm that its link does."""
    from thinwire.app.train.report.divergences import format_kl

    sent = bytes_text(count_bytes(summary) / summary["steps"])
    divergence = summary.get("link_divergence")
    error = format_kl(divergence["kl"]) if divergence else "not measured"
    return f"{name:20}{sent:>8}{summary['step_ms_median'] / 1e3:>6.1f} s   {error}"


def format_epochs(records: Iterable[Mapping[str, Any]]) -> str:
    """Return the line on how the bytes of a step fall once changes are sent."""
    # The last of an epoch's records has the bytes of all steps until then.
    ends = {record["epoch"]: record for record in records if "traffic" in record}
    totals = [(0, 0), *((record["step"], count_bytes(record)) for record in ends.values())]
    sizes = [
        bytes_text((sent - sent_before) / (step - step_before))
        for (step_before, sent_before), (step, sent) in itertools.pairwise(totals)
    ]
    return f"a step by epoch, with changes sent after the first: {', '.join(sizes)}"


def format_comparison(ours: Mapping[str, Any], rivals: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the table of the runs' steps."""
    is_weighted = "weighted" in ours["config"]["plan"]["forward"]
    runs = {**rivals, "weighted AQ-SGD" if is_weighted else "AQ-SGD": ours}
    title = f"a step over {ours['config']['link']['rate']}"
    header = f"{title:20}{'sent':>8}{'time':>8}   error of the predictions (KL)"
    return "\n".join([header, *itertools.starmap(format_row, runs.items())])


def main(arguments: Sequence[str]) -> None:
    if {"-h", "--help"} & {*arguments}:
        print(__doc__)
        return
    with show_torch_loading():
        processes.preload_modules(preflight.ALL_MODULES)
    failure = processes.run_in_fork(fetch_model)  # Downloads leave threads behind.
    if failure:
        print(f"The demo can't fetch its model: {failure}")
        print("It trains the small built-in GPT instead, also with AQ-SGD.\n")
    words = [*(BUILT_IN if failure else FINETUNE).split(), *arguments]
    print(f"$ {shlex.join(['thinwire', *words])}")
    folder = Path("runs", time.strftime("demo-%Y%m%d-%H%M%S"))
    ours = run_thinwire(words, folder)
    print()
    if not failure:
        words += ONLY_STEPS.split()
    rivals = {
        BF16: run_rival(BF16, words, "bf16", "bf16"),
        DIRECT: run_rival(DIRECT, words, "int2", ours["config"]["plan"]["backward"]),
    }
    print(format_comparison(ours, rivals))
    print(format_epochs(read_metrics(folder)))


if __name__ == "__main__":
    with erase_on_output():
        main(sys.argv[1:])
