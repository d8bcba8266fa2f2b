"""Show the progress of a run: a line with a bar on a terminal, elsewhere a few plain lines."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from rich.console import Console, ConsoleOptions, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from thinwire.console.bar import clock_text
from thinwire.units import bytes_text

_LINES = 20  # the most lines for a whole run without a terminal
_NARROWEST = 10  # the minimum width of a useful bar, in characters
_GAP = "  "


@dataclass(frozen=True)
class Progress:
    """The progress of a run after a step.

    ``per_s`` is the throughput in ``unit``, such as tokens. ``sent`` counts all bytes on the links
    of one of the ``replicas``. ``left_s`` estimates the seconds of the remaining steps.
    """

    epoch: int
    epochs: int
    step: int
    steps: int
    loss: float
    per_s: float
    unit: str
    sent: int
    left_s: float
    replicas: int = 1

    def __str__(self) -> str:
        first, *later_parts = self._parts()
        return _GAP.join([first, f"step {self.step}/{self.steps}", *later_parts])

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the line with a bar in place of the step, and drop fields that do not fit."""
        first, *later_parts = self._parts()
        room = options.max_width - _NARROWEST
        while later_parts and len(_GAP.join([first, *later_parts])) > room:
            later_parts.pop(-2 if len(later_parts) > 1 else 0)  # the time left is dropped last
        line = Table.grid(expand=True, padding=(0, 2, 0, 0))
        line.add_column(no_wrap=True)
        line.add_column(ratio=1)
        line.add_column(no_wrap=True)
        bar = ProgressBar(self.steps, self.step, complete_style="cyan", finished_style="cyan")
        line.add_row(first, bar, Text(_GAP.join(later_parts), no_wrap=True))
        yield line

    def _parts(self) -> Iterator[str]:
        yield f"epoch {self.epoch}/{self.epochs}"
        yield f"loss {self.loss:.4f}"
        yield f"{self.per_s:,.{int(self.per_s < 10)}f} {self.unit}/s"  # large models train slowly
        yield f"{bytes_text(self.sent)} sent{' a replica' * (self.replicas > 1)}"
        yield f"{clock_text(self.left_s)} left"


def interval(steps: int) -> int:
    """Return the steps between two plain lines: a round number that gives ten to twenty lines."""
    scale = 1
    while True:
        for digit in (1, 2, 5):
            if steps <= _LINES * digit * scale:
                return digit * scale
        scale *= 10
