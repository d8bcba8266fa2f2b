"""Downloads a file on the Hugging Face hub, or byte ranges of it, so that it can be resumed.

huggingface_hub discards an interrupted download, and reports progress only every 10 MB. Its session
makes the requests here, and a whole file ends up in its cache, whose layout it documents.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import os
import queue
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from thinwire.utils.console import status_line, wrapping
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.disk import patiently
from thinwire.utils.hub_ranges import Piece, RangeCache, Span, count_bytes, get_size, read_pieces
from thinwire.utils.hub_requests import Retries, get_status

T = TypeVar("T")
#: ``_Progress.show`` for one file. It ends a download that has been given up by raising.
Tick = Callable[..., None]
_AT_ONCE = 4  # files, since one connection does not fill a fast link
_POLL_S = 0.5  # between looks at the download of another process
_SHOW_S = 0.1  # between counts of what has arrived, for which a folder is listed
_BLOCK = 1 << 22  # bytes that are hashed or copied at a time
#: A whole file has a hash, and serves other programs too. That is worth this share of more bytes.
_WASTE = 0.1
_BEYOND_THE_END = 416  # the HTTP status for a range that begins where the file has ended
_PARTIAL = 206  # the HTTP status of a range


class Damaged(OSError):
    """The server has sent other bytes than the file has."""


class NoRanges(OSError):
    """The server sends only whole files, or other ranges than it is asked for."""

    def __init__(self, name: str) -> None:
        super().__init__(f"the hub does not send the requested parts of {name}")


@dataclasses.dataclass(frozen=True)
class HubFile:
    """A file of a model at one commit.

    Attributes:
        model: The id of the model.
        commit: The commit.
        name: Its name within the model.
        size: Its bytes, or None if the hub does not tell them.
        blob: Its place in the cache, which is named after its ETag.
        spans: The byte ranges that are needed, or None for all of it.
    """

    model: str
    commit: str
    name: str
    size: int | None
    blob: Path
    spans: tuple[Span, ...] | None = None

    @classmethod
    def ask(cls, model: str, name: str, revision: str | None) -> HubFile:
        """Ask the hub with a HEAD request. Raises the errors of huggingface_hub."""
        from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

        url = hf_hub_url(model, name, revision=revision)
        # The client's default is the timeout at its import, which may not have been capped yet.
        found = get_hf_file_metadata(url, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        etag = found.etag or ""
        commit = found.commit_hash or ""
        # All three become names of files.
        if ".." in Path(name).parts or Path(name).anchor:
            raise ValueError(f"{name} is outside the model")
        if not (re.fullmatch(r"[\w-]+", etag) and re.fullmatch(r"\w+", commit)):
            raise ValueError(f"the hub gives no valid ETag and commit for {name}")
        return cls(model, commit, name, found.size or None, model_folder(model) / "blobs" / etag)

    @property
    def snapshot(self) -> Path:
        """The link to ``blob`` that the cache has for the commit."""
        return self.blob.parents[1] / "snapshots" / self.commit / self.name

    @property
    def is_cached(self) -> bool:
        """Whether the cache has the content, perhaps from another commit."""
        return self.blob.exists() or self.snapshot.exists()

    @property
    def ranges(self) -> RangeCache:
        """The ranges that have arrived. Commits in which the file is the same share them."""
        return RangeCache(self.blob.parents[1] / "thinwire" / self.blob.name, self._beginning)

    @property
    def lacking(self) -> int:
        """The bytes that a download would add to the disk, as far as they are known."""
        if self.is_cached:
            return 0
        return self._count_lacking(self._choose_spans())

    def _count_lacking(self, spans: Sequence[Span] | None) -> int:
        if spans is None and self._needs_client:  # The client reuses no ranges.
            return max(0, (self.size or 0) - self._count_arrived())
        if spans is None:
            spans = [(self._count_arrived(), self.size or 0)]
        return count_bytes(self.ranges.find_gaps(spans))

    def _choose_spans(self) -> Sequence[Span] | None:
        """Return the ranges to download, or None if the whole file takes few bytes more."""
        if self.spans is None or self.size is None:
            return self.spans
        waste = self._count_lacking(None) - self._count_lacking(self.spans)
        return None if is_worth_whole(count_bytes(self.spans), waste) else self.spans

    @property
    def _needs_client(self) -> bool:
        """Whether the file is so large that only the client's own protocol gets all of it."""
        from huggingface_hub import constants

        return (self.size or 0) > constants.MAX_HTTP_DOWNLOAD_SIZE

    @property
    def _beginning(self) -> Path:
        return self.blob.with_name(f"{self.blob.name}.incomplete")

    def peek(self, size: int) -> bytearray:
        """Return the first ``size`` bytes, or all of a shorter file, without keeping them."""

        def read_once() -> bytearray:
            content = bytearray()
            bar = _download_bar(f"reading {self.name}", size)
            with bar, self._response(f"0-{size - 1}") as response:
                is_ranged = response.status_code == _PARTIAL
                if is_ranged:
                    self._check_range(response, 0, size)
                for chunk in response.iter_bytes():
                    content += chunk
                    bar.advance(len(chunk))
                    # A range is read to its end, so that its connection serves the next request.
                    if len(content) > size:
                        break
            if is_ranged and len(content) < min(size, self.size or 0):
                raise NoRanges(self.name)
            return content[:size]

        return _repeat(read_once, lambda: 0, lambda: None)

    def read(self, start: int, size: int) -> memoryview:
        """Return ``size`` bytes from ``start`` on, and download those that the cache lacks.

        The result is empty if the file ends before them. Raises NoRanges.
        """
        span = start, start + size
        while not self.is_cached:
            content = read_pieces(self.ranges.list_pieces(), *span)
            if content is not None:
                return content
            download_files([dataclasses.replace(self, spans=(span,))])
        whole = [Piece(0, get_size(path), path) for path in (self.blob, self.snapshot)]
        return read_pieces(whole, *span) or memoryview(b"")

    def download(self, tick: Tick) -> None:
        """Put ``spans`` into the cache, or the whole file, which ``hf_hub_download`` then finds.

        Raises:
            NoRanges: The whole file has to be downloaded instead of ``spans``.
        """
        from huggingface_hub import hf_hub_download

        if self.spans is not None:
            with self._hold_lock(tick):
                # The choice is made only now, since another rank may have fetched the rest.
                if not self.is_cached and (spans := self._choose_spans()) is not None:
                    self._download_spans(spans, tick)
                    return
        if not self._needs_client:
            self._download_blob(tick)
        # The client also copies a blob of another commit where there are no links.
        if not self.snapshot.exists():
            bar = _unseen_bar(tick)
            hf_hub_download(self.model, self.name, revision=self.commit, tqdm_class=bar)
        self.ranges.clear()

    def _download_spans(self, spans: Sequence[Span], tick: Tick) -> None:
        self.ranges.prepare()
        # An interrupted range goes on in its piece, so that its tensors can be mapped.
        starts = {start for start, _ in spans}
        interrupted = {x.stop: x for x in self.ranges.list_pieces() if x.stop not in starts}
        for start, stop in self.ranges.find_gaps(spans):
            piece = interrupted.get(start, Piece(start, start, self.ranges.folder / str(start)))
            self._fill_piece(piece._replace(stop=stop), tick)

    def _fill_piece(self, piece: Piece, tick: Tick) -> None:
        """Append to the file of a piece until it has all its bytes. Raises NoRanges."""

        def find_end() -> int:
            return piece.start + get_size(piece.path)

        def append_once() -> None:
            start = find_end()
            with self._response(f"{start}-{piece.stop - 1}") as response:
                left = self._check_range(response, start, piece.stop)
                with piece.path.open("ab") as file:
                    for chunk in response.iter_bytes():
                        left -= len(chunk)
                        if left < 0:
                            break
                        file.write(chunk)
                        file.flush()
                        tick()
                    if left:  # The answer is not what its headers say, so none of it is kept.
                        file.truncate(start - piece.start)
                        raise NoRanges(self.name)
                    os.fsync(file.fileno())  # No hash would find what a power cut has lost.

        try:
            while find_end() < piece.stop:
                _repeat(append_once, find_end, tick)
        except OSError as error:
            if get_status(error) in (400, _BEYOND_THE_END):
                raise NoRanges(self.name) from None
            raise

    def _check_range(self, response: Any, start: int, stop: int) -> int:
        """Return the length of an answer with a range, or with its first part. Raises NoRanges."""
        headers = response.headers
        match = re.fullmatch(r"bytes (\d+)-(\d+)/(\d+|\*)", headers.get("Content-Range", ""))
        if response.status_code == _PARTIAL and match:
            length = int(match[2]) + 1 - start
            is_asked = int(match[1]) == start and 0 < length <= stop - start
            is_of_file = self.size is None or match[3] in ("*", str(self.size))
            if is_asked and is_of_file and headers.get("Content-Length") in (None, str(length)):
                return length
        raise NoRanges(self.name)

    def _download_blob(self, tick: Tick) -> None:
        from huggingface_hub.file_download import are_symlinks_supported

        self.blob.parent.mkdir(parents=True, exist_ok=True)
        self.snapshot.parent.mkdir(parents=True, exist_ok=True)
        has_links = are_symlinks_supported(self.blob.parents[2])
        with self._hold_lock(tick):
            if not self.is_cached:
                # After a damaged download, the second attempt starts from nothing.
                if not (self._complete(tick) or self._complete(tick)):
                    raise Damaged(f"{self.name} has arrived damaged twice")
                # Without links, as often on Windows, a blob would be a second copy.
                patiently(self._beginning.replace, self.blob if has_links else self.snapshot)
            if has_links and not self.snapshot.exists():
                self.snapshot.unlink(missing_ok=True)  # a link whose blob has been deleted
                self.snapshot.symlink_to(os.path.relpath(self.blob, self.snapshot.parent))

    @contextlib.contextmanager
    def _hold_lock(self, tick: Tick) -> Iterator[None]:
        """Hold the client's lock of the file, and show the progress of a process that has it."""
        from huggingface_hub.utils import WeakFileLock  # type: ignore[attr-defined]

        folder = self.blob.parents[1]
        lock = folder.parent / ".locks" / folder.name / f"{self.blob.name}.lock"
        lock.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.ExitStack() as held:
            seen = None
            while True:
                with contextlib.suppress(TimeoutError):
                    held.enter_context(WeakFileLock(lock, timeout=_POLL_S))
                    break
                arrived = self._count_arrived(), self.ranges.list_pieces()
                if arrived != seen:  # A process that is stuck must not count as progress.
                    tick()
                seen = arrived
            yield

    def _count_arrived(self) -> int:
        """Return the bytes of the unfinished download."""
        return get_size(self._beginning)

    def _complete(self, tick: Tick) -> bool:
        """Fetch the rest of the file. Returns False, and removes it, if it is damaged."""
        if not self._count_arrived():
            self.ranges.restart_beginning()
        has_ranges = self._join_pieces(tick)
        _repeat(lambda: self._append(tick), self._count_arrived, tick)
        if self.size in (None, self._count_arrived()) and self._has_digest(tick):
            return True
        if has_ranges:
            wrapping.to_stderr(
                f"warning: {self.name} does not match its hash, and is downloaded again; earlier "
                "runs on this machine may have read damaged parts of it"
            )
        self._beginning.unlink()
        self.ranges.clear()
        return False

    def _join_pieces(self, tick: Tick) -> bool:
        """Move cached ranges into the download, and fetch the others. Returns whether it did."""
        pieces = [piece for piece in self.ranges.list_pieces() if piece.path != self._beginning]
        if not pieces:
            return False
        try:
            for piece in pieces:
                self._fill_piece(Piece(0, piece.start, self._beginning), tick)
                with piece.path.open("rb") as source, self._beginning.open("ab") as file:
                    source.seek(self._count_arrived() - piece.start)
                    while block := source.read(_BLOCK):
                        file.write(block)
                        tick()
                with contextlib.suppress(PermissionError):  # Windows keeps a file that is mapped.
                    piece.path.unlink()
            self._fill_piece(Piece(0, self.size or 0, self._beginning), tick)
        except NoRanges:
            self.ranges.clear()
            self.ranges.restart_beginning()
            return False
        return True

    def _append(self, tick: Tick) -> None:
        """Make one request for the rest of the file."""
        start = self._count_arrived()
        if self.size is not None and start >= self.size:
            return
        try:
            with self._response(f"{start}-" if start else None) as response:
                self._write(response, start, tick)
        except OSError as error:
            if not start or get_status(error) != _BEYOND_THE_END:
                raise
            return
        if self._count_arrived() < (self.size or 0):
            raise ConnectionError(f"{self.name} has ended early")

    def _write(self, response: Any, start: int, tick: Tick) -> None:
        first = _first_byte(response)  # A server that ignores the range begins again.
        if first > start:
            raise Damaged(f"the hub has sent another part of {self.name} than was asked for")
        if not first:
            self.ranges.restart_beginning()
        with self._beginning.open("ab") as file:
            file.truncate(first)
            for chunk in response.iter_bytes():
                file.write(chunk)
                file.flush()  # A process that is killed then loses nothing.
                tick()

    def _has_digest(self, tick: Tick) -> bool:
        """Return whether the download matches its ETag, if that is a SHA-256, as on the hub."""
        if not re.fullmatch(r"[0-9a-f]{64}", self.blob.name):
            return True
        digest = hashlib.sha256()
        with self._beginning.open("rb") as file:
            while block := file.read(_BLOCK):
                digest.update(block)
                tick()
        return digest.hexdigest() == self.blob.name

    @contextlib.contextmanager
    def _response(self, byte_range: str | None) -> Iterator[Any]:
        from huggingface_hub import constants, get_session, hf_hub_url, hf_raise_for_status
        from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

        headers = build_hf_headers() | {"Accept-Encoding": "identity"}
        if byte_range:
            headers["Range"] = f"bytes={byte_range}"
        # The hub redirects to an address that expires, so each request asks it again. The session
        # does not pass the token on to another host.
        url = hf_hub_url(self.model, self.name, revision=self.commit)
        timeout = constants.HF_HUB_DOWNLOAD_TIMEOUT
        with get_session().stream(
            "GET", url, headers=headers, timeout=timeout, follow_redirects=True
        ) as response:
            hf_raise_for_status(response)
            yield response


