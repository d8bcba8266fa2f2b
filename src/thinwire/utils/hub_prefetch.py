"""Downloads files of a model in a process of its own, while a command waits for something else.

A thread would keep the command from forking its workers, and could not be stopped at once.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence

from thinwire.utils import hub_cache
from thinwire.utils.hub_file import download_files


@contextlib.contextmanager
def prefetching(source: str, names: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Download files of ``OWNER/NAME@COMMIT`` until the block ends, and yield the process.

    It prints nothing. A later download continues where it has stopped, and reports what fails.
    """
    command = [sys.executable, "-m", __name__, source, *names]
    silent = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=silent, stderr=silent) as process:
        try:
            yield process
        finally:
            process.kill()


def _exit_with_parent() -> None:
    os.read(0, 1)
    os._exit(1)


def _main(source: str, *names: str) -> None:
    model, _, commit = source.partition("@")
    files = [hub_cache.find_lacking(model, name, commit, is_patient=True) for name in names]
    # On Windows, a thread that reads stdin would block the imports of the requests above.
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    download_files([file for file in files if file is not None])


if __name__ == "__main__":
    _main(*sys.argv[1:])
