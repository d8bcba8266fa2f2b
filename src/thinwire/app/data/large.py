"""Reads files that are too large for memory in a subprocess, which stores the records on disk."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from thinwire.app.data import files, formats, leaks, limits, records
from thinwire.app.data.columns import Wanted
from thinwire.app.data.records import Records
from thinwire.app.data.rows import Field
from thinwire.app.data.splits import PARTS
from thinwire.app.data.stored import StoredRecords
from thinwire.app.data.table import LeftOut
from thinwire.app.data.unusable import Fault
from thinwire.utils import disk
from thinwire.utils.console.words import find_details, mark_details
from thinwire.utils.errors import DataError

LARGE = 100_000_000  # bytes
#: Characters from which pretrained models tokenize as they go: more would delay the first step.
TOKENIZED = 8_000_000
_ABOUT = "records.json"
_HAS_IMAGES = 3  # an exit code of the subprocess
_PROGRESS_S = 10  # seconds between two lines of progress


@dataclasses.dataclass(frozen=True)
class Request:
    """The arguments of ``records.load``.

    If stored records have no validation split, ``seed`` chooses a ``fraction`` of them for it.
    """

    path: str
    wanted: Wanted
    format: str | None = None
    validation: str | None = None
    known: Sequence[str] = ()
    fraction: float = 0.0
    seed: int = 0
    encoding: str | None = None

    @functools.cached_property
    def size(self) -> int:
        """About how many bytes its files have when they are unpacked."""
        size = files.estimate_size(self.path)
        if self.validation is not None:
            size += files.estimate_size(self.validation, validating=True)
        return size

    def read(self, folder: Path | None = None, **options: Any) -> Records:
        """Its records; in memory, or stored in ``folder``. ``options``: of ``records.load``."""
        given = self.path, self.wanted, self.format, self.validation, self.known, self.encoding
        return records.load(*given, folder=folder, **options)


def load(request: Request, shared: Path | None = None) -> Records:
    """The records of a request: in memory, or stored ones where they are large. Raises DataError.

    Other processes find stored records in the folder ``shared``.
    """
    is_stored = shared is not None and _name_folder(request, shared).exists()
    if not is_stored and request.size <= LARGE:
        with contextlib.suppress(records.TooLargeError):
            return request.read(most=LARGE if request.wanted.plain else min(LARGE, TOKENIZED))
    return _load_or_store(request, shared)


def _name_folder(request: Request, shared: Path) -> Path:
    asked = json.dumps(dataclasses.asdict(request))
    return shared / f"texts-{hashlib.sha256(asked.encode()).hexdigest()[:16]}"


def _load_or_store(request: Request, shared: Path | None) -> Records:
    with contextlib.ExitStack() as stack:
        if shared is None:  # open files outlive their folder
            shared = Path(tempfile.mkdtemp(prefix="thinwire-"))
            remove = stack.callback(functools.partial(shutil.rmtree, shared, ignore_errors=True))
            # Windows deletes no open file: once more at the exit, after the records are closed
            weakref.finalize(load, remove)
        if not (folder := _name_folder(request, shared)).exists():
            try:
                _store(request, folder)
            except records.HasImagesError:
                return request.read()
        return _open_records(folder)


def _store(request: Request, folder: Path) -> None:
    """Read the request in a subprocess, so that this process stays small and single-threaded."""
    if request.size > limits.MOST_STORED:
        raise DataError(
            f"{request.path} unpacks to about {request.size / 1e9:,.0f} GB, more than the limit of "
            f"{limits.MOST_STORED / 1e9:,.0f} GB; take a part of it"
        )
    own = folder.with_name(f"{folder.name}-{os.getpid()}")
    shutil.rmtree(own, ignore_errors=True)  # An earlier call may have met images.
    own.mkdir()
    if formats.has_plugins():  # which another process would not know
        _fill(own, request)
    else:
        command = [sys.executable, "-m", "thinwire.app.data.large", str(own)]
        asked = json.dumps(dataclasses.asdict(request))
        done = subprocess.run(
            command, input=asked, stdout=subprocess.PIPE, encoding="utf-8", check=False
        )
        if done.returncode == _HAS_IMAGES:
            raise records.HasImagesError(request.path)
        if done.returncode:
            raise DataError(done.stdout or "reading the data was ended")
    with contextlib.suppress(OSError):  # another process was faster
        disk.patiently(own.rename, folder)


def _open_records(folder: Path) -> Records:
    about: dict[str, Any] = json.loads((folder / _ABOUT).read_text(encoding="utf-8"))
    parts = {name: StoredRecords(folder / name) for name in about["parts"]}
    return Records(
        parts["train"],
        parts.get("validation"),
        parts.get("test"),
        tuple(about["columns"]),
        tuple(about["formats"]),
        tuple(LeftOut(**thing) for thing in about["left_out"]),
        mark_details(about["notes"], about["details"]),
        unused=tuple(LeftOut(**thing) for thing in about["unused"]),
        fields=tuple(Field(**field) for field in about["fields"]),
        sources=frozenset(about["sources"]),
        unusable=tuple(Fault(**x | {"places": tuple(x["places"])}) for x in about["unusable"]),
        unused_images=about["unused_images"],
    )


def main(folder: Path) -> int:
    """Run the request from ``_store``; print any error, and return the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.stdout.reconfigure(encoding="utf-8")  # type: ignore[union-attr]
    asked = json.load(sys.stdin)
    request = Request(**{**asked, "wanted": Wanted(**asked["wanted"])})
    threading.Thread(target=_monitor, args=(request, folder, os.getppid()), daemon=True).start()
    try:
        _fill(folder, request)
    except records.HasImagesError:
        return _HAS_IMAGES
    except DataError as error:
        print(error, end="")
        return 2
    except OSError as error:
        print(
            f"the texts of {request.path} have to be kept in {folder.parent.parent}: "
            f"{error.strerror}; name another folder with TMPDIR",
            end="",
        )
        return 2
    return 0


