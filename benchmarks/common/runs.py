"""What results say of how they came about, and one `thinwire train` as a process of its own."""

from __future__ import annotations

import argparse
import contextlib
import datetime
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

from benchmarks.common.quota import quota
from thinwire.app.tools.bench.hosts import limit
from thinwire.app.tools.bench.pipeline.shaped import (
    Port,
    heed_signals,
    python,
    shaped_hosts,
    why_not,
)
from thinwire.utils import devices
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import one_line

PORT = 29641
#: For what benchmarks leave. Those that run as root would lock a user out of runs/ or studies/.
OUT = Path("benchmarks/out")


def train(words: list[str]) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """(summary, the records of its steps) of a run with these options, in a folder of its own."""
    with tempfile.TemporaryDirectory() as scratch:
        out = Path(scratch) / "run"
        command = [sys.executable, "-m", "thinwire", "train", "--json", *words, "--out", str(out)]
        subprocess.run(command, check=True, capture_output=True, text=True)
        return read_run(out)


def train_shaped(
    words: list[str],
    count: int,
    mbit: float,
    every: bool = False,
    equal_cpus: bool = False,
    screen: IO[str] | int = subprocess.DEVNULL,
) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Like ``train``, with a rank on each of ``count`` hosts of a shaped network. Needs root.

    With ``equal_cpus``, each host has a core of its own, or an equal quota if there are too few
    cores. ``screen`` gets the run's output.
    """
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(shaped_hosts(count, mbit * 1e6, "5kb"))
        limit(hosts, mbit * 1e6)
        out = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "run"
        command = ["-m", "thinwire", "train", *words, "--out", str(out)]
        cores = len(os.sched_getaffinity(0))
        quotas = []
        if equal_cpus and cores < count:
            share = 0.9 * cores / count  # The last tenth is for the network.
            quotas = [stack.enter_context(quota(str(rank), share)) for rank in range(count)]
        processes = [
            stack.enter_context(python(command, host, env=place(rank, hosts), stdout=screen))
            for rank, host in enumerate(hosts)
        ]
        for members, process in zip(quotas, processes, strict=False):
            members.write_text(str(process.pid))
        if equal_cpus and not quotas:
            give_own_cores(processes)
        for process in processes:
            if code := process.wait():
                raise SystemExit(code)
        return read_run(out, every)


def give_own_cores(processes: Sequence[subprocess.Popen[str]]) -> None:
    """Bind processes that have just started to one core each, with all that they will start."""
    for process, core in zip(processes, sorted(os.sched_getaffinity(0)), strict=False):
        os.sched_setaffinity(process.pid, {core})


def count_sent_bytes(host: Port) -> int:
    """Return the bytes that a host's network device has sent."""
    command = ["ip", "-n", host.namespace, "-json", "-stats", "link", "show", host.device]
    (device,) = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    return int(device["stats64"]["tx"]["bytes"])


def download_model(model: str) -> str:
    """Return the folder of a model, which is downloaded if it is an id. Hosts reach no hub."""
    import huggingface_hub

    if Path(model).is_dir():
        return str(Path(model).absolute())
    files = ["*.json", "*.txt", "*.jinja", "*.model", "*.safetensors"]
    try:
        return huggingface_hub.snapshot_download(model, allow_patterns=files, ignore_patterns="*/*")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{model} is no folder, and the hub says: {one_line(error)}") from None


def place(rank: int, hosts: Sequence[Port]) -> dict[str, str]:
    """What torchrun tells a process that is the only one on its machine."""
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(len(hosts)),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "MASTER_ADDR": hosts[0].address,
        "MASTER_PORT": str(PORT),
        "TORCH_CPP_LOG_LEVEL": "ERROR",  # torch would warn that the hosts have no names.
    }


def read_run(folder: Path, every: bool = False) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """(summary, the records of its steps or ``every`` record) of a complete run."""
    records = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    steps = [record for record in records if every or "step_ms" in record]
    return json.loads((folder / "summary.json").read_text()), steps


@contextlib.contextmanager
def guard_shaped_runs(parser: argparse.ArgumentParser) -> Iterator[None]:
    """Check that hosts can be made, and end with one line after bad input or Ctrl-C."""
    heed_signals()
    try:
        if reason := why_not():
            raise ConfigError(reason)
        yield
    except ConfigError as error:
        parser.exit(2, f"error: {error}\n")
    except KeyboardInterrupt:
        parser.exit(130, "stopped; the same command goes on after the last finished run\n")


def read_document(file: Path) -> dict[str, Any]:
    """Return the ``document`` that an earlier start has stored, or one without rows."""
    if not file.exists():
        return {"rows": []}
    try:
        return json.loads(file.read_text())
    except ValueError:
        raise ConfigError(f"{file} is damaged; remove it to start from scratch") from None


def document(script: str, rows: list[dict[str, Any]]) -> dict[str, Any]:
    """The results of the module ``benchmarks.<script>`` with how they came about."""
    return {
        "command": shlex.join(["python", "-m", f"benchmarks.{script}", *sys.argv[1:]]),
        "date": datetime.date.today().isoformat(),
        "cpu": devices.product_name(devices.CPU),
        "cores": os.cpu_count(),
        "rows": rows,
    }
