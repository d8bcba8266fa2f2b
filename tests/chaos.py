"""Kills, stops and cuts at random steps of runs under start and join, and how each one ends.

python -m tests.chaos --trials 100

A trial passes if the run ends with the losses and weights of an undisturbed one. A line is typed
only where a command was killed or stopped. With a limit of 0 for pauses, and after Ctrl-C on the
starting machine, the run has to end clearly on all machines, and is then resumed.

With ``--endings``, a run of ``finetune`` is struck between its last step and the end of its export.
It passes with the adapter of an undisturbed one, at once or after the command that it has shown.
"""

import argparse
import collections
import contextlib
import functools
import itertools
import os
import random
import re
import shlex
import signal
import subprocess
import tempfile
import time
import traceback
from pathlib import Path

from tests import forks
from tests.app.pooled_runs import TINY, digests, text_in
from tests.models import saved
from tests.network.proxy import Proxy
from tests.ports import reserve_port
from thinwire.app.runs.metrics import read_metrics

KEY = "k7qzt2mwb5xhd3rfy6cnp4ja"
STEPS = 60
LAYOUTS = {"2 stages": [], "4 stages": ["--nproc=2"], "2 replicas": ["--parallel.data=2"]}
#: With these, a new machine replaces a killed one after 6 s, and the run does not go on alone.
SOON_REPLACED = ("--pipeline.deadline=12", "--parallel.rearrange=false")


class Cluster(contextlib.ExitStack):
    """Machines as processes with folders of their own. The one port is all that they may listen at,
    so every byte of those that join passes ``proxy``."""

    def __init__(self, folder):
        super().__init__()
        self.port = reserve_port()
        self.folder, self.run, self.started = folder, folder / "first" / "run", []
        self.proxy = None

    def typed(self, machine, *words, **environment):
        (home := self.folder / machine).mkdir(parents=True, exist_ok=True)
        words = _with(words, f"--link.ports={self.port}")
        # Many tests watch or disturb a run through a plugin.
        if words[0] == "join" and "--no-code" not in words:
            words = _with(words, "--allow-code")
        more = {"THINWIRE_KEY": KEY} | forks.with_own_cache(home) | environment
        process = forks.thinwire(*words, cwd=home, more=more)
        self.started.append(self.enter_context(process))
        return process

    def start(self, *words, **environment):
        if self.proxy is None:
            self.open_proxy()
        return self.typed("first", *_with(("start", *words), "--address=127.0.0.1"), **environment)

    def open_proxy(self):
        """Open the proxy, at the port that it has had if it was closed."""
        port = self.proxy.address[1] if self.proxy else reserve_port()
        self.proxy = Proxy(("127.0.0.1", self.port), port=port)
        self.callback(self.proxy.close)

    def train(self, *words, **environment):
        self.folder.mkdir(exist_ok=True)
        data = f"--data.path={text_in(self.folder)}"
        return self.start(*TINY, data, "--out=run", *words, **environment)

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

    def until(self, holds, seconds=60, pause=0.02):
        end = time.monotonic() + seconds
        while not holds():
            assert time.monotonic() < end, self.shown()
            time.sleep(pause)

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
    victim = draw.choice(machines)
    rank = draw.choice(sorted(forks.descendants(victim.pid)))
    if fault == "rank killed":
        os.kill(rank, signal.SIGKILL)
    elif fault == "rank paused":
        os.kill(rank, signal.SIGSTOP)
        time.sleep(draw.uniform(0, 7))
        os.kill(rank, signal.SIGCONT)
    elif fault == "rank frozen":
        os.kill(rank, signal.SIGSTOP)
    elif fault == "link down a while":
        cluster.proxy.darken(draw.uniform(0, 7))
    elif fault == "connections refused":
        cluster.proxy.close()
        time.sleep(draw.uniform(0, 7))
        cluster.open_proxy()
    elif fault == "machine asleep":
        (awake,) = {*machines} - {victim}
        os.killpg(victim.pid, signal.SIGSTOP)
        cluster.until(lambda: "paused since" in awake.err.read_text())
        os.killpg(victim.pid, signal.SIGCONT)
    elif fault == "link down for long":
        cluster.proxy.close()
        cluster.until(lambda: all("paused since" in m.err.read_text() for m in machines))
        cluster.open_proxy()
    elif fault in ("machine restarted", "machine replaced"):
        if fault == "machine replaced":
            cluster.until((cluster.run / "copy").exists)
        os.killpg(second.pid, signal.SIGKILL)
        return first, cluster.join("third" if fault == "machine replaced" else "second")
    elif fault == "starter killed":
        os.killpg(first.pid, signal.SIGKILL)
        first.wait(30)
        return cluster.start("--resume=run"), second
    elif fault == "friend's Ctrl-C":
        second.send_signal(signal.SIGINT)
        assert second.wait(30) == 130, cluster.shown()
        return first, cluster.join()
    else:
        return end_run(cluster, fault, machines, draw, rank)
    return machines


