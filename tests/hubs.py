"""A hub on this machine, of which tests fetch models and data sets."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import re
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import pytest


@contextlib.contextmanager
def serving(
    handler: type[BaseHTTPRequestHandler], cache: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ThreadingHTTPServer]:
    """The server, which huggingface_hub asks meanwhile; ``cache``: where it keeps files."""
    from huggingface_hub import constants

    from thinwire.utils.hub_requests import forget_failures

    forget_failures()  # An earlier server may have had the same port.
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(
            constants,
            "HUGGINGFACE_CO_URL_TEMPLATE",
            url + "/{repo_id}/resolve/{revision}/{filename}",
        )
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache))
        yield server
        server.shutdown()


class Shift(NamedTuple):
    """The bytes by which both ends of a range are wrong, and whether Content-Range shows that."""

    first: int
    last: int
    is_admitted: bool = True


@dataclasses.dataclass
class Hub:
    """How a hub serves the weights in ``folder``, which every model there has.

    Attributes:
        requests: The name and the Range header of each GET of weights.
        drops: For the next of these, the bytes after which the connection is closed.
        before_last_byte: Called before the last byte of such an answer is sent.
        is_gated: Whether weights are refused, while other files are served.
        main: The commit of its main branch. All commits have the same files.
        paths: The path of each request.
        refusals: For the next GETs of weights, the status and the headers of the answer.
        flips: How many of the next answers with weights have a wrong last byte.
        is_down: Whether each request is answered with 503.
        shifts: How the next ranges are wrong.
        sent: The bytes of each answer with weights.
    """

    folder: Path
    requests: list[tuple[str, str | None]] = dataclasses.field(default_factory=list)
    drops: list[int] = dataclasses.field(default_factory=list)
    before_last_byte: Callable[[], object] = lambda: None
    has_ranges: bool = True
    has_sizes: bool = True
    is_gated: bool = False
    main: str = "c" * 40
    paths: list[str] = dataclasses.field(default_factory=list)
    refusals: list[tuple[int, dict[str, str]]] = dataclasses.field(default_factory=list)
    flips: int = 0
    is_down: bool = False
    shifts: list[Shift] = dataclasses.field(default_factory=list)
    sent: list[int] = dataclasses.field(default_factory=list)


class _Handler(BaseHTTPRequestHandler):
    hub: Hub

    def do_HEAD(self) -> None:
        file = self.hub.folder / self.path.rpartition("/")[2]
        is_weights = file.suffix == ".safetensors"
        self.hub.paths.append(self.path)
        if self.hub.is_down:
            return self._begin(503, {})
        if self.command == "GET" and is_weights and self.hub.refusals:
            return self._begin(*self.hub.refusals.pop(0))
        if not file.is_file():
            return self._begin(404, {"X-Error-Code": "EntryNotFound"})
        if is_weights and self.hub.is_gated:
            return self._begin(403, {"X-Error-Code": "GatedRepo"})
        content = file.read_bytes()
        headers = {"ETag": f'"{hashlib.sha256(content).hexdigest()}"'}
        asked = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if asked and self.hub.has_ranges:
            first = int(asked[1])
            last = min(int(asked[2] or len(content)), len(content) - 1)
            if first > last:
                return self._begin(416, {})
            headers["Content-Range"], content = self._cut_range(content, first, last)
        if self.hub.has_sizes:
            headers["Content-Length"] = str(len(content))
        if self.command == "GET" and is_weights:
            self.hub.requests.append((file.name, self.headers.get("Range")))
            if self.hub.drops:
                content = content[: self.hub.drops.pop(0)]
            if self.hub.flips:
                self.hub.flips -= 1
                content = content[:-1] + bytes([content[-1] ^ 1])
            self.hub.sent.append(len(content))
        self._begin(206 if "Content-Range" in headers else 200, headers)
        if self.command == "GET":
            with contextlib.suppress(ConnectionError):
                self.wfile.write(content[:-1])
                if is_weights:
                    self.hub.before_last_byte()
                self.wfile.write(content[-1:])
        return None

    do_GET = do_HEAD

    def _cut_range(self, content: bytes, first: int, last: int) -> tuple[str, bytes]:
        shift = self.hub.shifts.pop(0) if self.hub.shifts else Shift(0, 0)
        part = content[first + shift.first : last + shift.last + 1]
        if shift.is_admitted:
            first += shift.first
            last += shift.last
        return f"bytes {first}-{last}/{len(content)}", part

    def _begin(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        named = re.search(r"[0-9a-f]{40}", self.path)
        commit = named[0] if named else self.hub.main
        for name, value in (headers | {"X-Repo-Commit": commit}).items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Nothing on stderr."""


@contextlib.contextmanager
def of_folder(folder: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """Serve the files of ``folder``, with ranges."""
    hub = Hub(folder)
    with serving(type("Own", (_Handler,), {"hub": hub}), cache, monkeypatch):
        yield hub