def is_worth_whole(needed: int, waste: int) -> bool:
    """Return whether a file is downloaded whole, which adds ``waste`` to the ``needed`` bytes."""
    return waste <= _WASTE * needed


def _repeat(request: Callable[[], T], count_arrived: Callable[[], int], tick: Tick) -> T:
    """Return the result of ``request``, which is repeated as long as it brings new bytes."""
    furthest = count_arrived()
    retries = Retries(tick=tick)
    was_wrong = False
    while True:
        try:
            return request()
        except NoRanges:
            if was_wrong:  # One wrong answer is not worth the download of a whole file.
                raise
            was_wrong = True
        except Exception as error:  # noqa: BLE001  also what the client's HTTP library raises
            if count_arrived() > furthest:
                furthest = count_arrived()
                retries = Retries(tick=tick)
            retries.wait_or_raise(error)


class _Progress:
    """The one bar of several downloads, which their threads advance."""

    def __init__(self, files: Sequence[HubFile]) -> None:
        is_weights = all(file.name.endswith(".safetensors") for file in files)
        what = "fetching the weights" if is_weights else f"fetching {files[0].name}"
        self._lacking = {file: file.lacking for file in files}
        self._bar = _download_bar(what, sum(self._lacking.values()))
        self._due = dict.fromkeys(files, 0.0)
        self._lock = threading.Lock()
        self._is_closed = False

    def show(self, file: HubFile, unstored: float = 0) -> None:
        """Show what has arrived of a file, plus ``unstored`` bytes that the client has reported."""
        with self._lock:
            if self._is_closed:
                raise InterruptedError("the download has been given up")
            if time.monotonic() < self._due[file]:
                return
            self._due[file] = time.monotonic() + _SHOW_S
            lacking = max(0, file.lacking - int(unstored))
            self._bar.advance(self._lacking[file] - lacking)
            self._lacking[file] = lacking
            if file.size and not any(self._lacking.values()):
                status_line.report("checking the download")

    def download(self, file: HubFile) -> None:
        """Download one of the files, and show its progress up to the last byte."""
        file.download(functools.partial(self.show, file))
        self._due[file] = 0
        self.show(file)

    def close(self) -> None:
        """Remove the bar, and let the threads end at their next piece."""
        with self._lock:
            self._is_closed = True
            self._bar.__exit__()


