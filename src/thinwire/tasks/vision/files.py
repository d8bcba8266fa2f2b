"""Which format the images in a folder have, and reading them."""

from __future__ import annotations

from pathlib import Path

from thinwire.data import arrays, pictures
from thinwire.errors import DataError
from thinwire.settings.config import RULES, ConfigError
from thinwire.tasks.vision import cifar, folder, idx
from thinwire.tasks.vision.parts import Found, unreadable


def load(
    path: str,
    size: int | None,
    validation: str | None = None,
    first: bool = False,
    label: str | None = None,
    rules: int = RULES,
) -> Found:
    """The images that ``path`` stands for; ``size`` is for pictures, which may be of any.

    ``validation``: other pictures, to validate on; ``first``: read as the first release did, for
    its runs; ``label``: the column with the classes, where a table has these; ``rules``: those of
    ``data.rules``. Raises ConfigError of one line where they can't be read.
    """
    root = Path(path)
    try:
        if root.is_dir() and (found := _in_one_size(root, size)):
            if validation is None:
                return found
            raise ConfigError(
                f"--data.validation {validation}: of the images in {path} a share is validated on, "
                "as 0.05"
            )
        if every := pictures.find(path, first, label, rules):
            if validation is not None:
                every = pictures.validated(every, validation, label, rules)
            return folder.load(root, every, size, first)
    except DataError as error:
        raise ConfigError(f"--data.path: {error}") from None
    except OSError as error:
        raise unreadable(root, error) from None
    raise ConfigError(
        f"--data.path: no images in {path}: it has neither IDX files, as "
        "train-images-idx3-ubyte.gz, nor CIFAR's, as data_batch_1.bin, nor a folder for each class"
    )


def _in_one_size(folder: Path, size: int | None) -> Found | None:
    """The images in files of IDX or CIFAR; None where there are none."""
    root = arrays.root_of(folder)
    if root is None:
        if cifar.is_pickled(folder):
            raise ConfigError(
                f"--data.path: {folder} has the Python version of CIFAR, which is pickled and "
                "could run any program; take the binary version, with data_batch_1.bin or train.bin"
            )
        return None
    if size is not None:
        raise ConfigError(
            f"--data.size {size} is for folders of pictures; the images in {root} are all of one "
            "size"
        )
    files = arrays.idx_files(root)
    return idx.load(root, files) if files else cifar.load(root)
