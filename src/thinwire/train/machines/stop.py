"""Stop a run on a signal: it finishes the step, saves a checkpoint, and prints how to resume.

The first SIGINT, SIGTERM or SIGHUP requests this; a second one ends the run immediately. Before the
first step and after the last one, nothing can be lost and the first signal ends it.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType

import thinwire as tw
from thinwire.console.words import shell_line
from thinwire.disk import patiently
from thinwire.train.folder.metrics import write_json
from thinwire.train.folder.new_folder import discard
from thinwire.train.settings.config import ConfigError
from thinwire.train.settings.spelling import CONFIG_FILE, read_toml

_SAME_S = 2.0  # torchrun passes on to its workers what the terminal has sent them already
_PHASE = "phase.json"  # in the starting process's scratch folder
SIGNALS = tuple(  # Windows has no SIGHUP
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)
)


class Stopped(Exception):
    """The run was stopped, as it was asked to, after ``step`` of ``steps``, which is saved."""

    def __init__(self, step: int, steps: int) -> None:
        super().__init__(f"stopped at step {step} of {steps}")
        self.step, self.steps = step, steps


class Stop:
    """What a process knows of being asked to stop.

    ``note`` is called with ``"training"``, ``"closing"`` (its last step is saved) or
    ``"complete"``, and the run folder, as a run gets there.
    """

    def __init__(self, note: Callable[[str, Path], None] | None = None) -> None:
        self.number: int | None = None  # of the signal that asked
        self.folder: Path | None = None  # of the run that is, or was, in training
        self.phase: str | None = None  # that it has got to
        self._note = note
        self._pipeline: tw.Pipeline | None = None
        self._first: float | None = None

    def ask(self, number: int) -> None:
        """Have the run stop after the step that it is in; from any thread or signal handler."""
        self.number = self.number or number
        if self._pipeline is not None:
            self._pipeline.ask_to_stop()

    @contextlib.contextmanager
    def training(self, pipeline: tw.Pipeline, folder: Path) -> Iterator[None]:
        """While inside, asking is answered by ``StepResult.stop``."""
        self._pipeline = pipeline
        self._tell("training", folder)
        if self.number is not None:
            pipeline.ask_to_stop()
        try:
            yield
        finally:
            self._pipeline = None
        self._tell("closing", folder)

    def complete(self, folder: Path) -> None:
        """The run has its summary: there is nothing to go on with."""
        self._tell("complete", folder)

    def _tell(self, phase: str, folder: Path) -> None:
        self.phase, self.folder = phase, folder
        if self._note is not None:
            self._note(phase, folder)

    def watch(self) -> None:
        """Take this process's signals: the first asks, a second one ends the process."""
        for number in heeded():
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self._first is None and self._pipeline is not None:
            self._first = now
            self.ask(number)
            return
        if self._first is not None and now - self._first < _SAME_S:
            return
        if number == signal.SIGINT:
            raise KeyboardInterrupt
        signal.signal(number, signal.SIG_DFL)  # torchrun says itself whom it stopped
        os.kill(os.getpid(), number)


def heeded() -> list[signal.Signals]:
    """The signals that stop a run: SIGHUP does not under ``nohup``, which has it ignored."""
    return [n for n in SIGNALS if n.name != "SIGHUP" or signal.getsignal(n) != signal.SIG_IGN]


@contextlib.contextmanager
def handled(handler: Callable[[int, FrameType | None], object]) -> Iterator[None]:
    """Give the signals that stop a run to ``handler`` while inside."""
    before = {number: signal.signal(number, handler) for number in heeded()}
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)


@contextlib.contextmanager
def held() -> Iterator[None]:
    """Block what a terminal sends: processes and threads that are started meanwhile never see it,
    this one later."""
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGHUP])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def stopped_by(number: int) -> str:
    """What is shown when a signal has stopped a command."""
    return f"thinwire: stopped{_by(number)}"


def stopped_line(number: int, stopped: Stopped, command: str) -> str:
    """What is shown when a run has stopped as it was asked to."""
    where = f"at step {stopped.step} of {stopped.steps}"
    return f"{stopped_by(number)} {where}; go on with: {command}"


def at_once_line(
    number: int, phase: tuple[str, Path] | None, command: Callable[[Path], str]
) -> str:
    """What is shown when a run is ended where it stands, in ``phase`` of the run in a folder;
    ``command`` gives the words that go on with it."""
    hint = ""
    if phase is not None and phase[0] == "closing":
        hint = f"; the last step is saved, go on with: {command(phase[1])}"
    elif phase is not None and phase[0] == "complete":
        hint = f"; the run in {phase[1]} is complete{_abandon_export(phase[1])}"
    return f"{stopped_by(number)}{hint}"


def _abandon_export(folder: Path) -> str:
    """Delete what ``--export-to`` has half written, and return how to make up for it.

    A run removes ``export_to`` from its settings once the export and the upload are done.
    """
    try:
        settings = read_toml(folder / CONFIG_FILE)
    except ConfigError:
        return ""
    out, push = settings.get("export_to"), settings.get("push")
    if out is None:
        return ""
    if Path(out).exists():
        upload = shell_line("hf", "upload", push, out) if push else None
        return f", but not uploaded; upload it with: {upload}" if upload else ""
    discard(Path(out))
    words = ["thinwire", "export", str(folder), "--out", out]
    words += ["--to", "adapter"] if settings.get("lora.rank") else []
    words += ["--push", push] if push else []
    return f", but not exported; export it with: {shell_line(*words)}"


def _by(number: int) -> str:
    """What stopped it, unless it was an interrupt."""
    return "" if number == signal.SIGINT else f" by {signal.Signals(number).name}"


def phase_writer(scratch: Path) -> Callable[[str, Path], None]:
    """A worker's ``note`` that tells the starting process, by a file in ``scratch``."""

    def note(phase: str, folder: Path) -> None:
        write_json(scratch / _PHASE, {"phase": phase, "folder": str(folder)})

    return note


def phase_in(scratch: Path) -> tuple[str, Path] | None:
    """What a worker has noted last: a phase of ``Stop``, and the run folder."""
    try:
        phase = json.loads(patiently((scratch / _PHASE).read_bytes))
    except FileNotFoundError:
        return None
    return phase["phase"], Path(phase["folder"])


def say(line: str) -> None:
    """Show a line on stderr at once."""
    print(line, file=sys.stderr, flush=True)


def resume_command(folder: Path, address: str | None = None) -> str:
    """What is typed to go on with a run that was started without torchrun; on each machine, where
    several meet at ``address``."""
    where = "" if address is None else f" --address {shell_line(address)}"
    return f"thinwire train --resume {shell_line(str(folder))}{where}"


def torchrun_command(folder: Path, world_size: int, local_world_size: int) -> str:
    """What is typed on each machine to go on with a run under torchrun."""
    nodes = "" if world_size == local_world_size else f"--nnodes {world_size // local_world_size} "
    more = " … " if nodes else " "  # the address of the machines is not known here
    return f"torchrun {nodes}--nproc-per-node {local_world_size}{more}-m {resume_command(folder)}"
