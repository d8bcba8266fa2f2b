"""Prepares a joining machine: it fetches the inputs, tries the device, and claims a folder."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path, PureWindowsPath
from typing import TYPE_CHECKING, Any

from thinwire.config import by_name, plugins
from thinwire.config.address import address_of
from thinwire.config.config import Config, ConfigError
from thinwire.launch import preparing
from thinwire.launch.agent.agent import Agent
from thinwire.launch.job import RunOffer
from thinwire.launch.local import processes
from thinwire.launch.protocol.conversation import TICK_S, safe_join
from thinwire.launch.script import code, entry_point, placing
from thinwire.launch.transfer import inputs, receiving
from thinwire.network.tls.key import Key
from thinwire.network.tls.sockets import Address
from thinwire.planning.resolve import device
from thinwire.planning.resolve.machine import check_machine
from thinwire.utils.background import Background
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console

if TYPE_CHECKING:
    from thinwire.store import FolderLock

_CLAIM = ".joined"
#: The settings that a joining machine does not take over.
_STARTER_ONLY = ("out", "checkpoint.dir", "link.interface", "link.ports", "json", "verbose")


class Guest(Agent):
    """The part of ``Joiner`` that prepares this machine for the run that it is offered.

    Attributes:
        overrides: The settings that this machine has chosen for itself.
        is_starter: Whether the run has been started on this machine.
        offer: The run, once the coordinator has greeted this machine.
        stages_dir: The folder that receives this machine's stages, if they are sent.
    """

    def __init__(
        self,
        address: Address,
        key: Key,
        overrides: Mapping[str, Any],
        folder: Path | None,
        arguments: Sequence[str],
    ) -> None:
        source = "" if folder else address_of(overrides.get("link.interface"))
        super().__init__(address, key, source)
        self.overrides = overrides
        self.is_starter = folder is not None
        self.folder = folder or Path()
        self.offer = RunOffer()
        self.stages_dir: Path | None = None
        self._arguments = arguments
        self._claim: FolderLock | None = None

    def check_greeting(self, greeting: Mapping[str, Any]) -> None:
        """Raise ConfigError if this machine can't take part in the run that it is offered."""
        offered = {*greeting["settings"], "pipeline.microbatches"}  # Their size may replace it.
        differing = offered ^ {entry.name for entry in by_name.settings()}
        if differing:
            name = min(differing)
            raise ConfigError(
                f"thinwire here and on {greeting['host']} differ in {name}; install the same"
            )

    async def prepare_machine(self) -> None:
        """Get the run's files, try the device, and claim a run folder."""
        self._set_up_device(await self._localize_config())
        await self._check_hub_access()
        self._set_up_folder()

    async def receive_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        """Fetch the weights of a slot, unless this machine has the whole model."""
        if self.stages_dir:
            folder = self.stages_dir
            await receiving.receive_stages(slot, sizes, partial, folder, self, console(True))

    def release_folder(self) -> None:
        """Unlock the run folder."""
        if self._claim is not None:
            self._claim.release()
            self._claim = None

    async def _localize_config(self) -> Config:
        """Find or fetch the run's files, and return the settings that name them here."""
        offer = self.offer
        values = {n: x for n, x in offer.settings.items() if n not in _STARTER_ONLY}
        sources = [inputs.Source(*source) for source in offer.sources]
        paths = await inputs.localize_inputs(sources, self.overrides, self, console(True), values)
        values |= {**self.overrides, **paths}
        self.stages_dir = inputs.stage_folder(sources, values.get("model.path"))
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
            self.offer = dataclasses.replace(offer, script=[script, *args, *self._arguments])
            entry_point.check_program(script, config)
        elif self._arguments:
            raise ConfigError("the words after -- are for a script, but this run has none")
        return config

    def _set_up_device(self, config: Config) -> None:
        trains = not self.offer.script
        is_chosen = "device" in self.overrides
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
        if self.offer.script or not model.path or Path(model.path).exists():
            return
        # The heartbeats go on while the hub is asked. The thread ends before any worker is forked.
        checking = Background(Files(model.source).check_access)
        while not checking.ended(0):
            await asyncio.sleep(TICK_S)
        checking.result()

    def _set_up_folder(self) -> None:
        if self.offer.run is None:
            return
        self.folder = self._claim_run_folder(self.offer.folder, self.offer.run)
        line = f"ready on {device.select_device(self.config.device)}, with the folder {self.folder}"
        self.on_say(line, is_detail=True)

    def _claim_run_folder(self, name: str, run_id: str) -> Path:
        """Lock and return the run's existing or new folder. Machines on one disk get one each."""
        from thinwire.store import FolderInUseError, FolderLock
        from thinwire.train.checkpoint import run_folder

        defaults = (safe_join(Path("runs"), f"{name}-joined{-k or ''}") for k in itertools.count())
        for folder in [Path(self.overrides["out"])] if self.overrides.get("out") else defaults:
            with contextlib.suppress(ConfigError, FolderInUseError):
                is_new = not folder.exists() or {p.name for p in folder.iterdir()} <= {_CLAIM}
                if is_new or run_folder.read_run_info(folder)["run"] == run_id:
                    (folder / _CLAIM).mkdir(parents=True, exist_ok=True)
                    self._claim = FolderLock(folder / _CLAIM)
                    if is_new:
                        run_folder.write_run_id(folder, run_id)
                    return folder
        raise ConfigError(f"--out {folder} has other files, or is in use; name a new folder")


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
