"""A machine of a run: it makes itself ready, and starts and ends its ranks as the hub says."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import json
import math
import socket
import tempfile
import time
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

import thinwire
from thinwire.console.screen import console
from thinwire.console.words import full_disk_line, one_line, printable
from thinwire.network import interfaces
from thinwire.network.sealed.dialling import Address, Caller, WrongKey, spawn
from thinwire.network.sealed.key import Key
from thinwire.train import launch
from thinwire.train.feasibility import device
from thinwire.train.joining import inputs, receiving
from thinwire.train.joining.conversation import SILENT_S, TICK_S, Conversation, below
from thinwire.train.machines import lines, processes
from thinwire.train.machines.stop import held, phase_in, say, stopped_by
from thinwire.train.machines.team import address_of
from thinwire.train.machines.workers import Worker, first_reason, stop_all, was_killed
from thinwire.train.settings import by_name
from thinwire.train.settings.config import Config, ConfigError

KEY = "THINWIRE_KEY"
_CLAIM = ".joined"
_CLOCK_S = 60.0
_LAST_WORDS_S = 1.0
#: What a joining machine does not take over.
_OF_THE_STARTER = ("out", "checkpoint.dir", "link.interface", "link.ports", "json")


def versions() -> dict[str, str]:
    """Return the releases here. Those of torch may differ, since each gives the golden bytes."""
    return {"thinwire": thinwire.__version__, "torch": metadata.version("torch").partition("+")[0]}


class Member(Conversation):
    """This machine, with its ``own`` settings. ``folder``: of the run, if it has been started
    here."""

    def __init__(
        self, hub: Address, key: Key, own: Mapping[str, Any], folder: Path | None = None
    ) -> None:
        super().__init__()
        self._hub, self._key, self._own = hub, key, own
        self._starts, self._folder = folder is not None, folder or Path()
        self._source = "" if self._starts else address_of(own.get("link.interface"))
        self._caller = Caller(self.link, hub, key, self._source)
        self._config, self._offer = Config(), dict[str, Any]()
        self._workers: list[Worker] = []
        self._work: asyncio.Task[None] | None = None
        self._scratch: Path | None = None
        self._signalled_at = -math.inf
        self._stages: Path | None = None  # the folder that receives this machine's stages
        self._is_stopping, self._said = False, ""
        self._code: int | None = None

    async def attend(self) -> int:
        """Take part until the run ends for this machine; returns the exit code."""
        self._work = spawn(self._prepare())
        while self._code is None:
            await asyncio.sleep(TICK_S)
            if (
                self._work.done()
                and not self._work.cancelled()
                and (error := self._work.exception())
            ):
                if not isinstance(error, ValueError | OSError):
                    raise error
                self._leave(2, full_disk_line(error, self._folder.absolute()) or one_line(error))
            self._watch_hub()
        self._work.cancel()
        await asyncio.wait([self._work, spawn(self.link.leave(_LAST_WORDS_S))], timeout=2)
        return self._code

    def _leave(self, code: int, why: str) -> None:
        self.tell("leaving", code=code, why=why)
        self.on_end(code, why if code > 128 else f"error: {why}")

    def _watch_hub(self) -> None:
        link, error, where = self.link, self._caller.error, "{} port {}".format(*self._hub)
        if not self._offer and isinstance(error, WrongKey):
            self._leave(2, f"{where}: {error}; type the line that thinwire start has shown")
        elif not self._offer:
            if link.down > self._config.pipeline.first_deadline:
                self._leave(1, f"{where} has not answered for {link.down:.0f} s")
            elif error is not None:
                self.on_say(
                    f"waiting for {where} ({lines.reason(error)}): does thinwire start run "
                    "there, and is the port open?"
                )
        elif link.ended or link.silent > SILENT_S:
            host, deadline = self._offer["host"], self._config.pipeline.deadline
            again = f"type there: {self._offer['again']}, then its new line here"
            if (
                link.ended
                or isinstance(error, ConnectionRefusedError | WrongKey)
                or link.silent > deadline
            ):
                self._leave(
                    1,
                    f"{host}, which started the run, is gone or has given this machine up; "
                    f"if it is gone, {again}",
                )
            else:
                self.on_say(
                    f"{host} is silent; waiting up to {deadline:g} s. If it has died, {again}"
                )

    def interrupt(self, number: int) -> None:
        """The first signal in training saves the run and stops it; any other leaves at once."""
        if time.monotonic() < self._signalled_at + launch.SAME_S:
            return  # A wrapper has passed on what the terminal has sent.
        self._signalled_at = time.monotonic()
        stops_all = self._starts or not self._offer.get("elastic")
        if self.phase == "training" and self._workers and stops_all and not self._is_stopping:
            self._is_stopping = True
            launch.ask_to_stop(self._workers[0], number, self._config.parallel.sync_every)
        else:
            line = stopped_by(number).removeprefix("thinwire: ")
            if self._starts and self._offer and self._parts():
                line += f"; go on with: {self._offer['again']}"
            self._leave(128 + number, line)

    @property
    def phase(self) -> str | None:
        """How far this machine's ranks have come, as ``Stop`` notes it."""
        noted = self._scratch and phase_in(self._scratch)
        return noted[0] if noted else None

    async def _prepare(self) -> None:
        offer = await self.ask("machine", host=socket.gethostname())
        self._compare(offer)
        self._offer, values = offer, dict(offer["settings"])
        self._config = by_name.build(values)
        if not self._starts:
            left_out = (
                *_OF_THE_STARTER,
                *(("export_to", "push", "log") if offer["elastic"] else ()),
            )
            values = {name: v for name, v in values.items() if name not in left_out} | {**self._own}
            sources = [inputs.Source(*source) for source in offer["sources"]]
            values |= await inputs.localized(sources, self._own, self, console(True))
            self._stages = inputs.stage_folder(sources, values.get("model.path"))
            offer["script"][:1] = [values.pop("script")] if offer["script"] else []
            config = dataclasses.replace(by_name.build(values), out=None)
            self._config = load_and_check(config, not offer["script"], "device" in self._own)
            if self._config.device != config.device:
                self.on_say(f"note: there is no {config.device} here; --device auto is used")
            is_open = "device" not in self._own and not offer["script"]
            if is_open and (line := device.unused(self._config.device)):
                self.on_say(line)
            if offer["run"]:
                self._folder = self._own_folder(offer["folder"], offer["run"])
                self.on_say(
                    f"ready on {device.chosen(self._config.device)}, with the folder "
                    f"{self._folder}; progress shows on {offer['host']}"
                )
        self._tell_ready()

    def _tell_ready(self) -> None:
        seat = self._stages and receiving.last_seat(self._stages)
        self.tell("ready", parts=[[*part] for part in self._parts()], seat=seat or 0)

    def on_stages(self, seat: int, sizes: dict[str, int], partial: list[Any]) -> None:
        self._work = spawn(self._fetch_stages(seat, sizes, partial))

    async def _fetch_stages(self, seat: int, sizes: dict[str, int], partial: list[Any]) -> None:
        if self._stages:  # Otherwise this machine has the whole model.
            await receiving.receive_stages(seat, sizes, partial, self._stages, self, console(True))
        self._tell_ready()

    def _compare(self, offer: Mapping[str, Any]) -> None:
        host, ahead = offer["host"], time.time() - offer["time"]
        for name, here in versions().items():
            if here != (there := offer["versions"][name]):
                difference = f"{name} is {here} here and {there} on {host}"
                if name != "torch":
                    raise ConfigError(f"{difference}; install the same")
                self.on_say(f"note: {difference}; that works if both give the same bytes")
        if others := offer["settings"].keys() ^ {entry.name for entry in by_name.settings()}:
            raise ConfigError(
                f"thinwire here and on {host} differ in {min(others)}; install the same"
            )
        if abs(ahead) > _CLOCK_S:
            self.on_say(
                f"note: this clock is {ahead / 60:+.0f} minutes from that of {host}; the run does "
                "not mind, but logs can't be compared"
            )

    def _own_folder(self, name: str, run: str) -> Path:
        """Return the run's folder here: that of an earlier time, or a new one. Machines that share
        a disk have one each."""
        from thinwire.store import FolderInUseError, FolderLock
        from thinwire.train.run import run_folder

        usual = (below(Path("runs"), f"{name}-joined{-k or ''}") for k in itertools.count())
        for folder in [Path(self._own["out"])] if self._own.get("out") else usual:
            with contextlib.suppress(ConfigError, FolderInUseError):
                is_new = not folder.exists() or {p.name for p in folder.iterdir()} <= {_CLAIM}
                if is_new or run_folder.read(folder)["run"] == run:
                    (folder / _CLAIM).mkdir(parents=True, exist_ok=True)
                    self._claim = FolderLock(folder / _CLAIM)
                    if is_new:
                        run_folder.found(folder, run)
                    return folder
        raise ConfigError(f"--out {folder} has other files, or is in use; name a new folder")

    def _parts(self) -> dict[tuple[int, int], Path]:
        """Return the folders of the checkpoints here that can be trained from, by rank and step."""
        from thinwire.train.folder import checkpoint_part

        return {
            (rank, part.manifest["step"]): part.folder
            for rank, folder in checkpoint_part.rank_folders(self.checkpoints).items()
            for part in checkpoint_part.parts(folder)
            if part.manifest["run"] == self._offer["run"]
            and part.content >= checkpoint_part.Content.TRAINING
        }

    @property
    def checkpoints(self) -> Path:
        return Path(self._config.checkpoint.dir or self._folder)

    def on_files(self, step: int, ranks: list[int]) -> dict[str, int]:
        """Offer these ranks' parts of a checkpoint, with their references, and keep them until
        ``on_release``; returns the files' sizes, none if a part is gone."""
        from thinwire.train.folder import checkpoint_part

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
        from thinwire.train.folder.checkpoint_part import HELD

        for mark in self.checkpoints.glob(f"rank-*/{HELD.format('*')}"):
            mark.unlink(missing_ok=True)

    def on_say(self, line: str) -> None:
        if line != self._said and self._code is None:
            self._said = line
            say(f"thinwire: {printable(line)}")

    def on_end(self, code: int, line: str) -> None:
        if line:
            self.on_say(line)
        self._code = int(code) if self._code is None else self._code

    def on_go(self, copies: list[str], **job: Any) -> None:
        self._work = spawn(self._run(copies, job))

    def on_halt(self) -> None:
        self._work = spawn(self._halt(self._work))

    async def _halt(self, work: asyncio.Task[None] | None) -> None:
        if work is not None:
            work.cancel()
            await asyncio.wait([work])
        self._tell_ready()

    async def _run(self, copies: list[str], job: dict[str, Any]) -> None:
        """Run this machine's ranks, after fetching the ``copies`` of their checkpoint."""
        await self.fetch({name: below(self.checkpoints, name) for name in copies})
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as name:
            self._scratch, self._workers, self._is_stopping = Path(name), [], False
            try:
                self._start(job, self._scratch)
                await self._report(self._scratch)
            finally:
                for worker in self._workers:
                    worker.process.kill()
                stop_all(self._workers)
                launch.show_cursor()

    def _start(self, job: dict[str, Any], scratch: Path) -> None:
        shared = ("script", "elastic", "examines", "revision", "has_own_head")
        job |= {name: self._offer[name] for name in shared}
        job |= {
            "settings": by_name.values_of(self._config),
            "folder": str(self._folder),
            "again": self._offer["again"]
            + ("" if self._starts else f"  # on {self._offer['host']}"),
            "entry": "thinwire.train.joining.rank:run_rank",
            "hub": self._hub,
            "source": self._source,
            "host": job["host"] or self._source or interfaces.address_towards(self._hub[0]),
            "environment": {KEY: self._key.text},  # the folder is this user's alone
        }
        (scratch / "job.json").write_text(json.dumps(job), encoding="utf-8")
        for number in range(self._config.nproc or 1):
            with held():
                self._workers.append(worker := launch.start_worker(scratch, (), self._workers))
            worker.rank = job["first_rank"] + number
            worker.tell(0)

    async def _report(self, scratch: Path) -> None:
        workers, failed = self._workers, list[Worker]()
        while not failed and any(worker.ended_at is None for worker in workers):
            await asyncio.sleep(2 * TICK_S)
            for worker in workers:
                if worker.process.poll() is not None:
                    worker.ended_at = time.monotonic()
            failed = [worker for worker in workers if worker.failed]
        if not failed:
            self.tell("ended", code=max(worker.process.returncode for worker in workers))
            return
        why, code, is_consequence = first_reason(failed, scratch)
        is_killed = any(was_killed(worker, scratch) for worker in failed)
        self.tell("failed", code=code, why=why, killed=is_killed, consequence=is_consequence)


def load_and_check(config: Config, trains: bool, is_own_device: bool = True) -> Config:
    """Import what the ranks need, and refuse a machine that can't do its part, whose device does
    not work, or whose codecs give other bytes than everybody's.

    Returns the settings, with ``auto`` for a device that is another machine's and is missing here.
    """
    processes.preload(["numpy", "thinwire.train.joining.rank", *launch.modules_of(config)])
    import torch

    from thinwire import golden
    from thinwire.train.feasibility import spec_checks
    from thinwire.train.feasibility.resolving import Launcher, resolve

    torch.set_num_threads(1)  # or this process could not fork
    if not is_own_device:
        config = dataclasses.replace(config, device=device.here(config.device))
    if trains:
        spec_checks.check_machine(resolve(config, Launcher(config.processes, config.processes)))
        device.check_works(config.device)
    if difference := golden.first_difference():
        raise ConfigError(f"{difference}; see thinwire selftest")
    return config
