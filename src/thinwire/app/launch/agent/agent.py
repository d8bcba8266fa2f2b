"""A machine's agent, which connects to the coordinator, and starts and ends ranks on its orders."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.launch.agent.environment import Environment
from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local.workers import DEBOUNCE_S, Workers
from thinwire.app.launch.messages import Phase, format_aborted, stop_reason
from thinwire.app.launch.offer import Contact, WorkerJob
from thinwire.app.launch.protocol.conversation import RpcEndpoint, choose_tick, read_clock
from thinwire.app.launch.report import Report
from thinwire.network import interfaces
from thinwire.network.tls.dialling import RunEnded, WrongKey
from thinwire.network.tls.key import Key
from thinwire.network.tls.sockets import Address, spawn
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import Status, full_disk_line, one_line, printable

_LEAVE_S = 1.0


class Agent(RpcEndpoint, ABC):
    """This machine's side of the conversation with the coordinator.

    Args:
        environment: This machine.
        address: The address of the coordinator, or of its relay.
        key: The run's key.
        source: The IP address to dial from, or "" for any.

    Attributes:
        relay: On the coordinator's machine, the relay at which its ranks meet others, if any.
        stop_others: On the coordinator's machine, asks other machines to stop the run if this one's
            ranks are not training; it returns whether there are any.
        arrangement: On the coordinator's machine, the choice of its ranks once they have arranged.
        bug_report: On the coordinator's machine, the log of all machines' reports.
    """

    def __init__(
        self, environment: Environment, address: Address, key: Key, source: str = ""
    ) -> None:
        super().__init__(environment.make_link())
        self.environment = environment
        self.key = key
        self._source = source
        self.caller = environment.dial(self.link, address, key, source)
        self.folder = Path()
        self.config = Config()
        self.starter_name = ""  # the name of the coordinator's machine, once it has answered
        self.workers: Workers | None = None
        self.ranks_began: float | None = None  # It is None unless ranks are running.
        self.task: asyncio.Task[None] | None = None
        self.result: int | Failure | None = None  # of this machine's ranks
        self.exit_code: int | None = None  # of this machine's command
        self.last_line = ""
        self._awaited = ""
        self._alert = ""
        self._shown: tuple[str | None, str] = None, ""
        self._asked_others_at = math.inf
        #: The phase of a complete run, which outlasts the workers and their temporary folder.
        self._completion: Phase | None = None
        self.relay: Address | None = None
        self.stop_others: Callable[[int], bool] = lambda number: False
        self.arrangement: dict[str, Any] = {}
        self.bug_report = BugReport()

    @abstractmethod
    async def handshake(self) -> None:
        """Greet the coordinator, and tell it when this machine is ready."""

    @abstractmethod
    def handle_lost_coordinator(self) -> None:
        """Print a message if the coordinator does not answer, and leave the run if it is gone."""

    @abstractmethod
    def format_resume_command(self, folder: Path) -> str:
        """Return the command that resumes the run in ``folder``."""

    def handle_tick(self) -> None:
        """Look at this machine, as is done several times a second."""

    def handle_ranks_started(self) -> None:
        """React to the start of this machine's ranks."""

    def handle_run_ended(self, code: int) -> None:
        """React to the end of the run on this machine, before its last line is shown."""

    async def serve(self) -> int:
        """Follow the coordinator's orders until the run ends here, and return the exit code."""
        loop = asyncio.get_running_loop()
        self.task = spawn(self.handshake())
        # The loop has no signal handlers of its own on Windows.
        on_signal = self.handle_signal
        with self.environment.handle_signals(lambda n: loop.call_soon_threadsafe(on_signal, n)):
            while self.exit_code is None:
                await self._wait_for_tick()
                self._check_task(self.task)
                self.handle_lost_coordinator()
                self.handle_tick()
                self._show_status()
            status_line.alert("")
            status_line.remark("")
            self.task.cancel()
            await asyncio.wait([self.task, spawn(self.link.leave(_LEAVE_S))], timeout=2)
            await self.wait_for_workers()
        return self.exit_code

    async def _wait_for_tick(self) -> None:
        await asyncio.sleep(choose_tick(self.ranks_began, self.is_quiet))

    async def wait_for_workers(self) -> None:
        """Wait for workers that are given time to end."""

    def _check_task(self, task: asyncio.Task[None]) -> None:
        error = task.exception() if task.done() and not task.cancelled() else None
        if error is None:
            return
        if not isinstance(error, ValueError | OSError):
            raise error
        self.handle_task_error(error)

    def handle_task_error(self, error: ValueError | OSError) -> None:
        """Leave the run, since what this machine was doing has failed."""
        line = full_disk_line(error, self.folder.absolute()) or one_line(error)
        self.leave_run(2, line)

    @property
    def phase_name(self) -> str | None:
        """The name of the phase that this machine's ranks have reached, as ``Stop`` records it."""
        phase = self._current_phase()
        return phase.name if phase else None

    def _current_phase(self) -> Phase | None:
        return self._completion or (self.workers.phase if self.workers else None)

    def is_coordinator_gone(self) -> bool:
        # A relay that refuses connections is only being restarted.
        refusals = (RunEnded,) if self.caller.has_relay else (ConnectionRefusedError, WrongKey)
        return bool(self.link.ended) or isinstance(self.caller.error, refusals)

    def leave_run(self, code: int, reason: str, hint: str = "") -> None:
        """Leave the run. Only this machine shows the ``hint``, at the end of its line."""
        if self.exit_code is None:
            self.send("leaving", code=code, why=reason)
            line = reason + hint
            self.on_end(code, line if code > 128 else f"error: {line}")

    def handle_signal(self, signum: int) -> None:
        """Stop the run if it can save first, and else leave it at once."""
        if not self.request_stop(signum) and self.exit_code is None:
            if self.workers is not None:
                self.workers.kill()  # before a half-written export is deleted
            self.leave_on_signal(signum, self._current_phase())

    def leave_on_signal(self, signum: int, phase: Phase | None) -> None:
        """Leave the run without saving, and say how to resume it."""
        line = format_aborted(signum, phase, self.format_resume_command)
        # The coordinator tells the others itself how to resume.
        is_resumable = phase is not None and phase.name in ("training", "closing")
        reason = stop_reason(signum) if is_resumable else line
        self.leave_run(128 + signum, reason, hint=line.removeprefix(reason))

    def request_stop(self, signum: int) -> bool:
        """Ask the run to save and stop after a signal, and return whether it does so."""
        workers = self.workers
        if workers and (self.result is None or workers.signal) and workers.handle_signal(signum):
            if workers.signal:
                self.send("stopping", number=signum)
            return True
        is_first = self._asked_others_at == math.inf and not (workers and workers.signal)
        if is_first and self.stop_others(signum):
            self._asked_others_at = read_clock()
        return 0 <= read_clock() - self._asked_others_at < DEBOUNCE_S

    def on_say(self, line: str, is_status: bool = False) -> None:
        if line != self.last_line and self.exit_code is None:
            self.last_line = line
            self.environment.show(Status(printable(line)) if is_status else printable(line))

    def on_revoked(self) -> None:
        """React to the revocation of this machine's pair, just before it is dismissed."""

    def on_ping(self) -> None:
        self.send("pong")

    def on_status(self, awaited: str, alert: str) -> None:
        """Show in the transient line what the run waits for, and whom it has lost."""
        self._awaited = printable(awaited)
        self._alert = printable(alert)

    def on_status_remark(self, remark: str) -> None:
        status_line.remark(printable(remark))

    def status_texts(self) -> tuple[str, str]:
        """Return this machine's activity, and the reason if the run stands still."""
        return self._awaited or "waiting for the other machines", self._alert

    def _show_status(self) -> None:
        # Only changes are reported, since a download or a stop may be showing something else.
        activity, alert = self.status_texts()
        if activity != self._shown[0]:
            status_line.report(activity)
            if not activity:
                status_line.draw(console(to_stderr=True), is_over=True)
        if alert != self._shown[1]:
            status_line.alert(alert)
        self._shown = activity, alert

    def on_end(self, code: int, line: str) -> None:
        if self.exit_code is None:
            self.handle_run_ended(int(code))
        if line and code and self.exit_code is None:
            outcome.note(printable(line))
        if line:
            self.on_say(line)
        if self.exit_code is None:
            self.exit_code = int(code)

    async def run_workers(
        self, workers: Workers, orders: Mapping[str, Any], job: WorkerJob
    ) -> None:
        """Run this machine's ranks, and tell the coordinator how they have ended."""
        host = str(orders["host"]) or self._source
        if not host:
            host = interfaces.address_towards(self.caller.reached) or ""
        contact = Contact(
            address=self.caller.address,
            relay=self.relay or self.caller.address,
            key=self.key.text,  # The workers' folder is this user's alone.
            host=host,
            source=self._source,
            attempt=int(orders["attempt"]),
            follows=bool(orders["follows"]),
        )
        first_rank = self.config.get_ranks(int(orders["slot"])).start
        self.workers = workers
        self.result = None
        self._completion = None
        self.ranks_began = read_clock()
        self.handle_ranks_started()
        try:
            workers.submit_job(dataclasses.replace(job, first_rank=first_rank, contact=contact))
            while not workers.poll_ended(grace_s=0):
                self.send_reports(workers.take_reports())
                await self._wait_for_tick()
            self.result = workers.collect_result()
        finally:
            if self.result != 0:  # Otherwise they have ended, or wait for another job.
                workers.abandon()
            self.send_reports(workers.take_reports())
            self.ranks_began = None
            phase = workers.phase
            if phase is not None and phase.name == "complete":
                self._completion = phase
        if isinstance(self.result, Failure):
            self.report_failure(self.result)
        else:
            self.arrangement = workers.arrangement
            self.send("ended", code=self.result)

    def send_reports(self, reports: Iterable[Report]) -> None:
        """Send the coordinator this machine's part of the bug report."""
        for report in reports:
            self.send("report", report=dataclasses.asdict(report.shorten()))

    def report_failure(self, failure: Failure) -> None:
        """Tell the coordinator why this machine's ranks have failed."""
        if self.exit_code is None:  # Otherwise this machine has killed them, since it leaves.
            self.send("failed", failure=dataclasses.asdict(failure))
