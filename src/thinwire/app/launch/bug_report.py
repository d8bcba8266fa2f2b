"""Writes the reports of all machines into ``details.log``, which is the bug report of a command.

A worker appends its reports to a file. Its starting process reads them there, and on several
machines sends them to the coordinator.
"""

from __future__ import annotations

import contextlib
import datetime
import tempfile
from collections.abc import Iterator
from pathlib import Path

from thinwire.app.launch.report import Report
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.utils.console.details import DETAILS_FILE, log_details
from thinwire.utils.console.words import printable

_MAX_TOTAL_CHARS = 20_000_000  # of a command, whose ranks may fail for days


class BugReport:
    """The log of a command, in the ``folder`` of its run. Reports wait until there is one.

    Attributes:
        has_failure: Whether a process has failed since the ranks were last started.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self.has_failure = False
        self._folder: Path | None = None
        self._waiting: list[str] = []
        self._known: set[tuple[object, str]] = set()
        self._chars = 0
        if folder is not None:
            self.use_folder(folder)

    def use_folder(self, folder: Path) -> None:
        """Keep the log in a run's folder, unless that is a stand-in, which will be deleted."""
        if RunInfo.read_if_any(folder).run != STAND_IN:
            self._folder = folder
            self._write_waiting()

    def add(self, report: Report, host: str = "", machine: object = None) -> str:
        """Keep a report of the ``machine`` named ``host``; returns the line to show, if any."""
        self.has_failure |= report.is_failure
        # Each start of the ranks repeats the lines on their kernels.
        is_known = (machine, report.text) in self._known and not report.is_failure
        if is_known or self._chars > _MAX_TOTAL_CHARS:
            return ""
        self._known.add((machine, report.text))
        self._chars += len(report.text)
        lines = [*map(printable, report.shorten().text.split("\n"))]
        if host:
            lines[0] = f"{host}: {lines[0]}"
        self._waiting.append(f"{datetime.datetime.now():%Y-%m-%d %H:%M:%S} {lines[0]}")
        self._waiting += [f"  {line}" for line in lines[1:]]
        if self._chars > _MAX_TOTAL_CHARS:
            self._waiting.append("further reports are left out, since there are too many")
        self._write_waiting()
        return lines[0] if report.is_shown else ""

    def _write_waiting(self) -> None:
        if self._folder is None or not self._waiting:
            return
        # The disk may be full, and a run that is only read may be another user's.
        with contextlib.suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            with (self._folder / DETAILS_FILE).open("ab") as file:
                file.write("".join(f"{line}\n" for line in self._waiting).encode(errors="replace"))
            self._waiting.clear()

    def format_hint(self, host: str = "") -> str:
        """Complete the log after a failure, and return the clause of the last error that names it.

        Without a run folder that takes the log, it gets a temporary one that is not deleted.
        """
        if not self.has_failure:
            return ""
        self._write_waiting()
        if self._waiting:
            with contextlib.suppress(OSError):
                self.use_folder(Path(tempfile.mkdtemp(prefix="thinwire-report-")))
        if self._waiting or self._folder is None:
            return ""
        with log_details(self._folder):  # This moves the lines that the first rank has not.
            place = f" on {host}" if host else ""
            return f"; for a bug report, attach {self._folder / DETAILS_FILE}{place}"

    @contextlib.contextmanager
    def catch_bugs(self) -> Iterator[None]:
        """Keep an unexpected error of the starting process, whose traceback then names the log."""
        try:
            yield
        except (ValueError, OSError):  # These are shown in one line.
            raise
        except Exception as error:
            from thinwire.app.launch.worker_reports import Reporter

            Reporter(self.add).report_failure("the command", error)
            error.add_note(self.format_hint().removeprefix("; "))
            raise
