"""The places of a run's samples, which a causal language model's run tokenizes only once.

They are made in the command's scratch folder, and the run folder gets them before the first step.
A command that resumes the run finds a pointer to that folder in its own scratch folder.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from thinwire.app.config.config import DataConfig
from thinwire.app.runs.kept_data import delete_kept_data
from thinwire.utils.console.wrapping import to_stderr
from thinwire.utils.disk import patiently, write_atomically

#: It is hidden, since a run folder may lie in a folder of data.
KEPT_SAMPLES = ".samples"
#: This file has all samples. Other machines get it, and it is deleted with the copy of the data.
SAMPLES = "samples.thinwire"
#: This file has the held-out samples and what only the run's owner may see, and stays.
OWNED = "held-out.thinwire"
_POINTER = "samples-folder"  # in the scratch folder


def is_sent(data: DataConfig) -> bool:
    """Return whether the settings name a file of samples, which this machine has been sent."""
    return Path(str(data.path)).name == SAMPLES


def use_stored_samples(scratch: Path, folder: Path) -> None:
    """Let the processes of this command read the samples in a run folder. Raises OSError."""
    write_atomically(scratch / _POINTER, str(folder.absolute() / KEPT_SAMPLES))


def find_stored_samples(scratch: Path | None) -> Path | None:
    """Return the folder that ``use_stored_samples`` has named, if it has been called."""
    if scratch is None or not (scratch / _POINTER).exists():
        return None
    return Path((scratch / _POINTER).read_text("utf-8"))


def store_samples(source: Path, folder: Path) -> None:
    """Give a run folder the files in ``source``, in place of others. A failure is only noted."""
    target = folder / KEPT_SAMPLES
    if target.exists() and target.samefile(source):
        return
    try:
        target.mkdir(exist_ok=True)
        for name in (OWNED, SAMPLES):
            _link_or_copy(source / name, target / name)
    except OSError as error:
        to_stderr(
            f"thinwire: note: the run does not keep its samples ({folder}: {error.strerror}), so "
            "it needs its data to resume"
        )


def _link_or_copy(source: Path, target: Path) -> None:
    """Replace a file atomically. On one disk, the two names share its space."""
    temporary = target.with_name(f".{target.name}.part")
    temporary.unlink(missing_ok=True)
    try:
        try:
            os.link(source, temporary)
        except OSError:
            shutil.copy(source, temporary)
            with temporary.open("ab") as file:
                os.fsync(file.fileno())
        patiently(temporary.replace, target)
    finally:
        temporary.unlink(missing_ok=True)


def delete_training_data(folder: Path) -> None:
    """Delete a run's copy of its data and its samples, also those that a kill has left half."""
    delete_kept_data(folder)
    for name in (SAMPLES, f".{SAMPLES}.part"):
        with contextlib.suppress(OSError):
            (folder / KEPT_SAMPLES / name).unlink()