def download_files(files: Sequence[HubFile]) -> None:
    """Download files into the cache, a few at once, and show one bar for all of them."""
    if not files:
        return
    waiting = [*reversed(files)]
    outcomes: queue.SimpleQueue[Exception | None] = queue.SimpleQueue()

    def download_waiting() -> None:
        with contextlib.suppress(IndexError):  # None is left.
            while file := waiting.pop():
                try:
                    progress.download(file)
                except Exception as error:  # noqa: BLE001  raised in the thread that waits
                    outcomes.put(error)
                    return
                outcomes.put(None)

    with contextlib.closing(_Progress(files)) as progress:
        if len(files) == 1:  # Without a thread, this process can fork right afterwards.
            progress.download(files[0])
            return
        # Unlike those of a pool, these threads do not keep Ctrl-C waiting for a stalled connection.
        threads = [threading.Thread(target=download_waiting, daemon=True) for _ in files[:_AT_ONCE]]
        for thread in threads:
            thread.start()
        for _ in files:
            if (error := _next_outcome(outcomes)) is not None:
                raise error
        for thread in threads:
            thread.join()


def _next_outcome(outcomes: queue.SimpleQueue[Exception | None]) -> Exception | None:
    while True:  # On Windows, Ctrl-C does not interrupt a wait without a timeout.
        with contextlib.suppress(queue.Empty):
            return outcomes.get(timeout=_POLL_S)


