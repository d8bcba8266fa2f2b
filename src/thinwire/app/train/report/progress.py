"""Show the progress of a run: a line with a bar on a terminal, elsewhere a few plain lines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rich.console import Console, ConsoleOptions, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from thinwire.utils.console.bar import clock_text
from thinwire.utils.units import bytes_text

_MAX_LINES = 20  # the most lines for a whole run without a terminal
_MIN_BAR_WIDTH = 10  # the minimum width of a useful bar, in characters
_GAP = "  "


@dataclass(frozen=True)
class Progress:
    """The progress of a run after a step.

    ``per_s`` is the throughput in ``unit``, such as tokens. ``sent`` counts the bytes on all links.
    ``left_s`` estimates the seconds of the remaining steps.
    ``metrics`` are those of the objective, each formatted with its name. A terminal shows the
    last ``validation`` loss here, which in a log has a line of its own.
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
    metrics: Sequence[str] = ()
    validation: float | None = None

    def __str__(self) -> str:
        return _GAP.join(self._format_fields().values())

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the line with a bar after the step, and drop fields that do not fit."""
        parts = self._format_fields()
        if self.validation is not None:
            parts["loss"] += f" (validation {self.validation:.4f})"
        # The first metric is the most telling one, so it outlasts the speed.
        telling = self.metrics[:1]
        others = self.metrics[1:]
        for name in ("epoch", "sent", *reversed(others), "speed", *telling, "loss", "left"):
            if len(_GAP.join(parts.values())) > options.max_width - _MIN_BAR_WIDTH:
                del parts[name]
        first = _GAP.join(parts.pop(name) for name in ("epoch", "step") if name in parts)
        line = Table.grid(expand=True, padding=(0, 2, 0, 0))
        line.add_column(no_wrap=True)
        line.add_column(ratio=1)
        line.add_column(no_wrap=True)
        bar = ProgressBar(self.steps, self.step, complete_style="cyan", finished_style="cyan")
        line.add_row(first, bar, Text(_GAP.join(parts.values()), no_wrap=True))
        yield line

    def _format_fields(self) -> dict[str, str]:
        digits = 1 if self.per_s < 10 else 0  # Large models train slowly.
        return {
            "epoch": f"epoch {self.epoch}/{self.epochs}",
            "step": f"step {self.step}/{self.steps}",
            "loss": f"loss {self.loss:.4f}",
            **{metric: metric for metric in self.metrics},
            "speed": f"{self.per_s:,.{digits}f} {self.unit}/s",
            "sent": f"{bytes_text(self.sent)} sent",
            "left": f"{clock_text(self.left_s)} left",
        }


def default_log_interval(steps: int) -> int:
    """Return the steps between two plain lines: a round number that gives ten to twenty lines."""
    scale = 1
    while True:
        for digit in (1, 2, 5):
            if steps <= _MAX_LINES * digit * scale:
                return digit * scale
        scale *= 10