def end_run(cluster, fault, machines, draw, rank):
    """Strike a run so that all commands end, each with the line that resumes it."""
    if fault == "starter's Ctrl-C":
        machines[0].send_signal(signal.SIGINT)
    elif (way := draw.randrange(3)) == 0:
        machines[1].send_signal(signal.SIGINT)
    elif way == 1:
        os.kill(rank, signal.SIGSTOP)
    else:
        cluster.proxy.close()
    cluster.until(lambda: all(m.poll() is not None for m in machines), 20)
    for machine in machines:
        assert "thinwire start --resume run" in machine.err.read_text(), cluster.shown()
    cluster.proxy.close()
    cluster.open_proxy()
    return ()


#: These have a timeout of 6 s.
BEYOND_TIMEOUT = ("rank frozen", "machine asleep", "link down for long", "no pauses")
FAULTS = (
    "rank killed",
    "machine restarted",
    "machine replaced",
    "starter killed",
    "starter's Ctrl-C",
    "friend's Ctrl-C",
    "rank paused",
    "link down a while",
    "connections refused",
    *BEYOND_TIMEOUT,
)


def trial(folder, layout, fault=None, seed=0):
    """Returns how the run has come to its end, and its result."""
    draw, how = random.Random(seed), "went on"
    words = [*LAYOUTS[layout], f"--steps={STEPS}", f"--checkpoint.every={draw.choice((3, 7))}"]
    with Cluster(folder) as cluster:
        # A killed machine keeps its slot for half the timeout.
        timeout = 12 if fault == "machine replaced" else 60
        words += [f"--pipeline.deadline={6 if fault in BEYOND_TIMEOUT else timeout}"]
        words += [f"--pipeline.pause-limit={0 if fault == 'no pauses' else 120}"]
        # The tiny model would go on with one machine, and so with other losses.
        words += ["--parallel.rearrange=false"]
        machines = cluster.train(*words, "--model.dropout=0.1"), cluster.join()
        if fault is not None:
            step = draw.randrange(9, STEPS - 20)
            cluster.until(lambda: len(cluster.losses()) >= step)
            machines = disturb(cluster, fault, machines, draw)
        if not machines:
            how, machines = "ended, was resumed", (cluster.start("--resume=run"), cluster.join())
        cluster.completes(*machines)
        return how, cluster.result()


def case_of(number):
    """Return the layout and the fault of a trial; 39 consecutive ones have every pair."""
    turn, place = divmod(number, len(FAULTS))
    return [*LAYOUTS][(turn + place) % len(LAYOUTS)], FAULTS[place]


#: Each moment is known by files that appear one after the other in the first machine's run folder.
MOMENTS = {
    "validating": ["rank-0/step-00000006"],
    "complete": ["summary.json"],
    "fetching": ["summary.json", ".copy"],
    "exporting": [".adapter.part"],
}
ENDINGS = (
    "second paused",
    "second restarted",
    "first killed",
    "first gets Ctrl-C",
    "second gone",
    "second gets Ctrl-C",
    "first terminated",
)


def strike_at_the_end(cluster, fault, machines):
    """Return the machines that go on. Signals reach a whole process group, as a terminal's do."""
    first, second = machines

    def send(machine, number):
        with contextlib.suppress(ProcessLookupError):  # The run has been faster.
            os.killpg(machine.pid, number)

    if fault == "second paused":
        send(second, signal.SIGSTOP)
        time.sleep(13)
        send(second, signal.SIGCONT)
    elif fault.startswith("second"):
        send(second, signal.SIGINT if "Ctrl-C" in fault else signal.SIGKILL)
        second.wait(30)
        if fault != "second gone":
            return first, cluster.join()
    elif fault == "first killed":
        send(first, signal.SIGKILL)
    else:
        send(first, signal.SIGINT if "Ctrl-C" in fault else signal.SIGTERM)
    return machines


