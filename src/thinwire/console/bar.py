"""Progress of anything that takes a while: a bar on a terminal, elsewhere a few plain lines."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import TypeVar

from rich.console import Console
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from thinwire.console.screen import say

T = TypeVar("T")
_SILENT_S = 2.0  # what is done by then needs no word
_REFRESH_S, _PLAIN_S = 0.2, 10.0  # between two showings on a terminal, and elsewhere


class Bar:
    """Shows how much of ``total`` is done; without a thread, which would keep a process from
    forking."""

    def __init__(self, screen: Console, what: str, total: float) -> None:
        self._screen, self._what, self._total, self._done = screen, what, total, 0.0
        self._began = time.monotonic()
        self._due = self._began + (_SILENT_S if screen.is_terminal else _PLAIN_S)
        self._live = Live(console=screen, auto_refresh=False, transient=True, redirect_stderr=False)

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, *error: object) -> None:
        self._live.stop()

    def advance(self, amount: float = 1) -> None:
        self._done, now = self._done + amount, time.monotonic()
        if now < self._due or not 0 < self._done < self._total:
            return
        share = self._done / self._total
        state = f"{100 * share:.0f} %  {clock_text((now - self._began) * (1 / share - 1))} left"
        if not self._screen.is_terminal:
            self._due = now + max(_PLAIN_S, (now - self._began) / share / 20)
            say(self._screen, f"{self._what}: {state}")
            return
        line = Table.grid(padding=(0, 2, 0, 0))
        line.add_row(Text(self._what), ProgressBar(1, share, 24, complete_style="cyan"), state)
        self._due = now + _REFRESH_S
        self._live.start()
        self._live.update(line, refresh=True)


def tracked(screen: Console, what: str, items: Iterable[T], total: int) -> Iterator[T]:
    """Yield ``items``, of which there are ``total``, beside a bar."""
    with Bar(screen, what, total) as bar:
        for item in items:
            yield item
            bar.advance()


def clock_text(seconds: float) -> str:
    """A time as clocks show it: ``0:42``, ``1:05:00``."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"
