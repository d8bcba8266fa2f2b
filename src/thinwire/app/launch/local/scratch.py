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
def scratch_folder(folder: Path | None = None) -> Iterator[Path]:
    """Yield a new folder, or the given one, which is deleted afterwards, and also on a signal."""
    with contextlib.ExitStack() as stack:
        if folder is None:
            temporary = tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True)
            folder = Path(stack.enter_context(temporary))
        delete = functools.partial(shutil.rmtree, folder, ignore_errors=True)
        stack.callback(delete)
        stack.enter_context(clean_up_on_signal(delete))  # which may end the process at once
        yield folder
