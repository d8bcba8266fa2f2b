"""Finds the files that a path stands for: in folders, in archives, by patterns and in lists.

Compressed files and archives are read in place; only an archive that is itself packed, as a
``.tar.gz``, is unpacked into a temporary file, which goes with the process.
"""

from __future__ import annotations

import bz2
import contextlib
import dataclasses
import filecmp
import functools
import glob
import gzip
import io
import lzma
import os
import re
import tarfile
import tempfile
import weakref
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO, NamedTuple, cast

import zstandard

from thinwire.app.data import cards, hub
from thinwire.app.data.splits import Part
from thinwire.app.data.table import LeftOut
from thinwire.utils import confinement, disk
from thinwire.utils.errors import DataError

MOST_NESTED = 3  # archives and compressions around a file
MOST_UNPACKED = 16 << 30  # bytes of a packed file that is unpacked as a whole
_MOST_COMMAS = 8  # in the name of a file in a list
_HEAD = 1 << 16  # bytes; a smaller file is read once
_BUFFER = 1 << 16
_PACKED = (".gz", ".bz2", ".xz", ".zst", ".zstd")
_PROBED = 1 << 18  # bytes of a compressed file from which its ratio is estimated
_CACHE = re.compile(r"cache-[0-9a-f]{16}(_\d+_of_\d+)?\.arrow")
_DAMAGE = (
    EOFError,
    lzma.LZMAError,
    tarfile.TarError,
    zipfile.BadZipFile,
    zlib.error,
    zstandard.ZstdError,
)


class Entry(NamedTuple):
    """One of the comma-separated entries of a data path: ``PLACE[/CONFIG][#SPEC]``.

    ``config`` is a configuration of a local folder; the id of a data set has its own in ``place``.
    """

    place: str
    config: str | None = None
    spec: str | None = None

    @property
    def suffix(self) -> str:
        """The text that follows the place."""
        config = "" if self.config is None else f"/{self.config}"
        return config if self.spec is None else f"{config}#{self.spec}"


@dataclasses.dataclass(frozen=True)
class File:
    """A file on a disk or in an archive.

    Attributes:
        name: The name in messages, such as ``reviews.zip/train.csv``, with slashes on every system.
        start: Opens a stream of its bytes, which may be unable to seek.
        path: Its path, if it is on disk unpacked.
        named: Whether the user named this file itself, rather than a folder that contains it.
        entry: The entry of the data path that it was found by.
        split: The name of its split, in a data set that has splits.
        part: The use of that split: train, validation or test.
        origin: A key that is the same for the same file under any name.
        sources: The files on disk that it takes to read it: the file itself or the archive around
            it, and the card that names its split.
        root: The file or folder on disk that the entry names, or that its pattern matches.
        encoding: Python's name for the encoding of its text.
    """

    name: str
    start: Callable[[], BinaryIO]
    path: Path | None = None
    named: bool = False
    entry: Entry = Entry("")  # noqa: RUF009  a tuple
    split: str | None = None
    part: Part | None = None
    origin: str = ""
    sources: frozenset[str] = frozenset()
    root: Path | None = None
    encoding: str = "utf-8"

    @property
    def ending(self) -> str:
        """Such as ``.csv``, in small letters, also of ``REVIEWS.CSV.gz``."""
        name = self.name.lower().rpartition("/")[2]
        for packed in _PACKED:
            name = name.removesuffix(packed)
        return "".join(name.rpartition(".")[1:]) if "." in name else ""

    @contextlib.contextmanager
    def open(self) -> Iterator[BinaryIO]:
        """Its bytes from the first on; a damaged archive or disk is a DataError."""
        try:
            with self.start() as stream:
                yield stream
        except _DAMAGE as error:
            raise DataError(f"{self.name} is damaged: {error}; fetch it again") from None
        except OSError as error:
            raise DataError(f"can't read {self.name}: {error.strerror or error}") from None

    def head(self, size: int = _HEAD) -> bytes:
        """Return up to ``size`` bytes from the start of the file."""
        with self.open() as stream:
            return stream.read(size)

    def unpack(self) -> File:
        """Return the same file with seekable streams."""
        if self.path is not None:
            source: Any = self.path.open("rb")
            size = self.path.stat().st_size
        else:
            source, size = tempfile.TemporaryFile(), 0  # noqa: SIM115  _Shared closes it
            with self.open() as stream:
                while chunk := stream.read(1 << 20):
                    size += len(chunk)
                    if size > MOST_UNPACKED:
                        raise DataError(
                            f"{self.name} unpacks to more than {MOST_UNPACKED >> 30} GB; "
                            "unpack it first"
                        )
                    source.write(chunk)
            source.flush()
        return dataclasses.replace(
            self, start=functools.partial(_open_section, _Shared(source), 0, size)
        )


