"""A requirement: its name, the function that checks it, and the result.

The function tries its inputs from the smallest on, so that the first failure has the smallest
input. It names the current input with ``on``, and states conditions with ``need``.
"""

from __future__ import annotations

import _thread
import contextlib
import dataclasses
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Generic, Literal, NoReturn, TypeVar

from thinwire.utils.signals import handle_signals

T = TypeVar("T")
Status = Literal["passed", "failed", "not applicable"]

#: Seconds after which a requirement fails, as a decoder might never return.
LIMIT_S = 60.0


class Broken(Exception):
    """A requirement is violated: the input, what was found, and what was expected."""

    def __init__(self, found: str, expected: str | None = None) -> None:
        super().__init__(found)
        self.given, self.found, self.expected = "", found, expected


class NotApplicable(Exception):
    """The requirement does not apply to this codec or scheme; the text says why."""


class _Overtime(BaseException):
    """The time limit was exceeded. A BaseException, so that ``except Exception`` in checked code
    lets it pass."""


@dataclasses.dataclass(frozen=True)
class Requirement(Generic[T]):
    """``check`` raises ``Broken`` or ``NotApplicable``, or returns a note, if there is one."""

    name: str
    says: str
    check: Callable[[T], str | None]


@dataclasses.dataclass(frozen=True)
class Result:
    """The result of one requirement; ``given``: the smallest input for which it failed."""

    requirement: str
    expected: str
    status: Status
    given: str | None = None
    found: str | None = None
    note: str | None = None


def requirement(name: str, says: str) -> Callable[[Callable[[T], str | None]], Requirement[T]]:
    """Turn a function into a requirement; ``says`` completes "expected: …"."""
    return lambda check: Requirement(name, says, check)


def evaluate(requirement_: Requirement[T], subject: T) -> Result:
    """Check a requirement on a codec or scheme; any exception is a failure."""
    try:
        with _limit_time(LIMIT_S), on("its first input"):
            note = requirement_.check(subject)
    except NotApplicable as reason:
        return Result(requirement_.name, requirement_.says, "not applicable", note=str(reason))
    except Broken as broken:
        expected = broken.expected or requirement_.says
        return Result(requirement_.name, expected, "failed", broken.given, broken.found)
    except _Overtime:
        found = f"it still ran after {LIMIT_S:g} s"
        return Result(requirement_.name, requirement_.says, "failed", found=found)
    return Result(requirement_.name, requirement_.says, "passed", note=note)


@contextlib.contextmanager
def on(given: str) -> Iterator[None]:
    """Attribute failures inside the block to this input."""
    try:
        yield
    except Broken as broken:
        broken.given = broken.given or given
        raise
    except (NotApplicable, KeyboardInterrupt, _Overtime):
        raise
    except BaseException as error:  # SystemExit too: checked code must not end the command
        failure = Broken(" ".join(f"{type(error).__name__}: {error}".split()))
        failure.given = given
        raise failure from error


def need(condition: bool, found: str, expected: str | None = None) -> None:
    """Raise ``Broken`` unless the condition holds."""
    if not condition:
        raise Broken(found, expected)


def need_spec(value: object, kind: str, read: Callable[[str], object]) -> None:
    """Raise ``Broken`` unless the string of a ``kind``, such as codec, parses to an equal
    object."""
    with on(f"str({kind})"):
        text = str(value)
    with on(text):
        again = read(text)
        need(again == value, f"{again!r} is not {value!r}")
        need(hash(again) == hash(value), f"equal {kind}s of unequal hashes")
        need(str(again) == text, f"its string is then {str(again)!r}")


@contextlib.contextmanager
def _limit_time(seconds: float) -> Iterator[None]:
    """Raise ``_Overtime`` after ``seconds``; only on the main thread, where signals are handled."""

    def over(number: int, frame: FrameType | None) -> NoReturn:
        raise _Overtime

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    with contextlib.ExitStack() as afterwards:
        number = getattr(signal, "SIGALRM", signal.SIGTERM)  # which nobody sends on Windows
        afterwards.enter_context(handle_signals(over, [number]))
        if hasattr(signal, "setitimer"):
            signal.setitimer(signal.ITIMER_REAL, seconds)
            afterwards.callback(signal.setitimer, signal.ITIMER_REAL, 0)
        else:  # this interrupts Python code, but no call that blocks
            timer = threading.Timer(seconds, _thread.interrupt_main, [number])
            timer.start()
            afterwards.callback(timer.cancel)
        yield