def _monitor(request: Request, folder: Path, parent: int) -> None:
    """Print the progress, and exit when the parent process is gone."""
    whole = f"some {request.size / 1e6:,.0f}"
    for second in itertools.count(1):
        time.sleep(1)
        if os.getppid() != parent or not psutil.pid_exists(parent):  # Windows keeps the number
            os._exit(1)
        if second % _PROGRESS_S == 0:
            done = sum(path.stat().st_size for path in folder.glob("*/content"))
            line = f"thinwire: reading {request.path}: {done / 1e6:,.0f} MB of {whole}"
            print(line, file=sys.stderr, flush=True)


def _fill(folder: Path, request: Request) -> None:
    """Write the records of a request and their metadata."""
    found = request.read(folder)
    parts = {*found.parts}
    if "validation" not in parts and (request.fraction or request.validation):
        assert isinstance(found.train, StoredRecords)
        parts.add("validation")
        disk.patiently((folder / "validation").rename, folder / "unused")
        _hold_out(found.train, folder / "validation", request)
    about = {
        "parts": [name for name in PARTS if name in parts],
        "columns": found.columns,
        "formats": found.formats,
        "left_out": [dataclasses.asdict(thing) for thing in found.left_out],
        "notes": found.notes,
        "details": find_details(found.notes),
        "unused": [dataclasses.asdict(thing) for thing in found.unused],
        "fields": [dataclasses.asdict(field) for field in found.fields],
        "sources": sorted(found.sources),
        "unusable": [dataclasses.asdict(fault) for fault in found.unusable],
        "unused_images": found.unused_images,
    }
    (folder / _ABOUT).write_text(json.dumps(about, default=str), encoding="utf-8")


def _hold_out(train: StoredRecords, folder: Path, request: Request) -> None:
    """Move some records into ``folder``, each chat with its family."""
    leaders = np.arange(len(train))
    if not train.are_texts:
        families = leaks.find_families(train)
        if not families.leaders.any():
            raise DataError(leaks.describe_one_family(train))
        leaders = np.where(families.are_openings, -1, families.leaders)
    train.hold_out(folder, request.fraction, request.seed, leaders)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
