"""The loop of ``thinwire join --stay``. It imports no torch, and so holds no device."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from thinwire.config.address import MeetingPoint
from thinwire.launch.agent import leftovers
from thinwire.launch.messages import notify
from thinwire.launch.pairing import exchange, folders, pairs
from thinwire.launch.pairing.exchange import Answer, NoAnswerError, Question
from thinwire.launch.pairing.pairs import Pair
from thinwire.launch.pause import Backoff
from thinwire.network.tls import sockets
from thinwire.network.tls.dialling import NoThinwire, WrongKey
from thinwire.network.tls.key import KEY_VARIABLE, Key
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.console.streams import lasting
from thinwire.utils.console.words import printable, shell_line
from thinwire.utils.lock import FolderInUseError, FolderLock
from thinwire.utils.signals import handle_signals

_POLL_S = 2.0
_TIDY_S = 3600.0
_LEAVE_S = 15.0  # for a job to leave its run, and to end its workers
_FIRST_RETRY_S = 4.0  # A command that fails on all machines has ended by then.
_LAST_RETRY_S = 300.0
_WORKING = "working on that job …"
_MAX_CHARS = 300  # of a title or a reason


@dataclasses.dataclass(frozen=True)
class StayRequest:
    """The options of ``thinwire join --stay``.

    Attributes:
        point: The address of the other machine, or of its relay.
        source: The IP address to dial from, or "" for any.
        work_folder: The absolute path of the folder in which jobs run.
        job_words: The arguments of the command that does one job.
        keep_runs: The number of finished runs whose folders stay.
        keep_days: How long the folders of an unfinished run stay.
        is_verbose: Whether jobs write to the screen instead of a log.
    """

    point: MeetingPoint
    source: str
    work_folder: Path
    job_words: Sequence[str]
    keep_runs: int
    keep_days: float
    is_verbose: bool


def find_pair(point: MeetingPoint) -> Pair | None:
    """Return the pair for whose other machine this one stays at ``point``, if there is one."""
    return next((pair for pair in pairs.list_pairs() if pair.id == _make_pair_id(point)), None)


def _make_pair_id(point: MeetingPoint) -> str:
    return f"for-{pairs.clean_name(point.host.lower())}-{point.port}"


def choose_work_folder(out: str | None, pair: Pair | None) -> Path:
    """Return the folder of ``--out``, or that of the pair, or else the working folder."""
    with blame("can't find a work folder", OSError, RuntimeError):
        if out is not None:
            return Path(out).expanduser().absolute()
        if pair is not None and pair.work_folder:
            return Path(pair.work_folder)
        # Jobs may read the work folder, so it must not be one with all files of the user.
        is_too_wide = Path.home().resolve().is_relative_to(Path.cwd())
        return Path.home() / "thinwire-work" if is_too_wide else Path.cwd()


def _enter_work_folder(folder: Path) -> None:
    """Work in this folder, which its owner may have deleted meanwhile. Raises OSError."""
    (folder / folders.JOBS).mkdir(parents=True, exist_ok=True)
    os.chdir(folder)


@lasting()
def stay(request: StayRequest, key: Key | None) -> int:
    """Pair with ``key`` if that is new, and then do one job after the other until a signal.

    Raises:
        ConfigError: The machines can't be paired, or the pair is revoked on this machine.
    """
    with blame("can't use the work folder", OSError):
        _enter_work_folder(request.work_folder)
    question = Question(pairs.load_machine_id(), socket.gethostname(), request.point.typed)
    lock_folder = pairs.get_folder() / _make_pair_id(request.point)
    try:
        lock_folder.mkdir(exist_ok=True)
        lock = FolderLock(lock_folder)
    except FolderInUseError:
        raise ConfigError(f"another thinwire join --stay waits for {request.point}") from None
    except OSError as error:
        raise ConfigError(f"can't write in {pairs.get_folder()}: {error.strerror}") from None
    try:
        return sockets.run(_Staying(request, question).serve(key))
    finally:
        lock.release()


class _Staying:
    """Asks the other machine for a job every two seconds, and does each in a child process."""

    def __init__(self, request: StayRequest, question: Question) -> None:
        self._request = request
        self._question = question
        self._complaint = ""

    async def _ask(self, key: Key) -> Answer:
        point = self._request.point
        address = point.host, point.port
        return await exchange.ask(address, key, self._question, self._request.source)

    def _complain(self, line: str) -> None:
        """Show a line, unless it is still the last one on the screen."""
        if line != self._complaint:
            self._complaint = line
            notify(line)

    async def serve(self, key: Key | None) -> int:
        point = self._request.point
        pair = find_pair(point)
        # The same line may be typed again, and its key must not open any later job.
        if key is not None and (pair is None or pair.first_key != key.run.hex()):
            pair = await self._pair(key)
        assert pair is not None
        work_folder = str(self._request.work_folder)
        if pair.work_folder != work_folder:
            pairs.save_pair(dataclasses.replace(pair, work_folder=work_folder))
        notify(f"staying for {pair.name}, with the work folder {work_folder}; Ctrl-C ends that")
        last_job = ""
        retries: Backoff | None = None  # of the last job, if this machine may join it again
        tidied_at = -_TIDY_S
        while pair.path.exists():
            now = time.monotonic()
            if now > tidied_at + _TIDY_S:
                self._delete_old_folders()
                tidied_at = now
            answer = await self._find_job(pair)
            may_retry = retries is not None and now >= retries.due_at
            if answer is None or (answer.job == last_job and not may_retry):
                await asyncio.sleep(_POLL_S)
                continue
            code = await self._run_job(pair, answer)
            self._delete_old_folders()
            if answer.job != last_job or retries is None or time.monotonic() > now + _LAST_RETRY_S:
                retries = Backoff(_FIRST_RETRY_S, _LAST_RETRY_S)
            retries.postpone(time.monotonic())
            if code in (0, 2):  # It is done, or one of the machines has refused the other.
                retries = None
            last_job = answer.job
        raise ConfigError(f"the pair with {pair.name} has been revoked on this machine")

    async def _pair(self, key: Key) -> Pair:
        """Wait for the command that has this key, and store the pair that it makes."""
        point = self._request.point
        while True:
            try:
                answer = await self._ask(key)
                break
            except WrongKey as error:
                advice = "type the line that the other machine shows now, with --stay"
                raise ConfigError(f"{point}: {error}; {advice}") from None
            except NoAnswerError:
                self._complain(f"{point} does not pair; is thinwire older there than here?")
            except OSError as error:
                advice = "a command with --nodes has to run there, and this machine has to reach it"
                self._complain(f"waiting for {point} ({sockets.reason(error)}): {advice}")
            await asyncio.sleep(_POLL_S)
        name = pairs.clean_name(answer.name)
        if not answer.secret:
            raise ConfigError(f"{name} does not pair: {answer.refusal}")
        with blame(f"the secret from {name}", ValueError):
            secret = Key(answer.secret).text
        pair_id = _make_pair_id(point)
        pair = Pair(pair_id, name, True, secret, point.typed, time.time(), key.run.hex())
        pairs.save_pair(pair)
        line = shell_line("thinwire", "join", point.typed, "--stay")
        notify(f"paired with {name}; after a restart, this needs no key: {line}")
        return pair

    async def _find_job(self, pair: Pair) -> Answer | None:
        """Return the answer of a command that wants this machine, if there is one."""
        try:
            answer = await self._ask(pair.key)
        except OSError as error:  # Usually no command runs, and its port is closed.
            # The refusal comes before the encryption, so it is no reason to forget the pair.
            if isinstance(error, WrongKey) and not isinstance(error, NoThinwire):
                self._complain(
                    f"{pair.name} does not know this machine, and may have revoked the pair; to "
                    "pair again, type the line that it shows, with --stay"
                )
            return None
        if answer.refusal:
            self._complain(f"{pair.name} has no work for this machine: {_shorten(answer.refusal)}")
        return answer if answer.key.isalnum() else None

    async def _run_job(self, pair: Pair, answer: Answer) -> int:
        """Join a command in a child process, and return the exit code of that."""
        self._complaint = ""
        log = folders.JOBS / f"{time.strftime('%Y-%m-%d-%H%M%S')}.log"
        line = f"{time.strftime('%b %d %H:%M')}  {_shorten(answer.title)}, for {pair.name}"
        notify(line if self._request.is_verbose else f"{line} (log: {log})")
        signals: list[int] = []
        try:
            with handle_signals(lambda signum, _: signals.append(signum)):
                code = await self._wait_for_child(
                    answer.key, log, lambda: not signals and pair.path.exists()
                )
        except OSError as error:
            notify(f"that job could not begin: {error}")
            return 1
        if signals:
            signal.raise_signal(signals[0])
        if code and not self._request.is_verbose:
            notify(f"that job has ended early: {_read_reason(log, code)}")
        return code

    async def _wait_for_child(self, key: str, log: Path, may_go_on: Callable[[], bool]) -> int:
        _enter_work_folder(self._request.work_folder)
        with contextlib.ExitStack() as stack:
            output = None
            if not self._request.is_verbose:
                stack.enter_context(_show_working())
                output = stack.enter_context(log.open("ab"))
            # A job that is killed can't delete its temporary files.
            temporary = tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True)
            scratch = stack.enter_context(temporary)
            child = subprocess.Popen(
                [sys.executable, "-m", "thinwire", *self._request.job_words],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=os.environ | {KEY_VARIABLE: key, "TMPDIR": scratch},
            )
            stack.callback(_end_child, child)
            while child.poll() is None and may_go_on():
                await asyncio.sleep(0.5)
        return child.returncode

    def _delete_old_folders(self) -> None:
        request = self._request
        with contextlib.suppress(OSError):  # It is tried again after the next job.
            folders.delete_old_folders(request.keep_runs, request.keep_days, leftovers.is_in_use)


@contextlib.contextmanager
def _show_working() -> Iterator[None]:
    """Let a terminal show in this context that a job is running."""

    def write(text: str) -> None:
        with contextlib.suppress(OSError):
            if sys.stderr.isatty():
                print(text, end="", file=sys.stderr, flush=True)

    write(_WORKING)
    try:
        yield
    finally:
        write(f"\r{' ' * len(_WORKING)}\r")


def _end_child(child: subprocess.Popen[bytes]) -> None:
    child.terminate()
    try:
        child.wait(_LEAVE_S)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()


def _read_reason(log: Path, code: int) -> str:
    """Return the last line of a job, which says why it has ended unless it was killed."""
    with contextlib.suppress(OSError, IndexError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - 4 * _MAX_CHARS))
        line = file.read().decode(errors="replace").splitlines()[-1]
        if code > 0:
            return _shorten(line.removeprefix("thinwire: ").removeprefix("error: "))
    return "its process was killed"


def _shorten(text: str) -> str:
    return printable(text[:_MAX_CHARS])
