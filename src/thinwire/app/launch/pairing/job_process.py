"""Runs one job of a staying machine in a child process, and shows its progress and its end."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from thinwire.app.launch.pairing import options
from thinwire.app.launch.pairing.exchange import Answer, shorten
from thinwire.app.launch.pairing.folders import JOBS
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.app.launch.pairing.tidying import LOG_NAME
from thinwire.network.tls.key import KEY_VARIABLE
from thinwire.utils import running
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console, notify
from thinwire.utils.disk import write_json

_LEAVE_S = 15.0  # for a job to leave its run, and to end its workers
_TICK_S = 0.5
_LOGGED_S = 10.0  # between the first lines of progress, if there is no terminal
_ENDING = "ending.json"
_PROGRESS = "progress"
_STOPPED = 128 + signal.SIGTERM


@dataclasses.dataclass(frozen=True)
class Ending:
    """How a job has ended.

    Attributes:
        line: The words for that, if there is more to say than its exit code.
        deleted: A line on the received data that the job has deleted, or "".
        keeps_data: Whether received data stay on this machine.
        is_revoked: Whether the command has dismissed this machine, since the pair is revoked.
        failure: Why the job has ended without meeting its command, if it has.
        code: The exit code of the job's process.
    """

    line: str = ""
    deleted: str = ""
    keeps_data: bool = False
    is_revoked: bool = False
    failure: str = ""
    code: int = 0


def report_ending(ending: Ending) -> None:
    """Tell the staying process how this process's job has ended."""
    progress = Path(os.environ[running.PROGRESS_VARIABLE])
    with contextlib.suppress(OSError):
        write_json(progress.with_name(_ENDING), dataclasses.asdict(ending))


class JobProcess:
    """The child process of a job. Without a ``key``, it loads its libraries and waits for one.

    Raises:
        OSError: It can't be started.
    """

    def __init__(self, pair: Pair, is_verbose: bool, key: str = "") -> None:
        self.log = JOBS / time.strftime(LOG_NAME)
        words = ["join", pair.address, *options.to_job_words(pair.options)]
        with contextlib.ExitStack() as stack:
            output = None if is_verbose else stack.enter_context(self.log.open("ab"))
            # A job that is killed can't delete its temporary files.
            temporary = tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True)
            self.scratch = Path(stack.enter_context(temporary))
            variables = {KEY_VARIABLE: key, "TMPDIR": str(self.scratch)}
            variables[running.PROGRESS_VARIABLE] = str(self.scratch / _PROGRESS)
            self.child = subprocess.Popen(
                _make_command([*words, "--verbose"] if is_verbose else words),
                stdin=subprocess.DEVNULL if key else subprocess.PIPE,
                stdout=output,
                stderr=output,
                env=_make_environment(options.ALLOW_CODE in pair.options) | variables,
            )
            self._files = stack.pop_all()

    def give_key(self, key: str) -> None:
        """Let a process that waits for its key join."""
        assert self.child.stdin is not None
        with contextlib.suppress(OSError), self.child.stdin as pipe:  # Its log says why it is gone.
            pipe.write(f"{key}\n".encode())

    def close(self) -> None:
        """Delete the temporary files of a process that has ended."""
        self._files.close()

    def discard(self) -> None:
        """End a process that has got no key, and leave nothing of it."""
        self.child.kill()
        self.child.communicate()
        self.close()
        with contextlib.suppress(OSError):
            self.log.unlink()


async def run_job(
    pair: Pair,
    answer: Answer,
    is_verbose: bool,
    may_go_on: Callable[[], bool],
    waiting: JobProcess | None = None,
) -> Ending:
    """Join the command that has given ``answer``, for as long as it runs and the job may go on.

    ``waiting`` is the process that has been started while that command was loading, if any.
    """
    title = shorten(answer.title)
    try:
        process = waiting or JobProcess(pair, is_verbose, answer.key)
        with contextlib.closing(process):
            child = process.child
            try:
                if waiting:
                    waiting.give_key(answer.key)
                line = f"{_format_time()}  {title}, for {pair.name}"
                notify(line if is_verbose else f"{line} (log: {process.log})")
                shown = None if is_verbose else process.scratch / _PROGRESS
                await _follow(title, shown, lambda: child.poll() is None and may_go_on())
            finally:
                _end_child(child)
            # A job that is told to end may be killed before it has done so.
            code = child.returncode if may_go_on() or child.returncode >= 0 else _STOPPED
            ending = _read_ending(process.scratch / _ENDING, code, process.log)
    except OSError as error:
        ending = Ending(failure=f"the job could not begin ({error})", code=1)
    notify(f"{_format_time()}  {title}: {_describe_ending(ending)}")
    if ending.deleted and not is_verbose:
        notify(shorten(ending.deleted))
    return ending


def read_installed_version() -> str:
    """Return the version that a job would run now, or "" in the middle of an update.

    It differs from that of this process after an update.
    """
    with contextlib.suppress(OSError, ValueError, LookupError, subprocess.SubprocessError):
        output = subprocess.check_output(
            _make_command(["pairs", "--json"]),
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=_make_environment(allows_code=False),
            timeout=60,
        )
        return str(json.loads(output)["version"])
    return ""


def _make_command(words: Sequence[str]) -> list[str]:
    return [sys.executable, "-m", "thinwire", *words]


def _make_environment(allows_code: bool) -> dict[str, str]:
    # Python would import modules from the work folder.
    return {**os.environ} if allows_code else os.environ | {"PYTHONSAFEPATH": "1"}


async def _follow(title: str, progress: Path | None, is_running: Callable[[], bool]) -> None:
    """Show a job's progress until it ends: in a terminal's transient line, or else ever rarer."""
    screen = console(to_stderr=True)
    began = time.monotonic()
    due_at = began + _LOGGED_S
    text = "starting"
    logged = text
    while is_running():
        await asyncio.sleep(_TICK_S)
        if progress is None:
            continue
        text = shorten(running.read_progress(progress)) or text
        now = time.monotonic()
        if screen.is_interactive:
            status_line.report(f"{title}: {text}")
            status_line.draw(screen)
        elif text != logged and now > due_at:
            logged = text
            due_at = now + max(_LOGGED_S, (now - began) / 10)
            notify(f"{_format_time()}  {title}: {text}")
    status_line.draw(screen, is_over=True)


def _end_child(child: subprocess.Popen[bytes]) -> None:
    child.terminate()
    try:
        child.wait(_LEAVE_S)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()


def _read_ending(path: Path, code: int, log: Path) -> Ending:
    ending = Ending(
        failure=f"the job has failed; see {log} in the work folder" if 0 < code < 128 else ""
    )
    with contextlib.suppress(OSError, ValueError, TypeError):
        ending = msgspec.convert(json.loads(path.read_bytes()), Ending)
    return dataclasses.replace(ending, code=code)


def _describe_ending(ending: Ending) -> str:
    line = shorten(ending.line or ending.failure)
    if not ending.code:
        return f"done; {line}" if line else "done"
    if ending.code > 128:
        line = line or "stopped"
    elif ending.code > 0:
        line = f"ended early: {line}"
    else:
        line = "ended early: its process was killed"
    return f"{line}; its data stay here" if ending.keeps_data else line


def _format_time() -> str:
    return time.strftime("%b %d %H:%M")
