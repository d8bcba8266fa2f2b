"""``--address``: the same command runs on each machine, and the one at that address coordinates.

There is no key, so a machine takes no settings, code or files from the coordinator. It only
compares its own with the coordinator's, and is told its ranks. These exchange their data over gloo.
Each machine listens at a single address. A mistake or a loss on one ends the command on all.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.app.config import by_name, plugins
from thinwire.app.config.address import MeetingPoint, find_address, is_here, parse
from thinwire.app.config.config import Config, ConfigError, ResolvedConfig
from thinwire.app.config.requests import DoctorRequest, Request, as_json
from thinwire.app.launch import preflight
from thinwire.app.launch.agent.agent import Agent
from thinwire.app.launch.agent.environment import Environment
from thinwire.app.launch.agent.versions import MismatchError
from thinwire.app.launch.coordinator.coordinator import Coordinator
from thinwire.app.launch.coordinator.no_recovery import GONE, NoRestartPolicy
from thinwire.app.launch.local.workers import Workers
from thinwire.app.launch.messages import resume_command, resume_hint
from thinwire.app.launch.offer import WorkerJob
from thinwire.app.launch.protocol.conversation import SILENT_S, TICK_S
from thinwire.app.runs import kept_data
from thinwire.network import interfaces
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.key import Key
from thinwire.utils.background import Background
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import listed, shell_line, typed


def launch(
    config: ResolvedConfig,
    folder: Path | None,
    request: Request,
    workers: Workers,
    argv: Sequence[str],
) -> int:
    """Run a job with other machines, and return the exit code; see ``launcher.launch``."""
    if config.link.ports is not None:
        raise ConfigError("gloo takes any ports; --link.ports is for thinwire start and join")
    find_address(config.link.interface)
    shared = {
        e.name: typed(value) for e, value in by_name.list_shared(config) if value != e.default
    }
    shared["the command"] = type(request).__name__ if request else "train"
    with blame("can't read a plugin", OSError):
        offer = {"settings": shared, "plugins": plugins.hash_plugins(config.plugin).hex()}
    point = parse(str(config.address))
    command = shell_line("thinwire", *argv)

    def make_agent(address: sockets.Address, is_first: bool) -> Agent:
        job = _Job(config, folder, request, workers, is_first)
        return _PeerAgent(address, point, command, offer, job)

    return _run_agent(point, config, offer, command, make_agent)


def send_setup_error(address: str, message: str) -> None:
    """Tell the machines that wait at ``address`` why this one does not take part."""
    with contextlib.suppress(ConfigError):
        point = parse(address)
        offer = {"fault": message}
        _run_agent(point, Config(machines=2), offer, "", lambda at, _: _ErrorReporter(at, message))


def _run_agent(
    point: MeetingPoint,
    config: Config,
    offer: Mapping[str, Any],
    command: str,
    make_agent: Callable[[sockets.Address, bool], Agent],
) -> int:
    host = _find_own_address(point, config.link.interface)
    try:
        listener = None if host is None else sockets.listening(host, [point.port])
    except OSError as error:
        raise ConfigError(
            f"port {point.port} of this machine can't be used ({sockets.reason(error)}); does the "
            f"same line run here already? Another port: --address {point.host}:{point.port + 100}"
        ) from None

    async def serve() -> int:
        if listener is None:
            return await make_agent((point.host, point.port), False).serve()
        local = make_agent(listener.getsockname()[:2], True)
        coordinator = Coordinator(config, local, lambda run: NoRestartPolicy(run, offer, command))
        coordinator.listen(listener, Key.public())
        code, _ = await asyncio.gather(local.serve(), coordinator.serve())
        return code

    return sockets.run(serve())


def _find_own_address(point: MeetingPoint, interface: str | None) -> str | None:
    """Return the IP address that ``point`` means if it is this machine's. Raises ConfigError."""
    own = [target[0] for target in point.look_up("--address") if is_here([target])]
    if not own:
        return None
    candidates = _keep_reachable(own)
    if not candidates:  # On Debian and Ubuntu, a machine's own name stands for 127.0.1.1.
        candidates = _keep_reachable(address for _, address in interfaces.addresses())
    if len(candidates) == 1:
        return candidates[0]
    named = find_address(interface)
    if named in candidates:
        return named
    # A guess could open the port to another network than the one that the user means.
    raise ConfigError(
        f"--address {point.host} does not tell at which address this machine is to listen; write "
        f"the one by which the others reach it (it has {listed(candidates or ['none'])})"
    )