class LeftOver:
    """Counts the items that are left out, by reason."""

    def __init__(self) -> None:
        self._names: dict[str, list[str]] = {}

    def add(self, name: str, why: str) -> None:
        self._names.setdefault(why, []).append(name)

    def __iter__(self) -> Iterator[LeftOut]:
        for why, names in self._names.items():
            what = names[0] if len(names) == 1 else f"{names[0]} and others"
            yield LeftOut(what, why, len(names))


def find(
    path: str, left_out: LeftOver, packed: bool = True, validating: bool = False
) -> Iterator[File]:
    """Yield the files that ``path`` stands for, in the order of their names.

    ``path``: a file, a folder with all below it, a pattern, the id of a data set on the hub, or
    several of these with commas between them; where the whole text is the name of something,
    that is meant. ``packed``: look into archives and compressed files that are in a folder too.
    Of a data set that has splits, only those are found that ``cards.pick_splits`` takes.
    """
    seen: set[object] = set()
    entries = parse_path(path)
    named = {Path(entry.place).expanduser().absolute() for entry in entries}
    for entry in entries:
        for found in _expand(entry, left_out, validating):
            file = found
            if Path(found.name).absolute() in named:
                # Its folder may come first in the list, and the file is read only once.
                file = dataclasses.replace(found, named=True, root=found.path)
            for inner in _unpack(file, left_out, 0) if packed or file.named else [file]:
                name = os.path.abspath(inner.name)  # noqa: PTH100  which also resolves ".."
                if (key := (name, entry.spec, file.split)) not in seen:
                    seen.add(key)
                    origin = file.origin + inner.name.removeprefix(file.name)
                    yield dataclasses.replace(
                        inner,
                        entry=entry,
                        split=file.split,
                        part=file.part,
                        origin=origin,
                        sources=file.sources,
                        root=file.root,
                    )


def estimate_size(path: str, validating: bool = False) -> int:
    """About how many bytes the files that ``path`` stands for have when they are unpacked."""
    found = (f for e in parse_path(path) for f in _expand(e, LeftOver(), validating))
    paths = [one.path for one in found if one.path is not None]
    return sum(map(_estimate_unpacked, paths))


def _estimate_unpacked(path: Path) -> int:
    """Return the size that an archive lists, or extrapolate it from a compressed file's start."""
    with contextlib.suppress(OSError, *_DAMAGE), path.open("rb") as packed:  # Reading names it.
        head = packed.peek(8)
        if head.startswith(b"PK\x03\x04"):
            return sum(member.file_size for member in zipfile.ZipFile(packed).infolist())
        for magic, decompressor in _DECOMPRESSORS.items():
            if head.startswith(magic):
                start = decompressor(packed)
                size = 0
                while packed.tell() < _PROBED and size < 1 << 29 and (part := start.read(_HEAD)):
                    size += len(part)
                return size * path.stat().st_size // max(packed.tell(), 1)
    return path.stat().st_size


def parse_path(path: str) -> list[Entry]:
    """Return the entries of a data path; a name that exists is never taken apart at , or #."""
    if _is_there((whole := _parse_entry(path)).place) and "," not in whole.suffix:
        return [whole]
    return [_parse_entry(text) for text in split_list(path)]


