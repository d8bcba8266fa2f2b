"""Takes back what a resume has recorded in ``run.json``, if its ranks refuse it."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Any

from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs.run_info import RUN_FILE
from thinwire.utils.disk import write_json

#: These follow from the options of a command, and are written before the ranks have checked them.
_ENTRIES = ("given", "home", "command", "meeting", "machines", "capacities", "threads")


class EarlierOptions:
    """The options with which the run in ``folder`` was last trained."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._entries = self._read_entries()
        self._stamp = self._stamp_settings()

    def restore(self) -> None:
        """Record them again, unless the run has accepted other settings since."""
        if self._stamp_settings() != self._stamp:
            return
        now = self._read_entries()
        restored = dict(now)
        for name in _ENTRIES:
            if name in self._entries:
                restored[name] = self._entries[name]
            else:
                restored.pop(name, None)
        if now and self._entries and restored != now:
            with contextlib.suppress(OSError, ValueError):  # The refusal is the error to show.
                write_json(self._folder / RUN_FILE, restored)

    def _read_entries(self) -> dict[str, Any]:
        """Return the entries as they are stored, or none if the file is damaged."""
        with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
            return dict(json.loads((self._folder / RUN_FILE).read_bytes()))
        return {}

    def _stamp_settings(self) -> tuple[int, int] | None:
        """Identify the file of settings, which the ranks replace before their first step."""
        with contextlib.suppress(OSError):
            status = (self._folder / CONFIG_FILE).stat()
            return status.st_ino, status.st_mtime_ns
        return None
