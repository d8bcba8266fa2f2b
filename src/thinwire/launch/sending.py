"""Sends a joining machine its stages, which another process reads and quantizes meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import subprocess
import sys
import tempfile
from collections.abc import AsyncGenerator, Iterator, Mapping
from pathlib import Path
from typing import Any

from rich.console import Console

from thinwire.console.bar import Bar
from thinwire.console.screen import say
from thinwire.launch import processes
from thinwire.launch.receiving import DIGEST
from thinwire.units import bytes_text


class Sender:
    """Provides the files of one machine's stages.

    Args:
        plan: The result of ``packing.plan``.
        slot: The machine's slot.
        settings: The run's settings by name.
        host: The machine's name.
    """

    def __init__(
        self, plan: Mapping[str, Any], slot: int, settings: Mapping[str, Any], host: str
    ) -> None:
        self._items, self._host = plan["slots"][slot], host
        self._job = {"folder": plan["folder"], "settings": settings}
        self.sizes = {file: size for file, (_, _, size, _) in self._items.items()}
        self._bar = Bar("", 0)

    def advance(self, count: int) -> None:
        """Show that ``count`` more bytes have been sent."""
        self._bar.advance(count)

    async def packed(self, offsets: Mapping[str, int]) -> AsyncGenerator[Path, None]:
        """Yield the named files and digests; each is deleted when the next is asked for.

        ``offsets`` has the number of bytes of each that the machine has already.

        Raises:
            OSError: One of them does not belong to the slot, or can't be written.
        """
        from thinwire.launch.packing import ERROR, JOB

        files = dict.fromkeys(name.removesuffix(DIGEST) for name in offsets)
        if others := files.keys() - self._items.keys():
            raise OSError(f"{min(others)!r} is no file of this machine's stages")
        total = sum(max(0, self.sizes[file] - offsets.get(file, 0)) for file in files)
        # Plain lines, since several machines may be fetching, and others may be training.
        screen = Console(stderr=True, force_terminal=False)
        say(screen, f"thinwire: sending {self._host} {bytes_text(total)} of its stages")
        self._bar = Bar(f"thinwire: sending to {self._host}", total, screen)
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
            spool, items = Path(folder), {file: self._items[file] for file in files}
            (spool / JOB).write_text(json.dumps(self._job | {"items": items}), encoding="utf-8")
            with _packer(spool) as process:
                for name in offsets:
                    is_written = (spool / name.removesuffix(DIGEST)).exists
                    while (code := process.poll()) is None and not is_written():
                        await asyncio.sleep(0.01)
                    if not is_written() and (spool / ERROR).exists():
                        raise OSError((spool / ERROR).read_text(encoding="utf-8"))
                    if not is_written():
                        raise OSError(f"the process that reads the model ended with code {code}")
                    yield spool / name
                    (spool / name).unlink()


@contextlib.contextmanager
def _packer(spool: Path) -> Iterator[processes.Process]:
    """Run ``packing.run`` in a process, since a thread would keep this one from forking ranks."""
    from thinwire.launch import packing

    process: processes.Process
    if processes.can_fork():
        process = processes.Forked(functools.partial(packing.run, spool), spool / "stderr")
    else:
        words = [sys.executable, "-m", packing.__name__, str(spool)]
        process = subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdin is not None
        process.stdin.close()
