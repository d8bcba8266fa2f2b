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
from thinwire.launch.job import Job, RunOffer
from thinwire.launch.local import processes
from thinwire.launch.local.workers import Workers
from thinwire.launch.messages import stop_reason
from thinwire.launch.protocol.conversation import SILENT_S, TICK_S, FileRequest, safe_join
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
_STARTER_ONLY = ("out", "checkpoint.dir", "link.interface", "link.ports", "json", "verbose")


class Joiner(Agent):
    """Takes settings, code and files from a coordinator that has the run's key.

    Args:
        address: The address of the coordinator, or of its relay.
        key: The run's key.
        overrides: The settings that this machine has chosen for itself.
        scratch: The command's temporary folder, in which all its workers share the data.
        folder: The run folder, if the run has been started on this machine.
        arguments: Further arguments for the run's script on this machine.
    """

    def __init__(
        self,
        address: Address,
        key: Key,
        overrides: Mapping[str, Any],
        scratch: Path,
        folder: Path | None = None,
        arguments: Sequence[str] = (),
    ) -> None:
        source = "" if folder else address_of(overrides.get("link.interface"))
        super().__init__(address, key, source)
        self._overrides = overrides
        self._scratch = scratch
        self._is_starter = folder is not None
        self.folder = folder or Path()
        self._arguments = arguments
        self._offer = RunOffer()
        self._began = time.monotonic()
        self._reasons: set[str] = set()  # for which the coordinator has not answered
        self._stages: Path | None = None  # the folder that receives this machine's stages
        #: The workers that have arranged the run, and are to train it.
        self._idle_workers: Workers | None = None
        self._is_running = False
        self._has_trained = False

    async def serve(self) -> int:
        try:
            with status_line.doing("waiting for the other machines"):
                return await super().serve()
        finally:
            if self._idle_workers is not None:
                self._idle_workers.close()

    def format_resume_command(self, folder: Path) -> str:
        if self._is_starter:
            return self._offer.again
        return f"{self._offer.again}  # type it on {self.starter_name}; then join again here"

    def request_stop(self, signum: int) -> bool:
        if self.exit_code is None and (self._is_starter or not self.config.parallel.elastic):
            return super().request_stop(signum)
        # The run goes on without this machine, or has ended. A script has its time to save.
        workers = self.workers
        if isinstance(workers, ScriptWorkers) and workers.handle_signal(signum):
            self.leave_run(128 + signum, stop_reason(signum))
        return False

    async def wait_for_workers(self) -> None:
        if isinstance(self.workers, ScriptWorkers):
            await self.workers.wait_or_kill()

    def handle_lost_coordinator(self) -> None:
        if not self.starter_name:
            self._handle_connect_failure()
        elif self.link.ended or self.link.silent > SILENT_S:
            self._handle_silent_coordinator()

    def _handle_connect_failure(self) -> None:
        """Say why the coordinator has not greeted this machine yet, and give up in the end."""
        error = self.caller.error
        target = "{} port {}".format(*self.caller.address)
        if isinstance(error, WrongKey):
            self.leave_run(2, f"{target}: {error}; type the line that thinwire start has shown")
        elif self.link.down > self.config.pipeline.first_deadline:
            self.leave_run(1, f"{target} has not answered for {self.link.down:.0f} s")
        elif error is not None and reason(error) not in self._reasons:
            self._reasons.add(reason(error))
            self.on_say(f"waiting for {target} ({reason(error)}): {self._connection_advice(error)}")
        elif error is None and time.monotonic() > self._began + QUIET_S:
            line = f"waiting for {target}, which answers, to send the run's settings"
            self.on_say(line, is_detail=True)

    def _handle_silent_coordinator(self) -> None:
        timeout = self.config.pipeline.deadline
        name = self.starter_name
        hint = f"type there: {self._offer.again}, then join again here"
        if isinstance(self.result, int) and self.result and self.link.silent > 2 * SILENT_S:
            self.on_end(self.result, "")  # The ranks have stopped, and have said so.
        elif self.is_coordinator_gone() or self.link.silent > timeout:
            line = f"{name}, which started the run, is gone or has given this machine up"
            self.leave_run(1, f"{line}; if it is gone, {hint}")
        else:
            if self.caller.has_relay:
                name += " or its relay"
            line = f"{name} is silent; waiting up to {timeout:g} s. If it has died, {hint}"
            self.on_say(line, is_detail=self._has_status_line)

    @property
    def _has_status_line(self) -> bool:
        """False while a script or a chat has the screen to itself."""
        return not (self._is_running and (self._offer.script or self._offer.is_generation))

    def on_say(self, line: str, is_detail: bool = False) -> None:
        is_in_chat = self._is_starter and self._offer.is_generation and self._is_running
        if is_in_chat and not is_detail and line != self.last_line and os.isatty(2):
            os.write(2, b"\n")  # The row of the cursor has a prompt, or a part of an answer.
        super().on_say(line, is_detail)

    def status_texts(self) -> tuple[str, str]:
        activity, alert = super().status_texts()
        if self.starter_name and self.link.silent > SILENT_S:
            timeout = self.config.pipeline.deadline
            alert = f"{self.starter_name} is silent; waiting up to {timeout:g} s"
        if self._is_running:
            activity = "waiting for this machine's processes"
        return (activity, alert) if self._has_status_line else ("", "")

    def _connection_advice(self, error: OSError) -> str:
        if isinstance(error, NoRun):
            return "does thinwire start --via run, and is this the key that it has shown?"
        advice = "does thinwire start run there, and is the port open?"
        if interfaces.is_private(self.caller.address[0]):
            advice += " That address is private, so only machines in its network reach it."
        return f"{advice} Behind a router, it needs a forwarded port, or a relay and --via"

    async def handshake(self) -> None:
        greeting = await self.fetch_greeting()
        offered = {*greeting["settings"], "pipeline.microbatches"}  # Their size may replace it.
        differing = offered ^ {entry.name for entry in by_name.settings()}
        if differing:
            name = min(differing)
            raise ConfigError(
                f"thinwire here and on {greeting['host']} differ in {name}; install the same"
            )
        self._offer = RunOffer.from_dict(greeting)
        self.starter_name = greeting["host"]
        self.config = by_name.build(self._offer.settings)
        if not self._is_starter:
            self._set_up_device(await self._localize_config())
            await self._check_hub_access()
            self._set_up_folder()
        self._send_ready()

    async def _localize_config(self) -> Config:
        """Find or fetch the run's files, and return the settings that name them here."""
        offer = self._offer
        values = {n: x for n, x in offer.settings.items() if n not in _STARTER_ONLY}
        sources = [inputs.Source(*source) for source in offer.sources]
        paths = await inputs.localize_inputs(sources, self._overrides, self, console(True), values)
        values |= {**self._overrides, **paths}
        self._stages = inputs.stage_folder(sources, values.get("model.path"))
        script = values.pop("script", None)
        folder = values.pop("code", None)
        config = by_name.build(values | {"out": None})
        if offer.script:
            name, *args = offer.script
            for source in sources:
                if source.setting != "code":
                    continue
                files = source.roots[source.text]
                code_dir = placing.install_files(files, Path(folder), source.relative)
                spellings = source.text, source.relative
                args = [code.localize_argument(arg, spellings, code_dir) for arg in args]
                if entry_point.is_file(name):
                    script = str(safe_join(code_dir, PureWindowsPath(name).name))
            script = script or name
            self._offer = dataclasses.replace(offer, script=[script, *args, *self._arguments])
            entry_point.check_program(script, config)
        elif self._arguments:
            raise ConfigError("the words after -- are for a script, but this run has none")
        return config

    def _set_up_device(self, config: Config) -> None:
        trains = not self._offer.script
        is_chosen = "device" in self._overrides
        with status_line.doing("loading torch, and trying the device …"):
            self.config = preload_and_check(config, trains, is_chosen)
        if self.config.device != config.device:
            self.on_say(f"note: there is no {config.device} here; --device auto is used")
        line = device.unused_gpu_note(self.config.device, is_chosen) if trains else None
        if line:
            self.on_say(line)

    async def _check_hub_access(self) -> None:
        """Raise HubError if this machine is to download weights that the hub refuses to it."""
        from thinwire.models.files import Files

        model = self.config.model
        if self._offer.script or not model.path or Path(model.path).exists():
            return
        # The heartbeats go on while the hub is asked. The thread ends before any worker is forked.
        checking = Background(Files(model.source).check_access)
        while not checking.ended(0):
            await asyncio.sleep(TICK_S)
        checking.result()

    def _set_up_folder(self) -> None:
        if self._offer.run is None:
            return
        self.folder = self._claim_run_folder(self._offer.folder, self._offer.run)
        line = f"ready on {device.select_device(self.config.device)}, with the folder {self.folder}"
        self.on_say(line, is_detail=True)

    def _send_ready(self) -> None:
        from thinwire.train.checkpoint import run_folder

        slot = receiving.read_last_slot(self._stages) if self._stages else None
        if not slot and self._offer.run:
            slot = run_folder.read_run_info(self.folder).get("slot")
        self.send("ready", parts=[[*part] for part in self._resumable_shards()], slot=slot or 0)

    def on_arranged(self, settings: dict[str, Any], again: str) -> None:
        """Take the settings that have been chosen for training, beside this machine's own."""
        local = {s.name: s.of(self.config) for s in by_name.settings() if s.per_machine}
        self.config = by_name.build(settings | local)
        self._offer = dataclasses.replace(self._offer, request=None, again=again)

    def on_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        self.task = spawn(self._fetch_stages(slot, sizes, partial))

    async def _fetch_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        if self._stages:  # Otherwise this machine has the whole model.
            await receiving.receive_stages(slot, sizes, partial, self._stages, self, console(True))
        self._send_ready()

    def _claim_run_folder(self, name: str, run_id: str) -> Path:
        """Lock and return the run's existing or new folder. Machines on one disk get one each."""
        from thinwire.store import FolderInUseError, FolderLock
        from thinwire.train.checkpoint import run_folder

        defaults = (safe_join(Path("runs"), f"{name}-joined{-k or ''}") for k in itertools.count())
        for folder in [Path(self._overrides["out"])] if self._overrides.get("out") else defaults:
            with contextlib.suppress(ConfigError, FolderInUseError):
                is_new = not folder.exists() or {p.name for p in folder.iterdir()} <= {_CLAIM}
                if is_new or run_folder.read_run_info(folder)["run"] == run_id:
                    (folder / _CLAIM).mkdir(parents=True, exist_ok=True)
                    self._claim = FolderLock(folder / _CLAIM)
                    if is_new:
                        run_folder.write_run_id(folder, run_id)
                    return folder
        raise ConfigError(f"--out {folder} has other files, or is in use; name a new folder")

    def _resumable_shards(self) -> dict[tuple[int, int], Path]:
        """Return the folders of the checkpoints here that can be trained from, by rank and step."""
        from thinwire.train.checkpoint import checkpoint_part

        return {
            (rank, shard.manifest["step"]): shard.folder
            for rank, folder in checkpoint_part.rank_folders(self.checkpoint_dir).items()
            for shard in checkpoint_part.iter_shards(folder)
            if shard.manifest["run"] == self._offer.run
            and shard.content >= checkpoint_part.CopyLevel.TRAINING
        }

    @property
    def checkpoint_dir(self) -> Path:
        return Path(self.config.checkpoint.dir or self.folder)

    def on_files(self, step: int, ranks: list[int]) -> dict[str, int]:
        """Offer these ranks' checkpoint shards and references, and hold them until ``on_release``.

        Return the size of each file, or an empty dict if a shard is gone.
        """
        from thinwire.train.checkpoint import checkpoint_part

        with contextlib.suppress(KeyError, OSError):
            files: list[Path] = []
            for rank in map(int, ranks):
                folder = checkpoint_part.rank_folder(self.checkpoint_dir, rank)
                (folder / checkpoint_part.HELD.format(int(step))).touch()
                files += self._resumable_shards()[rank, step].rglob("*")
                files += folder.glob("*/*.rows")
            root = self.checkpoint_dir
            self.offered = {p.relative_to(root).as_posix(): p for p in files if p.is_file()}
            return {name: path.stat().st_size for name, path in self.offered.items()}
        return {}

    def on_release(self) -> None:
        from thinwire.train.checkpoint.checkpoint_part import HELD

        for mark in self.checkpoint_dir.glob(f"rank-*/{HELD.format('*')}"):
            mark.unlink(missing_ok=True)

    def on_go(self, copies: dict[str, int], resumed: bool, **orders: Any) -> None:
        self.task = spawn(self._start_ranks(copies, resumed, orders))

    async def _start_ranks(
        self, copies: dict[str, int], resumed: bool, orders: dict[str, Any]
    ) -> None:
        """Run this machine's ranks, after fetching the ``copies`` of their checkpoint."""
        from thinwire.train.checkpoint import run_folder

        root = self.checkpoint_dir
        await self.fetch({n: FileRequest(safe_join(root, n), size) for n, size in copies.items()})
        slot = int(orders["slot"])
        if self.config.parallel.elastic and self._offer.run:
            run_folder.update_run_info(self.folder, slot=slot)  # for the same data shard next time
        command = self.format_resume_command(self.folder)
        job = Job(
            by_name.values_of(self.config) | orders["relief"],
            request=self._offer.request,
            folder=str(self.folder),
            resumed=resumed,
            scratch=str(self._scratch),
            offer=dataclasses.replace(self._offer, settings={}, sources=(), again=command),
            interruption=printable(orders["interruption"]),
            opens=not self._has_trained,
        )
        if self._offer.script:
            workers: Workers = ScriptWorkers(self.config, slot)
        else:
            modules = preparing.modules_to_preload(self.config)
            workers = self._idle_workers or Workers(self.config, modules, machine=slot)
        with contextlib.ExitStack() as closing:
            closing.enter_context(workers)
            if workers is self._idle_workers:
                self._idle_workers = None
                workers.start(self.config, machine=slot)
            self._is_running = True
            try:
                await self.run_workers(workers, orders, job)
            finally:
                await self.wait_for_workers()
                self._is_running = False
                self._has_trained |= workers.phase is not None
            if self.result == 0 and isinstance(from_json(job.request), ArrangeRequest):
                self._idle_workers = workers
                closing.pop_all()

    def on_halt(self) -> None:
        self.task = spawn(self._halt_ranks(self.task))

    async def _halt_ranks(self, task: asyncio.Task[None] | None) -> None:
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        self._send_ready()

    def on_stop(self, number: int) -> None:
        # This machine may have got the signal itself, and a second one would kill a script.
        if self.workers is not None and not self.workers.signal:
            self.workers.handle_signal(int(number))


def preload_and_check(config: Config, trains: bool, keep_device: bool = True) -> Config:
    """Import the modules that the ranks need, and check this machine, its device and its codecs.

    Return the settings. Without ``keep_device``, a device that is missing here becomes ``auto``.
    """
    processes.preload_modules(["numpy", "thinwire.launch.local.rank"])
    if processes.can_fork():  # Otherwise the workers have to import the rest by themselves.
        processes.preload_modules(preparing.modules_to_preload(config))
    import torch

    from thinwire import reference_hashes

    torch.set_num_threads(1)  # or this process could not fork
    if not keep_device:
        config = dataclasses.replace(config.draft(), device=device.device_or_auto(config.device))
    if trains:
        plugins.load_all(config.plugin, quiet=True)
        check_machine(config)
        device.probe_device(config.device)
    difference = reference_hashes.first_difference()
    if difference:
        raise ConfigError(f"{difference}; see thinwire selftest")
    return config
