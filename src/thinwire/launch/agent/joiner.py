"""A machine under ``thinwire start`` or ``thinwire join``, which takes the coordinator's job."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path, PureWindowsPath
from typing import Any

from thinwire.config import by_name, plugins
from thinwire.config.address import address_of
from thinwire.config.config import Config, ConfigError
from thinwire.config.requests import ArrangeRequest, from_json
from thinwire.launch import preparing
from thinwire.launch.agent.agent import Agent
from thinwire.launch.job import Job, Offer
from thinwire.launch.local import processes
from thinwire.launch.local.workers import Workers
from thinwire.launch.messages import stopped_by
from thinwire.launch.protocol.conversation import SILENT_S, TICK_S, Wanted, below
from thinwire.launch.script import code, entry_point, placing
from thinwire.launch.script.workers import ScriptWorkers
from thinwire.launch.transfer import inputs, receiving
from thinwire.network import interfaces
from thinwire.network.tls.dialling import NoRun, WrongKey
from thinwire.network.tls.key import Key
from thinwire.network.tls.node import QUIET_S
from thinwire.network.tls.sockets import Address, reason, spawn
from thinwire.planning.resolve import device
from thinwire.planning.resolve.machine import check_machine
from thinwire.utils.background import Background
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import printable

_CLAIM = ".joined"
#: The settings that a joining machine does not take over.
_OF_THE_STARTER = ("out", "checkpoint.dir", "link.interface", "link.ports", "json", "verbose")


class Joiner(Agent):
    """Takes settings, code and files from a coordinator that has the run's key.

    Args:
        address: The address of the coordinator, or of its relay.
        key: The run's key.
        own: The settings that this machine has chosen for itself.
        scratch: The command's temporary folder, in which all its workers share the data.
        folder: The run folder, if the run has been started on this machine.
        arguments: Further arguments for the run's script on this machine.
    """

    def __init__(
        self,
        address: Address,
        key: Key,
        own: Mapping[str, Any],
        scratch: Path,
        folder: Path | None = None,
        arguments: Sequence[str] = (),
    ) -> None:
        super().__init__(address, key, "" if folder else address_of(own.get("link.interface")))
        self._own = own
        self._scratch = scratch
        self._starts = folder is not None
        self._folder = folder or Path()
        self._arguments = arguments
        self._offer = Offer()
        self._began = time.monotonic()
        self._reasons: set[str] = set()  # for which the coordinator has not answered
        self._stages: Path | None = None  # the folder that receives this machine's stages
        self._waiting: Workers | None = None  # which have arranged the run, and are to train it
        self._is_running = False
        self._has_trained = False

    async def attend(self) -> int:
        try:
            with status_line.doing("waiting for the other machines"):
                return await super().attend()
        finally:
            if self._waiting is not None:
                self._waiting.close()

    def _command(self, folder: Path) -> str:
        where = "" if self._starts else f"  # type it on {self._starter}; then join again here"
        return f"{self._offer.again}{where}"

    def _stops_all(self, number: int) -> bool:
        if self._code is None and (self._starts or not self._config.parallel.elastic):
            return super()._stops_all(number)
        # The run goes on without this machine, or has ended. A script has its time to save.
        workers = self._workers
        if isinstance(workers, ScriptWorkers) and workers.take(number):
            self._leave(128 + number, stopped_by(number))
        return False

    async def _wind_down(self) -> None:
        if isinstance(self._workers, ScriptWorkers):
            await self._workers.wind_down()

    def _watch_coordinator(self) -> None:
        if not self._starter:
            self._watch_dialling()
        elif self.link.ended or self.link.silent > SILENT_S:
            self._watch_silence()

    def _watch_dialling(self) -> None:
        """Say why the coordinator has not greeted this machine yet, and give up in the end."""
        error = self._caller.error
        where = "{} port {}".format(*self._caller.address)
        if isinstance(error, WrongKey):
            self._leave(2, f"{where}: {error}; type the line that thinwire start has shown")
        elif self.link.down > self._config.pipeline.first_deadline:
            self._leave(1, f"{where} has not answered for {self.link.down:.0f} s")
        elif error is not None and reason(error) not in self._reasons:
            self._reasons.add(reason(error))
            self.on_say(f"waiting for {where} ({reason(error)}): {self._advice(error)}")
        elif error is None and time.monotonic() > self._began + QUIET_S:
            line = f"waiting for {where}, which answers, to send the run's settings"
            self.on_say(line, is_detail=True)

    def _watch_silence(self) -> None:
        deadline = self._config.pipeline.deadline
        again = f"type there: {self._offer.again}, then join again here"
        if isinstance(self._result, int) and self._result and self.link.silent > 2 * SILENT_S:
            self.on_end(self._result, "")  # The ranks have stopped, and have said so.
        elif self._is_coordinator_gone() or self.link.silent > deadline:
            self._leave(
                1,
                f"{self._starter}, which started the run, is gone or has given this machine up; "
                f"if it is gone, {again}",
            )
        else:
            who = f"{self._starter} or its relay" if self._caller.has_relay else self._starter
            line = f"{who} is silent; waiting up to {deadline:g} s. If it has died, {again}"
            self.on_say(line, is_detail=self._has_status_line)

    @property
    def _has_status_line(self) -> bool:
        """False while a script or a chat has the screen to itself."""
        return not (self._is_running and (self._offer.script or self._offer.generates))

    def on_say(self, line: str, is_detail: bool = False) -> None:
        is_in_chat = self._starts and self._offer.generates and self._is_running
        if is_in_chat and not is_detail and line != self._said and os.isatty(2):
            os.write(2, b"\n")  # The row of the cursor has a prompt, or a part of an answer.
        super().on_say(line, is_detail)

    def _status(self) -> tuple[str, str]:
        activity, alert = super()._status()
        if self._starter and self.link.silent > SILENT_S:
            alert = f"{self._starter} is silent; waiting up to {self._config.pipeline.deadline:g} s"
        if self._is_running:
            activity = "waiting for this machine's processes"
        return (activity, alert) if self._has_status_line else ("", "")

    def _advice(self, error: OSError) -> str:
        if isinstance(error, NoRun):
            return "does thinwire start --via run, and is this the key that it has shown?"
        advice = "does thinwire start run there, and is the port open?"
        if interfaces.is_private(self._caller.address[0]):
            advice += " That address is private, so only machines in its network reach it."
        return f"{advice} Behind a router, it needs a forwarded port, or a relay and --via"

    async def _prepare(self) -> None:
        greeting = await self._greet()
        offered = {*greeting["settings"], "pipeline.microbatches"}  # Their size may replace it.
        others = offered ^ {entry.name for entry in by_name.settings()}
        if others:
            raise ConfigError(
                f"thinwire here and on {greeting['host']} differ in {min(others)}; install the same"
            )
        self._offer = Offer.of(greeting)
        self._starter = greeting["host"]
        self._config = by_name.build(self._offer.settings)
        if not self._starts:
            self._take_device(await self._localized())
            await self._check_access()
            self._take_folder()
        self._tell_ready()

    async def _localized(self) -> Config:
        """Find or fetch the run's files, and return the settings that name them here."""
        offer = self._offer
        values = {n: x for n, x in offer.settings.items() if n not in _OF_THE_STARTER}
        sources = [inputs.Source(*source) for source in offer.sources]
        found = await inputs.localized(sources, self._own, self, console(True), values)
        values |= {**self._own, **found}
        self._stages = inputs.stage_folder(sources, values.get("model.path"))
        script = values.pop("script", None)
        folder = values.pop("code", None)
        config = by_name.build(values | {"out": None})
        if offer.script:
            name, *words = offer.script
            for sent in (source for source in sources if source.setting == "code"):
                here = placing.placed(sent.roots[sent.text], Path(folder), sent.relative)
                words = [code.localized(x, (sent.text, sent.relative), here) for x in words]
                if entry_point.is_file(name):
                    script = str(below(here, PureWindowsPath(name).name))
            script = script or name
            self._offer = dataclasses.replace(offer, script=[script, *words, *self._arguments])
            entry_point.check(script, config)
        elif self._arguments:
            raise ConfigError("the words after -- are for a script, but this run has none")
        return config

    def _take_device(self, config: Config) -> None:
        trains = not self._offer.script
        is_chosen = "device" in self._own
        with status_line.doing("loading torch, and trying the device …"):
            self._config = load_and_check(config, trains, is_chosen)
        if self._config.device != config.device:
            self.on_say(f"note: there is no {config.device} here; --device auto is used")
        line = device.unused(self._config.device, is_chosen) if trains else None
        if line:
            self.on_say(line)

    async def _check_access(self) -> None:
        """Raise HubError if this machine is to download weights that the hub refuses to it."""
        from thinwire.models.files import Files

        model = self._config.model
        if self._offer.script or not model.path or Path(model.path).exists():
            return
        # The heartbeats go on while the hub is asked. The thread ends before any worker is forked.
        checking = Background(Files(model.source).check_access)
        while not checking.ended(0):
            await asyncio.sleep(TICK_S)
        checking.result()

    def _take_folder(self) -> None:
        if self._offer.run is None:
            return
        self._folder = self._own_folder(self._offer.folder, self._offer.run)
        line = f"ready on {device.chosen(self._config.device)}, with the folder {self._folder}"
        self.on_say(line, is_detail=True)

    def _tell_ready(self) -> None:
        from thinwire.train.checkpoint import run_folder

        slot = receiving.last_slot(self._stages) if self._stages else None
        if not slot and self._offer.run:
            slot = run_folder.read(self._folder).get("slot")
        self.tell("ready", parts=[[*part] for part in self._parts()], slot=slot or 0)

    def on_arranged(self, settings: dict[str, Any], again: str) -> None:
        """Take the settings that have been chosen for training, beside this machine's own."""
        own = {s.name: s.of(self._config) for s in by_name.settings() if s.per_machine}
        self._config = by_name.build(settings | own)
        self._offer = dataclasses.replace(self._offer, request=None, again=again)

    def on_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        self._work = spawn(self._fetch_stages(slot, sizes, partial))

    async def _fetch_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        if self._stages:  # Otherwise this machine has the whole model.
            await receiving.receive_stages(slot, sizes, partial, self._stages, self, console(True))
        self._tell_ready()

    def _own_folder(self, name: str, run: str) -> Path:
        """Return the run's folder here: that of an earlier time, or a new one. Machines that share
        a disk have one each."""
        from thinwire.store import FolderInUseError, FolderLock
        from thinwire.train.checkpoint import run_folder

        usual = (below(Path("runs"), f"{name}-joined{-k or ''}") for k in itertools.count())
        for folder in [Path(self._own["out"])] if self._own.get("out") else usual:
            with contextlib.suppress(ConfigError, FolderInUseError):
                is_new = not folder.exists() or {p.name for p in folder.iterdir()} <= {_CLAIM}
                if is_new or run_folder.read(folder)["run"] == run:
                    (folder / _CLAIM).mkdir(parents=True, exist_ok=True)
                    self._claim = FolderLock(folder / _CLAIM)
                    if is_new:
                        run_folder.write_id(folder, run)
                    return folder
        raise ConfigError(f"--out {folder} has other files, or is in use; name a new folder")

    def _parts(self) -> dict[tuple[int, int], Path]:
        """Return the folders of the checkpoints here that can be trained from, by rank and step."""
        from thinwire.train.checkpoint import checkpoint_part

        return {
            (rank, part.manifest["step"]): part.folder
            for rank, folder in checkpoint_part.rank_folders(self.checkpoints).items()
            for part in checkpoint_part.parts(folder)
            if part.manifest["run"] == self._offer.run
            and part.content >= checkpoint_part.Content.TRAINING
        }

    @property
    def checkpoints(self) -> Path:
        return Path(self._config.checkpoint.dir or self._folder)

    def on_files(self, step: int, ranks: list[int]) -> dict[str, int]:
        """Offer these ranks' parts of a checkpoint, with their references, and keep them until
        ``on_release``; returns the files' sizes, none if a part is gone."""
        from thinwire.train.checkpoint import checkpoint_part

        with contextlib.suppress(KeyError, OSError):
            files: list[Path] = []
            for rank in map(int, ranks):
                folder = checkpoint_part.rank_folder(self.checkpoints, rank)
                (folder / checkpoint_part.HELD.format(int(step))).touch()
                files += [*self._parts()[rank, step].rglob("*"), *folder.glob("*/*.rows")]
            self.offered = {
                p.relative_to(self.checkpoints).as_posix(): p for p in files if p.is_file()
            }
            return {name: path.stat().st_size for name, path in self.offered.items()}
        return {}

    def on_release(self) -> None:
        from thinwire.train.checkpoint.checkpoint_part import HELD

        for mark in self.checkpoints.glob(f"rank-*/{HELD.format('*')}"):
            mark.unlink(missing_ok=True)

    def on_go(self, copies: dict[str, int], resumed: bool, **orders: Any) -> None:
        self._work = spawn(self._go(copies, resumed, orders))

    async def _go(self, copies: dict[str, int], resumed: bool, orders: dict[str, Any]) -> None:
        """Run this machine's ranks, after fetching the ``copies`` of their checkpoint."""
        from thinwire.train.checkpoint import run_folder

        await self.fetch(
            {n: Wanted(below(self.checkpoints, n), size) for n, size in copies.items()}
        )
        slot = int(orders["slot"])
        if self._config.parallel.elastic and self._offer.run:
            run_folder.note(self._folder, slot=slot)  # for the same data shard next time
        again = self._command(self._folder)
        job = Job(
            by_name.values_of(self._config) | orders["relief"],
            request=self._offer.request,
            folder=str(self._folder),
            resumed=resumed,
            scratch=str(self._scratch),
            offer=dataclasses.replace(self._offer, settings={}, sources=(), again=again),
            interruption=printable(orders["interruption"]),
            opens=not self._has_trained,
        )
        if self._offer.script:
            workers: Workers = ScriptWorkers(self._config, slot)
        else:
            modules = preparing.modules_of(self._config)
            workers = self._waiting or Workers(self._config, modules, machine=slot)
        with contextlib.ExitStack() as closing:
            closing.enter_context(workers)
            if workers is self._waiting:
                self._waiting = None
                workers.start(self._config, machine=slot)
            self._is_running = True
            try:
                await self._run(workers, orders, job)
            finally:
                await self._wind_down()
                self._is_running = False
                self._has_trained |= workers.phase is not None
            if self._result == 0 and isinstance(from_json(job.request), ArrangeRequest):
                self._waiting = workers
                closing.pop_all()

    def on_halt(self) -> None:
        self._work = spawn(self._halt(self._work))

    async def _halt(self, work: asyncio.Task[None] | None) -> None:
        if work is not None:
            work.cancel()
            await asyncio.wait([work])
        self._tell_ready()

    def on_stop(self, number: int) -> None:
        # This machine may have got the signal itself, and a second one would kill a script.
        if self._workers is not None and not self._workers.signal:
            self._workers.take(int(number))


def load_and_check(config: Config, trains: bool, is_own_device: bool = True) -> Config:
    """Import what the ranks need, and refuse a machine that can't do its part, whose device does
    not work, or whose codecs give other bytes than everybody's.

    Returns the settings, with ``auto`` for a device that is another machine's and is missing here.
    """
    processes.preload(["numpy", "thinwire.launch.local.rank"])
    if processes.can_fork():  # Otherwise the workers have to import the rest by themselves.
        processes.preload(preparing.modules_of(config))
    import torch

    from thinwire import reference_hashes

    torch.set_num_threads(1)  # or this process could not fork
    if not is_own_device:
        config = dataclasses.replace(config.draft(), device=device.here(config.device))
    if trains:
        plugins.load_all(config.plugin, quiet=True)
        check_machine(config)
        device.check_works(config.device)
    difference = reference_hashes.first_difference()
    if difference:
        raise ConfigError(f"{difference}; see thinwire selftest")
    return config
