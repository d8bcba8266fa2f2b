#!/usr/bin/env python3
"""How close is the emulated link to a shaped one? Prints the ratio of times, case by case.

    sudo .venv/bin/python -m benchmarks.tools.link_emulation --json link_emulation.json

The shaped link joins two network namespaces, as thinwire.app.tools.bench.pipeline.shaped says.
A plain socket first checks the rate. Then two processes exchange messages through
``GlooTransport`` over that link, and through ``EmulatedTransport`` over loopback with the same
rate and latency:

* stream: messages sent at once, received in order, sixteen receives posted ahead; the time from the
  arrival of the warm-up's last message to that of the last one, a message;
* both: the same in both directions at the same time;
* ping-pong: one message at a time to and fro; the median time of a round.

Each is run three times, and the median counts. The shaped link needs processor time that a real
one does not, the relay most of all: on two cores it falls behind its own rate at 300 Mbit/s both
ways. What its bucket holds, it lets pass at once: 0.4 ms of each message at 100 Mbit/s. Needs root,
``ip`` and ``tc``.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import json
import os
import platform
import statistics
import subprocess
import sys
import time
from collections import deque
from pathlib import Path
from typing import Any

from benchmarks.common.runs import own_command
from thinwire.app.tools.bench.pipeline.shaped import (
    Port,
    heed_signals,
    plain_rate,
    python,
    shaped_hosts,
    why_not,
)
from thinwire.utils import devices

PORT = 29612
SECONDS_A_CASE = 0.8
REPEATS = 3
SIZES = (1 << 16, 1 << 18, 1 << 20)  # smaller messages would measure the processor
WARM_UP_BYTES = 1 << 20
WINDOW = 16


def main() -> int:
    args = parse_arguments()
    if args.worker:
        work(args)
        return 0
    heed_signals()
    problem = why_not()
    if problem:
        print(f"no shaped link on this machine: {problem}", file=sys.stderr)
        return 1
    results = []
    for rate in args.rate:
        for latency in args.latency:
            try:
                results.append(compare(rate * 1e6, latency * 1e-3, args.burst))
            except (OSError, subprocess.SubprocessError, RuntimeError) as error:
                print(f"{rate:g} Mbit/s, {latency:g} ms: {error}", file=sys.stderr)
                return 1
            show(results[-1])
    worst = max((abs(c["ratio"] - 1) for r in results for c in r["cases"]), default=0.0)
    print(f"largest deviation of the emulated link from the shaped one: {100 * worst:.1f} %")
    if args.json:
        args.json.write_text(json.dumps(report(results, worst), indent=1) + "\n")
    return 0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rate", type=float, nargs="+", default=[100, 300], help="Mbit/s")
    parser.add_argument("--latency", type=float, nargs="+", default=[0, 5], help="ms, one way")
    parser.add_argument("--burst", default="5kb", help="of the token buckets, as tc writes it")
    parser.add_argument("--json", type=Path, help="file to write the results to")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    return parser.parse_args()


def report(results: list[dict[str, Any]], worst: float) -> dict[str, Any]:
    import torch

    return {
        "command": own_command("tools.link_emulation"),
        "date": datetime.date.today().isoformat(),
        "machine": {
            "cpu": devices.product_name(devices.CPU),
            "cores": os.cpu_count(),
            "kernel": platform.release().split("-")[0],
            "python": platform.python_version(),
            "torch": torch.__version__,
        },
        "largest_deviation": round(worst, 4),
        "results": results,
    }


def compare(rate: float, latency: float, burst: str) -> dict[str, Any]:
    """All cases on both links, and their ratios."""
    with shaped_hosts(2, rate, burst, latency) as hosts:
        found = plain_rate(*hosts)
        shaped = measure(rate, latency, hosts)
    emulated = measure(rate, latency, None)
    cases = [
        {
            "case": case,
            "bytes": size,
            "shaped_ms": round(1e3 * shaped[case, size], 3),
            "emulated_ms": round(1e3 * emulated[case, size], 3),
            "ratio": round(emulated[case, size] / shaped[case, size], 4),
        }
        for case, size in shaped
    ]
    return {
        "rate_mbit": rate / 1e6,
        "latency_ms": latency * 1e3,
        "burst": burst,
        "plain_socket_mbit": round(found / 1e6, 1),
        "cases": cases,
    }


def measure(rate: float, latency: float, hosts: list[Port] | None) -> dict[tuple[str, int], float]:
    """Seconds by (case, bytes), on the shaped link between ``hosts``, or on the emulated one."""
    address = hosts[0].address if hosts else "127.0.0.1"
    with contextlib.ExitStack() as stack:
        workers = []
        for rank in range(2):
            task = {"rank": rank, "address": address, "rate": rate, "latency": latency}
            task["emulated"] = hosts is None
            arguments = ["-m", "benchmarks.tools.link_emulation", "--worker", json.dumps(task)]
            workers.append(stack.enter_context(python(arguments, hosts[rank] if hosts else None)))
        outputs = [worker.communicate(timeout=300)[0] for worker in workers]
    if any(worker.returncode for worker in workers):
        raise RuntimeError("a measuring process failed; its error is above")
    return {(case, size): seconds for case, size, seconds in json.loads(outputs[1])}


def work(args: argparse.Namespace) -> None:
    """One of the two measuring processes; rank 1 prints what it measured."""
    import torch.distributed as dist

    import thinwire as tw

    task = json.loads(args.worker)
    dist.init_process_group(
        "gloo",
        init_method=f"tcp://{task['address']}:{PORT}",
        rank=task["rank"],
        world_size=2,
        timeout=datetime.timedelta(seconds=60),
    )
    transport: tw.Transport = tw.GlooTransport()
    if task["emulated"]:
        transport = tw.EmulatedTransport(transport, task["rate"], task["latency"])
    found = []
    for case in ("stream", "both", "ping-pong"):
        for size in SIZES:
            round_time = 16 * size / task["rate"] + 2 * task["latency"]
            if case == "ping-pong":
                rounds = max(8, int(SECONDS_A_CASE / round_time))
                times = [ping_pong(transport, size, rounds) for _ in range(REPEATS)]
            else:
                count = max(8, int(SECONDS_A_CASE * task["rate"] / (8 * size)))
                times = [
                    stream(transport, size, count, both=case == "both") for _ in range(REPEATS)
                ]
            found.append((case, size, statistics.median(times)))
    if task["rank"] == 1:
        print(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


def stream(transport: Any, size: int, count: int, both: bool) -> float:
    """Seconds a message of a stream from endpoint 0 to 1, and back at the same time if ``both``."""
    peer = 1 - transport.address
    receives = both or transport.address == 1
    warm = max(2, WARM_UP_BYTES // size)
    message = bytes(size)
    handles: deque[Any] = deque()
    synchronize(transport)
    if receives:
        handles.extend(
            transport.post_receive(peer, 1, size) for _ in range(min(WINDOW, warm + count))
        )
    if both or transport.address == 0:
        for _ in range(warm + count):
            transport.send(peer, 1, [message])
    start = 0.0
    for k in range((warm + count) * receives):
        transport.wait(handles.popleft(), 60)
        if k + WINDOW < warm + count:
            handles.append(transport.post_receive(peer, 1, size))
        if k == warm - 1:
            start = time.monotonic()
    end = time.monotonic()
    synchronize(transport)
    transport.flush(60)
    return (end - start) / count


def ping_pong(transport: Any, size: int, rounds: int) -> float:
    """Median seconds of a round of a message to the other side and back."""
    peer = 1 - transport.address
    message = bytes(size)
    times = []
    synchronize(transport)
    handle = transport.post_receive(peer, 2, size)
    for k in range(rounds):
        start = time.monotonic()
        if transport.address == 1:
            transport.send(peer, 2, [message])
        transport.wait(handle, 60)
        if k < rounds - 1:
            handle = transport.post_receive(peer, 2, size)
        if transport.address == 0:
            transport.send(peer, 2, [message])
        times.append(time.monotonic() - start)
    synchronize(transport)
    transport.flush(60)
    return statistics.median(times)


def synchronize(transport: Any) -> None:
    """Both sides are here, with nothing under way."""
    peer = 1 - transport.address
    handle = transport.post_receive(peer, 3, 1)
    transport.send(peer, 3, [b"x"])
    transport.wait(handle, 60)


def show(result: dict[str, Any]) -> None:
    print(
        f"{result['rate_mbit']:g} Mbit/s, {result['latency_ms']:g} ms, burst {result['burst']}: "
        f"plain socket {result['plain_socket_mbit']:.1f} Mbit/s"
    )
    print(f"  {'case':10} {'bytes':>8} {'shaped ms':>10} {'emulated ms':>12} {'ratio':>7}")
    for c in result["cases"]:
        print(
            f"  {c['case']:10} {c['bytes']:8} {c['shaped_ms']:10.3f} {c['emulated_ms']:12.3f} "
            f"{c['ratio']:7.3f}"
        )


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
