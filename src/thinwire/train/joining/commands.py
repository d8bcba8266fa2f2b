"""What ``thinwire start`` and ``thinwire join`` do before and around their event loop."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import getpass
import json
import os
import shlex
import socket
import sys
import tempfile
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.console.screen import console, waiting
from thinwire.console.streams import lasting
from thinwire.console.words import counted, shell_line
from thinwire.network import interfaces
from thinwire.network.sealed import dialling
from thinwire.network.sealed.key import Key
from thinwire.train import launch
from thinwire.train.feasibility import consistency, device
from thinwire.train.feasibility.resolving import Launcher, resolve, why_not_elastic
from thinwire.train.joining import inputs, member
from thinwire.train.machines import lines, point, processes
from thinwire.train.machines.stop import handled, say
from thinwire.train.machines.team import Team, address_of
from thinwire.train.settings import by_name
from thinwire.train.settings.config import KINDS, PRETRAINED, Config, ConfigError
from thinwire.train.settings.quantities import link_ports


@dataclasses.dataclass(frozen=True)
class StartRequest:
    """``nodes``: machines to begin with. ``sent``: ``data``, ``model``. ``script``: a file and its
    arguments, to run instead of training. ``examines``: as ``doctor``."""

    nodes: int
    address: str | None = None
    sent: Collection[str] = ()
    resume: Path | None = None
    script: Sequence[str] = ()
    examines: bool = False


@lasting()
def start(config: Config, request: StartRequest) -> int:
    """Lead a run that other machines join; returns the exit code. Raises ConfigError."""
    key, (listener, address) = _key(os.environ.get(member.KEY)), _listening(config, request.address)
    consistency.check_out(config)
    with waiting(console(config.json), "loading torch …"):
        processes.preload(["numpy", "thinwire.train.joining.hub"])
        if not request.script:
            launcher = Launcher(nodes=request.nodes)
            config = resolve(config, launcher, lambda line: say(f"thinwire: {line}"))
        member.load_and_check(config, trains=not request.script)
    from thinwire.train.commands.export import check_targets
    from thinwire.train.joining.hub import Hub
    from thinwire.train.run import run_folder

    check_targets(config)
    if not request.script and (line := device.unused(config.device)):
        say(f"thinwire: {line}")
    offer = _offer(config, request)
    config, folder = by_name.build(offer["settings"]), Path()
    if not (request.script or request.examines):
        folder = request.resume or run_folder.create(config)
        offer |= {"run": run_folder.read(folder)["run"], "folder": folder.absolute().name}
        offer["again"] = _again(folder, request)
    others = counted(request.nodes - 1, "other machine")
    say(
        f"thinwire: type on {others if request.nodes > 1 else 'others'}: thinwire join "
        f"{shlex.quote(address)} --key {key.text}"
    )

    async def lead() -> int:
        host, port, *_ = listener.getsockname()
        own = member.Member(
            ("127.0.0.1" if host in ("::", "0.0.0.0") else host, port), key, {}, folder
        )
        hub = Hub(config, offer, folder, request.nodes, own)
        with _interrupting(own):
            return (await asyncio.gather(own.attend(), hub.lead(listener, key)))[0]

    code = dialling.run(lead())
    if code and offer["run"] and request.resume is None:
        run_folder.discard_unbegun(folder)
    return code


@lasting()
def join(address: str, key_text: str | None, own: Mapping[str, Any]) -> int:
    """Take part in the run at ``address``; returns the exit code. Raises ConfigError."""
    place = point.parse(address, "join", may_be_here=True)
    link_ports(by_name.build({"link.ports": own.get("link.ports")}).link)
    try:
        found = socket.getaddrinfo(place.host, place.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        raise ConfigError(f"this machine knows no {place.host}; write its IP address") from None
    key = _key(key_text or os.environ.get(member.KEY) or _asked_key())

    async def attend() -> int:
        machine = member.Member((str(min(found)[4][0]), place.port), key, own)
        with _interrupting(machine):
            return await machine.attend()

    return dialling.run(attend())


def _interrupting(own: member.Member) -> contextlib.AbstractContextManager[None]:
    """Pass signals on to ``own`` in the running loop, whose own handlers Windows lacks."""
    loop = asyncio.get_running_loop()
    return handled(lambda number, _: loop.call_soon_threadsafe(own.interrupt, number))


def _asked_key() -> str:
    try:
        return getpass.getpass("Paste the key: ") if sys.stdin.isatty() else input()
    except (EOFError, ValueError):
        return ""


def _key(text: str | None) -> Key:
    try:
        return Key(text)
    except ValueError as error:
        raise ConfigError(f"--key: {error}") from None
    except OSError as error:
        raise ConfigError(f"can't write a temporary file: {error}") from None


def _listening(config: Config, address: str | None) -> tuple[socket.socket, str]:
    """Open the one port; returns its socket, and what the others are to dial."""
    host = address_of(config.link.interface)
    place = point.parse(address or host or interfaces.outward(), may_be_here=True)
    ports = [place.port] if place.port != point.PORT else link_ports(config.link) or [point.PORT]
    try:
        listener = dialling.listening(host, ports)
    except OSError as error:
        raise ConfigError(
            f"port {ports[0]} can't be used ({lines.reason(error)}); name another with --link.ports"
        ) from None
    shown, port = f"[{place.host}]" if ":" in place.host else place.host, listener.getsockname()[1]
    return listener, shown if port == point.PORT else f"{shown}:{port}"


def _offer(config: Config, request: StartRequest) -> dict[str, Any]:
    """Return what a joining machine is told. Reading data leaves threads behind, with which this
    process could not fork, so a fork does that."""
    with tempfile.TemporaryDirectory(prefix="thinwire-") as name:
        file = Path(name, "offer.json")

        def write() -> int:
            try:
                found: Any = _inputs(config, request, Path(name))
            except (ValueError, OSError) as error:
                found = str(error)
            file.write_text(json.dumps(found), encoding="utf-8")
            return 0

        if processes.Forked(write).wait() if processes.can_fork() else write():
            raise ConfigError("the data could not be read")
        if isinstance(found := json.loads(file.read_text(encoding="utf-8")), str):
            raise ConfigError(found)
    return {
        **found,
        "host": socket.gethostname(),
        "versions": member.versions(),
        "script": [*request.script],
        "examines": request.examines,
        "elastic": why_not_elastic(config) is None and not request.examines,
        "resumed": request.resume is not None,
        "run": None,
        "again": "the same line",
    }


def _inputs(config: Config, request: StartRequest, scratch: Path) -> dict[str, Any]:
    if not request.script:
        config = launch.with_plan(config, Team(Config()), scratch, request.resume)
    sources = inputs.sources(config, next(iter(request.script), None), request.sent, console(True))
    commits = [Path(*s.roots).name for s in sources if s.is_id and s.setting == "model.path"]
    has_own_head, stages = None, None
    if not request.script and KINDS[config.model.kind] in PRETRAINED:
        from thinwire.train.joining import packing

        place = [source.setting for source in sources].index("model.path")
        has_own_head = packing.has_own_head(config)
        if sources[place].is_sent:
            sources[place] = sources[place]._replace(by_stage=True)
            stages = packing.plan(config, next(iter(sources[place].roots)), has_own_head, scratch)
    return {
        "settings": by_name.values_of(config),
        "sources": sources,
        "has_own_head": has_own_head,
        "stages": stages,
        "revision": next(iter(commits), None),
    }


def _again(folder: Path, request: StartRequest) -> str:
    words = ["thinwire", "start", "--resume", str(folder), "--nodes", str(request.nodes)]
    words += ["--address", request.address] if request.address else []
    return shell_line(*words, *(["--send", ",".join(request.sent)] if request.sent else []))
