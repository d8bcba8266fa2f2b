"""Decides by the bytes of a background transfer when the next one may begin."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from thinwire.app.launch.protocol.conversation import read_clock

#: Transfers get a twentieth of the bandwidth, or up to a quarter if they would miss checkpoints.
_USUAL_SHARE = 1 / 20
_MAX_SHARE = 1 / 4
_MINUTES = 10.0  # between two transfers, in a run that does not save by time
_MARGIN = 0.8  # of the time between two checkpoints, so that the next one finds the pause over
_MIN_PERIOD_S = 1.0
_RETRY_S = 10.0
#: After a transfer that has dragged on, training has the line to itself for so long.
_REST_S = 20.0
_WINDOW_S = 0.5
_MIN_RATE = 125e3  # bytes a second


class TransferPace:
    """Spaces the transfers of one direction.

    Their cost is the time that their bytes take at the best rate that has been seen, so an outage
    or a busy line adds only a short rest to the pause.

    Args:
        minutes: The run's ``checkpoint.minutes``.
    """

    def __init__(self, minutes: float | None) -> None:
        self._interval_s = 60 * (minutes or _MINUTES)
        self._rate = _MIN_RATE
        self._due_at = 0.0

    @property
    def is_due(self) -> bool:
        """Whether the next transfer may begin."""
        return read_clock() >= self._due_at

    @contextlib.contextmanager
    def measure(self, count_bytes: Callable[[], int]) -> Iterator[None]:
        """Pace the transfer in this block; ``count_bytes`` returns the total of its links."""
        began = read_clock()
        before = count_bytes()
        self._rate = max(_MIN_RATE, self._rate / 2)  # The link may have become slower.
        window = began, before

        def end_window() -> None:
            nonlocal window
            since, earlier = window
            window = read_clock(), count_bytes()
            self._rate = max(self._rate, (window[1] - earlier) / max(window[0] - since, _WINDOW_S))

        async def watch_rate() -> None:
            while True:
                await asyncio.sleep(_WINDOW_S)
                end_window()

        watching = asyncio.create_task(watch_rate())
        try:
            yield
        finally:
            watching.cancel()
            end_window()
            ended = read_clock()
            seconds = min((count_bytes() - before) / self._rate, ended - began)
            rested_at = ended + min(ended - began, _REST_S)
            self._due_at = max(began + compute_period(seconds, self._interval_s), rested_at)

    def compute_first_delay(self, nbytes: int, bandwidth: float | None) -> float:
        """Return the seconds of training after which a first transfer has its usual share."""
        rate = bandwidth / 8 if bandwidth else _MIN_RATE
        return _compute_usual_period(nbytes / rate, self._interval_s)

    def postpone(self) -> None:
        """Keep a transfer that has failed from being repeated at once."""
        self._due_at = max(self._due_at, read_clock() + _RETRY_S)


def compute_period(seconds: float, interval_s: float) -> float:
    """Return the time from the beginning of one transfer to that of the next.

    Args:
        seconds: The time that the transfer takes on an idle link.
        interval_s: The longest time between two checkpoints.
    """
    return max(_compute_usual_period(seconds, interval_s), seconds / _MAX_SHARE, _MIN_PERIOD_S)


def _compute_usual_period(seconds: float, interval_s: float) -> float:
    return min(seconds / _USUAL_SHARE, _MARGIN * interval_s)
