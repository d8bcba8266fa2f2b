"""Finds, checks and decodes the files of the images that chats show.

An image is known by the digest of its bytes, so it is the same one in every form of a data set.
The functions raise ValueError with the end of a sentence, which their caller begins with the image.
It is a DataError if leaving the chat out is no remedy: for a limit, or a fault of this machine.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import importlib
import io
import os
import re
import urllib.parse
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

import xxhash

from thinwire.app.data import image_values, limits
from thinwire.app.data.broken_rows import CellError
from thinwire.app.data.images.image_files import (
    composite_on_white,
    get_upright_size,
    may_be_transparent,
    open_image,
)
from thinwire.app.data.record import ImageFile
from thinwire.utils import confinement
from thinwire.utils.console.words import one_line
from thinwire.utils.digest_cache import find_cache_folder
from thinwire.utils.disk import write_atomically
from thinwire.utils.errors import DataError

_JPEG_END = b"\xff\xd9"
_MAX_DEPTH = 16  # folders at the end of a path that are tried
_MAX_NAME = 200  # characters that a message shows


def find_image_cache() -> Path:
    """Return the folder for copies and encodings of images, which only this user can read."""
    folder = find_cache_folder() / "images"
    folder.mkdir(0o700, parents=True, exist_ok=True)
    return folder


def _has_content(source: str) -> bool:
    """Return whether a source is meant as the image itself, even if it is damaged."""
    return source.startswith("data:") or image_values.is_embedded(source)


def name_source(source: str) -> str:
    """Return the words for an image in a message."""
    if _has_content(source):
        return "an embedded image"
    return f"the image {source[:_MAX_NAME]}"


def _strip_scheme(source: str) -> str:
    if source.startswith("file://"):
        return urllib.parse.unquote(re.sub(r"^file://(/(?=\w:))?", "", source))
    return source


def split_path(source: str) -> tuple[str, ...]:
    """Return the folders and the name in a path, which may come from Windows."""
    return PurePosixPath(_strip_scheme(source).replace("\\", "/")).parts


def find_file(source: str, folders: Sequence[Path]) -> Path | None:
    """Return the file that a path names in the first of ``folders`` that has it."""
    source = _strip_scheme(source)
    for folder in folders:
        for spelling in (source, source.replace("\\", "/")):  # The data may come from Windows.
            path = folder / os.path.expanduser(spelling)  # noqa: PTH111  Path refuses ~draft.png.
            if _is_usable(path):
                return path.absolute()
    return None


def guess_file(source: str, folders: Sequence[Path]) -> Path | None:
    """Return the file that the longest end of a path names below a table's folder or its images/.

    ``folders`` is the result of ``list_folders``. Its last one, the working folder, is not tried.
    """
    roots = [root for folder in folders[:-1] for root in (folder, folder / "images")]
    parts = split_path(source)[-_MAX_DEPTH:]
    for start in range(len(parts)):
        end = Path(*parts[start:])
        if end.anchor or ".." in end.parts:  # It would not be below the folder.
            continue
        for root in roots:
            if _is_usable(root / end):
                return (root / end).absolute()
    return None


def _is_usable(path: Path) -> bool:
    # Path would fail for a name that is too long.
    return confinement.is_allowed(path) and os.path.isfile(path)  # noqa: PTH113


def inspect_image(
    source: str, folders: Sequence[Path], where: str, guessed: set[ImageFile] | None = None
) -> ImageFile:
    """Check the image that a path or base64 stands for. The latter is copied into the cache.

    If ``guessed`` is given, the ends of a missing path are tried, and such an image is added to it.
    """
    if image_values.is_url(source):
        raise ValueError("is a URL, which is not fetched; download it, and name the file")
    is_embedded = _has_content(source)
    path = _copy_embedded(source) if is_embedded else find_file(source, folders)
    is_guess = path is None
    if is_guess and guessed is not None:
        path = guess_file(source, folders)
    if path is None:
        places = " or ".join(dict.fromkeys(str(folder.absolute()) for folder in folders))
        fault = "is missing" if Path(source).is_absolute() else f"is missing in {places}"
        raise CellError(fault, "is missing")
    facts = path.stat()
    if facts.st_size > limits.MOST_IMAGE_BYTES:
        raise DataError(f"has more than {limits.MOST_IMAGE_BYTES:,} bytes; shrink it")
    stamp = (facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
    digest, size, is_converted = _inspect_file(path, stamp)
    name = digest[:8] if is_embedded else source
    image = ImageFile(digest, *size, str(path), name, where, is_converted)
    if is_guess and guessed is not None:
        guessed.add(image)
    return image


def _copy_embedded(source: str) -> Path:
    """Write an image into a file, so that the records need not hold it in memory."""
    try:
        # Some programs leave the padding out, or use the alphabet for URLs.
        content = base64.urlsafe_b64decode(source.rpartition(",")[2] + "==")
    except ValueError:
        raise ValueError("is not valid base64") from None
    try:
        path = find_image_cache() / "embedded" / xxhash.xxh3_128_hexdigest(content)
        if not path.exists() or path.stat().st_size != len(content):
            path.parent.mkdir(exist_ok=True)
            write_atomically(path, content)
    except OSError as error:
        raise DataError(f"needs a copy, but {describe_cache_error(error)}") from None
    return path.absolute()


def describe_cache_error(error: OSError) -> str:
    """Say that the cache can't be written, and what to do."""
    cause = f"{find_cache_folder()} can't be written ({error.strerror})"
    return f"{cause}; name another folder with THINWIRE_CACHE"


