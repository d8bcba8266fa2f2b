"""Reads images and their numeric labels from the files of MNIST (IDX) and CIFAR.

An IDX file has two zero bytes, the type of its values, the number of its dimensions, each dimension
as a big-endian 32-bit integer, and then the values. It may be compressed with gzip. The file is not
trusted: its header bounds the bytes that are read, and the size of the file bounds the header.

In the binary version of CIFAR, each image has one or two bytes of labels and then 3x32x32 values.
The Python version is pickled, and is never loaded.
"""

from __future__ import annotations

import gzip
import io
import math
import re
import struct
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from thinwire.app.data import labels
from thinwire.app.data.images.image_files import Picture, PicturePart, Pictures
from thinwire.app.data.splits import Part
from thinwire.utils import confinement
from thinwire.utils.errors import DataError

_IDX = re.compile(r"(?:(.+)-)?(images|labels)[-.]idx[13]-ubyte(?:\.gz)?")
_TEST = ("t10k", "test")
_UNSIGNED_BYTE = 8
_MOST_INFLATED = 1032  # the highest compression ratio of gzip
_BATCH = re.compile(r"data_batch_(\d+)\.bin")
_CIFAR_SHAPE = (3, 32, 32)
_MOST_NESTED = 3  # folders around the files, such as MNIST/raw

#: Receives a number of bytes and their path before they are read, and may raise an error.
SizeCheck = Callable[[int, Path], None]


class ImageFile(NamedTuple):
    """The uint8 ``pixels`` ``[images, channels, height, width]`` and ``labels`` of one file.

    ``labels_path`` is the file of the labels, if they have one of their own.
    """

    path: Path
    pixels: np.ndarray
    labels: np.ndarray
    labels_path: Path | None = None


Splits = dict[Part, list[ImageFile]]


def _find_idx_files(folder: Path) -> dict[str, dict[str, Path]]:
    """Return the IDX files of images and labels in ``folder``, by the prefix of their names.

    Each file may be in a folder of its own name, as some programs unpack it.
    """
    files: dict[str, dict[str, Path]] = {}
    for path in sorted(folder.iterdir()):  # a compressed one comes after the plain one
        match = _IDX.fullmatch(path.name)
        if match and path.is_dir():
            confinement.check(path)
            path = next((file for file in sorted(path.iterdir()) if _IDX.match(file.name)), path)
        if match:
            files.setdefault(match[1] or "", {}).setdefault(match[2], path)
    return files


def _find_cifar_files(folder: Path) -> dict[int, Path]:
    """Return CIFAR-10's training files by their numbers."""
    batches = {int(m[1]): p for p in folder.iterdir() if (m := _BATCH.fullmatch(p.name))}
    return dict(sorted(batches.items()))


def find_root(folder: Path) -> Path | None:
    """Return ``folder`` or its only subfolder if it has IDX or CIFAR files, and otherwise None."""
    for _ in range(_MOST_NESTED):
        confinement.check(folder)
        if _find_idx_files(folder) or _find_cifar_files(folder) or (folder / "train.bin").is_file():
            return folder
        inside = [f for f in folder.iterdir() if f.is_dir() and f.name[0] not in "._"]
        if len(inside) != 1:
            break
        folder = inside[0]
    return None


def read(root: Path, check_size: SizeCheck) -> tuple[Splits, int]:
    """Return the files of each split in a folder from ``find_root``, and the number of classes.

    Raises:
        DataError: A file is missing or damaged.
        OSError: A file cannot be read.
    """
    pairs = _find_idx_files(root)
    return _read_idx_splits(root, pairs, check_size) if pairs else _read_cifar(root, check_size)


def find(folder: Path) -> Pictures | None:
    """Return the IDX or CIFAR images below ``folder``, or None. Raises as ``read`` does."""
    root = find_root(folder)
    if root is None:
        return None
    splits, _ = read(root, lambda size, path: None)
    parts = {split: _to_images(files) for split, files in splits.items()}
    return Pictures(tuple(labels.sort_names(parts["train"].labels)), parts, "images")


def _read_idx_splits(
    root: Path, pairs: dict[str, dict[str, Path]], check_size: SizeCheck
) -> tuple[Splits, int]:
    for pair in pairs.values():
        if lacking := {"images", "labels"} - pair.keys():
            (there,), (what,) = pair.values(), lacking
            raise DataError(f"{root} has {there.name}, but no {what} beside it")
    tested = [prefix for prefix in pairs if prefix.rpartition("-")[2] in _TEST]
    trained = [prefix for prefix in pairs if prefix not in tested]
    if len(trained) != 1 or len(tested) > 1:
        names = ", ".join(sorted(pair["images"].name for pair in pairs.values()))
        raise DataError(
            f"{root} has {names}; name a folder with one file of images to train on, and at most "
            "one to test on, such as t10k-images-idx3-ubyte"
        )
    train = _read_idx_pair(pairs[trained[0]], check_size)
    classes = int(train.labels.max()) + 1
    if not tested:
        return {"train": [train]}, classes
    test = _read_idx_pair(pairs[tested[0]], check_size)
    if test.pixels.shape[1:] != train.pixels.shape[1:]:
        sizes = ["×".join(map(str, file.pixels.shape[2:])) for file in (train, test)]
        raise DataError(f"{root} trains on {sizes[0]} and tests on {sizes[1]}")
    if (highest := int(test.labels.max())) >= classes:
        raise DataError(
            f"{root} has label {highest} in its test split, but labels from 0 to {classes - 1} to "
            "train on"
        )
    return {"train": [train], "test": [test]}, classes


