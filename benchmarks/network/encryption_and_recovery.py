"""The cost of encryption, checkpoints and a lost replica, at 1 Gbit/s. Needs root for namespaces.

# the default run under start and join, and over gloo
python -m benchmarks.network.encryption_and_recovery steps
# three of local steps: one is killed, one joins
python -m benchmarks.network.encryption_and_recovery replicas
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common.runs import read_run
from thinwire.app.runs.metrics import read_metrics
from thinwire.app.tools.bench.pipeline.shaped import Port, python, shaped_hosts
from thinwire.network.tls.key import Key

KEY = Key().text


class Machines(contextlib.ExitStack):
    def typed(self, host: Port, *words: str) -> tuple[subprocess.Popen[str], Path]:
        folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        quiet: dict[str, Any] = dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
        line = ["-m", "thinwire", *words, "--threads=1", "--out=run"]
        process = python(line, host, cwd=folder, env={"THINWIRE_KEY": KEY}, **quiet)
        return self.enter_context(process), folder / "run"


def steps(hosts: list[Port], options: list[str]) -> None:
    first, second, _ = hosts
    words = ["--steps=120", "--quick", f"--address={first.address}", *options]
    lines = {
        "gloo": (["train", *words], ["train", *words]),
        "encrypted": (["start", *words], ["join", first.address]),
    }
    for name, (here, there) in [*lines.items()] * 4:
        with Machines() as machines:
            (process, folder), _ = machines.typed(first, *here), machines.typed(second, *there)
            process.wait()
            summary, records = read_run(folder)
            saving = next(
                r["checkpoint"]["seconds"] for r in read_metrics(folder) if "checkpoint" in r
            )
        step, fast = summary["step_ms_median"], sorted(r["step_ms"] for r in records)[12]
        print(
            f"{name}: {step:.1f} ms a step, fastest tenth {fast:.1f}, checkpoint "
            f"{1e3 * saving / step:.2f} %",
            flush=True,
        )


def replicas(hosts: list[Port], options: list[str]) -> None:
    words = ["--nodes=3", "--parallel.data=3", "--parallel.sync-every=20", "--train.batch=12"]
    words += ["--steps=300", "--pipeline.microbatches=1", f"--address={hosts[0].address}"]
    with Machines() as machines:
        first, folder = machines.typed(hosts[0], "start", *words, *options)
        _, (third, _) = (machines.typed(host, "join", hosts[0].address) for host in hosts[1:])
        while len(read_metrics(folder)) < 78 and first.poll() is None:
            time.sleep(0.05)
        third.kill()
        _, late = machines.typed(hosts[2], "join", hosts[0].address)
        first.wait()
        records = read_run(folder)[1]
        print(f"killed at step 78, another joins at {read_metrics(late)[0]['step']}")
    for start in range(0, len(records), 20):
        *own, last = (record["step_ms"] for record in records[start : start + 20])
        loss = statistics.fmean(record["loss"] for record in records[start : start + 20])
        print(
            f"step {start + 20}: loss {loss:.3f}, the exchange's step {last / sum(own):.2f} "
            "of the round"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("what", choices=["steps", "replicas"])
    known, others = parser.parse_known_args()
    with shaped_hosts(3, 1e9, "100k") as ports:
        globals()[known.what](ports, others)