@functools.cache  # Many chats may show one image, and a command reads its data several times.
def _inspect_file(path: Path, stamp: tuple[int, ...]) -> tuple[str, tuple[int, int], bool]:
    """Return the digest of an image, its upright width and height, and ``_is_converted``."""
    content = _read_file(path)
    with _open_checked(content) as image:
        if image.mode == "F":
            raise ValueError("it has fractions as values; save it as a PNG")
        if image.format == "TIFF" and image.n_frames > 1:
            raise ValueError("it has several pages; save each as a file")
        # Decoding each photograph would take minutes, and most broken ones lack their end.
        if not content.endswith(_JPEG_END):
            image.load()
        return xxhash.xxh3_128_hexdigest(content), get_upright_size(image), _is_converted(image)


def _is_converted(image: Any) -> bool:
    """Return whether ``decode_image`` gives other colours than Pillow's conversion to RGB."""
    if image.mode.startswith("I"):
        return bool(image.convert("I").getextrema()[1] > 255)
    # Most screenshots have an alpha channel that is opaque everywhere.
    return may_be_transparent(image) and image.convert("RGBA").getextrema()[3][0] < 255


def decode_image(file: ImageFile) -> Any:
    """Return an upright image of Pillow in RGB. The code in a model card does the same."""
    content = _read_file(Path(file.path))
    if xxhash.xxh3_128_hexdigest(content) != file.digest:
        raise ValueError("has changed since the data were read")
    with _open_checked(content) as stored:
        image = importlib.import_module("PIL.ImageOps").exif_transpose(stored)
        if image.mode.startswith("I"):  # Pillow would make all values above 255 white.
            image = image.convert("I")
            scale = 255 / (2 ** max(8, image.getextrema()[1].bit_length()) - 1)
            image = image.point(lambda value: value * scale)
        return composite_on_white(image).convert("RGB")


def _read_file(path: Path) -> bytes:
    confinement.check(path)
    try:
        return path.read_bytes()
    except OSError as error:
        raise ValueError(f"can't be read: {error.strerror}") from None


@contextlib.contextmanager
def _open_checked(content: bytes) -> Iterator[Any]:
    """Yield an image that is not too large, and is not decoded yet."""
    try:
        with warnings.catch_warnings(action="ignore"), open_image(io.BytesIO(content)) as image:
            if image.width * image.height <= limits.MOST_IMAGE_PIXELS:
                yield image
                return
    except DataError as error:  # Pillow is not installed.
        raise DataError(f"can't be decoded: {error}") from None
    except Exception as error:  # noqa: BLE001  Pillow raises many kinds for junk.
        if type(error).__name__ == "UnidentifiedImageError":
            raise ValueError("is not in a known image format") from None
        if type(error).__name__ != "DecompressionBombError":
            raise CellError(f"can't be decoded: {one_line(error)}", "can't be decoded") from None
    raise DataError(f"has more than {limits.MOST_IMAGE_PIXELS:,} pixels; shrink it")
