"""Keeps the hashes that tell which records a run has trained on, and which it has held out."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from thinwire.app.runs.kept_samples import KEPT_SAMPLES, OWNED
from thinwire.utils import array_file
from thinwire.utils.console.errors import blame

#: A run without samples keeps this file, which has the same entries as ``OWNED`` has for them.
_HASHES = "hashes.thinwire"
_VERSION = 1


class SplitHashes(NamedTuple):
    """The ``hashes``, ``pinned`` and ``held_out`` of a run's ``Data``."""

    trained: np.ndarray
    pinned: Sequence[int] = ()
    held_out: str = ""


def store_split(split: SplitHashes, folder: Path) -> None:
    """Give a run that keeps no samples its hashes."""
    document = {"pinned": [*split.pinned], "held_out": split.held_out}
    blocks = array_file.serialize(_VERSION, document, {"hashes": split.trained.view(np.int64)})
    # A full disk is reported by the run itself.
    with contextlib.suppress(OSError):
        (folder / KEPT_SAMPLES).mkdir(exist_ok=True)
        array_file.write_file(folder / KEPT_SAMPLES / _HASHES, blocks)


def read_split(folder: Path) -> SplitHashes:
    """Return the hashes of a run, which may have kept none. Raises ConfigError."""
    paths = [folder / KEPT_SAMPLES / name for name in (OWNED, _HASHES)]
    path = next(filter(Path.exists, paths), None)
    if path is None:
        return SplitHashes(np.zeros(0, np.uint64))
    errors = OSError, ValueError, LookupError, TypeError, RecursionError
    with blame(f"the file of samples {path} is damaged", *errors):
        document, arrays = array_file.map_file(path, _VERSION)
        array_file.verify_file(path)
        trained = arrays.get("hashes", np.zeros(0, np.int64)).view(np.uint64)
        pinned = msgspec.convert(document["pinned"], list[int])
        return SplitHashes(trained, pinned, msgspec.convert(document["held_out"], str))
