"""Reads a file on the Hugging Face hub in ranges, and downloads it so that it can be resumed.

huggingface_hub discards an interrupted download, and reports progress only every 10 MB. Its session
makes the requests here, and the file ends up in its cache, whose layout it documents.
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
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from thinwire.utils.console import status_line
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.disk import patiently
from thinwire.utils.hub_requests import Retries, status_of

#: ``_Progress.show`` for one file. It ends a download that has been given up by raising.
Tick = Callable[..., None]
_AT_ONCE = 4  # files, since one connection does not fill a fast link
_POLL_S = 0.5  # between looks at the download of another process
_BLOCK = 1 << 22  # bytes that are hashed at a time
_SKIPPED = 1 << 20  # bytes that are read in vain, at most, from a server that ignores ranges
_BEYOND_THE_END = 416  # the HTTP status for a range that begins where the file has ended


class Damaged(OSError):
    """The server has sent other bytes than the file has."""


class NoRanges(OSError):
    """The server sends only whole files."""


@dataclasses.dataclass(frozen=True)
class HubFile:
    """A file of a model at one commit.

    Attributes:
        model: The id of the model.
        commit: The commit.
        name: Its name within the model.
        size: Its bytes, or None if the hub does not tell them.
        blob: Its place in the cache, which is named after its ETag.
    """

    model: str
    commit: str
    name: str
    size: int | None
    blob: Path

    @classmethod
    def ask(cls, model: str, name: str, revision: str | None) -> HubFile:
        """Ask the hub with a HEAD request. Raises the errors of huggingface_hub."""
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        found = get_hf_file_metadata(hf_hub_url(model, name, revision=revision))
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
    def lacking(self) -> int:
        """The bytes that a download would add to the disk, as far as they are known."""
        if self.size is None or self.is_cached:
            return 0
        return max(0, self.size - self._arrived())

    @property
    def _beginning(self) -> Path:
        return self.blob.with_name(f"{self.blob.name}.incomplete")

    def read(self, start: int, size: int) -> bytearray:
        """Return ``size`` bytes from ``start`` on, or fewer at the end of the file.

        Raises:
            NoRanges: Much of the file would have to be read for them.
        """
        try:
            return Retries().call(lambda: self._read_once(start, size))
        except OSError as error:
            if status_of(error) != _BEYOND_THE_END:
                raise
            return bytearray()

    def _read_once(self, start: int, size: int) -> bytearray:
        content = bytearray()
        with self._response(f"{start}-{start + size - 1}") as response:
            skipped = start - _first_byte(response)
            if not 0 <= skipped <= _SKIPPED:
                raise NoRanges(f"the hub does not send parts of {self.name}")
            # An exact answer is read to its end, so that its connection serves the next request.
            is_exact = response.headers.get("Content-Length") == str(size)
            with _download_bar(f"reading {self.name}", skipped + size) as bar:
                for chunk in response.iter_bytes():
                    content += chunk
                    bar.advance(len(chunk))
                    if len(content) >= skipped + size and not is_exact:
                        break
        return content[skipped : skipped + size]

    def download(self, tick: Tick) -> None:
        """Put the file into the cache, where ``hf_hub_download`` then finds it."""
        from huggingface_hub import constants, hf_hub_download

        if (self.size or 0) <= constants.MAX_HTTP_DOWNLOAD_SIZE:
            self._download_blob(tick)
        # The hub serves the very largest files only through the client's own protocol. The client
        # also copies a blob of another commit where there are no links.
        if not self.snapshot.exists():
            bar = _unseen_bar(tick)
            hf_hub_download(self.model, self.name, revision=self.commit, tqdm_class=bar)

    def _download_blob(self, tick: Tick) -> None:
        from huggingface_hub.file_download import are_symlinks_supported

        self.blob.parent.mkdir(parents=True, exist_ok=True)
        self.snapshot.parent.mkdir(parents=True, exist_ok=True)
        has_links = are_symlinks_supported(self.blob.parents[2])
        with self._locked(tick):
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
    def _locked(self, tick: Tick) -> Iterator[None]:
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
                arrived = self._arrived()
                if arrived != seen:  # A process that is stuck must not count as progress.
                    tick()
                seen = arrived
            yield

    def _arrived(self) -> int:
        """Return the bytes of the unfinished download."""
        return _size(self._beginning)

    def _complete(self, tick: Tick) -> bool:
        """Fetch the rest of the file. Returns False, and removes it, if it is damaged."""
        furthest = self._arrived()
        retries = Retries(tick=tick)
        while True:
            try:
                self._append(tick)
                break
            except Exception as error:  # noqa: BLE001  also what the client's HTTP library raises
                if self._arrived() > furthest:  # Only attempts that bring nothing are limited.
                    furthest = self._arrived()
                    retries = Retries(tick=tick)
                retries.wait_or_raise(error)
        if self.size in (None, self._arrived()) and self._has_digest(tick):
            return True
        self._beginning.unlink()
        return False

    def _append(self, tick: Tick) -> None:
        """Make one request for the rest of the file."""
        start = self._arrived()
        if self.size is not None and start >= self.size:
            return
        try:
            with self._response(f"{start}-" if start else None) as response:
                self._write(response, start, tick)
        except OSError as error:
            if not start or status_of(error) != _BEYOND_THE_END:
                raise
            return
        if self._arrived() < (self.size or 0):
            raise ConnectionError(f"{self.name} has ended early")

    def _write(self, response: Any, start: int, tick: Tick) -> None:
        first = _first_byte(response)  # A server that ignores the range begins again.
        if first > start:
            raise Damaged(f"the hub has sent another part of {self.name} than was asked for")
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


class _Progress:
    """The one bar of several downloads, which their threads advance."""

    def __init__(self, files: Sequence[HubFile]) -> None:
        is_weights = all(file.name.endswith(".safetensors") for file in files)
        what = "fetching the weights" if is_weights else f"fetching {files[0].name}"
        self._lacking = {file: file.lacking for file in files}
        self._bar = _download_bar(what, sum(self._lacking.values()))
        self._lock = threading.Lock()
        self._is_closed = False

    def show(self, file: HubFile, unstored: float = 0) -> None:
        """Show what has arrived of a file, plus ``unstored`` bytes that the client has reported."""
        with self._lock:
            if self._is_closed:
                raise InterruptedError("the download has been given up")
            lacking = max(0, file.lacking - int(unstored))
            self._bar.advance(self._lacking[file] - lacking)
            self._lacking[file] = lacking
            if file.size and not any(self._lacking.values()):
                status_line.report("checking the download")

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
                    file.download(functools.partial(progress.show, file))
                    progress.show(file)
                except Exception as error:  # noqa: BLE001  raised in the thread that waits
                    outcomes.put(error)
                    return
                outcomes.put(None)

    with contextlib.closing(_Progress(files)) as progress:
        if len(files) == 1:  # Without a thread, this process can fork right afterwards.
            files[0].download(functools.partial(progress.show, files[0]))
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
    return int(match[1]) if match and response.status_code == 206 else 0


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
