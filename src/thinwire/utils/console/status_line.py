"""Shows what a command is doing: in one transient line on a terminal, elsewhere every ten seconds.

Work at any depth calls ``report``. The reports also show the other ranks that this one progresses.

The processes of a command share the transient line. Whoever draws it leaves the cursor at its
beginning, so the next output of any process erases it (``streams.py``) and takes its place.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

STILL_S = 8.0
_TICK_S = 0.5
_BAR_COLUMNS = 55  # A remark is left out if the bar would get fewer.
_SPINNER = "|/-\\"
_SOONER_S = 7.0  # A terminal is redrawn so much sooner than a log gets another line.


@dataclasses.dataclass
class _State:
    """The activity of this process.

    Attributes:
        text: What it is doing.
        others: What the ranks are doing for which it may have to wait.
        bar: What a terminal shows instead of those two.
        alert: Why the run stands still, which a terminal shows before all else.
        remark: A few words that a terminal shows after the bar, if they leave it room.
        question: An open question, which a terminal shows at the beginning of the line.
        is_in_line: Whether this process has begun a line, and has not ended it.
        moved: When it last reported progress, by ``time.monotonic``.
        shown: When it last wrote to the screen, by ``time.time``.
        began: When the command began, by the same clock.
        shared: A file that holds ``began``. Its own time is that of any process's last output.
        thread: The thread of ``pulsing``.
    """

    text: str = ""
    others: str = ""
    bar: RenderableType | None = None
    alert: str = ""
    remark: str = ""
    question: str = ""
    is_in_line: bool = False
    moved: float = 0.0
    shown: float = 0.0
    began: float = 0.0
    shared: Path | None = None
    thread: threading.Thread | None = None


STATE = _State()
#: The thread holds this while it works, so a fork never inherits a stream that it has locked.
_WORKING = threading.Lock()


def _reset_after_fork() -> None:
    STATE.thread = None
    # These stay the parent's, which publishes them. A copy would never be taken back.
    STATE.alert = ""
    STATE.remark = ""
    STATE.question = ""
    _WORKING.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_WORKING.acquire, after_in_parent=_WORKING.release, after_in_child=_reset_after_fork
    )


def report(text: str) -> None:
    """Note what this process is doing, and that it has made progress."""
    STATE.text = text
    STATE.moved = time.monotonic()


@contextlib.contextmanager
def doing(text: str, grace_s: float = 0.0) -> Iterator[None]:
    """Report ``text`` inside this context, and the earlier activity after it.

    Work that can't report its progress counts as progressing for ``grace_s`` seconds.
    """
    before = STATE.text
    report(text)
    STATE.moved += grace_s
    try:
        yield
    finally:
        report(before)


def start_clock() -> None:
    """Note that the command begins now."""
    STATE.began = time.time()


def share(path: Path) -> None:
    """Keep one clock with the other processes of the command, the first of which makes ``path``."""
    with contextlib.suppress(OSError, ValueError):  # The run itself reports a full disk.
        if not path.exists():
            path.write_text(str(STATE.began or time.time()), encoding="ascii")
            os.utime(path, (STATE.shown, STATE.shown))
        STATE.began = float(path.read_text(encoding="ascii"))
        STATE.shared = path
    if STATE.question:  # It may be older than these workers.
        ask(STATE.question)


def alert(text: str) -> None:
    """Let all processes of the command show ``text`` in the transient line, until it is ""."""
    STATE.alert = text
    _publish(".alert", text)


def remark(text: str) -> None:
    """Let all processes of the command show ``text`` after the bar, until it is ""."""
    STATE.remark = text
    _publish(".remark", text)


def ask(text: str) -> None:
    """Let all processes of the command show ``text`` first in the line, until it is ""."""
    STATE.question = text
    _publish(".question", text)


def read_remark() -> str:
    """Return the text that any process of the command has given to ``remark``."""
    return STATE.remark or _read_published(".remark")


def _publish(suffix: str, text: str) -> None:
    if STATE.shared is not None:
        with contextlib.suppress(OSError):  # The folder goes with its workers.
            STATE.shared.with_suffix(suffix).write_text(text, encoding="utf-8")


def _read_published(suffix: str) -> str:
    if STATE.shared is not None:
        with contextlib.suppress(OSError, ValueError):
            return STATE.shared.with_suffix(suffix).read_text(encoding="utf-8")
    return ""


def draw(screen: Console, is_over: bool = False) -> None:
    """Draw the transient line on a terminal, or with ``is_over`` erase it."""
    from rich.control import Control
    from rich.segment import ControlType, Segments
    from rich.text import Text

    if screen.quiet or not screen.is_interactive or STATE.is_in_line:
        return
    # The spinner takes two columns, and some terminals begin a new row after the last one.
    options = screen.options.update_width(screen.width - 3)
    question = STATE.question or _read_published(".question")
    prefix = ""
    if question and not is_over:
        # The terminal echoes the answer in the first columns.
        prefix = f"    {question}  "[: options.max_width // 2]
        options = options.update_width(options.max_width - len(prefix))
    urgent = STATE.alert or _read_published(".alert")
    line = STATE.bar
    if urgent:
        line = Text(_add_time(urgent), style="yellow")
    elif line is None:
        line = Text(_add_time(_activity()), style="dim")
    words = read_remark()
    suffix = ""
    if words and line is STATE.bar and options.max_width - len(words) - 2 >= _BAR_COLUMNS:
        suffix = f"  {words}"
        options = options.update_width(options.max_width - len(suffix))
    # Text that is too long is wrapped between words, and only its first row is shown.
    rows = screen.render_lines("" if is_over else line, options, pad=False)
    with screen:  # One write, which the output of another process can't interrupt.
        screen.control(Control(ControlType.CARRIAGE_RETURN, (ControlType.ERASE_IN_LINE, 2)))
        screen.print(Text(prefix, style="yellow"), end="")
        screen.print(Segments(rows[0] if rows else []), end="")
        if line is STATE.bar and not is_over:  # A step may take minutes.
            spinner = _SPINNER[int(time.time()) % len(_SPINNER)]
            screen.print(Text(f"{suffix} {spinner}", style="dim"), end="")
        screen.control(Control(ControlType.CARRIAGE_RETURN))
    note_output()


def _activity() -> str:
    return "; ".join(filter(None, (STATE.text, STATE.others)))


def _add_time(text: str) -> str:
    """Put the time since the command began before ``text``, if a thread keeps it current."""
    if not text or STATE.thread is None:
        return text
    minutes, seconds = divmod(round(time.time() - STATE.began), 60)
    return f"[{minutes}:{seconds:02}] {text}"


def note_output() -> None:
    """Note that the screen has changed."""
    STATE.shown = time.time()


@contextlib.contextmanager
def pulsing(screen: Console, still_s: float = STILL_S) -> Iterator[None]:
    """Show the reported activity after each ``still_s`` seconds without output, in this context.

    A process that starts workers takes a longer time than they do, and so only fills their gaps.
    """
    if STATE.thread is not None:
        yield
        return
    ended = threading.Event()
    if STATE.shared is None or not STATE.shared.exists():
        note_output()
        STATE.began = STATE.began or STATE.shown
    STATE.thread = threading.Thread(target=_pulse, args=(ended, screen, still_s), daemon=True)
    STATE.thread.start()
    try:
        yield
    finally:
        ended.set()
        STATE.thread.join()
        STATE.thread = None
        _last_output()  # The other processes learn of this one's last lines.
        STATE.shared = None


def _pulse(ended: threading.Event, screen: Console, still_s: float) -> None:
    if hasattr(signal, "pthread_sigmask"):  # The main thread blocks signals at times.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if screen.is_interactive:
        still_s -= _SOONER_S
    with contextlib.suppress(OSError, ValueError):  # A run outlives its screen.
        while not ended.wait(_TICK_S):
            with _WORKING:
                if time.time() <= _last_output() + still_s or not _activity():
                    continue
                if screen.is_interactive:
                    draw(screen)
                else:
                    write_line(screen)
        draw(screen, is_over=True)


def write_line(screen: Console) -> None:
    """Write the present activity to a log, as a line of its own."""
    stream: Any = screen.file
    note_output()
    line = "; ".join(filter(None, (_add_time(_activity()), read_remark()))) + "\n"
    with contextlib.suppress(OSError, ValueError):  # A run outlives its screen.
        os.write(stream.fileno(), line.encode(stream.encoding, "replace"))


def _last_output() -> float:
    """Return when a process of this command last wrote to the screen, and tell the others."""
    path = STATE.shared
    if path is None:
        return STATE.shown
    with contextlib.suppress(OSError):  # The folder goes with its workers.
        last = path.stat().st_mtime
        if STATE.shown < last <= time.time():
            return last
        os.utime(path, (STATE.shown, STATE.shown))
    return STATE.shown
