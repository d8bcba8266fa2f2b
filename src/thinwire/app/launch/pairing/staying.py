"""The loop of ``thinwire join --stay``. It imports no torch, and so holds no device."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import signal
import socket
import time
from collections.abc import Collection, Iterator
from pathlib import Path

from thinwire.app.config.address import MeetingPoint, find_address
from thinwire.app.launch.agent import versions
from thinwire.app.launch.pairing import (
    enrolling,
    exchange,
    folders,
    job_process,
    options,
    pairs,
    tidying,
    work_folder,
)
from thinwire.app.launch.pairing.exchange import Answer, Question, shorten
from thinwire.app.launch.pairing.job_process import Ending, JobProcess
from thinwire.app.launch.pairing.options import Limits, Options
from thinwire.app.launch.pairing.pairs import Pair
from thinwire.app.launch.pause import Backoff
from thinwire.network.tls import sockets
from thinwire.network.tls.dialling import NoRun, NoThinwire, WrongKey
from thinwire.network.tls.key import Key
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.console.screen import notify
from thinwire.utils.console.streams import lasting
from thinwire.utils.console.words import shell_line
from thinwire.utils.lock import FolderInUseError, FolderLock, is_held
from thinwire.utils.signals import clean_up_on_signal, handle_signals

_TIDY_S = 3600.0
_FIRST_RETRY_S = 4.0  # A command that fails on all machines has ended by then.
_LAST_RETRY_S = 300.0
_VERSION_S = 5.0  # between two looks at the installation, while a command waits for an update
_UNREACHED_S = 6.0  # A dial may take four seconds more.
_BEGINNING_S = 300.0  # for a command that has woken this machine to read its data
_EAGER_S = 5.0  # after such a command's last answer, in which this machine asks more often
_JOB_LOCK = "job"  # in the folder of the pairs, and so one for all of this user's jobs
_JOB_TITLE = "title"
_PAIR_AGAIN = "to pair again, type the line that it shows, with --stay"


@dataclasses.dataclass(frozen=True)
class StayRequest:
    """The line of ``thinwire join --stay``.

    Attributes:
        point: The address of the other machine, or of its relay.
        options: The typed options, which replace those of the pair.
        forgotten: The names of the pair's options that are taken back.
        out: The folder of ``--out``, if it is typed.
        is_verbose: Whether jobs write to the screen instead of a log.
    """

    point: MeetingPoint
    options: Options = dataclasses.field(default_factory=dict)
    forgotten: Collection[str] = ()
    out: str | None = None
    is_verbose: bool = False

    def merge_options(self, pair: Pair | None) -> Options:
        """Return the options that hold for a pair from now on."""
        stored = pair.options if pair else {}
        kept = {name: values for name, values in stored.items() if name not in self.forgotten}
        return kept | dict(self.options)


@lasting()
def stay(request: StayRequest, key: Key | None) -> int:
    """Pair with ``key`` if that is new, and then do one job after the other until a signal.

    Raises:
        ConfigError: The machines can't be paired, or the pair is revoked on this machine.
    """
    point = request.point
    if key is not None:  # Such a line must not pair, and then fail.
        with blame("can't use the work folder", OSError):
            work = work_folder.choose_work_folder(request.out, enrolling.find_pair(point))
            work_folder.check_work_folder(work)
    staying = _Staying(request)
    try:
        lock = _lock_folder(f"for-{pairs.clean_name(point.host.lower())}-{point.port}")
    except FolderInUseError:
        raise ConfigError(f"another thinwire join --stay waits for {point}; end it first") from None
    try:
        return sockets.run(staying.serve(key))
    finally:
        lock.release()


def _lock_folder(name: str) -> FolderLock:
    """Lock a folder among the pairs. Raises FolderInUseError or ConfigError."""
    folder = pairs.get_folder() / name
    with blame(f"can't write in {folder.parent}", OSError):
        folder.mkdir(parents=True, exist_ok=True)
        return FolderLock(folder)


def _find_other_job() -> str:
    """Return the title of the job that another staying process of this user runs, or ""."""
    folder = pairs.get_folder() / _JOB_LOCK
    with contextlib.suppress(OSError):
        if is_held(folder):
            return (folder / _JOB_TITLE).read_text("utf-8") or "another job"
    return ""


class _Staying:
    """Asks the other machine for a job twice a second, and does each in a child process."""

    def __init__(self, request: StayRequest) -> None:
        self._request = request
        self._question = Question(
            pairs.load_machine_id(),
            socket.gethostname(),
            request.point.typed,
            versions.get_versions()["thinwire"],
        )
        self._use_interface(request.merge_options(enrolling.find_pair(request.point)))
        self._complaint = ""
        self._reached_at = time.monotonic()
        self._version_read_at = -math.inf
        #: The process that loads its libraries for a command which is beginning.
        self._waiting: JobProcess | None = None
        self._woken_at = -math.inf

    def _use_interface(self, chosen: Options) -> None:
        self._source = find_address(next(iter(chosen.get("link.interface", ())), None))

    async def _ask(self, key: Key) -> Answer:
        point = self._request.point
        question = dataclasses.replace(self._question, busy=_find_other_job())
        return await exchange.ask((point.host, point.port), key, question, self._source)

    def _complain(self, line: str) -> bool:
        """Show a line unless it is still the last one on the screen, and return whether it did."""
        is_new = line != self._complaint
        self._complaint = line
        if is_new:
            notify(line)
        return is_new

    async def serve(self, key: Key | None) -> int:
        request = self._request
        pair = await enrolling.enrol(request.point, key, self._ask, self._complain)
        work = work_folder.choose_work_folder(request.out, pair)
        if pair.work_folder and Path(pair.work_folder) != work:
            notify(f"the pair no longer works in {pair.work_folder}")
            _print_leftovers(pair)
        merged = request.merge_options(pair)
        dropped = {name: x for name, x in pair.options.items() if merged.get(name) != x}
        pair = dataclasses.replace(pair, work_folder=str(work), options=merged)
        self._use_interface(pair.options)
        with blame("can't use the work folder", OSError):
            work_folder.check_work_folder(work)
            work_folder.enter_work_folder(pair)
        pairs.update_pair(pair, work_folder=pair.work_folder, options=pair.options)
        if dropped:
            notify(f"the pair no longer has {shell_line(*options.to_words(dropped))}")
        for line in _describe_pair(pair):
            notify(line)
        with (
            clean_up_on_signal(lambda: _print_leftovers(pair)),
            clean_up_on_signal(self._discard_waiting),
        ):
            await self._do_jobs(pair)
        self._discard_waiting()
        stored = pairs.reload_pair(pair)
        if stored is not None:
            raise ConfigError(f"another thinwire join --stay now serves {pair.name}")
        _print_leftovers(pair)
        raise ConfigError(f"the pair with {pair.name} has been revoked on this machine")

    async def _do_jobs(self, pair: Pair) -> None:
        """Work for a pair until it is revoked, or another process has taken it over."""
        last_job = ""
        retries: Backoff | None = None  # of the last job, if this machine may join it again
        tidied_at = -math.inf
        while _is_current(pair):
            now = time.monotonic()
            if now > tidied_at + _TIDY_S:
                _delete_old_files(pair)
                tidied_at = now
            if now > self._woken_at + _BEGINNING_S:
                self._discard_waiting()
            answer = await self._find_job(pair)
            may_retry = retries is not None and now >= retries.due_at
            ending = None
            if answer and (answer.job != last_job or may_retry) and self._can_join(pair, answer):
                ending = await self._run_job(pair, answer)
            if answer is None or ending is None:
                is_job_near = time.monotonic() < self._woken_at + _EAGER_S
                await asyncio.sleep(exchange.POLL_S / 5 if is_job_near else exchange.POLL_S)
                continue
            tidied_at = -math.inf
            if answer.job != last_job or retries is None or time.monotonic() > now + _LAST_RETRY_S:
                retries = Backoff(_FIRST_RETRY_S, _LAST_RETRY_S)
            retries.postpone(time.monotonic())
            # One of the machines has refused the other, which only an update here changes.
            is_refused = ending.code == 2 and not self._read_version()
            if ending.code == 0 or is_refused:
                retries = None
            last_job = answer.job

    async def _find_job(self, pair: Pair) -> Answer | None:
        """Return the answer of a command that wants this machine, if there is one."""
        try:
            answer = await self._ask(pair.key)
        except OSError as error:
            self._explain_failure(pair, error)
            return None
        self._reached_at = time.monotonic()
        if answer.refusal:
            self._complain(f"{pair.name} has no work for this machine: {shorten(answer.refusal)}")
        if answer.is_beginning:
            self._wake_up(pair, answer)
        return answer if answer.key.isalnum() else None

    def _wake_up(self, pair: Pair, answer: Answer) -> None:
        """Start the process of a job that is about to come, if this machine can take it."""
        self._woken_at = time.monotonic()
        if self._waiting is None and answer.version == self._question.version:
            with contextlib.suppress(OSError):  # The job says why it can't begin.
                work_folder.enter_work_folder(pair)
                self._waiting = JobProcess(pair, self._request.is_verbose)

    def _discard_waiting(self) -> None:
        if self._waiting is not None:
            self._waiting.discard()
            self._waiting = None

    def _explain_failure(self, pair: Pair, error: OSError) -> None:
        moving = "if its address has changed, type here: thinwire join NEW-ADDRESS --stay"
        # The refusal comes before the encryption, so it is no reason to forget the pair.
        if isinstance(error, WrongKey) and not isinstance(error, NoThinwire):
            line = f"{pair.name} does not know this machine, and may have revoked the pair"
            if self._complain(f"{line}; {_PAIR_AGAIN}, after ending this command"):
                _print_leftovers(pair)
        elif isinstance(error, ConnectionRefusedError | NoRun):  # No command runs there.
            self._reached_at = time.monotonic()
            if not isinstance(error, NoRun):  # A command leaves the relay while it reads its data.
                self._woken_at = -math.inf
        elif time.monotonic() > max(self._reached_at + _UNREACHED_S, self._woken_at + _BEGINNING_S):
            self._complain(
                f"{pair.name} does not answer at {pair.address}, and may be off; {moving}"
            )

    def _can_join(self, pair: Pair, answer: Answer) -> bool:
        """Return whether this machine can join a command now, and say so if it can't."""
        if answer.version != self._question.version:
            if time.monotonic() > self._version_read_at + _VERSION_S:
                self._read_version()
            ours = self._question.version
            if answer.version != ours:
                theirs = answer.version or "unknown"
                difference = versions.format_other_version(ours, theirs, pair.name)
                self._complain(f"{difference}. This command then goes on by itself")
                return False
        other = _find_other_job()
        if other:
            self._complain(f"{shorten(answer.title)}, for {pair.name}, waits until {other} ends")
        return not other

    def _read_version(self) -> bool:
        """Find out which version jobs run now, and return whether that has changed."""
        earlier = self._question.version
        version = job_process.read_installed_version() or earlier
        self._question = dataclasses.replace(self._question, version=version)
        self._version_read_at = time.monotonic()
        if version != earlier:
            self._discard_waiting()  # It has loaded the earlier code.
        return version != earlier

    async def _run_job(self, pair: Pair, answer: Answer) -> Ending | None:
        """Do a job, unless another staying process has just begun one."""
        try:
            lock = _lock_folder(_JOB_LOCK)
        except FolderInUseError:
            return None
        self._complaint = ""
        signals: list[int] = []

        def may_go_on() -> bool:
            return not signals and _is_current(pair)

        with contextlib.ExitStack() as stack:
            stack.callback(lock.release)
            stack.enter_context(handle_signals(lambda signum, _: signals.append(signum)))
            with contextlib.suppress(OSError):  # The job says why it can't begin.
                work_folder.enter_work_folder(pair)
                title = f"{shorten(answer.title)}, for {pair.name}"
                (pairs.get_folder() / _JOB_LOCK / _JOB_TITLE).write_text(title, "utf-8", "replace")
            waiting = self._waiting
            self._waiting = None
            self._woken_at = -math.inf
            is_verbose = self._request.is_verbose
            ending = await job_process.run_job(pair, answer, is_verbose, may_go_on, waiting)
        if signals:
            signal.raise_signal(signals[0])
        if ending.is_revoked:
            _print_leftovers(pair)
            raise ConfigError(f"{pair.name} has revoked the pair; {_PAIR_AGAIN}")
        failed_job = answer.job if ending.failure else ""
        self._question = dataclasses.replace(
            self._question, failed_job=failed_job, failure=ending.failure
        )
        self._reached_at = time.monotonic()
        return ending


