"""Stop a run on a signal: it finishes the step, saves a checkpoint, and prints how to resume.

The first SIGINT, SIGTERM or SIGHUP requests this; a second one ends the run immediately. Before the
first step and after the last one, nothing can be lost and the first signal ends it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType

import thinwire as tw
from thinwire.utils.signals import heeded

_SAME_S = 2.0  # torchrun passes on to its workers what the terminal has sent them already


class Stopped(Exception):
    """The run was stopped on request after ``step`` of ``steps``, and that step is saved."""

    def __init__(self, step: int, steps: int) -> None:
        super().__init__(f"stopped at step {step} of {steps}")
        self.step = step
        self.steps = steps


class Stop:
    """Tracks whether this process has been asked to stop.

    ``note`` is called with the phase and the run folder when a run reaches ``"training"``,
    ``"closing"`` (its last step is saved) or ``"complete"``. If ``speaks`` is true, this process
    reports the stop to the user.
    """

    def __init__(
        self, note: Callable[[str, Path], None] | None = None, speaks: bool = True
    ) -> None:
        self.speaks = speaks
        self.number: int | None = None  # the signal that requested the stop
        self.folder: Path | None = None  # the folder of the current or last run
        self.phase: str | None = None  # the phase that this run has reached
        self._note = note
        self._pipeline: tw.Pipeline | None = None
        self._first: float | None = None

    def ask(self, number: int) -> None:
        """Stop the run after its current step. Any thread or signal handler may call this."""
        self.number = self.number or number
        if self._pipeline is not None:
            self._pipeline.ask_to_stop()

    @contextlib.contextmanager
    def training(self, pipeline: tw.Pipeline, folder: Path) -> Iterator[None]:
        """Inside this context, a request to stop sets ``StepResult.stop``."""
        self._pipeline = pipeline
        self._enter_phase("training", folder)
        if self.number is not None:
            pipeline.ask_to_stop()
        try:
            yield
        finally:
            self._pipeline = None
        self._enter_phase("closing", folder)

    def complete(self, folder: Path) -> None:
        """Record that the run has its summary, so that there is nothing to resume."""
        self._enter_phase("complete", folder)

    def _enter_phase(self, phase: str, folder: Path) -> None:
        self.phase = phase
        self.folder = folder
        if self._note is not None:
            self._note(phase, folder)

    def watch(self) -> None:
        """Install signal handlers: the first signal requests a stop, a second ends the process."""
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


@contextlib.contextmanager
def held() -> Iterator[None]:
    """Block the terminal's signals inside this context.

    Processes and threads that are started inside never receive them; this process receives them
    afterwards.
    """
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGHUP])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