def _has_come(path, machine):
    return path.exists() or machine.poll() is not None


def ending(folder, layout, fault=None, moment=None):
    """Return how a run of ``finetune`` has come to its end, and the bytes of its adapter."""
    home, how = folder / "first", "went on"
    saved.save(home / "base")
    saved.chats(home / "chats.jsonl")
    words = ["finetune", "base", "chats.jsonl", "--nodes=2", "--out=run", "--arrange=none"]
    words += [*LAYOUTS[layout], "--steps=6", "--train.batch=8", "--train.examples=0"]
    # The best model is then the last one, of which no copy is made during training.
    words += ["--data.validation=chats.jsonl", "--train.lr=0.003"]
    words += [f"--pipeline.deadline={6 if fault == 'second gone' else 60}", "--address=127.0.0.1"]
    words += ["--parallel.rearrange=false"]
    words += [f"--pipeline.pause-limit={2 if fault == 'second gone' else 120}"]
    temporary = folder / "temporary"
    temporary.mkdir()
    with Cluster(folder) as cluster:
        cluster.open_proxy()
        first = cluster.typed("first", *words, TMPDIR=str(temporary))
        machines = first, cluster.join()
        if fault is not None:
            for name in MOMENTS[moment]:
                cluster.until(functools.partial(_has_come, cluster.run / name, first), 100, 0.001)
            machines = strike_at_the_end(cluster, fault, machines)
        if first.wait(100):
            with contextlib.suppress(ProcessLookupError):  # It may be waiting for the first one.
                os.killpg(machines[1].pid, signal.SIGKILL)
            how = "ended, was resumed"
            line = re.search(r"with: thinwire (finetune --resume .*)", first.err.read_text())
            assert line or fault == "first killed", cluster.shown()
            again = shlex.split(line[1]) if line else ["finetune", "--resume=run"]
            first = cluster.typed("first", *again)
            cluster.join()
            # A run that was killed in its last instant has nothing left to do.
            assert not first.wait(100) or "its result is in" in cluster.shown(), cluster.shown()
        assert "Traceback" not in cluster.shown(), cluster.shown()
    assert fault == "first killed" or not [*temporary.glob("thinwire-*")]
    assert "thinwire_step: 6" in (cluster.run / "adapter/README.md").read_text()
    return how, (cluster.run / "adapter/adapter_model.safetensors").read_bytes()


def ending_of(number):
    """Return the layout, fault and moment of a trial; 84 consecutive ones have every triple."""
    layouts, moments = [*LAYOUTS], [*MOMENTS]
    return layouts[number % 3], ENDINGS[number % 7], moments[(number + 1) % 4]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--trials", type=int, default=10)
    parser.add_argument("--first", type=int, default=0, help="the number of the first one")
    parser.add_argument("--endings", action="store_true", help="strike after the last step")
    options, tally = parser.parse_args(), collections.Counter()
    run = ending if options.endings else trial
    with tempfile.TemporaryDirectory() as name:
        folders = (Path(name, str(number)) for number in itertools.count())
        expected = functools.cache(lambda layout: run(next(folders), layout)[1])
        for number in range(options.first, options.first + options.trials):
            layout, fault, when = (
                ending_of(number) if options.endings else (*case_of(number), number)
            )
            try:
                how, result = run(next(folders), layout, fault, when)
                how += ", equal" if result == expected(layout) else ", DIFFERS"
            except (AssertionError, subprocess.TimeoutExpired):
                traceback.print_exc()
                how = "FAILED"
            print(f"trial {number}, {layout}, {fault}, at {when}: {how}", flush=True)
            tally[fault, how] += 1
    for (fault, how), count in sorted(tally.items()):
        print(f"{count:4} × {fault}: {how}")
    return int(any(not how.endswith("equal") for _, how in tally))


if __name__ == "__main__":
    raise SystemExit(main())
