"""The types that describe a data set of images, and the detection of image files by content."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib
import io
import mimetypes
import re
import warnings
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any, BinaryIO

from thinwire.app.data.files import File
from thinwire.app.data.splits import Part
from thinwire.app.data.table import LeftOut, unite_sets
from thinwire.utils.errors import DataError

#: Formats that Pillow names but leaves to other programs to read.
_FOREIGN = ("BUFR", "EPS", "GRIB", "HDF5", "MPEG", "WMF")
_HEIF = re.compile(rb".{4}ftyp(hei|hev|mif|msf)", re.DOTALL)  # as iPhones save images
#: Endings that not every system knows as those of images.
_ENDINGS = re.compile(r"\.(hei[cf]|avif|webp|jfif|jp2|tga|dds|ico|pcx|p[bgnp]m)")
#: Modes that can hold alpha values. Pillow puts those of a palette into it or into ``info``,
#: depending on the format and on its own version, so every palette counts.
_ALPHA_MODES = ("LA", "La", "P", "PA", "RGBA", "RGBa")
_ORIENTATION = 0x112  # of EXIF
_SIDEWAYS = (5, 6, 7, 8)


#: The folders of a file below what ``--data.path`` names, with its own name, and the file.
Placed = tuple[tuple[str, ...], File]


@dataclasses.dataclass(frozen=True)
class Picture:
    """An image: ``where`` names it in messages, and ``open`` returns a stream of its file."""

    where: str
    open: Callable[[], BinaryIO]


@dataclasses.dataclass(frozen=True)
class PicturePart:
    """A split of images with the class of each. Each call of ``pictures`` reads them again.

    ``sources`` are the files on disk that it takes to find the same images and classes.
    """

    labels: Sequence[str]
    pictures: Callable[[], Iterator[Picture]]
    sources: frozenset[str] = frozenset()

    @classmethod
    def from_files(cls, files: Sequence[tuple[str, File]]) -> PicturePart:
        """Return the split with these pairs of a label and an image file."""
        labels = [label for label, _ in files]
        sources = unite_sets(file.sources for _, file in files)
        return cls(labels, lambda: (Picture(file.name, file.start) for _, file in files), sources)


@dataclasses.dataclass(frozen=True)
class Pictures:
    """A data set of images: a training split, and perhaps a validation and a test split.

    Attributes:
        classes: The names of the classes, in the order of their numbers.
        format: ``images``, or the format of the tables.
        columns: The columns of the tables that name the classes.
        notes: Remarks on how the classes were found, where that is not obvious.
    """

    classes: tuple[str, ...]
    parts: dict[Part, PicturePart]
    format: str
    left_out: tuple[LeftOut, ...] = ()
    columns: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def sources(self) -> frozenset[str]:
        """The files on disk that it takes to find all splits."""
        return unite_sets(part.sources for part in self.parts.values())


def check_train(path: str, parts: Container[Part]) -> None:
    """Refuse data without a training split."""
    if "train" not in parts:
        raise DataError(f"{path} has nothing to train on, only validation or test splits")


def _import_pillow() -> Any:
    """Pillow's module of images."""
    try:
        return importlib.import_module("PIL.Image")
    except ImportError:
        raise DataError(
            "reading images needs Pillow, which is not installed; pip install pillow"
        ) from None


@functools.cache
def _list_formats() -> tuple[tuple[str, ...], tuple[str, ...], frozenset[str]]:
    """All formats that Pillow reads, those that it knows surely by their first bytes, and the
    endings of all."""
    with contextlib.suppress(ImportError):
        importlib.import_module("pillow_heif").register_heif_opener()
    image = _import_pillow()
    image.init()
    usual = ("PNG", "JPEG")  # first, as they are tried in this order
    every = (*usual, *(name for name in image.ID if name not in (*usual, *_FOREIGN)))
    endings = image.registered_extensions().items()
    return (
        every,
        tuple(name for name in every if image.OPEN[name][1] is not None),
        frozenset(ending for ending, name in endings if name in (*every, "MPO")),
    )


def open_image(stream: BinaryIO, formats: Sequence[str] | None = None) -> Any:
    """Return an image of Pillow, whose format its content tells."""
    file = stream if stream.seekable() else io.BytesIO(stream.read())
    every = formats or _list_formats()[0]
    if "HEIF" not in every and _HEIF.match(file.read(12)):
        raise DataError("it is a HEIC image, which needs pillow-heif: pip install pillow-heif")
    file.seek(0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of its size, which its reader bounds
        return _import_pillow().open(file, formats=every)


def get_upright_size(image: Any) -> tuple[int, int]:
    """Return the width and the height of an image once it is turned as its EXIF data say."""
    width, height = image.size
    return (height, width) if image.getexif().get(_ORIENTATION) in _SIDEWAYS else (width, height)


def may_be_transparent(image: Any) -> bool:
    """Return whether an image has an alpha channel, a palette or a transparent colour."""
    return image.mode in _ALPHA_MODES or "transparency" in image.info


def composite_on_white(image: Any) -> Any:
    """Remove an image's transparency by pasting it on a white background."""
    if not may_be_transparent(image):
        return image
    rgba = image.convert("RGBA")
    canvas = importlib.import_module("PIL.Image").new("RGB", rgba.size, "white")
    canvas.paste(rgba, mask=rgba.getchannel("A"))
    return canvas


def is_called_one(file: File) -> bool:
    """Return whether a file is named like an image, without importing Pillow."""
    kind = mimetypes.guess_type(file.name)[0] or ""
    return kind.startswith("image/") or _ENDINGS.fullmatch(file.ending) is not None


def is_picture(file: File) -> bool:
    """Return whether a file is an image: by its ending, so that a damaged one is not skipped, or
    else by its content."""
    _import_pillow()
    _, sure, endings = _list_formats()
    if file.ending in endings:
        return True
    try:
        with file.start() as stream, open_image(stream, sure):
            return True
    except DataError as error:
        raise DataError(f"{file.name}: {error}") from None
    except Exception:  # noqa: BLE001  Pillow raises many kinds for junk
        return False
