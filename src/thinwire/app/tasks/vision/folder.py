"""Reads image files with their classes into tensors, using Pillow."""

from __future__ import annotations

import importlib
import warnings
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import ConfigError
from thinwire.app.data.images.image_files import (
    Picture,
    PicturePart,
    Pictures,
    composite_on_white,
    get_upright_size,
    open_image,
)
from thinwire.app.data.table import count_causes
from thinwire.app.tasks.vision.parts import ImageSplit, RawImages, check_memory, unreadable_error
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.words import one_line
from thinwire.utils.errors import DataError

_GRAY = ("1", "L", "LA", "I;16", "I;16B", "I;16L", "I;16N", "I")  # of Pillow; others become RGB
_MAX_PIXELS = 1 << 26  # of an image; a small file may claim any number


def decode_images(path: Path, listing: Pictures, size: int | None) -> RawImages:
    """Read the pixels of ``listing``, resized to ``size`` pixels a side if that is given.

    Resizing keeps the aspect ratio: the centre of the image is cropped and then scaled bilinearly.
    Raises a one-line ConfigError.
    """
    reader = _ImageReader(size)
    splits = listing.parts
    gray = True
    for split in splits.values():
        for file in tracked("inspecting images", split.pictures(), len(split.labels)):
            gray = reader.inspect_header(file) and gray
    trained = [splits[name] for name in ("train", "validation") if name in splits]
    class_ids = {name: number for number, name in enumerate(listing.classes)}
    shape = (1 if gray else 3, *reader.shape)
    count = sum(len(split.labels) for split in splits.values())
    check_memory(count * shape[0] * shape[1] * shape[2], path)

    def read_splits(sources: list[PicturePart]) -> ImageSplit:
        labels = [class_ids[label] for split in sources for label in split.labels]
        pixels = torch.empty((len(labels), *shape), dtype=torch.uint8)
        row = 0
        for split in sources:
            for file in tracked("reading images", split.pictures(), len(split.labels)):
                pixels[row] = reader.read_pixels(file, gray)
                row += 1
        return ImageSplit(pixels, torch.tensor(labels))

    return RawImages(
        read_splits(trained),
        read_splits([splits["test"]]) if "test" in splits else None,
        len(listing.classes),
        count_causes(listing.left_out),
        len(splits["validation"].labels) if "validation" in splits else 0,
        listing.notes,
        listing.classes,
        listing.left_out,
    )


class _ImageReader:
    """Reads images with Pillow in one size. Images of more than 8 bits share one scale."""

    def __init__(self, size: int | None) -> None:
        self._size = size
        self._max_value = 0  # of the values of images that have more than 8 bits
        self.shape = (0, 0) if size is None else (size, size)

    def inspect_header(self, file: Picture) -> bool:
        """Check an image's header, record its size and range, and return whether it is gray."""
        try:
            with file.open() as stream, open_image(stream) as image:
                width, height = image.size
                mode = image.mode
                fits = width * height <= _MAX_PIXELS  # getexif may decode all pixels
                if fits:
                    width, height = get_upright_size(image)
                if fits and mode.startswith("I"):
                    self._max_value = max(self._max_value, image.convert("I").getextrema()[1])
        except Exception as error:  # noqa: BLE001  Pillow raises many kinds for junk
            if type(error).__name__ != "DecompressionBombError":
                raise _damaged_image_error(file, error) from None
            width = height = _MAX_PIXELS
        if width * height > _MAX_PIXELS:
            raise ConfigError(f"--data.path: {file.where} claims more than {_MAX_PIXELS:,} pixels")
        if mode == "F" or self._max_value >= 1 << 16:
            raise ConfigError(
                f"--data.path: {file.where} has values beyond 16 bits, or fractions; convert it"
            )
        if self._size is None and self.shape not in ((0, 0), (height, width)):
            before = "×".join(map(str, self.shape))
            raise ConfigError(
                f"--data.path: {file.where} is {height}×{width}, others are {before}; set "
                "--data.size, as 32"
            )
        if self._size is None:
            self.shape = height, width
        return mode in _GRAY

    def read_pixels(self, file: Picture, gray: bool) -> Tensor:
        """Return the pixels of an image, uint8 ``[channels, height, width]``."""
        operations: Any = importlib.import_module("PIL.ImageOps")
        try:
            with file.open() as stream, open_image(stream) as image, warnings.catch_warnings():
                warnings.simplefilter("ignore")
                image = self._to_8_bit(operations.exif_transpose(image))
                image = composite_on_white(image).convert("L" if gray else "RGB")
        except Exception as error:  # noqa: BLE001  Pillow raises many kinds for junk
            raise _damaged_image_error(file, error) from None
        if self._size is not None:
            bilinear = importlib.import_module("PIL.Image").Resampling.BILINEAR
            image = operations.fit(image, (self._size, self._size), bilinear)
        values = torch.frombuffer(bytearray(image.tobytes()), dtype=torch.uint8)
        height, width = self.shape
        return values.view(height, width, -1).permute(2, 0, 1)

    def _to_8_bit(self, image: Any) -> Any:
        """Convert a gray image to 8 bits from the 10, 12 or 16 bits that the data set needs."""
        if not image.mode.startswith("I"):
            return image
        bits = next(bits for bits in (8, 10, 12, 16) if self._max_value < 1 << bits)
        return image.convert("I").point(lambda value: value * (1 / (1 << (bits - 8)))).convert("L")


def _damaged_image_error(file: Picture, error: Exception) -> ConfigError:
    if isinstance(error, DataError):
        named = "" if file.where in str(error) else f"{file.where}: "
        return ConfigError(f"--data.path: {named}{error}")
    if type(error).__name__ == "UnidentifiedImageError":  # its message names our stream
        error = ValueError("it is not in a known image format")
    if isinstance(error, OSError) and error.errno is not None:
        return unreadable_error(file.where, error)
    return ConfigError(f"--data.path: {file.where} is damaged: {one_line(error)}")
