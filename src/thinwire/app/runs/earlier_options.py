"""Takes back what a resume has recorded in ``run.json``, if its ranks refuse it."""

from __future__ import annotations

import contextlib
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs.run_info import RunInfo

#: These follow from the options of a command, and are written before the ranks have checked them.
_ENTRIES = ("given", "home", "command", "meeting", "machines", "capacities", "threads")


class EarlierOptions:
    """The options with which the run in ``folder`` was last trained."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._info = RunInfo.read_if_any(folder)
        self._stamp = self._stamp_settings()

    def restore(self) -> None:
        """Record them again, unless the run has accepted other settings since."""
        if self._stamp_settings() != self._stamp:
            return
        now = vars(RunInfo.read_if_any(self._folder))
        earlier = vars(self._info)
        entries = {name: earlier[name] for name in _ENTRIES if now[name] != earlier[name]}
        with contextlib.suppress(ConfigError):  # The refusal is the error to show.
            RunInfo.record_launch(self._folder, **entries)

    def _stamp_settings(self) -> tuple[int, int] | None:
        """Identify the file of settings, which the ranks replace before their first step."""
        with contextlib.suppress(OSError):
            status = (self._folder / CONFIG_FILE).stat()
            return status.st_ino, status.st_mtime_ns
        return None
