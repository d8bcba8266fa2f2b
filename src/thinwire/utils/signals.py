"""Installs signal handlers for a block, and cleans up before a signal ends the process."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from types import FrameType

SIGNALS = tuple(  # Windows has no SIGHUP
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)
)

#: The cleanups of the open blocks, innermost last. Like its handlers, they belong to the process.
_CLEANUPS: list[Callable[[], None]] = []


def active_signals() -> list[signal.Signals]:
    """Return the signals that stop a run; SIGHUP is left out if ``nohup`` ignores it."""
    return [n for n in SIGNALS if n.name != "SIGHUP" or signal.getsignal(n) != signal.SIG_IGN]


@contextlib.contextmanager
def handle_signals(
    handler: Callable[[int, FrameType | None], object], numbers: Iterable[int] | None = None
) -> Iterator[None]:
    """Pass the signals ``numbers``, by default those that stop a run, to ``handler`` in a block."""
    with contextlib.ExitStack() as restoring:
        # Only the main thread sees signals, and only it may install handlers.
        if threading.current_thread() is threading.main_thread():
            for number in active_signals() if numbers is None else numbers:
                restoring.callback(signal.signal, number, signal.signal(number, handler))
        yield


@contextlib.contextmanager
def clean_up_on_signal(cleanup: Callable[[], object]) -> Iterator[None]:
    """Call ``cleanup`` if a signal arrives in this block, and then pass the signal on.

    The earlier handler may end the process in place, so that no ``finally`` clause runs.
    """
    owner = os.getpid()
    previous = {number: signal.getsignal(number) for number in SIGNALS}

    def run_cleanup() -> None:
        if os.getpid() == owner:  # A fork inherits the handlers and the list.
            cleanup()

    def pass_on(number: int, frame: FrameType | None) -> None:
        # The outer cleanups are left to their own handlers, since one in between may go on.
        run_cleanup()
        signal.signal(number, previous[number])
        signal.raise_signal(number)

    _CLEANUPS.append(run_cleanup)
    try:
        with handle_signals(pass_on, [n for n in SIGNALS if previous[n] != signal.SIG_IGN]):
            yield
    finally:
        _CLEANUPS.remove(run_cleanup)


def run_cleanups() -> None:
    """Run all pending cleanups, for a handler that ends the process and passes no signal on."""
    for cleanup in reversed(_CLEANUPS):
        cleanup()