def _is_current(pair: Pair) -> bool:
    """Return whether a pair is neither revoked, nor moved or renewed by another process."""
    stored = pairs.reload_pair(pair)
    return stored is not None and (stored.address, stored.secret) == (pair.address, pair.secret)


def _describe_pair(pair: Pair) -> Iterator[str]:
    """Yield the first lines of a staying process, which say what the other machine may use."""
    work = pair.work_folder
    line = f"staying for {pair.name} at {pair.address}, with the work folder {work}"
    yield f"{line}; Ctrl-C ends that"
    widening = options.select_widening(pair.options)
    limits = {name: values for name, values in pair.options.items() if name not in widening}
    if limits:
        yield f"the pair remembers {shell_line(*options.to_words(limits))}"
    for name, values in widening.items():
        access = "run any code here" if name == options.ALLOW_CODE else "use files there too"
        option = shell_line(*options.to_words({name: values}))
        line = shell_line("thinwire", "join", pair.address, "--stay", "--forget", name)
        yield f"note: with {option}, {pair.name} can {access}; take that back with: {line}"


def _delete_old_files(pair: Pair) -> None:
    # The pairs that share a work folder keep as much as each of them wants.
    sharing = [other for other in pairs.list_served() if other.work_folder == pair.work_folder]
    wanted = [options.read_limits(other.options) for other in (pair, *sharing)]
    limits = Limits(max(each.runs for each in wanted), max(each.days for each in wanted))
    with contextlib.suppress(OSError):  # It is tried again after the next job.
        work_folder.enter_work_folder(pair)
        for line in tidying.delete_old_files(limits):
            notify(line)


def _print_leftovers(pair: Pair) -> None:
    lines = folders.describe_leftovers(pair)
    if lines:
        notify(lines)
