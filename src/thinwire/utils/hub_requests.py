"""Repeats the requests to the Hugging Face hub that may succeed later, and waits out rate limits.

The client's own retries sleep through every request to a hub that is down, print each attempt, and
wait for a rate limit in one piece, during which the other ranks would give this one up.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any, TypeVar

from thinwire.utils.console import status_line, wrapping
from thinwire.utils.console.bar import clock_text
from thinwire.utils.errors import is_caused_by

T = TypeVar("T")
#: The pauses between requests that bring nothing new. Together they outlast a router's restart.
_PAUSES_S = (1, 2, 4, 8, 15, 30, 30, 30)
_REFUSALS = 4  # of the CDN, after which another signed address will not help either
_WINDOW_S = 300  # of the hub's rate limit
_UNSTATED_S = 30  # the wait after a rate limit that does not say when it ends
_DOWN_S = 120  # for which a hub that has failed is not asked for a file that may not exist
RATE_LIMITED = 429
#: The time and the error of each hub's last failure, by its address.
_FAILURES: dict[str, tuple[float, Exception]] = {}
_announced_end = 0.0  # of the last rate limit, which the threads of a download all meet


class UnreachableError(Exception):
    """The base of the errors which say that the hub does not answer, is down, or stays busy."""


class Retries:
    """Decides whether a failed request is repeated, and waits until then.

    Args:
        limit: The number of repetitions. By default, they take two minutes.
        tick: Is called each second of a wait, which it may end by raising.
    """

    def __init__(self, limit: int | None = None, tick: Callable[[], None] = lambda: None) -> None:
        self._pauses = _PAUSES_S[:limit]
        self._tick = tick
        self._failures = 0
        self._limited_s = 0

    def call(self, request: Callable[[], T]) -> T:
        """Return the result of ``request``, or raise its last error."""
        while True:
            try:
                return request()
            except Exception as error:  # noqa: BLE001  also what the client's HTTP library raises
                self.wait_or_raise(error)

    def wait_or_raise(self, error: Exception) -> None:
        """Wait before another request, unless ``error`` will last or has come too often."""
        if get_status(error) == RATE_LIMITED:
            seconds = _seconds_until_reset(error)
            self._limited_s += seconds
            if self._limited_s > 3 * _WINDOW_S:
                raise error
            _announce_rate_limit(seconds)
            self._sleep(seconds, "waiting for the hub's rate limit to end")
            return
        pauses = self._pauses
        if is_cdn_refusal(error):
            pauses = pauses[:_REFUSALS]
        elif not may_pass(error):
            raise error
        if self._failures >= len(pauses):
            raise error
        self._sleep(pauses[self._failures], "waiting to ask the hub again")
        self._failures += 1

    def _sleep(self, seconds: int, activity: str) -> None:
        with status_line.doing(activity):
            for _ in range(seconds):
                self._tick()
                status_line.report(activity)  # For the other ranks, this counts as progress.
                time.sleep(1)


def ask_briefly(request: Callable[[], T], is_needed: bool) -> T:
    """Return the result of a request, which is repeated for 15 s if it ``is_needed``, or else 3 s.

    After the hub has failed, its error is raised again for a while without a request. Otherwise,
    each optional file of a model would cost its own timeouts.
    """
    raise_recent_failure()
    try:
        return Retries(4 if is_needed else 2).call(request)
    except Exception as error:
        if may_pass(error):
            remember_failure(error)
        raise


def raise_recent_failure() -> None:
    """Raise the hub's last error, if it is taken to be down."""
    from huggingface_hub import constants

    failed_at, failure = _FAILURES.get(constants.ENDPOINT, (-math.inf, None))
    if failure is not None and time.monotonic() < failed_at + _DOWN_S:
        raise failure


def remember_failure(error: Exception) -> None:
    """Let ``ask_briefly`` take the hub to be down."""
    from huggingface_hub import constants

    _FAILURES[constants.ENDPOINT] = time.monotonic(), error


def forget_failures() -> None:
    """Let ``ask_briefly`` try the hub again."""
    _FAILURES.clear()


def get_status(error: BaseException) -> int | None:
    """Return the HTTP status of the hub's response, if there was one."""
    return getattr(getattr(error, "response", None), "status_code", None)


def may_pass(error: BaseException) -> bool:
    """Return whether an error is one of the network, or of a hub that is down or busy."""
    status = get_status(error)
    if status is not None:
        return status in (408, RATE_LIMITED) or status >= 500
    # The client uses httpx or httpx2, depending on its release.
    is_of_transport = any(kind.__name__ == "TransportError" for kind in type(error).__mro__)
    return is_of_transport or type(error) is ConnectionError


def is_unreachable(error: BaseException) -> bool:
    """Return whether any error comes from a hub that can't be reached, and may pass with that.

    Unlike ``may_pass``, this is not only for the errors of a request to the hub.
    """
    return is_caused_by(error, UnreachableError)


def is_cdn_refusal(error: Any) -> bool:
    """Return whether the hub has redirected a download, and its CDN has then refused it."""
    return get_status(error) in (400, 401, 403, 404, 410) and bool(error.response.history)


def _seconds_until_reset(error: Any) -> int:
    from huggingface_hub.utils import parse_ratelimit_headers  # type: ignore[attr-defined]

    headers = error.response.headers
    limit = parse_ratelimit_headers(headers)
    # The headers round down.
    if limit is not None:
        return limit.reset_in_seconds + 1
    stated = headers.get("Retry-After", "")
    return int(stated) + 1 if stated.isdecimal() else _UNSTATED_S


def _announce_rate_limit(seconds: int) -> None:
    global _announced_end  # noqa: PLW0603
    if time.monotonic() >= _announced_end:
        _announced_end = time.monotonic() + seconds
        wrapping.to_stderr(
            f"note: the hub's rate limit is reached, so the download waits {clock_text(seconds)}"
        )
