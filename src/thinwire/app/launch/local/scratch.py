"""The temporary folder of a command, in which all its phases and processes share the data."""

from __future__ import annotations

import contextlib
import functools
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
        delete_at_end(Path(name)) as folder,
    ):
        yield folder


@contextlib.contextmanager
def delete_at_end(folder: Path) -> Iterator[Path]:
    """Yield ``folder``, and delete it afterwards or on a signal."""
    delete = functools.partial(shutil.rmtree, folder, ignore_errors=True)
    try:
        with clean_up_on_signal(delete):
            yield folder
    finally:
        delete()