def _keep_reachable(addresses: Iterable[str]) -> list[str]:
    """Return the addresses that other machines can dial; those of IPv6 only if there is no IPv4."""
    parsed = [ipaddress.ip_address(address) for address in dict.fromkeys(addresses)]
    ipv4 = [str(x) for x in parsed if x.version == 4 and not x.is_loopback]
    return ipv4 or [str(x) for x in parsed if not (x.is_loopback or x.is_link_local)]


class _Job(NamedTuple):
    """The arguments of ``launch``, and whether this machine has the coordinator."""

    config: ResolvedConfig
    folder: Path | None
    request: Request
    workers: Workers
    is_first: bool


class _PeerAgent(Agent):
    """A machine that has its own settings and files, which must equal the coordinator's."""

    def __init__(
        self,
        address: sockets.Address,
        point: MeetingPoint,
        command: str,
        offer: Mapping[str, Any],
        job: _Job,
    ) -> None:
        super().__init__(Environment(), address, None)
        self._point = point
        self._command_line = command
        self._expected = offer
        self._job = job
        self.config = job.config
        self.workers = job.workers
        self._reading = Background(self._resolve_config)

    def _resolve_config(self) -> Config:
        config, folder, request, workers, is_first = self._job
        try:
            if request in (None, DoctorRequest()):
                return preflight.resolve_plan(config, workers.scratch, folder, is_first)
        except ConfigError:
            if is_first or config.machines == 2:  # A middle stage may not need the data.
                raise
        return config

    async def serve(self) -> int:
        code = await super().serve()
        if not self._reading.ended(0):  # Python can't shut down beside that thread.
            self._job.workers.close()
            outcome.print_failure(code)
            sys.stdout.flush()
            os._exit(code)
        return code

    def format_resume_command(self, folder: Path) -> str:
        return resume_command(folder, self.config.address)

    def format_value_mismatch(
        self, name: str, ours: str, theirs: str, offer: Mapping[str, Any]
    ) -> str:
        return f"{name} is {theirs} on {offer['host']} and {ours} on {offer['name']}"

    def rank_address(self, reached_at: str) -> str:
        address = find_address(self.config.link.interface) or reached_at
        address = address or interfaces.address_towards(self.caller.reached) or ""
        interface = interfaces.find_interface(address)
        # gloo can be told only an interface, and would open its ports at another address.
        if interface is None or interfaces.get_address(interface) != address:
            raise ConfigError(
                f"gloo can't listen at {address}, which is not the first address of a network "
                "interface; use such an --address, or name the interface with --link.interface"
            )
        return address

    async def handshake(self) -> None:
        try:
            greeting = await self.fetch_greeting()
            self.starter_name = greeting["host"]
            if "fault" in greeting:
                self.on_end(2, f"error: {self.starter_name}: {greeting['fault']}")
                return
            for difference in self._find_mismatches(greeting):
                raise MismatchError(difference)
        except (AttributeError, LookupError, TypeError):
            raise ConfigError(f"what answers at {self._point} is no thinwire") from None
        while not self._reading.ended(0):
            await asyncio.sleep(TICK_S)
        self.config = self._reading.result()
        self.send("ready", shards=[[rank, 0, ""] for rank in self._checkpointed_ranks()])

    def _find_mismatches(self, offer: Mapping[str, Any]) -> Iterator[str]:
        ours = self._expected["settings"]
        theirs = offer["settings"]
        for name in sorted(ours.keys() | theirs.keys()):
            our_value = ours.get(name, "not given")
            their_value = theirs.get(name, "not given")
            if our_value != their_value:
                difference = self.format_value_mismatch(name, our_value, their_value, offer)
                yield f"{difference}; type the same line, with the same files"
        if self._expected["plugins"] != offer["plugins"]:
            yield f"plugins on {offer['host']} and {offer['name']} differ; give all the same"

    def _checkpointed_ranks(self) -> set[int]:
        from thinwire.app.runs.checkpoint.checkpoint_part import rank_folders

        folders = [self._job.folder, self.config.checkpoint.dir] if self._job.folder else []
        return {rank for folder in folders if folder for rank in rank_folders(Path(folder))}

    def on_go(self, attempt: int, slot: int, host: str, follows: bool) -> None:
        if self.task is not None and self.task.done() and self.result is None:
            orders = {"attempt": attempt, "slot": int(slot), "host": host, "follows": False}
            self.task = sockets.spawn(self._start_ranks(orders))

    async def _start_ranks(self, orders: dict[str, Any]) -> None:
        from thinwire.app.runs import run_folder
        from thinwire.app.train.checkpoint import run_data

        _, folder, request, workers, _ = self._job
        is_new = folder is None and request is None
        if is_new and not orders["slot"]:  # The ranks of the others make theirs by its name.
            folder = run_folder.create_new_run_folder(self.config)
        if folder is not None:
            self.bug_report.use_folder(folder)
        if request is None and folder is not None:
            kept_data.store_kept_data(workers.scratch, folder)
        job = WorkerJob(
            by_name.to_values(self.config),
            request=as_json(request),
            folder=None if folder is None else str(folder),
            resumed=not is_new,
        )
        try:
            await self.run_workers(workers, orders, job)
        finally:
            if request is None and folder is not None:
                run_data.tidy_run_folder(folder, self.result != 0, is_new)

    def on_end(self, code: int, line: str) -> None:
        hint = (
            resume_hint(self._job.workers.phase, self.format_resume_command)
            if 0 < code < 128
            else ""
        )
        super().on_end(code, line and f"{line}{hint}")

    def handle_lost_coordinator(self) -> None:
        error = self.caller.error
        point = self._point
        if self.starter_name and (self.link.ended or self.link.silent > SILENT_S):
            is_waiting = self.task is not None and self.task.done()
            if isinstance(self.result, int):
                self.on_end(self.result, "")
            elif self.is_coordinator_gone() or (is_waiting and self.result):
                self.leave_run(1, f"{self.starter_name}: {GONE}")
        elif self.starter_name or error is None:
            return
        elif isinstance(error, dialling.WrongKey):
            self.leave_run(2, f"what answers at {point} is not the same command; name another port")
        elif self._reading.ended(0) and (message := _get_config_error(self._reading)):
            self.leave_run(2, message)
        else:
            reason = f"nothing listens at its port {point.port} yet, or a firewall refuses it."
            if not isinstance(error, ConnectionRefusedError):
                reason = (
                    f"no answer from its port {point.port} ({sockets.reason(error)}); is this its "
                    "address, is it on, and is the port open there?"
                )
            self.on_say(f"waiting for {point.host}: {reason} Type there: {self._command_line}")


def _get_config_error(reading: Background[Config]) -> str | None:
    try:
        reading.result()
    except ConfigError as error:
        return str(error)
    return None


class _ErrorReporter(Agent):
    """A machine that only tells the coordinator of its ``fault``, which it has shown already."""

    def __init__(self, address: sockets.Address, fault: str) -> None:
        super().__init__(Environment(), address, None)
        self._fault = fault

    async def handshake(self) -> None:
        await self.request("machine", host=self.environment.host)
        self.leave_run(2, self._fault)

    def handle_lost_coordinator(self) -> None:
        if self.caller.error is not None:
            self.on_end(2, "")

    def format_resume_command(self, folder: Path) -> str:
        return ""

    def on_say(self, line: str, is_status: bool = False) -> None:
        pass