def split_list(path: str) -> list[str]:
    """Split a list at its commas, except for those in the name of something that exists."""
    pieces = path.split(",")
    names = []
    start = 0
    while start < len(pieces):
        # The longest name goes first, since a beginning of it may exist too.
        for end in range(min(start + _MOST_COMMAS + 1, len(pieces)), start, -1):
            name = ",".join(pieces[start:end])
            if _is_there(name):
                break
            name = name.strip()
            if _is_there(name):
                break
        if name:
            names.append(name)
        start = end
    return names


def _parse_entry(text: str) -> Entry:
    place, spec = text, None
    match = re.fullmatch(r"(.+)#([^/]+)", text)
    if match and not (_is_there(text) or text.lower().endswith(hub.ENDINGS) or expand_glob(text)):
        place, spec = match[1], match[2]
    path = Path(place).expanduser()
    if len(path.parts) > 1 and not os.path.isfile(path):  # noqa: PTH113  as in _is_there
        is_default = path.name == cards.DEFAULT and path.parent.is_dir() and not path.exists()
        if is_default or cards.has_config(path.parent, path.name):
            return Entry(str(path.parent), path.name, spec)
    return Entry(place, None, spec)


def get_roots(path: str) -> str:
    """Return ``path`` as the names of its files begin, for ``places.split_below``."""
    places = (entry.place.removeprefix("hf://datasets/") for entry in parse_path(path))
    return ",".join(Path(place).expanduser().as_posix() for place in places)


def to_absolute(path: str) -> str:
    """Return ``path`` with its files and folders named so that any working folder finds them."""
    found = parse_path(path)
    # In a list, a name with commas is recognized only without a split behind it.
    is_ambiguous = "," in str(Path.cwd()) and any(entry.suffix for entry in found)
    if len(found) > 1 and is_ambiguous:
        return path
    return ",".join(
        (str(Path(e.place).absolute()) if Path(e.place).exists() else e.place) + e.suffix
        for e in found
    )


def check(path: str) -> None:
    """Raises DataError where ``path`` names something that is not there; the hub is not asked."""
    for place, _, _ in parse_path(path):
        if not glob.has_magic(place) and not hub.is_id(place) and not _is_there(place):
            raise DataError(f"there is no {place}")


def _is_there(part: str) -> bool:
    # Path would raise an error for a long list, and for a name such as ~draft.jsonl.
    return os.path.exists(os.path.expanduser(Path(part)))  # noqa: PTH110, PTH111


def _expand(entry: Entry, left_out: LeftOver, validating: bool) -> Iterator[File]:
    """Yield the files on disk that an entry stands for, archives among them."""
    part, path = entry.place, Path(entry.place).expanduser()
    confinement.check(path)
    if path.is_dir() and (entry.suffix or cards.has_splits(path)):
        confinement.check_links(path)
        found = cards.find_splits(part, path, entry.config)
        yield from _iter_splits(path.as_posix(), path, found, entry, left_out, validating)
        return
    if path.exists():
        roots = [path]
    elif hub.is_id(part):
        fetched = hub.fetch(part, entry.spec, validating)
        name, folder = fetched.name, fetched.folder
        for file in fetched.unused:
            left_out.add(f"{name}/{file}", "in no split of the data set")
        if fetched.lacks_card:
            left_out.add(f"{name}/{cards.CARD}", "a card that the cache lacks; file names decide")
        if fetched.splits is None:
            yield from (_make_file(folder / file, f"{name}/{file}") for file in fetched.files)
        else:
            yield from _iter_splits(name, folder, fetched.splits, entry, left_out, validating)
        return
    elif not glob.has_magic(part):
        raise DataError(f"there is no {part}")
    elif not (roots := expand_glob(str(path))):
        raise DataError(f"no file matches {part}")
    for root in roots:
        if root.is_dir():
            yield from (dataclasses.replace(file, root=root) for file in _walk(root, left_out))
        else:
            yield dataclasses.replace(_make_file(root, root.as_posix(), root == path), root=root)


