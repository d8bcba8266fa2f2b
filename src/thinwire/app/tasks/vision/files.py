"""Detects the format of the images in a folder, and reads them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch

from thinwire.app.config.config import ConfigError
from thinwire.app.data import arrays
from thinwire.app.data.images import pictures
from thinwire.app.tasks.vision import folder
from thinwire.app.tasks.vision.parts import ImageSplit, RawImages, check_memory, wrap_data_errors


def read_images(
    path: str,
    size: int | None,
    validation: str | None = None,
    label: str | None = None,
    encoding: str | None = None,
) -> RawImages:
    """Read the images of ``path``. Raises a one-line ConfigError if they can't be read.

    Args:
        path: The value of ``data.path``.
        size: The size to which image files are resized, since they may have any size.
        validation: The path of other images to validate on.
        label: The column with the classes, if a table has them.
        encoding: The encoding of that table.
    """
    root = Path(path)
    with wrap_data_errors(root):
        if root.is_dir() and (images := _read_idx_or_cifar(root, size)):
            if validation is None:
                return images
            raise ConfigError(
                f"--data.validation {validation}: the images in {path} can only be validated on a "
                "held-out fraction, such as 0.05"
            )
        if listing := pictures.find(path, label, encoding):
            if validation is not None:
                listing = pictures.add_validation(listing, validation, label, encoding)
            return folder.decode_images(root, listing, size)
    raise ConfigError(
        f"--data.path: no images in {path}: it has neither IDX files, as "
        "train-images-idx3-ubyte.gz, nor CIFAR's, as data_batch_1.bin, nor a folder for each class"
    )


def _read_idx_or_cifar(folder: Path, size: int | None) -> RawImages | None:
    """Read the IDX or CIFAR files in ``folder``, or return None if it has none."""
    root = arrays.find_root(folder)
    if root is None:
        names = {path.name for path in folder.iterdir() if path.is_file()}
        if names & {"data_batch_1", "batches.meta"} or {"train", "meta"} <= names:
            raise ConfigError(
                f"--data.path: {folder} has the Python version of CIFAR, which is pickled and "
                "could run any program; use the binary version, with data_batch_1.bin or train.bin"
            )
        return None
    if size is not None:
        raise ConfigError(
            f"--data.size {size} is for folders of image files; the images in {root} all have the "
            "same size"
        )
    splits, classes = arrays.read(root, check_memory)
    test = _concat_files(splits["test"]) if "test" in splits else None
    return RawImages(_concat_files(splits["train"]), test, classes)


def _concat_files(files: list[arrays.ImageFile]) -> ImageSplit:
    pixels = files[0].pixels if len(files) == 1 else np.concatenate([f.pixels for f in files])
    labels = np.concatenate([file.labels for file in files])
    return ImageSplit(torch.from_numpy(pixels), torch.from_numpy(labels).long())
