"""The splits of a data set of images, and the checks that apply while they are read."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.data.table import LeftOut
from thinwire.utils.errors import DataError
from thinwire.utils.ram import physical_memory


@dataclass(frozen=True)
class ImageSplit:
    """``pixels`` uint8 ``[images, channels, height, width]`` and ``labels`` int64 ``[images]``."""

    pixels: Tensor
    labels: Tensor


@dataclass(frozen=True)
class RawImages:
    """The images of a folder: a training split and perhaps a test split.

    Attributes:
        classes: The number of classes.
        skipped: The number of files that were left out, by reason.
        num_val: The number of images at the end of ``train`` that form the validation split.
        notes: Remarks on how the images were read, where that is not obvious.
        class_names: The names of the classes, if they have any.
    """

    train: ImageSplit
    test: ImageSplit | None
    classes: int
    skipped: Mapping[str, int] = field(default_factory=dict)
    num_val: int = 0
    notes: Sequence[str] = ()
    class_names: Sequence[str] = ()
    left_out: Sequence[LeftOut] = ()


def check_memory(nbytes: int, path: Path) -> None:
    """Refuse images whose ``nbytes`` exceed this machine's memory, before they are read."""
    memory = physical_memory()
    if memory is not None and nbytes > memory:
        raise ConfigError(
            f"--data.path: the images in {path} take {nbytes / 1e9:,.1f} GB, but this machine has "
            f"{memory / 1e9:,.1f} GB; all of them are held in memory"
        )


@contextlib.contextmanager
def wrap_data_errors(path: Path) -> Iterator[None]:
    """Report the errors of reading ``path`` as errors of ``--data.path``."""
    try:
        yield
    except DataError as error:
        raise ConfigError(f"--data.path: {error}") from None
    except OSError as error:
        raise unreadable_error(error.filename or path, error) from None


def unreadable_error(path: Path | str, error: OSError) -> ConfigError:
    """Return the error for a file that the operating system can't read."""
    return ConfigError(f"--data.path: can't read {path}: {error.strerror or error}")