def model_folder(model: str) -> Path:
    """Return the folder of a model in the cache. Raises ValueError if ``model`` is no valid id."""
    from huggingface_hub import constants
    from huggingface_hub.file_download import repo_folder_name

    return Path(constants.HF_HUB_CACHE, repo_folder_name(repo_id=model, repo_type="model"))


def _download_bar(what: str, total: float) -> Bar:
    """Return a bar for the status line. A program without one shows it on stderr, as the client
    would show its own."""
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled

    return Bar(what, total, None if are_progress_bars_disabled() else console(True), in_bytes=True)


def _unseen_bar(tick: Tick) -> Any:
    """Return the class with which the client reports a download of its own to ``tick``."""
    from huggingface_hub.utils.tqdm import tqdm

    class Unseen(tqdm):
        monitor_interval = 0  # tqdm's monitor is a thread, with which a process can't fork.

        def __init__(self, **options: Any) -> None:
            self._received = 0.0
            super().__init__(**options | {"disable": True})  # type: ignore[no-untyped-call]

        def update(self, n: float | None = 1) -> None:
            self._received += n or 0
            tick(self._received)

    return Unseen


def _first_byte(response: Any) -> int:
    """Return the offset in the file at which a response begins."""
    match = re.match(r"bytes (\d+)-", response.headers.get("Content-Range", ""))
    return int(match[1]) if match and response.status_code == _PARTIAL else 0
