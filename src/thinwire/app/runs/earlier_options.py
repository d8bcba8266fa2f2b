"""Takes back what a resume has recorded in a run's folder, if its ranks refuse it."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

from thinwire.app.config.spelling import CONFIG_FILE
from thinwire.app.runs import migration
from thinwire.utils.disk import write_atomically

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
            self._entries = migration.read_entries(self._folder)

    def restore(self) -> None:
        """Record them again, unless the ranks have accepted others since."""
        with contextlib.suppress(*_DAMAGE):  # The refusal is the error to show.
            now = migration.read_entries(self._folder)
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
                migration.replace_entries(self._folder, restored)
            # Measuring the machines again stores the settings early.
            if (self._folder / CONFIG_FILE).read_bytes() != self._settings:
                write_atomically(self._folder / CONFIG_FILE, self._settings)