def _iter_splits(
    name: str,
    folder: Path,
    splits: Mapping[str, Sequence[str]],
    entry: Entry,
    left_out: LeftOver,
    validating: bool,
) -> Iterator[File]:
    """Yield the files of the splits that are read, and name the splits that nobody asked for."""
    shown = entry.place + entry._replace(spec=None).suffix
    chosen = cards.pick_splits(shown, splits, entry.spec, validating)
    for split in () if entry.spec or validating else splits:
        if split not in chosen:
            why = "is not train, validation or test" if splits[split] else "has no files"
            left_out.add(f"{shown}#{split}", f"the split '{split}', which {why}")
    card = frozenset(map(str, cards.find_split_cards(folder)))
    for split, part in sorted(chosen.items()):
        for file in splits[split]:
            found = _make_file(folder / file, PurePosixPath(name, file).as_posix())
            yield dataclasses.replace(found, split=split, part=part, sources=found.sources | card)


def expand_glob(pattern: str) -> list[Path]:
    """Return the files and folders that match a pattern, in the same order on every system."""
    refused = confinement.find_refused_folder(pattern)
    if refused is not None:  # Whoever reads it is refused, and learns no name in it.
        return [refused]
    return sorted(map(Path, glob.glob(pattern, recursive=True)), key=disk.by_name)  # noqa: PTH207


def _make_file(path: Path, name: str, named: bool = False) -> File:
    confinement.check(path)  # A card or a link may lead anywhere.
    origin = os.path.realpath(path)
    sources = frozenset([str(path)])
    return File(name, lambda: path.open("rb"), path, named, origin=origin, sources=sources)


def _walk(root: Path, left_out: LeftOver) -> Iterator[File]:
    """The files in a folder and in those in it; of the hub's cache, those with their names."""
    if (root / "blobs").is_dir() and (root / "snapshots").is_dir():
        root /= "snapshots"
    confinement.check(root)
    above = len(root.parts)
    for path in sorted(confinement.walk(root), key=disk.by_name):
        if why := _explain_litter(path.parts[above:]):
            left_out.add(path.as_posix(), why)
        elif path.is_file() or not confinement.is_allowed(path):
            yield _make_file(path, path.as_posix())


def is_same(path: str, other: str | None, by_content: bool = False) -> bool:
    """Return whether two paths name the same files or folder, or ``by_content`` equal files."""
    try:
        return other is not None and (
            to_absolute(path) == other
            or Path(path).samefile(other)
            or (by_content and filecmp.cmp(path, other, shallow=False))
        )
    except OSError:
        return False


def list_data_files(root: Path) -> list[Path]:
    """Return the data files of a file or folder, without the files that systems leave there."""
    confinement.check(root)
    return [file.path for file in _walk(root, LeftOver()) if file.path] if root.is_dir() else [root]


def _explain_litter(parts: tuple[str, ...]) -> str | None:
    """Return why a file is ignored if systems or programs leave such files, and otherwise None."""
    if "__MACOSX" in parts or parts[-1].startswith("._") or parts[-1] == ".DS_Store":
        return "left by a Mac"
    if parts[-1].lower() in ("thumbs.db", "desktop.ini"):
        return "left by Windows"
    if parts[-1].startswith(("~$", ".~lock.")):
        return "the lock of a file that is open elsewhere"
    if _CACHE.fullmatch(parts[-1]):
        return "a cache of the datasets library"
    if any(part.startswith(".") for part in parts):
        return "hidden"
    return None


def _unpack(file: File, left_out: LeftOver, depth: int) -> Iterator[File]:
    """Yield the files in an archive, the content of a compressed file, or the file itself."""
    head = file.head()
    members: list[File] | None = None
    for magic, decompressor in _DECOMPRESSORS.items():
        if head.startswith(magic):
            _check_depth(file, depth)
            start = functools.partial(_open_unpacked, decompressor, file.start)
            unpacked = dataclasses.replace(file, start=start, path=None)
            yield from _unpack(unpacked, left_out, depth + 1)
            return
    if head[257:262] == b"ustar":
        members = _list_tar(file)
    elif head.startswith(b"PK\x03\x04"):
        members = _list_zip(file)
    if members is None:
        is_whole = len(head) < _HEAD and file.path is not None
        yield dataclasses.replace(file, start=lambda: io.BytesIO(head)) if is_whole else file
        return
    _check_depth(file, depth)
    for member in members:
        if why := _explain_litter(PurePosixPath(member.name.removeprefix(file.name + "/")).parts):
            left_out.add(member.name, why)
        else:
            yield from _unpack(member, left_out, depth + 1)


