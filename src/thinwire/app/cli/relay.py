"""``thinwire relay``: connect machines without open ports, using only the standard library."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import secrets
import shlex
import sys
from collections.abc import Sequence

from thinwire.app.config.address import PORT, is_here, parse, parse_listen
from thinwire.network.tls import relay, server, sockets
from thinwire.network.tls.key import TOKEN_VARIABLE, is_weak, read_env_token
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.parser import Parser, within
from thinwire.utils.console.words import counted

_MIN_TOKEN_CHARS = 8
_SAFE_TOKEN_CHARS = 16
_WEAK_TOKEN = (
    f"{TOKEN_VARIABLE} is easy to guess; use {_SAFE_TOKEN_CHARS} random characters, or leave it out"
)
_SPARE_FILES = 32
_EPILOG = f"""examples:
  thinwire relay --address relay.example.org        on a host whose port {PORT} is open
  {TOKEN_VARIABLE}=… thinwire finetune MODEL DATA --nodes 2 --via relay.example.org
  {TOKEN_VARIABLE}=… thinwire start run.toml --via relay.example.org

The token is taken from {TOKEN_VARIABLE}; without one, a new one is shown.
"""


def _parse_args(arguments: Sequence[str]) -> argparse.Namespace:
    description = "Join machines that can't reach each other, without reading what they send."
    parser = Parser("thinwire relay", description, epilog=_EPILOG)
    add = parser.add_argument
    add("--address", required=True, metavar="HOST:PORT", help="where machines reach this host")
    add("--listen", metavar="[IP:]PORT", help="where to listen, if that differs from --address")
    for name, kind, default, limited in (
        ("runs", within(1, 4096), relay.RUNS, "runs at a time"),
        ("connections", within(2, 65536), server.CONNECTIONS, "connections of all runs"),
        ("idle", within(2.0, 86400.0), server.IDLE_S, "seconds that a connection may be idle"),
    ):
        help_text = f"the limit on {limited} (default {default:g})"
        add(f"--max-{name}", type=kind, default=default, help=help_text)
    return parser.read(arguments)


def run(arguments: Sequence[str]) -> int:
    """Serve until a signal ends the process. Raises ConfigError."""
    options = _parse_args(arguments)
    address = parse(options.address, may_be_here=True)
    env_token = read_env_token()
    if 0 < len(env_token) < _MIN_TOKEN_CHARS:
        raise ConfigError(_WEAK_TOKEN)
    token = env_token or secrets.token_urlsafe(18).replace("-", "x")
    # For a name, or an IP address that this host doesn't have, it listens on all interfaces.
    is_literal = not address.host.strip("0123456789.") or ":" in address.host
    host = address.host if is_literal and is_here([(address.host, 0)]) else ""
    port = address.port
    if options.listen:
        host, port = parse_listen(options.listen)
    try:
        listener = sockets.listening(host, [port])
    except OSError as error:
        place = f"port {port} of {host}" if host else f"port {port}"
        raise ConfigError(f"can't listen at {place}: {sockets.reason(error)}") from None
    connections = _raise_file_limit(options.max_connections, server.STRANGERS + options.max_runs)

    def log(line: str) -> None:
        with contextlib.suppress(OSError):  # Nobody reads the log any more.
            print(f"thinwire: {line}", file=sys.stderr, flush=True)

    async def serve_forever() -> int:
        relay.Relay(listener, token, log, options.max_runs, connections, options.max_idle)
        log(
            f"relaying at port {port}, for at most {counted(options.max_runs, 'run')} and "
            f"{connections} connections; a connection may be idle for {options.max_idle:g} s"
        )
        shown = "…" if env_token else token
        is_wildcard = address.host in ("0.0.0.0", "::")
        via = f"THIS-HOST:{address.port}" if is_wildcard else shlex.quote(address.typed)
        command = f"thinwire finetune MODEL DATA --nodes 2 --via {via}"
        log(f"start a run with: {TOKEN_VARIABLE}={shown} {command}")
        log("thinwire start takes the same token and --via")
        if len(token) < _SAFE_TOKEN_CHARS or is_weak(token):
            log(f"note: {_WEAK_TOKEN}")
        return await asyncio.Future[int]()  # which never completes

    return sockets.run(serve_forever())


def _raise_file_limit(connections: int, reserved: int) -> int:
    """Raise the limit of open files; return how many connections fit beside ``reserved`` files."""
    if sys.platform == "win32":  # whose event loop watches 512 sockets at most
        return max(2, min(connections, 512 - reserved - _SPARE_FILES))
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = connections + reserved + _SPARE_FILES
    allowed = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    if 0 <= soft < allowed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return max(2, allowed - reserved - _SPARE_FILES)
