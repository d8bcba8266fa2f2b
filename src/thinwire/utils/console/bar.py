"""Show the progress of long operations: as a bar on a terminal, otherwise as a few plain lines."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterable, Iterator
from typing import TypeVar

from rich.console import Console
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from thinwire.utils.console import status_line
from thinwire.utils.console.screen import STATUS, say
from thinwire.utils.units import bytes_text

T = TypeVar("T")
_SILENT_S = 2.0  # Faster operations show no progress.
_SETTLED = 0.005  # The share of the work from which the time that is left is estimated.
_REFRESH_S, _PLAIN_S = 0.2, 10.0  # update intervals on a terminal, and elsewhere


class Bar:
    """Shows the progress towards ``total`` in the status line, or else on ``screen``.

    With ``in_bytes``, it also shows the total and the rate.
    It uses no thread, since that would keep a process from forking.
    """

    def __init__(
        self, what: str, total: float, screen: Console | None = None, in_bytes: bool = False
    ) -> None:
        self._what = what
        self._in_bytes = in_bytes
        self._total = total
        self._done = 0.0
        self._screen = STATUS[-1] if STATUS else screen
        self._began = time.monotonic()
        self._due = self._began + _SILENT_S
        self._first: tuple[float, float] | None = None  # the time and the amount of an advance
        self._earlier = status_line.STATE.text
        self._earlier_bar = status_line.STATE.bar
        self._is_shown = False
        self._is_logged = False

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, *error: object) -> None:
        status_line.report(self._earlier)
        if self._is_shown and self._screen is not None:
            self._is_shown = False
            status_line.STATE.bar = self._earlier_bar
            status_line.draw(self._screen, is_over=not STATUS)

    def advance(self, amount: float = 1) -> None:
        self._done += amount
        now = time.monotonic()
        if not 0 <= self._done < self._total:
            # A log would otherwise end in the middle of a download.
            if self._is_shown or (self._is_logged and self._in_bytes):
                self._show(1, self._describe(1, self._rate(now)))
            self._is_logged = False
            self.__exit__()
            return
        share = self._done / self._total
        rate = self._rate(now)
        state = self._describe(share, rate)
        status_line.report(f"{self._what}: {state}")
        if self._screen is None or now < self._due or not share:
            return
        left = None if rate is None else (self._total - self._done) / rate
        if left is not None:
            state += f"  {clock_text(left)} left"
        if self._screen.is_interactive:
            self._due = now + _REFRESH_S
            self._show(share, state)
        elif left is not None and left > _SILENT_S:
            self._due = now + max(_PLAIN_S, (now - self._began + left) / 20)
            self._show(share, state)

    def _describe(self, share: float, rate: float | None) -> str:
        state = f"{100 * share:.0f} %"
        if self._in_bytes:
            state += f" of {bytes_text(self._total)}"
            if rate is not None:
                state += f", {bytes_text(rate)}/s"
        return state

    def _show(self, share: float, state: str) -> None:
        assert self._screen is not None
        if not self._screen.is_interactive:
            self._is_logged = True
            say(self._screen, f"{self._what}: {state}")
            return
        width = 12 if self._in_bytes else 24  # so that the line fits 80 columns
        line = Table.grid(padding=(0, 2, 0, 0))
        line.add_row(Text(self._what), ProgressBar(1, share, width, complete_style="cyan"), state)
        self._is_shown = True
        status_line.STATE.bar = line
        status_line.draw(self._screen)

    def _rate(self, now: float) -> float | None:
        """Return the amount that is done in a second, once there is enough to go by."""
        # The time before the first piece is that of starting, and says nothing of the rate.
        self._first = self._first or (now, self._done)
        seconds = now - self._first[0]
        amount = self._done - self._first[1]
        # Half a percent of a large download takes a minute.
        is_settled = amount >= _SETTLED * self._total or (self._in_bytes and seconds > _SILENT_S)
        return amount / seconds if is_settled and amount > 0 and seconds > 0 else None


def tracked(
    what: str, items: Iterable[T], total: float, screen: Console | None = None
) -> Iterator[T]:
    """Yield ``items``, of which there are ``total``, while showing a progress bar."""
    with Bar(what, total, screen) as bar:
        for item in items:
            yield item
            bar.advance()


@contextlib.contextmanager
def expected(what: str, seconds: float) -> Iterator[None]:
    """Show a bar that advances with time, for a block that reports no progress and takes about
    ``seconds``."""
    ended = threading.Event()

    def show() -> None:
        with Bar(what, seconds) as bar:
            while not ended.wait(_REFRESH_S):
                bar.advance(_REFRESH_S)

    (thread := threading.Thread(target=show, daemon=True)).start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def clock_text(seconds: float) -> str:
    """Format a duration like a clock: ``0:42``, ``1:05:00``."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"
