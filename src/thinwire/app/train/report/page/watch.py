"""``thinwire watch``: serve a live page of runs in progress."""

from __future__ import annotations

import contextlib
import hmac
import json
import re
import secrets
import socket
import sys
import threading
import time
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from thinwire.app.train.report.page.content import Runs
from thinwire.app.train.report.page.report import read_content, render_page
from thinwire.network import interfaces
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.parser import Parser, within
from thinwire.utils.console.words import printable

_EXAMPLES = """examples:
  thinwire watch runs/one                           prints the address to open
  thinwire watch runs/one runs/two --port 8700      compares two runs
"""
_PORT = 8600
_FRESH_S = 1.0  # Responses are cached for this long.
CONNECTIONS = 32
_LOCAL = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(:\d+)?")


class _Server(ThreadingHTTPServer):
    """Serves at ``/``, or where others can reach it at ``/TOKEN/``."""

    def __init__(self, runs: Runs, host: str | None, port: int) -> None:
        self._runs, self._lock = runs, threading.Lock()
        self._open: list[socket.socket] = []
        self._content, self._read_at = read_content(runs), time.monotonic()
        self.root = "/" if host is None else f"/{secrets.token_urlsafe(16)}/"
        self.address_family = socket.AF_INET6 if ":" in (host or "") else socket.AF_INET
        super().__init__((host or "127.0.0.1", port), _Handler)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection in a thread; the oldest one gives way if there are too many."""
        self._open = [other for other in self._open if other.fileno() >= 0] + [request]
        if len(self._open) > CONNECTIONS:
            with contextlib.suppress(OSError):
                self._open.pop(0).shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    def read_cached(self) -> dict[str, Any]:
        with self._lock:
            if time.monotonic() > self._read_at + _FRESH_S:
                self._content, self._read_at = read_content(self._runs), time.monotonic()
            return self._content


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 20

    def handle(self) -> None:
        with contextlib.suppress(OSError):  # a browser that has left
            super().handle()

    def do_GET(self) -> None:
        root, slash, name = self.path.partition("?")[0].rpartition("/")
        is_right = hmac.compare_digest((root + slash).encode(), self.server.root.encode())
        # without a token, another site could point its own name at this machine
        is_meant = bool(root) or _LOCAL.fullmatch(self.headers.get("Host", ""))
        if not (is_right and is_meant and name in ("", "runs.json")):
            self.send_error(404, explain="Open the whole address that thinwire watch shows")
            return
        try:
            content = self.server.read_cached()
        except ConfigError as error:
            self.send_error(503, explain=str(error))
            return
        body = json.dumps(content).encode() if name else render_page(content, live=True)
        self.send_response(200)
        self.send_header("Content-Type", "application/json" if name else "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Do not log requests."""


def run(arguments: Sequence[str]) -> int:
    parser = Parser("thinwire watch", "Show runs in a browser while they train.", epilog=_EXAMPLES)
    add = parser.add_argument
    add("runs", nargs="+", type=Path, metavar="RUN", help="the folder of a run")
    add(
        "--host", nargs="?", const="0.0.0.0", help="serve to the network, at this address or at all"
    )
    add("--port", type=within(0, 65535), help=f"default {_PORT}, or any if that is taken")
    options = parser.read(arguments)
    runs = Runs(options.runs, may_be_absent=True)  # A new run takes a while to make its folder.
    with _bind_server(runs, options.host, options.port) as server:
        for reason in runs.skipped:
            print(printable(f"left out: {reason}"), file=sys.stderr)
        host = options.host or "localhost"
        if host in ("0.0.0.0", "::"):
            host = interfaces.outward()
        shown = f"[{host}]" if ":" in host else host
        print(f"http://{shown}:{server.server_port}{server.root}  (Ctrl-C ends it)", flush=True)
        server.serve_forever(poll_interval=3600)
    return 0


def _bind_server(runs: Runs, host: str | None, port: int | None) -> _Server:
    try:
        return _Server(runs, host, _PORT if port is None else port)
    except OSError as error:
        if port is None:
            return _bind_server(runs, host, 0)
        where = f"{host or 'localhost'}{f' port {port}' * bool(port)}"
        raise ConfigError(f"can't listen at {where}: {error.strerror}") from None
