"""Writes the coordinator's decisions into the run folder, for a bug report to include."""

from __future__ import annotations

import contextlib
import logging
import platform
import sys
from collections.abc import Iterator
from pathlib import Path

from thinwire.app.launch.agent.versions import get_versions
from thinwire.app.runs.run_folder import LOG_FILE
from thinwire.utils.console.words import shell_line
from thinwire.utils.installation import identify_own

#: Has the coordinator's decisions. ``thinwire start`` writes them into the run folder.
LOG = logging.getLogger("thinwire.coordinator")


class _FileHandler(logging.Handler):
    """Appends to a file. It keeps none open, which forked workers would inherit."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self.setFormatter(logging.Formatter("%(asctime)s %(message)s"))

    def emit(self, record: logging.LogRecord) -> None:
        # A full disk is reported by the run itself.
        with contextlib.suppress(OSError), self._path.open("ab") as file:
            file.write(f"{self.format(record)}\n".encode(errors="replace"))


@contextlib.contextmanager
def log_to_folder(folder: Path) -> Iterator[None]:
    """Append the decisions to the log of the run in ``folder`` inside this context."""
    handler = _FileHandler(folder / LOG_FILE)
    LOG.setLevel(logging.INFO)
    LOG.propagate = False  # The screen has them already, as far as they concern the user.
    LOG.addHandler(handler)
    releases = ", ".join(f"{name} {version}" for name, version in get_versions().items())
    LOG.info("%s, Python %s, %s", releases, platform.python_version(), sys.platform)
    LOG.info("code: %s", identify_own())
    LOG.info("command: thinwire %s", shell_line(*sys.argv[1:]))
    try:
        yield
    finally:
        LOG.removeHandler(handler)
