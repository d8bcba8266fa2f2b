"""Takes back what a resume has recorded in a run's folder, if its ranks refuse it."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Any

from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs.run_info import RUN_FILE
from thinwire.utils.disk import write_atomically, write_json

#: These follow from the options of a command, and are written before the ranks have checked them.
_ENTRIES = (
    *("given", "home", "placement", "command", "meeting"),
    *("machines", "bandwidth", "capacities", "threads"),
)
_DAMAGE = (OSError, ValueError, TypeError, RecursionError)


class EarlierOptions:
    """The options with which the run in ``folder`` was last trained."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._entries: dict[str, Any] = {}
        self._settings = b""
        with contextlib.suppress(*_DAMAGE):  # The ranks refuse a damaged folder.
            self._settings = (folder / CONFIG_FILE).read_bytes()
            self._entries = self._read_entries()

    def restore(self) -> None:
        """Record them again, unless the ranks have accepted others since."""
        with contextlib.suppress(*_DAMAGE):  # The refusal is the error to show.
            now = self._read_entries()
            # A run that has not begun has nothing to return to.
            if not self._entries.get("steps") or now.get("attempt") != self._entries.get("attempt"):
                return
            restored = dict(now)
            for name in _ENTRIES:
                if name in self._entries:
                    restored[name] = self._entries[name]
                else:
                    restored.pop(name, None)
            if restored != now:
                write_json(self._folder / RUN_FILE, restored)
            # Measuring the machines again stores the settings early.
            if (self._folder / CONFIG_FILE).read_bytes() != self._settings:
                write_atomically(self._folder / CONFIG_FILE, self._settings)

    def _read_entries(self) -> dict[str, Any]:
        """Return the entries of ``run.json`` as they are stored, without any defaults."""
        return dict(json.loads((self._folder / RUN_FILE).read_bytes()))
