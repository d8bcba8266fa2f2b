"""The starting machine's copy of a whole checkpoint, by which any machine can stand in for one."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
import time
from collections.abc import Sequence
from pathlib import Path

from thinwire.console.bar import Bar
from thinwire.console.screen import console
from thinwire.disk import patiently
from thinwire.train.folder import checkpoint_part
from thinwire.train.joining.conversation import Conversation, below

_REST = 9  # times as long as a copy took, so that links are the run's own nine tenths of the time


class Copies:
    """Keeps one copy in ``folder/copy``, of the ``step`` that it says; 0: there is none."""

    def __init__(self, folder: Path, nproc: int) -> None:
        self._home, self._nproc = folder, nproc
        self._whole, self._coming = folder / checkpoint_part.COPY, folder / ".copy"
        self.step = max(checkpoint_part.step_folders(self._whole / "rank-0"), default=0)
        self.due = 0.0

    def _ranks(self, seat: int) -> list[int]:
        return [*range(seat * self._nproc, (seat + 1) * self._nproc)]

    async def renew(self, step: int, machines: Sequence[Conversation], shown: bool = False) -> None:
        """Copy a checkpoint unless it has been deleted. Raises OSError."""
        began, self.due = time.monotonic(), math.inf
        try:
            shutil.rmtree(self._coming, ignore_errors=True)
            asked = (
                one.ask("files", step=step, ranks=self._ranks(k)) for k, one in enumerate(machines)
            )
            if not all(sizes := await asyncio.gather(*asked)):
                return
            # this machine's own need no room twice, but for references, which change
            for name in [name for name in sizes[0] if checkpoint_part.REFERENCES not in name]:
                (path := below(self._coming, name)).parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(OSError):
                    path.hardlink_to(self._home / name)
                    del sizes[0][name]
            total = sum(sum(files.values()) for files in sizes)
            with Bar("fetching the others' checkpoint", total, console(True, not shown)) as bar:
                paths = ({name: below(self._coming, name) for name in files} for files in sizes)
                await asyncio.gather(
                    *(m.fetch(p, bar.advance) for m, p in zip(machines, paths, strict=True))
                )
            shutil.rmtree(self._whole, ignore_errors=True)
            patiently(self._coming.rename, self._whole)
            self.step = step
        finally:
            for machine in machines:
                machine.tell("release")
            shutil.rmtree(self._coming, ignore_errors=True)
            self.due = time.monotonic() + _REST * (time.monotonic() - began)

    def files(self, seat: int) -> dict[str, Path]:
        """Return the files of a machine by name; manifests last, which make a part count."""
        paths = [
            p
            for r in self._ranks(seat)
            for p in (self._whole / f"rank-{r}").rglob("*")
            if p.is_file()
        ]
        paths.sort(key=lambda path: path.name == checkpoint_part.MANIFEST)
        return {path.relative_to(self._whole).as_posix(): path for path in paths}

    def settle(self) -> None:
        """Put the copy among this machine's own parts, as a run on one machine has them."""
        for part in [*self._whole.glob("rank-*/*")]:
            if not (place := self._home / part.relative_to(self._whole)).exists():
                place.parent.mkdir(exist_ok=True)
                patiently(part.rename, place)
        shutil.rmtree(self._whole, ignore_errors=True)
