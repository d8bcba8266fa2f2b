"""``--address``: the same command runs on each machine, and the one at that address coordinates.

There is no key, so a machine takes no settings, code or files from the coordinator. It only
compares its own with the coordinator's, and is told its ranks. These exchange their data over gloo.
A mistake or a loss on one machine ends the command on all.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.config import by_name, plugins
from thinwire.config.address import MeetingPoint, address_of, is_here, parse
from thinwire.config.config import Config, ConfigError, ResolvedConfig
from thinwire.config.requests import DoctorRequest, Request, as_json
from thinwire.launch import preparing
from thinwire.launch.agent.agent import Agent, Mismatch
from thinwire.launch.coordinator.coordinator import Coordinator
from thinwire.launch.coordinator.no_recovery import GONE, NoRecovery
from thinwire.launch.job import Job
from thinwire.launch.local.workers import Workers
from thinwire.launch.messages import resume_command, resume_hint
from thinwire.launch.protocol.conversation import SILENT_S, TICK_S
from thinwire.network import interfaces
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.key import Key
from thinwire.utils.background import Background
from thinwire.utils.console import outcome
from thinwire.utils.console.words import shell_line, typed


def run(
    config: ResolvedConfig,
    folder: Path | None,
    request: Request,
    workers: Workers,
    words: Sequence[str],
) -> int:
    """Run a job with other machines, and return the exit code; see ``launcher.run``."""
    if config.link.ports is not None:
        raise ConfigError("gloo takes any ports; --link.ports is for thinwire start and join")
    address_of(config.link.interface)
    address_of(os.environ.get(interfaces.GLOO), interfaces.GLOO)
    shared = {e.name: typed(value) for e, value in by_name.shared(config) if value != e.default}
    shared["the command"] = type(request).__name__ if request else "train"
    try:
        offer = {"settings": shared, "plugins": plugins.digest(config.plugin).hex()}
    except OSError as error:
        raise ConfigError(f"can't read a plugin: {error}") from None
    point = parse(str(config.address))
    line = shell_line("thinwire", *words)

    def agent(address: sockets.Address, is_first: bool) -> Agent:
        return _Peer(address, point, line, offer, _Job(config, folder, request, workers, is_first))

    return _meet(point, config, offer, line, agent)


def tell_mistake(address: str, fault: str) -> None:
    """Tell the machines that wait at ``address`` why this one does not take part."""
    with contextlib.suppress(ConfigError):
        offer = {"fault": fault}
        _meet(parse(address), Config(machines=2), offer, "", lambda at, _: _Mistaken(at, fault))


def _meet(
    point: MeetingPoint,
    config: Config,
    offer: Mapping[str, Any],
    line: str,
    agent: Callable[[sockets.Address, bool], Agent],
) -> int:
    is_first = is_here(point.addresses("--address"))
    try:
        listener = sockets.listening("", [point.port]) if is_first else None
    except OSError as error:
        raise ConfigError(
            f"port {point.port} of this machine can't be used ({sockets.reason(error)}); does the "
            f"same line run here already? Another port: --address {point.host}:{point.port + 100}"
        ) from None

    async def attend() -> int:
        if listener is None:
            return await agent((point.host, point.port), False).attend()
        own = agent(("127.0.0.1", point.port), True)
        coordinator = Coordinator(config, own, lambda run: NoRecovery(run, offer, line))
        coordinator.open(listener, Key.public())
        code, _ = await asyncio.gather(own.attend(), coordinator.lead())
        return code

    return sockets.run(attend())


class _Job(NamedTuple):
    """The arguments of ``run``, and whether this machine has the coordinator."""

    config: ResolvedConfig
    folder: Path | None
    request: Request
    workers: Workers
    is_first: bool


class _Peer(Agent):
    """A machine that has its own settings and files, which must equal the coordinator's."""

    def __init__(
        self,
        address: sockets.Address,
        point: MeetingPoint,
        line: str,
        offer: Mapping[str, Any],
        job: _Job,
    ) -> None:
        super().__init__(address, None)
        self._point = point
        self._line = line
        self._expected = offer
        self._job = job
        self._config = job.config
        self._workers = job.workers
        self._reading = Background(self._planned)

    def _planned(self) -> Config:
        config, folder, request, workers, is_first = self._job
        try:
            if request in (None, DoctorRequest()):
                return preparing.with_plan(config, workers.scratch, folder, is_first)
        except ConfigError:
            if is_first or config.machines == 2:  # A middle stage may not need the data.
                raise
        return config

    async def attend(self) -> int:
        code = await super().attend()
        if not self._reading.ended(0):  # Python can't shut down beside that thread.
            self._job.workers.close()
            outcome.print_failure(code)
            sys.stdout.flush()
            os._exit(code)
        return code

    def _command(self, folder: Path) -> str:
        return resume_command(folder, self._config.address)

    def _difference(self, name: str, here: str, there: str, offer: Mapping[str, Any]) -> str:
        return f"{name} is {there} on {offer['host']} and {here} on {offer['name']}"

    def _host(self, reached_at: str) -> str:
        interface = self._config.link.interface or os.environ.get(interfaces.GLOO)
        return address_of(interface) or reached_at

    async def _prepare(self) -> None:
        try:
            greeting = await self._greet()
            self._starter = greeting["host"]
            if "fault" in greeting:
                self.on_end(2, f"error: {self._starter}: {greeting['fault']}")
                return
            for difference in self._differences(greeting):
                raise Mismatch(difference)
        except (AttributeError, LookupError, TypeError):
            raise ConfigError(f"what answers at {self._point} is no thinwire") from None
        while not self._reading.ended(0):
            await asyncio.sleep(TICK_S)
        self._config = self._reading.result()
        self.tell("ready", parts=[[rank, 0] for rank in self._saved_ranks()])

    def _differences(self, offer: Mapping[str, Any]) -> Iterator[str]:
        ours = self._expected["settings"]
        theirs = offer["settings"]
        for name in sorted(ours.keys() | theirs.keys()):
            here = ours.get(name, "not given")
            there = theirs.get(name, "not given")
            if here != there:
                difference = self._difference(name, here, there, offer)
                yield f"{difference}; type the same line, with the same files"
        if self._expected["plugins"] != offer["plugins"]:
            yield f"plugins on {offer['host']} and {offer['name']} differ; give all the same"

    def _saved_ranks(self) -> set[int]:
        from thinwire.train.checkpoint.checkpoint_part import rank_folders

        folders = [self._job.folder, self._config.checkpoint.dir] if self._job.folder else []
        return {rank for folder in folders if folder for rank in rank_folders(Path(folder))}

    def on_go(self, attempt: int, slot: int, host: str, follows: bool) -> None:
        if self._work is not None and self._work.done() and self._result is None:
            orders = {"attempt": attempt, "slot": int(slot), "host": host, "follows": False}
            self._work = sockets.spawn(self._go(orders))

    async def _go(self, orders: dict[str, Any]) -> None:
        from thinwire.train.checkpoint import run_folder

        _, folder, request, workers, _ = self._job
        is_new = folder is None and request is None
        created = None
        if is_new and not orders["slot"]:  # The ranks of the others make theirs by its name.
            created = run_folder.create(self._config)
            folder = created
        job = Job(
            by_name.values_of(self._config),
            request=as_json(request),
            folder=None if folder is None else str(folder),
            resumed=not is_new,
        )
        try:
            await self._run(workers, orders, job)
        finally:
            if created is not None and self._result != 0:
                run_folder.discard_unbegun(created)

    def on_end(self, code: int, line: str) -> None:
        hint = resume_hint(self._job.workers.phase, self._command) if 0 < code < 128 else ""
        super().on_end(code, line and f"{line}{hint}")

    def _watch_coordinator(self) -> None:
        error = self._caller.error
        point = self._point
        if self._starter and (self.link.ended or self.link.silent > SILENT_S):
            is_waiting = self._work is not None and self._work.done()
            if isinstance(self._result, int):
                self.on_end(self._result, "")
            elif self._is_coordinator_gone() or (is_waiting and self._result):
                self._leave(1, f"{self._starter}: {GONE}")
        elif self._starter or error is None:
            return
        elif isinstance(error, dialling.WrongKey):
            self._leave(2, f"what answers at {point} is not the same command; name another port")
        elif self._reading.ended(0) and (mistake := _mistake_of(self._reading)):
            self._leave(2, mistake)
        else:
            why = f"nothing listens at its port {point.port} yet, or a firewall refuses it."
            if not isinstance(error, ConnectionRefusedError):
                why = (
                    f"no answer from its port {point.port} ({sockets.reason(error)}); is this its "
                    "address, is it on, and is the port open there?"
                )
            self.on_say(f"waiting for {point.host}: {why} Type there: {self._line}")


def _mistake_of(reading: Background[Config]) -> str | None:
    try:
        reading.result()
    except ConfigError as error:
        return str(error)
    return None


class _Mistaken(Agent):
    """A machine that only tells the coordinator of its ``fault``, which it has shown already."""

    def __init__(self, address: sockets.Address, fault: str) -> None:
        super().__init__(address, None)
        self._fault = fault

    async def _prepare(self) -> None:
        await self.ask("machine", host=socket.gethostname())
        self._leave(2, self._fault)

    def _watch_coordinator(self) -> None:
        if self._caller.error is not None:
            self.on_end(2, "")

    def _command(self, folder: Path) -> str:
        return ""

    def on_say(self, line: str, is_detail: bool = False) -> None:
        pass
