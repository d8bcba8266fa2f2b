"""Reads a file on the Hugging Face hub in ranges, and downloads it so that it can be resumed.

huggingface_hub discards an interrupted download, and reports progress only every 10 MB. Its session
makes the requests here, and the file ends up in its cache, whose layout it documents.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.disk import patiently

#: The pauses between requests that bring nothing new. Together they outlast a router's restart.
_PAUSES_S = (1, 2, 4, 8, 15, 30, 30, 30)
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
        name: Its name within the model.
        url: Its address, which names the commit.
        size: Its bytes, or None if the hub does not tell them.
        blob: Its place in the cache, which is named after its ETag.
        snapshot: The link to ``blob`` that the cache has for the commit.
    """

    name: str
    url: str
    size: int | None
    blob: Path
    snapshot: Path

    @classmethod
    def ask(cls, model: str, name: str, revision: str | None) -> HubFile:
        """Ask the hub with a HEAD request. Raises the errors of huggingface_hub."""
        from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url
        from huggingface_hub.file_download import repo_folder_name

        found = get_hf_file_metadata(hf_hub_url(model, name, revision=revision))
        etag = found.etag or ""
        commit = found.commit_hash or ""
        # Both become names of files.
        if not (re.fullmatch(r"[\w-]+", etag) and re.fullmatch(r"\w+", commit)):
            raise ValueError(f"the hub gives no valid ETag and commit for {name}")
        folder = Path(constants.HF_HUB_CACHE, repo_folder_name(repo_id=model, repo_type="model"))
        return cls(
            name,
            url=hf_hub_url(model, name, revision=commit),
            size=found.size or None,
            blob=folder / "blobs" / etag,
            snapshot=folder / "snapshots" / commit / name,
        )

    @property
    def is_cached(self) -> bool:
        """Whether the cache has the content, perhaps from another commit."""
        return self.blob.exists() or self.snapshot.exists()

    @property
    def lacking(self) -> int:
        """The bytes that a download would add to the disk, as far as they are known."""
        if self.size is None or self.is_cached:
            return 0
        return max(0, self.size - _size(self._beginning))

    @property
    def _beginning(self) -> Path:
        return self.blob.with_name(f"{self.blob.name}.incomplete")

    def read(self, start: int, size: int) -> bytearray:
        """Return ``size`` bytes from ``start`` on, or fewer at the end of the file.

        Raises:
            NoRanges: Much of the file would have to be read for them.
        """
        failures = 0
        while True:
            try:
                return self._read_once(start, size)
            except Exception as error:  # noqa: BLE001  also what the client's HTTP library raises
                if status_of(error) == _BEYOND_THE_END:
                    return bytearray()
                _pause_or_raise(error, failures)
                failures += 1

    def _read_once(self, start: int, size: int) -> bytearray:
        content = bytearray()
        with self._response(f"{start}-{start + size - 1}") as response:
            skipped = start - _first_byte(response)
            if not 0 <= skipped <= _SKIPPED:
                raise NoRanges(f"the hub does not send parts of {self.name}")
            # An exact answer is read to its end, so that its connection serves the next request.
            is_exact = response.headers.get("Content-Length") == str(size)
            with download_bar(f"reading {self.name}", skipped + size) as bar:
                for chunk in response.iter_bytes():
                    content += chunk
                    bar.advance(len(chunk))
                    if len(content) >= skipped + size and not is_exact:
                        break
        return content[skipped : skipped + size]

    def download(self) -> None:
        """Put the file into the cache, where ``hf_hub_download`` then finds it."""
        from huggingface_hub.file_download import are_symlinks_supported

        self.blob.parent.mkdir(parents=True, exist_ok=True)
        with self._locked():
            if self.is_cached:
                return
            # If an earlier beginning was damaged, the second attempt starts from nothing.
            if not (self._complete() or self._complete()):
                raise Damaged(f"{self.name} has arrived damaged twice")
            # Without links, as often on Windows, the client would keep a second copy of a blob.
            has_links = are_symlinks_supported(self.blob.parents[2])
            place = self.blob if has_links else self.snapshot
            place.parent.mkdir(parents=True, exist_ok=True)
            patiently(self._beginning.replace, place)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the client's lock of the file, and show the progress of a process that has it."""
        from huggingface_hub.utils import WeakFileLock  # type: ignore[attr-defined]

        folder = self.blob.parents[1]
        lock = folder.parent / ".locks" / folder.name / f"{self.blob.name}.lock"
        lock.parent.mkdir(parents=True, exist_ok=True)
        seen = self._arrived()
        with contextlib.ExitStack() as held:
            with download_bar(f"fetching {self.name}", (self.size or 0) - seen) as bar:
                while True:
                    with contextlib.suppress(TimeoutError):
                        held.enter_context(WeakFileLock(lock, timeout=_POLL_S))
                        break
                    arrived = self._arrived()
                    if arrived > seen:
                        bar.advance(arrived - seen)
                    seen = arrived
            yield

    def _arrived(self) -> int:
        """Return the bytes of unfinished downloads, including those of the client itself."""
        return sum(map(_size, self.blob.parent.glob(f"{self.blob.name}*.incomplete")))

    def _complete(self) -> bool:
        """Fetch the rest of the file. Returns False, and removes it, if it is damaged."""
        # Without a size, only the digest tells whether the end has arrived.
        is_doubtful = self.size is None or self._beginning.exists()
        furthest = _size(self._beginning)
        failures = 0
        while True:
            try:
                self._append()
                break
            except Exception as error:  # noqa: BLE001  as above
                is_doubtful = True
                if _size(self._beginning) > furthest:
                    furthest = _size(self._beginning)
                    failures = 0
                _pause_or_raise(error, failures)
                failures += 1
        has_size = self.size in (None, _size(self._beginning))
        if has_size and (not is_doubtful or self._has_digest()):
            return True
        self._beginning.unlink()
        return False

    def _append(self) -> None:
        """Make one request for the rest of the file."""
        start = _size(self._beginning)
        if self.size is not None and start >= self.size:
            return
        try:
            with self._response(f"{start}-" if start else None) as response:
                self._write(response, start)
        except OSError as error:
            if not start or status_of(error) != _BEYOND_THE_END:
                raise
            return
        if _size(self._beginning) < (self.size or 0):
            raise ConnectionError(f"{self.name} has ended early")

    def _write(self, response: Any, start: int) -> None:
        first = _first_byte(response)  # A server that ignores the range begins again.
        if first > start:
            raise Damaged(f"the hub has sent another part of {self.name} than was asked for")
        with (
            self._beginning.open("ab") as file,
            download_bar(f"fetching {self.name}", (self.size or 0) - first) as bar,
        ):
            file.truncate(first)
            for chunk in response.iter_bytes():
                file.write(chunk)
                file.flush()  # A process that is killed then loses nothing.
                bar.advance(len(chunk))

    def _has_digest(self) -> bool:
        """Return whether the download matches its ETag, if that is a SHA-256, as on the hub."""
        if not re.fullmatch(r"[0-9a-f]{64}", self.blob.name):
            return True
        digest = hashlib.sha256()
        with (
            self._beginning.open("rb") as file,
            download_bar(f"checking {self.name}", _size(self._beginning)) as bar,
        ):
            while block := file.read(_BLOCK):
                digest.update(block)
                bar.advance(len(block))
        return digest.hexdigest() == self.blob.name

    @contextlib.contextmanager
    def _response(self, byte_range: str | None) -> Iterator[Any]:
        from huggingface_hub import constants, get_session, hf_raise_for_status
        from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

        headers = build_hf_headers() | {"Accept-Encoding": "identity"}
        if byte_range:
            headers["Range"] = f"bytes={byte_range}"
        # The hub redirects to an address that expires, so each request asks it anew. The session
        # does not pass the token on to another host.
        timeout = constants.HF_HUB_DOWNLOAD_TIMEOUT
        with get_session().stream(
            "GET", self.url, headers=headers, timeout=timeout, follow_redirects=True
        ) as response:
            hf_raise_for_status(response)
            yield response


def download_bar(what: str, total: float) -> Bar:
    """Return a bar for the status line. A program without one shows it on stderr, as the client
    would show its own."""
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled

    return Bar(what, total, None if are_progress_bars_disabled() else console(True))


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status of the hub's response, if there was one."""
    return getattr(getattr(error, "response", None), "status_code", None)


def _pause_or_raise(error: Exception, failures: int) -> None:
    """Wait before another request, unless ``error`` will last or the ``failures`` are too many."""
    status = status_of(error)
    if status is not None:
        may_pass = status in (408, 429) or status >= 500
    else:
        # The client uses httpx or httpx2, depending on its release.
        is_of_transport = any(kind.__name__ == "TransportError" for kind in type(error).__mro__)
        may_pass = is_of_transport or type(error) is ConnectionError
    if not may_pass or failures >= len(_PAUSES_S):
        raise error
    time.sleep(_PAUSES_S[failures])


def _first_byte(response: Any) -> int:
    """Return the offset in the file at which a response begins."""
    match = re.match(r"bytes (\d+)-", response.headers.get("Content-Range", ""))
    return int(match[1]) if match and response.status_code == 206 else 0


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
