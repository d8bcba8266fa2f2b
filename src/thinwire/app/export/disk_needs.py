"""Adds up what an export downloads and writes, so that a full disk stops it before it begins."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterable
from pathlib import Path

from thinwire.models import hub
from thinwire.models.files import Files
from thinwire.models.tensor_files import check_space
from thinwire.utils.console.errors import NoSpaceError
from thinwire.utils.units import bytes_text


class DiskNeeds:
    """The needs of an export into the folder ``out``.

    Attributes:
        written: The bytes of its files, with the temporary ones that exist at the same time.
    """

    def __init__(self, out: Path) -> None:
        self.written = 0
        self._out = out
        self._tensors: dict[str, set[str]] = {}  # the stored names that are read, by their model
        self._whole_models: set[str] = set()

    def add_download(self, source: str, names: Iterable[str] | None = None) -> None:
        """Count the tensors with these stored names, or without ``names`` all files of weights."""
        self._tensors.setdefault(source, set()).update(names or ())
        if names is None:
            self._whole_models.add(source)

    def check(self) -> None:
        """Raise NoSpaceError unless each disk has room for all that is to be put on it."""
        from huggingface_hub import constants

        download = sum(map(self._count_lacking, self._tensors))
        cache = Path(constants.HF_HUB_CACHE).absolute()
        if download:
            existing = next(folder for folder in (cache, *cache.parents) if folder.exists())
            needed = download
            uses = f"{bytes_text(download)} to download the weights that {cache} lacks"
            advice = "set HF_HOME to a folder on another disk"
            if existing.stat().st_dev == self._out.stat().st_dev:
                needed += self.written
                uses += f", and {bytes_text(self.written)} for its own files"
                advice = f"export to another disk, or {advice}"
            free = shutil.disk_usage(existing).free
            if needed > free:
                raise NoSpaceError(
                    f"the export needs {uses}, but that disk has {bytes_text(free)} free; make "
                    f"room for {bytes_text(needed - free)} more, or {advice}"
                )
        check_space(self._out, self.written)

    def _count_lacking(self, source: str) -> int:
        is_whole = source in self._whole_models
        # The download itself says what is wrong with the hub or the model, and may wait for it.
        with contextlib.suppress(OSError, ValueError):
            files = Files(source)
            if (is_whole or self._tensors[source]) and not Path(source).is_dir():
                wanted = files.group_by_shard(
                    files.weights() if is_whole else self._tensors[source]
                )
                shards = hub.list_lacking(files.source, wanted, files.commit, is_patient=False)
                return sum(shard.lacking for shard in shards)
        return 0
