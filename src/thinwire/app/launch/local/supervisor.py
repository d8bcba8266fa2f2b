"""Lets the workers of a command on one machine do a job, and reports how that has ended."""

from __future__ import annotations

import time

from thinwire.app.launch.bug_report import BugReport
from thinwire.app.launch.failures import Failure, format_restart
from thinwire.app.launch.local.workers import Workers
from thinwire.app.launch.messages import (
    Command,
    format_aborted,
    print_exit_reason,
    resume_command,
    resume_hint,
)
from thinwire.app.launch.offer import WorkerJob
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.screen import notify
from thinwire.utils.signals import handle_signals

_GRACE_S = 8.0  # a dead peer is noticed in under a second, a silent one after its deadline
_POLL_S = 0.05


class _Aborted(BaseException):
    """Raised by a signal that ends the run immediately; its argument is the signal's number."""


class Supervisor:
    """Watches the ``workers``, and writes their reports into the ``bug_report``.

    Once optional kernels may have caused a failure, all later jobs do without them.

    Attributes:
        is_first: Whether these workers have rank 0.
        can_restart: Whether they can be started again without other machines.
    """

    is_first = True
    can_restart = True

    def __init__(self, workers: Workers, bug_report: BugReport) -> None:
        self.workers = workers
        self.bug_report = bug_report
        self.format_resume_command: Command = resume_command
        self._distrusts_kernels = False

    def run(self, job: WorkerJob) -> int | Failure:
        """Let the workers do a job, and return its exit code or its failure."""
        workers = self.workers
        is_aborted = False

        def handle_signal(signum: int, _: object) -> None:
            nonlocal is_aborted
            # The program timeout signals this process and then its group, so one may come twice.
            if not is_aborted and not workers.handle_signal(signum):
                is_aborted = True
                raise _Aborted(signum)

        self.bug_report.has_failure = False
        activity = status_line.doing("waiting for this machine's processes")
        with handle_signals(handle_signal), activity:
            try:
                workers.submit_job(job.without_kernels() if self._distrusts_kernels else job)
                result = self.wait_for_result()
                if result != 0:  # Otherwise they have ended, or wait for another job.
                    workers.stop()
            except _Aborted as aborted:
                workers.stop()
                signum: int = aborted.args[0]
                print_exit_reason(format_aborted(signum, workers.phase, self.format_resume_command))
                return 128 + signum
        self.keep_reports()
        self._distrusts_kernels |= isinstance(result, Failure) and result.suspects_kernels
        return result

    def wait_for_result(self) -> int | Failure:
        """Wait until the workers have ended their job, or one of them has failed."""
        while not self.workers.poll_ended(_GRACE_S):
            self.keep_reports()
            time.sleep(_POLL_S)
        return self.workers.collect_result()

    def run_or_fall_back(self, job: WorkerJob) -> int | Failure:
        """Run a job that stores nothing, and once more if plain torch may avoid its failure."""
        result = self.run(job)
        if isinstance(result, int) or not result.suspects_kernels or self.workers.has_conversed:
            return result
        notify(format_restart(result))
        self.workers.restart(job.config, job.config.parallel.keep_going)
        return self.run(job)

    def keep_reports(self) -> None:
        """Write the workers' new reports into the log, and show those on kernels."""
        for report in self.workers.take_reports():
            if line := self.bug_report.add(report):
                notify(line)

    def report_result(self, result: int | Failure) -> int:
        """Return the exit code of a job, and show its failure."""
        workers = self.workers
        if isinstance(result, Failure):
            log = self.bug_report.format_hint() if result.code == 1 else ""
            remedy = resume_hint(workers.phase, self.format_resume_command)
            print_exit_reason(f"error: {result.final_reason}{log}{remedy}")
            if result.is_not_finite:
                outcome.note_fields(not_finite=True)
            return result.code
        return 128 + workers.signal if workers.signal and result else result