def _read_idx_pair(pair: dict[str, Path], check_size: SizeCheck) -> ImageFile:
    pixels = read_idx(pair["images"], 3, check_size)
    numbers = read_idx(pair["labels"], 1, check_size)
    if len(pixels) != len(numbers):
        raise DataError(
            f"{pair['images']} has {len(pixels):,} images, but {pair['labels']} has "
            f"{len(numbers):,} labels"
        )
    return ImageFile(pair["images"], pixels[:, None], numbers, pair["labels"])


def read_idx(path: Path, dimensions: int, check_size: SizeCheck) -> np.ndarray:
    """Return the uint8 values of an IDX file with this many dimensions. Raises as ``read`` does."""
    size = _get_size(path)
    try:
        with path.open("rb") as start:  # Browsers unpack a download, and may keep its name.
            magic = start.read(2)
        is_packed = magic == b"\x1f\x8b" or (path.suffix == ".gz" and magic != bytes(2))
        most = size * (_MOST_INFLATED if is_packed else 1)
        with gzip.open(path) if is_packed else path.open("rb") as file:
            shape = _parse_idx_shape(file.read(4 + 4 * dimensions), dimensions, path)
            count, values = math.prod(shape), b""
            if not count:
                raise DataError(f"{path} is empty: its header says {shape}")
            if count <= most:
                check_size(count, path)
                values = file.read(count + 1)
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise DataError(f"{path} is damaged: {error}") from None
    if len(values) < count:
        raise DataError(f"{path} is cut off: its header says {shape}")
    if len(values) > count:
        raise DataError(f"{path} goes on after the {shape} of its header")
    return np.frombuffer(bytearray(values), np.uint8).reshape(shape)


def _parse_idx_shape(head: bytes, dimensions: int, path: Path) -> tuple[int, ...]:
    wanted = bytes([0, 0, _UNSIGNED_BYTE, dimensions])
    if head[:4] != wanted:
        raise DataError(
            f"{path} begins with {head[:4].hex(' ') or 'nothing'}, not with {wanted.hex(' ')} "
            f"like an IDX file of unsigned bytes in {dimensions} dimensions"
        )
    if len(head) < 4 + 4 * dimensions:
        raise DataError(f"{path} ends within its header")
    return struct.unpack(f">{dimensions}I", head[4:])


def _read_cifar(root: Path, check_size: SizeCheck) -> tuple[Splits, int]:
    """Read CIFAR-10, or CIFAR-100 with its fine labels."""
    train, test, label_bytes, classes = [root / "train.bin"], root / "test.bin", 2, 100
    if batches := _find_cifar_files(root):
        for number in range(1, max(batches)):
            if number not in batches:
                raise DataError(f"{root} has no data_batch_{number}.bin")
        train, test, label_bytes, classes = [*batches.values()], root / "test_batch.bin", 1, 10
    tested = [test] if test.exists() else []
    check_size(sum(map(_get_size, train + tested)), root)
    splits: Splits = {"train": [_read_cifar_file(path, label_bytes, classes) for path in train]}
    if tested:
        splits["test"] = [_read_cifar_file(test, label_bytes, classes)]
    return splits, classes


def _read_cifar_file(path: Path, label_bytes: int, classes: int) -> ImageFile:
    content, record = np.fromfile(path, np.uint8), label_bytes + math.prod(_CIFAR_SHAPE)
    if not len(content) or len(content) % record:
        raise DataError(
            f"{path} has {len(content):,} bytes, not a multiple of the {record:,} of an image with "
            "its label"
        )
    records = content.reshape(-1, record)
    numbers = records[:, label_bytes - 1]
    if numbers.max() >= classes:
        raise DataError(
            f"{path} has label {numbers.max()} at image {numbers.argmax()}; there are {classes} "
            "classes, from 0"
        )
    return ImageFile(path, records[:, label_bytes:].reshape(-1, *_CIFAR_SHAPE), numbers)


def _get_size(path: Path) -> int:
    """Return the size of a file that is about to be read."""
    confinement.check(path)
    if not path.is_file():
        raise DataError(f"{path} is not a file")
    return path.stat().st_size


def _to_images(files: list[ImageFile]) -> PicturePart:
    def pictures() -> Iterator[Picture]:
        for file in files:
            for number, pixels in enumerate(file.pixels):
                yield _encode_image(file.path, number, pixels.transpose(1, 2, 0))

    sources = frozenset(str(p) for file in files for p in (file.path, file.labels_path) if p)
    return PicturePart([str(number) for file in files for number in file.labels], pictures, sources)


def _encode_image(path: Path, number: int, pixels: np.ndarray) -> Picture:
    """Return an image ``[height, width, channels]`` as a PGM or PPM file."""
    height, width, channels = pixels.shape
    head = f"P{5 if channels == 1 else 6} {width} {height} 255\n".encode()
    return Picture(f"{path} image {number}", lambda: io.BytesIO(head + pixels.tobytes()))
