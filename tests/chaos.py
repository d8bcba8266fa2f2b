"""Kills, stops and cuts at random steps of runs under start and join, and how each one ends.

python -m tests.chaos --trials 100

A trial passes if the run ends with the losses and weights of an undisturbed one: by itself, or
resumed after a clear end on all machines within 10 s.
"""

import argparse
import collections
import contextlib
import functools
import itertools
import os
import random
import signal
import socket
import tempfile
import time
import traceback
from pathlib import Path

from tests import forks
from tests.distributed.runs import TINY, digests, text_in
from tests.network.proxy import Proxy
from thinwire.checkpoint.metrics import read_metrics

KEY = "k7qzt2mwb5xhd3rfy6cnp4ja"
STEPS = 60
LAYOUTS = {"2 stages": [], "4 stages": ["--nproc=2"], "2 replicas": ["--parallel.data=2"]}


class Cluster(contextlib.ExitStack):
    """Machines as processes with folders of their own. The one port is all that they may listen at,
    so every byte of those that join passes ``proxy``."""

    def __init__(self, folder):
        super().__init__()
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.folder, self.run, self.started = folder, folder / "first" / "run", []

    def typed(self, machine, *words, **environment):
        (home := self.folder / machine).mkdir(parents=True, exist_ok=True)
        words = _with(words, f"--link.ports={self.port}")
        process = forks.thinwire(*words, cwd=home, more={"THINWIRE_KEY": KEY} | environment)
        self.started.append(self.enter_context(process))
        return process

    def start(self, *words):
        self.proxy = Proxy(("127.0.0.1", self.port))
        self.callback(self.proxy.close)
        return self.typed("first", *_with(("start", *words), "--address=127.0.0.1"))

    def train(self, *words):
        self.folder.mkdir(exist_ok=True)
        return self.start(*TINY, f"--data.path={text_in(self.folder)}", "--out=run", *words)

    def join(self, machine="second", *words, **environment):
        self.joined = self.folder / machine / "runs" / "run-joined"
        return self.typed(
            machine, "join", f"127.0.0.1:{self.proxy.address[1]}", *words, **environment
        )

    def losses(self):
        return [record["loss"] for record in read_metrics(self.run) if "loss" in record]

    def result(self):
        """The losses and final digests. Only the machine that joined has its optimizer state."""
        files = ("model", "optimizer")
        return self.losses(), digests(self.joined, files) | digests(self.run, files)

    def shown(self):
        return "\n--\n".join(process.err.read_text() for process in self.started)

    def until(self, holds, seconds=60):
        end = time.monotonic() + seconds
        while not holds():
            assert time.monotonic() < end, self.shown()
            time.sleep(0.02)

    def completes(self, *processes):
        self.until(lambda: all(p.poll() is not None for p in processes), 100)
        assert not any(p.poll() for p in processes), self.shown()
        assert "Traceback" not in self.shown(), self.shown()


def _with(words, option):
    """Add an option before the words that are for a script."""
    end = [*words, "--"].index("--")
    return (*words[:end], option, *words[end:])


def disturb(cluster, fault, machines, draw):
    """Returns the machines that go on; none if the run has ended."""
    first, second = machines
    rank = draw.choice(sorted(forks.descendants(draw.choice(machines).pid)))
    if fault == "rank killed":
        os.kill(rank, signal.SIGKILL)
    elif fault == "rank paused":
        os.kill(rank, signal.SIGSTOP)
        time.sleep(draw.uniform(0, 7))
        os.kill(rank, signal.SIGCONT)
    elif fault == "link down a while":
        cluster.proxy.darken(draw.uniform(0, 7))
    elif fault in ("machine restarted", "machine replaced"):
        if fault == "machine replaced":
            cluster.until((cluster.run / "copy").exists)
        os.killpg(second.pid, signal.SIGKILL)
        return first, cluster.join("third" if fault == "machine replaced" else "second")
    else:
        if fault == "starter killed":
            os.killpg(first.pid, signal.SIGKILL)
            cluster.proxy.close()
        elif fault == "Ctrl-C":
            draw.choice(machines).send_signal(signal.SIGINT)
        elif fault == "rank frozen":
            os.kill(rank, signal.SIGSTOP)
        else:
            cluster.proxy.darken(20)
        cluster.until(lambda: all(m.poll() is not None for m in machines), 10)
        for machine in machines[fault == "starter killed" :]:
            assert "thinwire start --resume run" in machine.err.read_text(), cluster.shown()
        return ()
    return machines


FOR_GOOD = ("rank frozen", "link down for good")  # these have a deadline of 6 s
FAULTS = (
    "rank killed",
    "machine restarted",
    "machine replaced",
    "starter killed",
    "Ctrl-C",
    "rank paused",
    "link down a while",
    *FOR_GOOD,
)


def trial(folder, layout, fault=None, seed=0):
    """Returns how the run has come to its end, and its result."""
    draw, how = random.Random(seed), "went on"
    words = [*LAYOUTS[layout], f"--steps={STEPS}", f"--checkpoint.every={draw.choice((3, 7))}"]
    with Cluster(folder) as cluster:
        deadline = f"--pipeline.deadline={6 if fault in FOR_GOOD else 60}"
        machines = cluster.train(*words, "--model.dropout=0.1", deadline), cluster.join()
        if fault is not None:
            step = draw.randrange(9, STEPS - 20)
            cluster.until(lambda: len(cluster.losses()) >= step)
            machines = disturb(cluster, fault, machines, draw)
        if not machines:
            how, machines = "ended, was resumed", (cluster.start("--resume=run"), cluster.join())
        cluster.completes(*machines)
        return how, cluster.result()


def case_of(number):
    """Return the layout and the fault of a trial; 27 consecutive ones have every pair."""
    turn, place = divmod(number, len(FAULTS))
    return [*LAYOUTS][(turn + place) % len(LAYOUTS)], FAULTS[place]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--trials", type=int, default=10)
    parser.add_argument("--first", type=int, default=0, help="the number of the first one")
    options, tally = parser.parse_args(), collections.Counter()
    with tempfile.TemporaryDirectory() as name:
        folders = (Path(name, str(number)) for number in itertools.count())
        expected = functools.cache(lambda layout: trial(next(folders), layout)[1])
        for number in range(options.first, options.first + options.trials):
            layout, fault = case_of(number)
            try:
                how, result = trial(next(folders), layout, fault, number)
                how += ", equal" if result == expected(layout) else ", DIFFERS"
            except AssertionError:
                traceback.print_exc()
                how = "FAILED"
            print(f"trial {number}, {layout}, {fault}: {how}", flush=True)
            tally[fault, how] += 1
    for (fault, how), count in sorted(tally.items()):
        print(f"{count:4} × {fault}: {how}")
    return int(any(not how.endswith("equal") for _, how in tally))


if __name__ == "__main__":
    raise SystemExit(main())