def _check_depth(file: File, depth: int) -> None:
    if depth == MOST_NESTED:
        raise DataError(f"{file.name} is packed more than {MOST_NESTED} times; unpack it first")


def _list_zip(file: File) -> list[File] | None:
    """The files in a ``.zip``; None for a document of an office program, which is one too."""
    try:
        archive = zipfile.ZipFile(file.unpack().start())
    except zipfile.BadZipFile as error:
        raise DataError(f"{file.name} is a damaged .zip: {error}; fetch it again") from None
    members = sorted((i for i in archive.infolist() if not i.is_dir()), key=lambda i: i.filename)
    if {"[Content_Types].xml", "mimetype"} & {member.filename for member in members}:
        return None
    if any(member.flag_bits & 1 for member in members):
        raise DataError(f"{file.name} needs a password; unpack it first")

    def start(member: zipfile.ZipInfo) -> BinaryIO:
        try:
            return cast(BinaryIO, archive.open(member))
        except NotImplementedError as error:  # a compression that Python doesn't know
            raise DataError(f"{file.name}: {error}; unpack it first") from None

    return [File(f"{file.name}/{m.filename}", functools.partial(start, m)) for m in members]


def _list_tar(file: File) -> list[File]:
    """Return the files in a ``.tar``, each read from its place in it."""
    stream = cast(io.BufferedReader, file.unpack().start())
    try:
        members = [member for member in tarfile.TarFile(fileobj=stream) if member.isfile()]
    except tarfile.TarError as error:
        raise DataError(f"{file.name} is a damaged .tar: {error}; fetch it again") from None
    source = cast(_Section, stream.raw).source
    return [
        File(
            f"{file.name}/{member.name.removeprefix('./')}",
            functools.partial(_open_section, source, member.offset_data, member.size),
        )
        for member in sorted(members, key=lambda m: m.name)
    ]


class _Shared:
    """An open file of which every thread and process reads at a place of its own."""

    def __init__(self, file: Any) -> None:
        self.descriptor: int = file.fileno()
        weakref.finalize(self, file.close)


class _Section(io.RawIOBase):
    """A part of a shared file, as a file."""

    def __init__(self, source: _Shared, first: int, size: int) -> None:
        self.source, self._first, self._size, self._at = source, first, size, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self._size}[whence]
        self._at = max(0, base + offset)
        return self._at

    def readinto(self, buffer: Any) -> int:
        size = max(0, min(len(buffer), self._size - self._at))
        content = disk.read_at(self.source.descriptor, size, self._first + self._at)
        buffer[: len(content)] = content
        self._at += len(content)
        return len(content)


def _open_section(source: _Shared, first: int, size: int) -> io.BufferedReader:
    return io.BufferedReader(_Section(source, first, size), _BUFFER)


class _Unpacking(io.RawIOBase):
    """The output of a decompressor as a stream, which also closes the compressed file."""

    def __init__(self, unpacked: Any, packed: BinaryIO) -> None:
        self._unpacked, self._packed = unpacked, packed

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        content = self._unpacked.read(len(buffer))
        buffer[: len(content)] = content
        return len(content)

    def close(self) -> None:
        if not self.closed:
            self._unpacked.close()
            self._packed.close()
        super().close()


def _open_unpacked(
    decompressor: Callable[[BinaryIO], Any], start: Callable[[], BinaryIO]
) -> io.BufferedReader:
    packed = start()
    return io.BufferedReader(_Unpacking(decompressor(packed), packed), _BUFFER)


def _open_zstd(packed: BinaryIO) -> Any:
    decompressor = zstandard.ZstdDecompressor(max_window_size=1 << 31)
    return decompressor.stream_reader(packed, read_across_frames=True)


_DECOMPRESSORS: dict[bytes, Callable[[BinaryIO], Any]] = {
    b"\x1f\x8b": lambda packed: gzip.GzipFile(fileobj=packed),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ\x00": lzma.LZMAFile,
    b"\x28\xb5\x2f\xfd": _open_zstd,
}
