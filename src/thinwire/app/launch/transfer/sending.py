"""Sends a joining machine its stages, which another process reads and quantizes meanwhile."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import AsyncGenerator, Collection, Mapping
from pathlib import Path
from typing import Any

from thinwire.app.launch.local import processes
from thinwire.app.launch.transfer.receiving import DIGEST


class StageSender:
    """Provides the files of one machine's stages.

    Args:
        plan: The result of ``packing.plan_stage_files``.
        slot: The machine's slot.
        settings: The run's settings by name.
    """

    def __init__(self, plan: Mapping[str, Any], slot: int, settings: Mapping[str, Any]) -> None:
        self._items = plan["slots"][slot]
        self._job = {"folder": plan["folder"], "settings": settings}
        self.sizes = {file: size for file, (_, _, size, _) in self._items.items()}

    async def produce_files(self, names: Collection[str]) -> AsyncGenerator[Path, None]:
        """Yield the named files and digests; each is deleted when the next is asked for.

        Raises:
            OSError: One of them does not belong to the slot, or can't be written.
        """
        from thinwire.app.launch.transfer.packing import ERROR, JOB, write_stage_files

        files = dict.fromkeys(name.removesuffix(DIGEST) for name in names)
        if unknown := files.keys() - self._items.keys():
            raise OSError(f"{min(unknown)!r} is no file of this machine's stages")
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
            spool = Path(folder)
            items = {file: self._items[file] for file in files}
            (spool / JOB).write_text(json.dumps(self._job | {"items": items}), encoding="utf-8")
            with processes.run_beside(write_stage_files, str(spool)) as process:
                for name in names:
                    # A digest is complete once its tensor's file exists, which is written last.
                    tensor_file = spool / name.removesuffix(DIGEST)
                    while (code := process.poll()) is None and not tensor_file.exists():
                        await asyncio.sleep(0.01)
                    if not tensor_file.exists():
                        if (spool / ERROR).exists():
                            raise OSError((spool / ERROR).read_text(encoding="utf-8"))
                        raise OSError(f"the process that reads the model ended with code {code}")
                    yield spool / name
                    (spool / name).unlink()
