"""The temporary folder of a command, in which all its phases and processes share the data."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from thinwire.utils.signals import clean_up_on_signal


@contextlib.contextmanager
def scratch_folder() -> Iterator[Path]:
    """Yield a new folder that is deleted afterwards, also if a signal ends the process at once."""
    with (
        tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as name,
        clean_up_on_signal(lambda: shutil.rmtree(name, ignore_errors=True)),
    ):
        yield Path(name)
