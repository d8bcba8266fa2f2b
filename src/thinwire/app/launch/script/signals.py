"""Delivers the signals of the starting process to a script.

A script gets the signal itself, as under torchrun. Where that would end the process on the spot, it
gets SystemExit instead, so that its ``finally`` blocks and exit handlers run on every machine.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from thinwire.app.train.checkpoint.stop import Stop
from thinwire.utils.signals import SIGNALS

#: This order is no signal. It says that the run has ended elsewhere.
ABANDONED = 255
_NOTICE_S = 2.0  # in which an abandoned script may run into its broken links by itself
#: Scripts do not use this signal, by which the main thread is interrupted.
_WAKE = getattr(signal, "SIGBREAK", None) or signal.SIGVTALRM


class ScriptStop(Stop):
    """Takes the orders of the starting process, in the thread that reads them."""

    def __init__(self) -> None:
        super().__init__()
        self._cut_links: Callable[[], None] | None = None
        self._has_failed: Callable[[], bool] = lambda: False
        self._is_running = False
        self._is_abandoned = False
        self._is_due = False
        self._depth = 0  # of the calls of ``call_shielded``

    @contextlib.contextmanager
    def use_default_signals(
        self, cut_links: Callable[[], None], has_failed: Callable[[], bool]
    ) -> Iterator[None]:
        """Give the script inside this context the signals of a new Python process.

        ``has_failed`` returns whether one of its collectives has raised an error.
        """
        if sys.platform != "win32":
            # Out of the terminal's process group, it gets Ctrl-C once, and so do its children.
            os.setsid()
            for signum in signal.sigpending() & {*SIGNALS}:
                signal.sigwait([signum])  # The starting process has got it too.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(_WAKE, self._deliver_signal)
        self._is_running = True
        self._has_failed = has_failed
        self._cut_links = cut_links
        try:
            yield
        finally:
            self._is_running = False

    def request(self, signum: int) -> None:
        self.signum = signal.SIGTERM if signum == ABANDONED else signum
        if self._cut_links is None:  # The script has not begun, so nothing is lost.
            os._exit(1)
        if signum == ABANDONED:
            self._cut_links()
        self._is_abandoned = signum == ABANDONED
        threading.Thread(target=self._wake_main_thread, daemon=True).start()

    def _wake_main_thread(self) -> None:
        """Interrupt the main thread, until that has come at a good moment."""
        if self._is_abandoned:
            time.sleep(_NOTICE_S)
        self._is_due = True
        while self._is_running and self._is_due:
            if sys.platform == "win32":
                signal.raise_signal(_WAKE)
            else:
                signal.pthread_kill(threading.main_thread().ident or 0, _WAKE)
            time.sleep(_NOTICE_S)

    def call_shielded(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call ``function``, and hold a signal back until it returns, as a call of gloo does."""
        if threading.current_thread() is not threading.main_thread():
            return function(*args, **kwargs)
        self._depth += 1
        try:
            return function(*args, **kwargs)
        finally:
            self._depth -= 1
            self._deliver_signal()

    def _deliver_signal(self, *_: object) -> None:
        """In the main thread, give the script and its children the signal that is due."""
        signum = self.signum
        if signum is None or not (self._is_due and self._is_running) or self._depth:
            return
        is_fatal = signal.getsignal(signum) == signal.SIG_DFL
        # A script that has met an error may be ending already, and saving.
        is_ending = sys.exception() is not None or (self._is_abandoned and self._has_failed())
        if is_ending and (is_fatal or self._is_abandoned):
            return
        self._is_due = False
        handler = signal.signal(signum, signal.SIG_IGN)
        if sys.platform != "win32":
            os.killpg(0, signum)
        signal.signal(signum, handler or signal.SIG_DFL)
        if is_fatal:
            raise SystemExit(128 + signum)
        signal.raise_signal(signum)
