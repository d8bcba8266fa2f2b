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
from thinwire.utils.signals import active_signals

_SAME_S = 2.0  # torchrun passes on to its workers what the terminal has sent them already


class Stopped(Exception):
    """The run was stopped on request after ``step`` of ``steps``, and that step is saved."""

    def __init__(self, step: int, steps: int) -> None:
        super().__init__(f"stopped at step {step} of {steps}")
        self.step = step
        self.steps = steps


class Stop:
    """Tracks whether this process has been asked to stop.

    ``on_phase`` is called with the phase and the run folder when a run reaches ``"training"``,
    ``"closing"`` (its last step is saved) or ``"complete"``. If ``reports_stop`` is true, this
    process reports the stop to the user.
    """

    def __init__(
        self, on_phase: Callable[[str, Path], None] | None = None, reports_stop: bool = True
    ) -> None:
        self.reports_stop = reports_stop
        self.signum: int | None = None  # the signal that requested the stop
        self.folder: Path | None = None  # the folder of the current or last run
        self.phase: str | None = None  # the phase that this run has reached
        self._on_phase = on_phase
        self._pipeline: tw.Pipeline | None = None
        self._signalled_at: float | None = None

    def request(self, signum: int) -> None:
        """Stop the run after its current step. Any thread or signal handler may call this."""
        self.signum = self.signum or signum
        if self._pipeline is not None:
            self._pipeline.ask_to_stop()

    @contextlib.contextmanager
    def track_training(self, pipeline: tw.Pipeline, folder: Path) -> Iterator[None]:
        """Inside this context, a request to stop sets ``StepResult.stop``."""
        self._pipeline = pipeline
        self._enter_phase("training", folder)
        if self.signum is not None:
            pipeline.ask_to_stop()
        try:
            yield
        finally:
            self._pipeline = None
        self._enter_phase("closing", folder)

    def mark_complete(self, folder: Path) -> None:
        """Record that the run has its summary, so that there is nothing to resume."""
        self._enter_phase("complete", folder)

    def _enter_phase(self, phase: str, folder: Path) -> None:
        self.phase = phase
        self.folder = folder
        if self._on_phase is not None:
            self._on_phase(phase, folder)

    def install_handlers(self) -> None:
        """Install signal handlers: the first signal requests a stop, a second ends the process."""
        for signum in active_signals():
            signal.signal(signum, self._handle_signal)

    def _handle_signal(self, signum: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self._signalled_at is None and self._pipeline is not None:
            self._signalled_at = now
            self.request(signum)
            return
        if self._signalled_at is not None and now - self._signalled_at < _SAME_S:
            return
        if signum == signal.SIGINT:
            raise KeyboardInterrupt
        signal.signal(signum, signal.SIG_DFL)  # torchrun says itself whom it stopped
        os.kill(os.getpid(), signum)


@contextlib.contextmanager
def block_signals() -> Iterator[None]:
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
