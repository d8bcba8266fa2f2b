"""What ``thinwire start`` and ``thinwire join`` do before and around their event loop."""

from __future__ import annotations

import asyncio
import dataclasses
import getpass
import json
import os
import shlex
import socket
import sys
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.console.screen import console, waiting
from thinwire.console.streams import lasting
from thinwire.console.words import counted, shell_line
from thinwire.launch import inputs, preparing, processes
from thinwire.launch.joiner import Joiner, load_and_check
from thinwire.launch.messages import say
from thinwire.network import interfaces
from thinwire.network.sealed import dialling
from thinwire.network.sealed.key import Key
from thinwire.resolving import consistency, device
from thinwire.resolving.resolve import Launcher, resolve
from thinwire.settings import by_name
from thinwire.settings.address import PORT, address_of, parse
from thinwire.settings.config import KINDS, PRETRAINED, Config, ConfigError, ResolvedConfig
from thinwire.settings.quantities import link_ports

KEY = "THINWIRE_KEY"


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
def start(config: Config, request: StartRequest, check: Callable[[Config], None]) -> int:
    """Lead a run that other machines join, and return the exit code.

    ``check`` is given the resolved settings. Raises ConfigError.
    """
    key, (listener, address) = _key(os.environ.get(KEY)), _listening(config, request.address)
    consistency.check_out(config)
    with waiting(console(config.json), "loading torch …"):
        processes.preload(["numpy", "thinwire.launch.recovering_hub"])
        if not request.script:
            config = resolve(config, Launcher(nodes=request.nodes), say)
        load_and_check(config, trains=not request.script)
    from thinwire.checkpoint import run_folder
    from thinwire.launch.recovering_hub import RecoveringHub

    check(config)
    if not request.script and (line := device.unused(config.device)):
        say(line)
    offer = _offer(config, request)
    config, folder = by_name.build(offer["settings"]), Path()
    if not (request.script or request.examines):
        folder = request.resume or run_folder.create(config)
        offer |= {"run": run_folder.read(folder)["run"], "folder": folder.absolute().name}
        offer["again"] = _again(folder, request)
    others = counted(request.nodes - 1, "other machine") if request.nodes > 1 else "others"
    say(f"type on {others}: thinwire join {shlex.quote(address)} --key {key.text}")

    async def lead() -> int:
        host, port, *_ = listener.getsockname()
        own = Joiner([("127.0.0.1" if host in ("::", "0.0.0.0") else host, port)], key, {}, folder)
        hub = RecoveringHub(config, offer, own, folder, request.nodes)
        return (await asyncio.gather(own.attend(), hub.lead(listener, key)))[0]

    code = dialling.run(lead())
    if code and offer["run"] and request.resume is None:
        run_folder.discard_unbegun(folder)
    return code


@lasting()
def join(address: str, key_text: str | None, own: Mapping[str, Any]) -> int:
    """Take part in the run at ``address``; returns the exit code. Raises ConfigError."""
    point = parse(address, "join", may_be_here=True)
    link_ports(by_name.build({"link.ports": own.get("link.ports")}).link)
    hub, key = point.addresses("join"), _key(key_text or os.environ.get(KEY) or _asked_key())

    async def attend() -> int:
        return await Joiner(hub, key, own).attend()

    return dialling.run(attend())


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
    place = parse(address or host or interfaces.outward(), may_be_here=True)
    ports = [place.port] if place.port != PORT else link_ports(config.link) or [PORT]
    try:
        listener = dialling.listening(host, ports)
    except OSError as error:
        raise ConfigError(
            f"port {ports[0]} can't be used ({dialling.reason(error)}); name another with "
            "--link.ports"
        ) from None
    shown, port = f"[{place.host}]" if ":" in place.host else place.host, listener.getsockname()[1]
    return listener, shown if port == PORT else f"{shown}:{port}"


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
        "script": [*request.script],
        "examines": request.examines,
        "resumed": request.resume is not None,
        "run": None,
        "again": "the same line",
    }


def _inputs(config: Config, request: StartRequest, scratch: Path) -> dict[str, Any]:
    if not request.script:
        config = preparing.with_plan(ResolvedConfig.of(config), scratch, request.resume)
    sources = inputs.sources(config, next(iter(request.script), None), request.sent, console(True))
    commits = [Path(*s.roots).name for s in sources if s.is_id and s.setting == "model.path"]
    has_own_head, stages = None, None
    if not request.script and KINDS[config.model.kind] in PRETRAINED:
        from thinwire.launch import packing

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
