"""Prepares a joining machine for a run, keeps it awake, and tidies its disk in the end."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path, PureWindowsPath
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from thinwire.app.config import by_name
from thinwire.app.config.address import find_address
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.paths import check_paths
from thinwire.app.config.spelling import KEPT
from thinwire.app.data.files import expand_glob
from thinwire.app.launch.agent import leftovers, versions
from thinwire.app.launch.agent.agent import Agent
from thinwire.app.launch.agent.environment import Environment
from thinwire.app.launch.offer import RunOffer
from thinwire.app.launch.pairing import pairs
from thinwire.app.launch.pause import Backoff, Pause
from thinwire.app.launch.protocol.conversation import TICK_S, read_clock, safe_join
from thinwire.app.launch.script import code, entry_point, placing
from thinwire.app.launch.transfer import inputs, receiving
from thinwire.app.planning.resolve import device
from thinwire.app.runs import kept_data
from thinwire.app.runs.joined_folder import JoinedFolders
from thinwire.app.runs.stored_run import StoredRun
from thinwire.network.tls.key import Key
from thinwire.network.tls.sockets import Address
from thinwire.utils import foreign_code, hub_requests
from thinwire.utils.awake import WakeLock
from thinwire.utils.background import Background
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import full_disk_line, is_disk_full, one_line
from thinwire.utils.units import bytes_text

if TYPE_CHECKING:
    from thinwire.utils.lock import FolderLock

T = TypeVar("T")
_MAX_NAMED = 3  # files of code
#: The settings that a joining machine does not take over.
_STARTER_ONLY = (
    *("out", "checkpoint.dir", "link.interface", "link.ports", "json", "verbose", "kernels"),
    by_name.KEPT_FILES,
)


class Guest(Agent):
    """The part of ``Joiner`` that prepares this machine for the run that it is offered.

    Attributes:
        overrides: The settings that this machine has chosen for itself.
        is_starter: Whether the run has been started on this machine.
        offer: The run, once the coordinator has greeted this machine.
        stages_dir: The folder that receives this machine's stages, if they are sent.
        received: The run's inputs that this machine may have been sent.
        deletion: The line on the received data, once they have been deleted.
        moved_to: The working folder, if it is no longer the one in which the command was typed.
        wake_lock: Is held from the greeting on, but in a pause only on the starting machine.
    """

    def __init__(
        self,
        environment: Environment,
        address: Address,
        key: Key,
        overrides: Mapping[str, Any],
        folder: Path | None,
        arguments: Sequence[str],
    ) -> None:
        source = "" if folder else find_address(overrides.get("link.interface"))
        super().__init__(environment, address, key, source)
        self.overrides = overrides
        self.is_starter = folder is not None
        self.folder = folder or Path()
        self.offer = RunOffer()
        self.stages_dir: Path | None = None
        self._arguments = arguments
        self.wake_lock = WakeLock()
        self._claim: FolderLock | None = None
        self._reads_data = True
        self.deletion = ""
        self.moved_to = Path()
        self.received = leftovers.ReceivedInputs()

    @property
    def limit_s(self) -> float:
        """How long this machine waits in a pause, by its own setting or else the run's."""
        return float(self.overrides.get("pipeline.pause_limit", self.config.pipeline.pause_limit))

    def check_greeting(self, greeting: Mapping[str, Any]) -> None:
        """Raise ConfigError if this machine can't take part in the run that it is offered."""
        machine_id = "" if self.is_starter else pairs.find_machine_id()
        if machine_id:  # A revoked machine is recognized, also if it joins with the key again.
            pair_id = pairs.make_pair_id(machine_id)
            self.send("badge", badge=pairs.make_badge(pair_id, self.key))
        offered = {*greeting["settings"], "pipeline.microbatches"}  # Their size may replace it.
        offered -= {by_name.KEPT_FILES, *by_name.list_facts()}
        differing = offered ^ {entry.name for entry in by_name.iter_settings()}
        if differing:
            name = min(differing)
            difference = f"thinwire here and on {greeting['host']} differ in {name}"
            raise ConfigError(f"{difference}{versions.format_older(greeting)}; install the same")
        offer = msgspec.convert(greeting, RunOffer)
        names = list_code(offer)
        if names and foreign_code.is_refused():
            raise ConfigError(foreign_code.format_refusal(_format_names(names)))
        if not self.is_starter:
            # A path that was typed here is the user's own, wherever it leads.
            sent = (source for source in offer.sources if source.setting not in self.overrides)
            self.received = leftovers.ReceivedInputs(sent)
        elif not offer.is_generation:
            self.wake_lock.acquire()

    async def prepare_machine(self, scratch: Path) -> None:
        """Get the run's files, try the device, and claim a run folder."""
        names = list_code(self.offer)
        if names:
            self.on_say(f"this machine runs code from {self.starter_name} ({_format_names(names)})")
        if not self.offer.is_generation:  # A chat may stay open for days.
            self.wake_lock.acquire()
        preferred = self._return_to_earlier_folder()
        self.received.mark_in_use()
        # A machine that returns to a run has a copy of its own files, which may have changed.
        data = [source for source in self.offer.sources if source.setting.startswith("data.")]
        data = [source for source in data if source.setting != inputs.SAMPLES_SOURCE]
        contents = [(source.split, source.suffix, *source.roots.values()) for source in data]
        identity = repr((self.offer.run, self.offer.is_stored_job, contents))
        paths = kept_data.recall_joined_paths(scratch, identity)
        self._set_up_device(await self.wait_out(lambda: self._localize_config(paths, preferred)))
        if self.offer.run and not (self.offer.is_stored_job or self.received.data_folders()):
            kept_data.keep_joined_data(self.config.data, scratch, identity)
        await self.wait_out(self._check_model)
        await self.wait_out(lambda: self._set_up_folder(preferred))

    async def wait_out(self, action: Callable[[], Awaitable[T]]) -> T:
        """Repeat an action while it lacks disk space or the hub, if the run can pause."""
        pause = Pause(self.environment.read_wall_clock)
        trials = Backoff(5, 60)
        while True:
            try:
                return await action()
            except (OSError, ValueError) as error:
                is_full = is_disk_full(error)
                may_pass = is_full or hub_requests.is_unreachable(error)
                if not (may_pass and self.offer.can_pause) or pause.check_expired(self.limit_s):
                    raise
                lack = "disk space" if is_full else "the hub"
                if not trials.due_at:
                    line = full_disk_line(error, self.folder.absolute()) or one_line(error)
                    self.on_say(f"{line}; this machine waits for {lack}")
            self.send("lacking", lack=lack)
            trials.postpone(read_clock())
            await asyncio.sleep(trials.due_at - read_clock())
            hub_requests.forget_failures()

    def _return_to_earlier_folder(self) -> Path | None:
        """Work where this machine has joined the run before, and return its run folder there."""
        if self.offer.run is None or self.overrides.get("out"):
            return None
        place = self._list_folders(self.offer.run).find_earlier()
        if place is None:
            return None
        if place.working_folder != str(Path.cwd()):  # The received files are there too.
            # A path that means nothing here is one of the same line as before.
            typed = {
                name: Path(self.overrides[name])
                for name in self.overrides.keys() & by_name.list_path_names()
            }
            paths = {
                name: str(path.absolute())
                for name, path in typed.items()
                if path.exists() or expand_glob(str(path))
            }
            self.overrides = {**self.overrides, **paths}
            os.chdir(place.working_folder)
            self.moved_to = Path(place.working_folder)
            line = f"this machine goes on in {self.moved_to}, where it has joined before"
            self.on_say(f"{line}; --out names a new folder instead")
        return Path(place.folder)

    def _list_folders(self, run_id: str) -> JoinedFolders:
        environment = self.environment
        return JoinedFolders(environment.cache, environment.host, run_id, self.offer.branch)

    async def receive_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        """Fetch the weights of a slot, unless this machine has the whole model."""
        if self.stages_dir:
            folder = self.stages_dir
            await receiving.receive_stages(slot, sizes, partial, folder, self, console(True))

    def release_folder(self) -> None:
        """Unlock the run folder and the received files, and let the machine sleep."""
        self.wake_lock.release()
        self.received.release()
        if self._claim is not None:
            self._claim.release()
            self._claim = None

    def handle_ranks_started(self) -> None:
        if not self.offer.is_generation:
            self.wake_lock.acquire()

    def handle_run_ended(self, code: int) -> None:
        # A script has files of its own, and a run that a signal has stopped is meant to go on.
        if self.is_starter or self.offer.script or code > 128:
            return
        self.received.release()
        with contextlib.suppress(OSError):  # Nothing here may turn the run's end into a failure.
            if code:
                data = self.received.data_folders()
                lines = leftovers.describe_leftovers(
                    data, [], " with the run's data", self.moved_to
                )
            else:
                lines = self._tidy_disk()
            for line in lines:
                self.on_say(line)

    def _tidy_disk(self) -> Iterator[str]:
        """Delete the received data, and yield the lines on that and on what stays."""
        from thinwire.models.files import Files

        own = []
        purpose = ""
        if self.offer.run is not None:  # Otherwise it was the doctor, and training may follow.
            deleted = self.received.delete_data()
            if deleted:
                size = bytes_text(deleted)
                self.deletion = f"the data from {self.starter_name} ({size}) has been deleted"
                yield self.deletion
        if self._claim is not None:
            own.append(self.folder)
            if StoredRun(self.folder).is_complete:
                purpose = " with the trained model"
            elif self.workers is not None:
                purpose = " to save downloads" if self.config.checkpoint.copy else " for the run"
        if self._claim is not None and self.config.checkpoint.dir:
            own += self._list_own_shard_folders(Path(self.config.checkpoint.dir))
        model = self.config.model
        if self.workers is not None and model.path and not Path(model.path).exists():
            yield from leftovers.describe_cached_model(Files(model.source).source)
        yield from leftovers.describe_leftovers(
            self.received.folders(), own, purpose, self.moved_to
        )

    def _list_own_shard_folders(self, root: Path) -> list[Path]:
        """Return the folders of this run's ranks in ``checkpoint.dir``, which may have others."""
        from thinwire.app.runs.checkpoint.checkpoint_part import iter_shards, rank_folders

        if root.resolve().is_relative_to(self.folder.resolve()):
            return []
        return [
            folder
            for folder in rank_folders(root).values()
            if any(shard.manifest["run"] == self.offer.run for shard in iter_shards(folder))
        ]

    async def _localize_config(self, kept_paths: Mapping[str, Any], earlier: Path | None) -> Config:
        """Find or fetch the run's files, and return the settings that name them here.

        ``earlier`` is the folder in which this machine has joined the run before, if it has.
        """
        offer = self.offer
        values = {n: x for n, x in offer.settings.items() if n not in _STARTER_ONLY}
        values |= kept_paths
        unneeded = {*kept_paths, inputs.SAMPLES_SOURCE} if kept_paths else ()
        sources = [source for source in offer.sources if source.setting not in unneeded]
        for index, source in enumerate(sources):
            if source.setting == by_name.KEPT_FILES and earlier is not None:  # It has them too.
                sources[index] = dataclasses.replace(source, relative=str(earlier / KEPT))
        paths = await inputs.localize_inputs(sources, self.overrides, self, console(True), values)
        values |= {**self.overrides, **paths}
        self.stages_dir = inputs.stage_folder(sources, values.get("model.path"))
        script = values.pop("script", None)
        folder = values.pop("code", None)
        # With samples, the other paths of the data stay those of the starting machine.
        samples = [inputs.download_dir(x) for x in sources if x.setting == inputs.SAMPLES_SOURCE]
        has_samples = Path(paths.get("data.path", "")).parent in samples
        self._reads_data = not (has_samples or offer.is_generation)
        config = self.accept_settings(values | {"out": None})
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

    def accept_settings(self, values: Mapping[str, Any]) -> Config:
        """Return settings that come from the starting machine. Raises ConfigError."""
        if not self.offer.script:  # A script opens what it likes.
            check_paths(values, self._reads_data)
        return by_name.build(values)

    def _set_up_device(self, config: Config) -> None:
        trains = not self.offer.script
        is_chosen = "device" in self.overrides
        with status_line.doing("loading torch, and trying the device …"):
            self.config = self.environment.check_installation(config, trains, is_chosen)
        if self.config.device != config.device:
            self.on_say(f"note: there is no usable {config.device} here; --device auto is used")
        line = device.unused_gpu_note(self.config.device, is_chosen) if trains else None
        if line:
            self.on_say(line)

    async def _check_model(self) -> None:
        """Raise an error if the hub refuses the weights, or this machine the model's code."""
        from thinwire.models.files import Files

        model = self.config.model
        if self.offer.script or not model.path:
            return

        def check() -> None:
            if foreign_code.is_refused():
                from thinwire.models.loading import load_config

                load_config(model.source)
            if not Path(str(model.path)).exists():
                Files(model.source).check_access()

        await _run_in_thread(check)

    async def _set_up_folder(self, preferred: Path | None) -> None:
        if self.offer.run is None:
            return
        default = safe_join(Path("runs"), f"{self.offer.folder}-joined")
        folders = self._list_folders(self.offer.run)

        def claim() -> Path:
            folder, self._claim = folders.claim(default, preferred, self.overrides.get("out"))
            if self.offer.branch and not self.offer.is_stored_job:
                from thinwire.app.runs.copies import separate_copy

                separate_copy(folder, self.overrides)
            return folder

        # The copy of a run gets the files of its original, which may take minutes.
        folder = await _run_in_thread(claim) if self.offer.branch else claim()
        self.folder = self.moved_to / folder
        line = f"ready on {device.select_device(self.config.device)}, with the folder {self.folder}"
        self.on_say(line, is_status=True)


async def _run_in_thread(action: Callable[[], T]) -> T:
    """Call ``action`` while the heartbeats go on. The thread ends before any worker is forked."""
    thread = Background(action)
    while not thread.ended(0):
        await asyncio.sleep(TICK_S)
    return thread.result()


def list_code(offer: RunOffer) -> list[str]:
    """Return the names of the script, the plugins and the files of code of a run, if it has any."""
    names: list[str | Path] = [entry_point.display_name(name) for name in offer.script[:1]]
    names += offer.settings.get("plugin") or []
    for source in offer.sources:
        if not source.setting.startswith(("data.", "model.")):
            names += inputs.offered_files([source]).values()
    return [*dict.fromkeys(PureWindowsPath(name).name for name in names)]


def _format_names(names: Sequence[str]) -> str:
    rest = f" and {len(names) - _MAX_NAMED:,} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(names[:_MAX_NAMED]) + rest
