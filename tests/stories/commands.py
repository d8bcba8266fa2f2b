"""Types the commands of a story, and ``join`` on a second machine where they ask for one."""

import contextlib
import dataclasses
import functools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests import forks
from tests.ports import reserve_port
from tests.stories import taps
from tests.stories.log import Entry, read_log
from tests.stories.verdicts import RefusedError, expect

_TIMEOUT_S = 240
_LEAVING_S = 10  # for the second machine, after the first has ended
_SIMULATOR = Path(forks.__file__).with_name("fake_gpu")
_SPAWNED = Path(__file__).with_name("spawned")
_REFUSED = 2  # an exit code
_ERROR = "thinwire: error:"


@dataclasses.dataclass(frozen=True)
class Output:
    """The JSON document of a command, if it printed one, its rows and prompts, and its stderr."""

    document: dict | None
    log: list[Entry]
    prompts: list[list[int]] = dataclasses.field(default_factory=list)
    err: str = ""


class Terminal:
    """Runs commands in a story's folder, where ``N.out``, ``N.err`` and ``N.log`` stay of each.

    Attributes:
        lines: The command lines so far.
    """

    def __init__(self, story, folder):
        self.lines = []
        self._story = story
        self._folder = folder

    @property
    def cpu_seconds(self):
        """The CPU time of the commands, except those that were killed."""
        return sum(float(file.read_text() or 0) for file in self._folder.glob("*.seconds"))

    def type(self, *words, stop_signal=0, stop_step=0, typed="", client=None):
        """Run a command, which has to work, or to end by the signal that it gets at a step.

        ``typed`` is its input. A server is interrupted as soon as ``client()`` returns true.

        Raises:
            RefusedError: It has refused to begin.
            BrokenClaimError: It has ended in another way, or not at all.
        """
        words = [str(word) for word in words]
        log_file = self._folder / f"{len(self.lines) + 1}.log"
        log_file.touch()
        tap = taps.Tap(str(log_file), self._story.is_large)
        tap.prompts.touch()
        if typed:
            log_file.with_suffix(".in").write_text(typed)
            tap = dataclasses.replace(tap, typed=str(log_file.with_suffix(".in")))
        address = None
        if "--nodes" in words:
            port = reserve_port()
            address = f"127.0.0.1:{port}"
            words += ["--address=127.0.0.1", f"--link.ports={port}"]

        with contextlib.ExitStack() as stack:
            stopping = dataclasses.replace(tap, signal=stop_signal, signal_step=stop_step)
            first = stack.enter_context(self._start(words, self._folder, stopping))
            second = None
            is_stopped = bool(stop_signal)
            deadline = time.monotonic() + _TIMEOUT_S
            while first.poll() is None and time.monotonic() < deadline:
                if address and second is None and (key := _find_key(first)):
                    joining = ["join", address, "--key", key]
                    second = stack.enter_context(self._start(joining, self._folder / "friend", tap))
                if client and not is_stopped and client():
                    first.send_signal(signal.SIGINT)
                    is_stopped = True
                time.sleep(0.05)
            if second is not None and stop_signal != signal.SIGKILL:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    second.wait(_LEAVING_S)
            code = first.poll()
            out = first.out.read_text()
            err = first.err.read_text()

        log = read_log(log_file)
        _check_ending(code, err, has_begun=bool(log), is_stopped=is_stopped)
        has_document = "--json" in words and not stop_signal
        prompts = [*map(json.loads, tap.prompts.read_text().splitlines())]
        return Output(json.loads(out) if has_document else None, log, prompts, err)

    @contextlib.contextmanager
    def _start(self, words, home, tap):
        """Run a command on the machine that works in ``home``, until the context ends."""
        self.lines.append(shlex.join(["thinwire", *words]))
        stem = self._folder / str(len(self.lines))
        home.mkdir(exist_ok=True)
        card = self._story.card
        environment = forks.with_device("cuda") if card else {}
        environment["PYTHONPATH"] = os.pathsep.join([str(_SPAWNED), str(_SIMULATOR), *sys.path])
        environment["TOKENIZERS_PARALLELISM"] = "false"  # A command with threads forks no workers.
        environment["THINWIRE_CACHE"] = str(home / "cache")
        environment["XDG_CONFIG_HOME"] = str(home / "config")
        run = functools.partial(taps.run_command, words, tap, card, stem.with_suffix(".seconds"))
        with forks.Fork(run, home, environment) as process:
            try:
                yield process
            finally:
                stem.with_suffix(".out").write_text(process.out.read_text())
                stem.with_suffix(".err").write_text(process.err.read_text())


def _check_ending(code, err, has_begun, is_stopped):
    tail = err[-600:]
    expect(code is not None, "a command ends", tail)
    expect("Traceback" not in err, "a command shows no traceback", tail)
    if code == 0 or (is_stopped and code in (128 + signal.SIGINT, -signal.SIGKILL)):
        return
    message = err.partition(_ERROR)[2].strip()
    expect(not has_begun, "a run that has begun reaches its end", tail)
    expect(code == _REFUSED, "a refusal has exit code 2", code, tail)
    expect(len(message.splitlines()) == 1, "a refusal is one line", tail)
    raise RefusedError(message)


def _find_key(process):
    """Return the key in the line for ``join``, once the command has printed it."""
    match = re.search(r"--key (\S+)\s", process.err.read_text() + process.out.read_text())
    return match and match[1]
