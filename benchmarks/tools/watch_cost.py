"""What watch and loggers cost beside a default run, and how soon a page of 10,000 steps is drawn.

python -m benchmarks.tools.watch_cost cpu       # needs tensorboard and wandb, which stays offline
python -m benchmarks.tools.watch_cost page      # needs chromium
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from thinwire.app.config.config import Config
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.report.loggers import Loggers
from thinwire.app.train.report.page import report
from thinwire.app.train.report.page.history import FileTail

THINWIRE = [sys.executable, "-m", "thinwire"]
POLL_S = 3  # as the page asks


def cpu_seconds(pid: int | str = "self") -> float:
    """Return the CPU time of a process, and of the children that it has waited for."""
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def logged(name: str, run: Path) -> tuple[float, float]:
    """Hand a logger what the run would, in a process that does nothing else; returns the CPU time
    of opening it, and of the rest."""
    began, records = cpu_seconds(), FileTail(run / "metrics.jsonl")
    loggers = Loggers([name], RunFolder(run, run, "measured", "", 0), Config(), 0)
    opened = cpu_seconds()
    while not StoredRun(run).is_complete:
        time.sleep(POLL_S)
        for line in records:
            if b'"traffic"' in line or b'"val_loss_codec"' in line:
                loggers.log(json.loads(line))
    loggers.close()
    if name == "wandb":
        sys.modules[name].teardown()  # which waits for its service, so that this is counted
    return opened - began, cpu_seconds() - opened


def watched(run: Path) -> tuple[float, float]:
    """Ask watch as an open page does; returns the CPU time of its start, and of the rest."""
    with subprocess.Popen([*THINWIRE, "watch", run, "--port=0"], stdout=subprocess.PIPE) as watch:
        address, opened = watch.stdout.readline().split()[0].decode(), cpu_seconds(watch.pid)
        while not StoredRun(run).is_complete:
            urllib.request.urlopen(f"{address}runs.json").read()
            time.sleep(POLL_S)
        spent = cpu_seconds(watch.pid) - opened
        watch.kill()
    return opened, spent


def cpu(run: Path) -> None:
    os.environ |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
    line = [*THINWIRE, "train", "--steps=1000", "--threads=1", f"--out={run}"]
    with subprocess.Popen(line, stdout=subprocess.DEVNULL) as job, ProcessPoolExecutor(3) as pool:
        while not (run / "metrics.jsonl").exists() and job.poll() is None:
            time.sleep(0.1)
        costs = {name: pool.submit(logged, name, run) for name in ("tensorboard", "wandb")}
        costs["watch"], before = pool.submit(watched, run), cpu_seconds()
        job.wait()
        whole = cpu_seconds() - before
    print(f"the run: {whole:.0f} s of CPU")
    for name, cost in costs.items():
        start, rest = cost.result()
        print(f"{name}: {start:.2f} s to start, then {100 * rest / whole:.2f} % of the run's")


def page(run: Path) -> None:
    line = [*THINWIRE, "train", "--steps=10000", "--threads=1", "--link.rate=none", f"--out={run}"]
    line += ["--model.dim=16", "--model.layers=2", "--model.context=8", "--train.batch=8"]
    subprocess.run([*line, "--pipeline.microbatches=2"], stdout=subprocess.DEVNULL, check=True)
    (empty := run / "empty.html").touch()
    browser = ["chromium", "--headless", "--disable-gpu", "--disable-background-networking"]
    browser += ["--no-sandbox"] * (os.geteuid() == 0) + ["--disable-component-update"]
    browser += [f"--user-data-dir={run / 'profile'}", f"--screenshot={run / 'page.png'}"]
    seconds: dict[Path, list[float]] = {empty: [], run / report.REPORT: []}
    for file in [*seconds] * 5:
        began = time.monotonic()
        subprocess.run([*browser, file.as_uri()], capture_output=True, check=True)
        seconds[file].append(time.monotonic() - began)
    for file, times in seconds.items():
        print(f"{file.name}, {file.stat().st_size / 1e3:.0f} kB: {statistics.median(times):.2f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("what", choices=["cpu", "page"])
    what = parser.parse_args().what
    with tempfile.TemporaryDirectory() as scratch:
        globals()[what](Path(scratch, "run"))
