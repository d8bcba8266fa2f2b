#!/usr/bin/env python3
"""Two replicas of a pipeline of two stages on four hosts: how soon each plan reaches equal loss.

    sudo .venv/bin/python -m benchmarks.data_parallel.replicated_pipeline \\
        --json benchmarks/results/replicas.json

Each host is a network namespace of its own on one switch, with a token bucket in either direction;
plain sockets check the rate first. `thinwire train` trains the small GPT on
640 samples for some epochs, and all plans send while they compute. They take turns. A restart goes
on after the last run that is in the file.

Loss is that of the validation part after each epoch, with the codec on. The target is the loss that
the worst plan ends with, and the time of a plan is the seconds of its training steps until it is
there, between two epochs on a straight line; ``--plans`` compares some of them only. Evaluation and
what precedes the first step are in no time. Of several turns the fastest counts, since what else
the machine does can only slow one down. The bytes are those that a host's device has sent in
training steps, packet headers and control messages included.

The hosts share one machine's cores. Each may take nine tenths of an equal share, at most one core,
and no more while others wait (benchmarks/common/quota.py); the last tenth is for the network.
"alone" is one such host, with the same share, that trains the same model in batches of the same
size as one stage: what four hosts gain over one is theirs, and not that of more cores. One thread a
process.

Needs root, ``ip``, ``tc``, and control groups.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.quota import quota
from benchmarks.common.runs import document, place
from thinwire.app.tools.bench.pipeline.shaped import (
    Port,
    heed_signals,
    plain_rate,
    python,
    shaped_hosts,
    why_not,
)

HOSTS = 4
SECONDS, GRACE_S = 900.0, 10.0  # of a run, and of the others after one has failed
ALONE = "alone"
COMMON = "--threads 1 --train.samples 640 --train.batch 32 --link.rate none --out run"
REPLICATED = "--parallel.pipeline 2 --parallel.data 2 --pipeline.microbatches 4"
NARROW = "--forward delta(int4) --backward int8"  # and the default of gradients
PREDICTED = (
    "--forward delta(int2,first=int4,by=token+previous+drift) "
    "--backward predicted(int4,by=target+token+activation)"
)
PLANS = {
    "fp32": f"{REPLICATED} --forward raw --backward raw --gradients raw",
    "bf16": f"{REPLICATED} --forward bf16 --backward bf16 --gradients bf16",
    "int4 / int8 / int4": f"{REPLICATED} {NARROW}",
    "the same, error feedback": f"{REPLICATED} {NARROW} --gradients ef(int4:symmetric)",
    "predicted 2/4, int4": f"{REPLICATED} {PREDICTED}",
    "int4 / int8, 20 local steps": f"{REPLICATED} {NARROW} --parallel.sync-every 20",
    ALONE: "--link.transport memory --pipeline.stages 1 --pipeline.microbatches 4",
}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rate", type=float, nargs="+", default=[100], help="Mbit/s")
    parser.add_argument("--turns", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=6, help="of 20 steps")
    parser.add_argument("--plans", nargs="+", default=list(PLANS), choices=list(PLANS))
    parser.add_argument("--json", type=Path, required=True, help="result file, made or continued")
    args = parser.parse_args()
    heed_signals()
    problem = why_not()
    if problem:
        print(f"no shaped link on this machine: {problem}", file=sys.stderr)
        return 1
    try:
        rows = complete(args)
    except (OSError, subprocess.SubprocessError, RuntimeError) as error:
        print(error, file=sys.stderr)
        return 1
    print(table([row for row in rows if row["plan"] in args.plans]))
    return 0


def complete(args: argparse.Namespace) -> list[dict[str, Any]]:
    """All runs that are asked for; those that the file lacks are done, and written one by one."""
    rows = json.loads(args.json.read_text())["rows"] if args.json.exists() else []
    done = {(row["rate_mbit"], row["turn"], row["plan"]) for row in rows}
    for rate, turn in itertools.product(args.rate, range(args.turns)):
        missing = [plan for plan in args.plans if (rate, turn, plan) not in done]
        if not missing:
            continue
        with shaped_hosts(HOSTS, rate * 1e6, "5kb") as hosts:
            check_rates(hosts, rate)
            for plan in missing:
                row = {"rate_mbit": rate, "turn": turn, "plan": plan}
                rows.append(row | measured(hosts, plan, args.epochs))
                args.json.write_text(
                    json.dumps(document("data_parallel.replicated_pipeline", rows), indent=1) + "\n"
                )
                print(shown(rows[-1]), flush=True)
    return rows


def check_rates(hosts: Sequence[Port], rate: float) -> None:
    """Raise RuntimeError unless a plain socket finds the rate from each host to the next one."""
    for source, target in zip(hosts, [*hosts[1:], hosts[0]], strict=True):
        found = plain_rate(source, target) / 1e6
        if not 0.85 * rate < found <= rate:
            raise RuntimeError(f"{found:.1f} Mbit/s to {target.address} instead of {rate:g}")


def measured(hosts: Sequence[Port], plan: str, epochs: int) -> dict[str, Any]:
    """What one run of a plan reaches, in which time, and what it sends."""
    words = [*COMMON.split(), *PLANS[plan].split(), "--train.epochs", str(epochs)]
    with tempfile.TemporaryDirectory() as scratch:
        sent = trained(hosts[:1] if plan == ALONE else hosts, words, Path(scratch))
        run = Path(scratch) / "0" / "run"
        summary = json.loads((run / "summary.json").read_text())
        records = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    steps = [record for record in records if "step_ms" in record]
    seconds: dict[int, float] = {}  # at the end of each epoch
    for step, total in zip(steps, itertools.accumulate(s["step_ms"] for s in steps), strict=True):
        seconds[step["epoch"]] = round(total / 1e3, 2)
    losses = [record["val_loss_codec"] for record in records if "val_loss_codec" in record]
    return {
        "options": " ".join(words),
        "step_ms": round(statistics.median(step["step_ms"] for step in steps), 1),
        "sent_bytes": [round(count / (len(steps) - 1)) for count in sent],
        "val_loss": round(summary["val_loss"], 4),
        "epoch_s": list(seconds.values()),
        "epoch_val_loss": [round(loss, 4) for loss in [*losses, summary["val_loss_codec"]]],
    }


def trained(hosts: Sequence[Port], words: Sequence[str], scratch: Path) -> list[int]:
    """Train on these hosts, each in a folder of its own; returns what each sent in steps."""
    share = min(1.0, 0.9 * (os.cpu_count() or 1) / HOSTS)
    with contextlib.ExitStack() as stack:
        processes = []
        for rank, host in enumerate(hosts):
            folder = scratch / str(rank)
            folder.mkdir()
            log = stack.enter_context((folder / "log").open("w"))
            members = stack.enter_context(quota(str(rank), share))
            options = {"cwd": folder, "stdout": log, "stderr": log, "env": place(rank, hosts)}
            command = ["-m", "thinwire", "train", *words]
            processes.append(stack.enter_context(python(command, host, **options)))
            members.write_text(str(processes[-1].pid))
        traffic = Traffic(scratch / "0" / "run" / "metrics.jsonl", processes, hosts)
        end = time.monotonic() + SECONDS
        while any(process.poll() is None for process in processes) and time.monotonic() < end:
            if any(process.returncode for process in processes):
                end = min(end, time.monotonic() + GRACE_S)
            time.sleep(0.02)
            traffic.look()
        if any(process.returncode != 0 for process in processes):
            raise RuntimeError(f"{shlex.join(words)}: {last_lines(scratch)}")
    return traffic.sent


def last_lines(scratch: Path) -> str:
    """What each host said last."""
    logs = [(path.parent.name, path.read_text()) for path in sorted(scratch.glob("*/log"))]
    return "; ".join(f"host {name}: {(log.splitlines() or ['-'])[-1]}" for name, log in logs)


class Traffic:
    """Counts what hosts send in training steps but the first, by the counters of their devices.

    A step ends when its record is in ``metrics``, and so does an evaluation between two steps.
    """

    def __init__(
        self, metrics: Path, processes: Sequence[subprocess.Popen[str]], hosts: Sequence[Port]
    ) -> None:
        self.sent = [0] * len(hosts)
        self._metrics, self._read = metrics, 0
        self._before: list[int] | None = None  # at the last record
        self._counters = [
            (Path(f"/proc/{process.pid}/net/dev"), f"{host.device}:")
            for process, host in zip(processes, hosts, strict=True)
        ]

    def look(self) -> None:
        """Count what was sent until now, if there is a new record; to be called often."""
        if not self._metrics.exists() or self._metrics.stat().st_size == self._read:
            return
        records = self._metrics.read_bytes()[self._read :]
        self._read += len(records)
        now = [self._count(*counter) for counter in self._counters]
        if self._before and b'"step_ms"' in records:
            grown = zip(self.sent, now, self._before, strict=True)
            self.sent = [sent + after - before for sent, after, before in grown]
        self._before = now

    @staticmethod
    def _count(devices: Path, name: str) -> int:
        (line,) = (x for x in devices.read_text().splitlines() if x.strip().startswith(name))
        return int(line.split(":")[1].split()[8])


def shown(row: dict[str, Any]) -> str:
    """A run in a line."""
    return (
        f"{row['rate_mbit']:g} Mbit/s  {row['plan']:28} {row['step_ms']:6.0f} ms a step, "
        f"{max(row['sent_bytes']) / 1e6:6.3f} MB sent, validation loss {row['val_loss']:.4f}"
    )


def table(rows: list[dict[str, Any]]) -> str:
    """The fastest turn of each plan, as Markdown."""
    heads = (
        "Mbit/s",
        "plan",
        "ms a step",
        "MB a step, busiest host",
        "validation loss, codec off",
        "s to equal loss",
        "speed-up over the first",
    )
    lines = [f"| {' | '.join(heads)} |", "|---" * len(heads) + "|"]
    for rate in dict.fromkeys(row["rate_mbit"] for row in rows):
        turns = [row for row in rows if row["rate_mbit"] == rate]
        target = max(row["epoch_val_loss"][-1] for row in turns)
        times: dict[str, float] = {}
        for plan in PLANS:
            runs = [row for row in turns if row["plan"] == plan]
            if not runs:
                continue
            times[plan] = min(seconds_to(target, run) for run in runs)
            best = min(runs, key=lambda run: run["step_ms"])
            cells = (
                f"{rate:g}",
                plan,
                f"{best['step_ms']:.0f}",
                f"{max(best['sent_bytes']) / 1e6:.3f}",
                f"{best['val_loss']:.4f}",
                f"{times[plan]:.1f}",
                f"{next(iter(times.values())) / times[plan]:.2f}",
            )
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def seconds_to(loss: float, run: dict[str, Any]) -> float:
    """Seconds of training until a run is at ``loss``, between two epochs on a straight line."""
    points: list[tuple[float, float]]
    points = list(zip(run["epoch_s"], run["epoch_val_loss"], strict=True))
    for (start, above), (end, below) in itertools.pairwise(points):
        if above > loss >= below:
            return start + (end - start) * (above - loss) / (above - below)
    return points[0][0]


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
