"""Asks the user of the starting machine whether a paired machine may get the data of later runs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys

from thinwire.app.launch.pairing import pairs
from thinwire.app.launch.pairing.pairs import NO, UNASKED, YES, Pair
from thinwire.utils.console import status_line
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import notify

_ANSWERS = {b"y": YES, b"yes": YES, b"n": NO, b"no": NO}
_LINE_BYTES = 1024
_POLL_S = 0.1


def has_user() -> bool:
    """Return whether somebody sees a question now, and can answer it."""
    if not _has_terminal():
        return False
    # A command in the background would be stopped as soon as it reads.
    with contextlib.suppress(OSError):
        if sys.platform != "win32":
            return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return True


def _has_terminal() -> bool:
    return bool(sys.stdin) and sys.stdin.isatty() and sys.stderr.isatty()


def ask_and_wait(pair: Pair) -> Pair:
    """Ask whether a pair may get a command's data, and store the answer. Raises ConfigError."""
    notify(f"{pair.name} is paired with this machine, but not confirmed yet")
    answer = None
    while answer is None:
        question = f"May {pair.name} get the data of this and all later runs? [y/n] "
        print(question, end="", file=sys.stderr, flush=True)
        # It is read without a buffer, which would keep the next lines from a chat's worker.
        line = os.read(sys.stdin.fileno(), _LINE_BYTES)
        if not line:
            print(file=sys.stderr)
            raise ConfigError(f"nothing was sent; answer, or add --with {pair.name} or --with none")
        status_line.STATE.is_in_line = False  # The user has ended the line.
        answer = _parse_answer(line)
    return _store_answer(pair, answer)


async def ask_during_run(pair: Pair) -> None:
    """Ask about a new pair while the command goes on. Without an answer, it stays unconfirmed."""
    try:
        answer = await _read_answer(pair)
        if answer is not None and _store_answer(pair, answer).consent == answer:
            notify(f"{pair.name} gets {'the' if answer == YES else 'no'} data of later runs")
    except ConfigError as error:
        notify(f"note: {error}")
    finally:  # The run may have ended first.
        note_if_unanswered(pair)


def note_if_unanswered(pair: Pair) -> None:
    """Say what follows if nobody has answered for a new pair."""
    if _is_unanswered(pair):
        notify(
            f"note: {pair.name} gets no data of other runs until you confirm it; the next command "
            f"at a terminal asks, and --with {pair.name} confirms it"
        )


async def _read_answer(pair: Pair) -> str | None:
    """Return the consent that the user types, or None if there can be none."""
    if sys.platform == "win32" or not _has_terminal():  # Windows reads lines only by blocking.
        return None
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        # The terminal is opened again, since stdin shares its blocking mode with the shell.
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY
        terminal = os.open(os.ttyname(sys.stdin.fileno()), flags)
        stack.callback(os.close, terminal)
        stack.callback(status_line.ask, "")
        is_shown = False
        while _is_unanswered(pair):
            if has_user():
                if not is_shown:
                    _show_question(pair)
                    is_shown = True
                with contextlib.suppress(BlockingIOError):
                    line = os.read(terminal, _LINE_BYTES)
                    answer = _parse_answer(line)
                    if answer is not None or not line:
                        return answer
                    is_shown = False
            await asyncio.sleep(_POLL_S)
    return None


def _show_question(pair: Pair) -> None:
    notify(f"may {pair.name} also get the data of all later runs? [y/n] (this one goes on)")
    status_line.ask(f"confirm {pair.name}? [y/n]")  # The run's next lines push the question away.


def _parse_answer(line: bytes) -> str | None:
    return _ANSWERS.get(line.strip().lower())


def _is_unanswered(pair: Pair) -> bool:
    stored = pairs.reload_same_pair(pair)
    return stored is not None and stored.consent == UNASKED


def _store_answer(pair: Pair, answer: str) -> Pair:
    """Return the pair with its consent, unless it is gone by now. Raises ConfigError."""
    if pairs.reload_same_pair(pair) is None:
        return pair
    return pairs.update_pair(pair, consent=answer)
