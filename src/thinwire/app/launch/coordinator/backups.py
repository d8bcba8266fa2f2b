"""Sends one other machine a backup of the trained weights, so that they are on two disks."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from typing import Any

from thinwire.app.launch.coordinator.coordinator import Coordinator
from thinwire.app.launch.coordinator.log import LOG
from thinwire.app.launch.coordinator.records import Machine
from thinwire.app.launch.protocol.conversation import TICK_S
from thinwire.app.launch.transfer.backup import (
    count_replica_shards,
    list_backup_files,
    list_early_files,
)
from thinwire.app.launch.transfer.pace import TransferPace
from thinwire.app.runs.checkpoint.checkpoint_part import DamagedError
from thinwire.app.runs.run_info import RunInfo
from thinwire.network.tls.sockets import spawn
from thinwire.utils.console.words import Detail
from thinwire.utils.units import bytes_text

#: A whole model may take hours to send at the end of a run, and the disk is somebody else's.
_MAX_MODEL_BYTES = 10**9
_SLOT = 1
_ASSUMED_BANDWIDTH = 2e6  # bit/s, if the run has not measured its links


class BackupSender:
    """Sends the second machine the weights of checkpoints that this machine has whole.

    Args:
        run: The coordinator.
        folder: The run folder.

    Attributes:
        step: The step of the last backup that has arrived, or 0.
        pace: Says when the next backup may begin.
    """

    def __init__(self, run: Coordinator, folder: Path) -> None:
        self._run = run
        self._folder = folder
        self._is_adapter = run.roster.config.lora.rank is not None
        self._is_enabled = run.roster.config.checkpoint.copy_adapter
        self._announced: Machine | None = None
        self._problem = ""
        self._sending_early: asyncio.Task[None] | None = None
        self._early_step = 0
        self.step = 0
        self.pace = TransferPace(run.roster.config.checkpoint.minutes)

    @property
    def machine(self) -> Machine | None:
        """The machine that gets the backup, if any does."""
        machine = self._run.roster.slots.get(_SLOT) if self._is_enabled else None
        return None if machine is None or self._run.is_revoked(machine) else machine

    def announce_adapter(self) -> None:
        """Say where an adapter goes. Whether other weights do is known only with their size."""
        if self._is_adapter:
            self._announce()

    def _announce(self) -> None:
        machine = self.machine
        earlier = self._announced
        if machine is not None and (earlier is None or earlier.host != machine.host):
            self._announced = machine
            content = "adapter" if self._is_adapter else "weights"
            line = f"backups of the {content} go to {machine.host}"
            self._run.environment.show(Detail(f"{line}, unless --checkpoint.copy-adapter is false"))
            LOG.info("%s", line)

    def start_early(self, step: int, shard_root: Path) -> None:
        """Begin the last backup with this machine's own shards, while the others are fetched."""
        machine = self.machine
        if machine is None or (self._sending_early is not None and self._early_step == step):
            return
        if self._sending_early is not None:  # The last validation has changed the result.
            self._sending_early.cancel()
        self._early_step = step
        self._sending_early = spawn(self._send_early(machine, step, shard_root))

    async def _send_early(self, machine: Machine, step: int, shard_root: Path) -> None:
        try:
            size = count_replica_shards(shard_root, step)
            machine.backup = list_early_files(shard_root, step, size)
            sizes = {name: path.stat().st_size for name, path in machine.backup.items()}
            order = {"step": step, "size": size, "sizes": sizes, "facts": None}
            problem = await self._request_early(machine, order)
        except (OSError, DamagedError) as error:  # The whole backup follows, and shows its own.
            problem = error
        LOG.info("the first part of the backup on %s: %s", machine.host, problem or "complete")

    async def _request_early(self, machine: Machine, order: dict[str, Any]) -> Any:
        """Leave half of the link to the last validation, which the adapter waits for.

        A transfer that yields would hardly move, since the result delays its confirmations.
        """
        bandwidth = RunInfo.read(self._folder).bandwidth or _ASSUMED_BANDWIDTH
        request = spawn(machine.request("backup", **order, is_last=True, is_early=True))
        try:
            machine.upload_limit = bandwidth / 8 / 2
            while not request.done() and self._run.agent.phase_name not in ("closing", "complete"):
                await asyncio.wait([request], timeout=TICK_S)
            machine.upload_limit = math.inf
            return await request
        finally:
            machine.upload_limit = math.inf
            request.cancel()

    async def send(self, step: int, parent: Path, is_last: bool = False) -> None:
        """Send the shards of ``step`` in ``parent``. A failure is shown, and ends nothing.

        The backup at the end of a run ``is_last``, and takes the whole link.
        """
        machine = self.machine
        if machine is None:
            return
        if self._sending_early is not None:
            try:
                await self._sending_early
            finally:  # If this is cancelled, so is that task.
                self._sending_early = None
        try:
            problem = await self._transfer(machine, step, parent, is_last)
        except (OSError, DamagedError) as error:
            problem = "" if machine.link.ended else str(error)  # A loss has a line of its own.
        if problem and (is_last or problem != self._problem):
            self._run.agent.on_say(f"note: {machine.host} has no backup of step {step}: {problem}")
        self._problem = problem

    async def _transfer(self, machine: Machine, step: int, parent: Path, is_last: bool) -> str:
        """Return why the machine has not taken the backup, or ""."""
        size = count_replica_shards(parent, step)
        files = list_backup_files(self._folder, parent, step, size)
        sizes = {name: path.stat().st_size for name, path in files.items()}
        nbytes = sum(sizes.values())
        if not self._is_adapter and nbytes > _MAX_MODEL_BYTES:
            self._is_enabled = False
            self._run.agent.on_say(
                f"note: no other machine gets a backup, since the weights have {bytes_text(nbytes)}"
            )
            return ""
        self._announce()
        machine.backup = files
        order = {"step": step, "size": size, "sizes": sizes, "facts": self._collect_facts()}
        with self.pace.measure(lambda: machine.link.sent_bytes):
            try:
                problem = await machine.request("backup", **order, is_last=is_last)
            finally:
                machine.send("cancel_backup")
        LOG.info("the backup of step %d on %s: %s", step, machine.host, problem or "complete")
        if not problem:
            self.step = step
        return str(problem)[:200]

    def _collect_facts(self) -> dict[str, Any]:
        """Return the entries of ``run.json`` that a machine may lack, having seen only a part."""
        run_info = RunInfo.read(self._folder)
        names = run_info.base.keys() & {"commit", "digest", "file"}
        facts: dict[str, Any] = {"base": {name: run_info.base[name] for name in sorted(names)}}
        # The system prompt is a part of the data.
        if run_info.system is not None and not self._run.roster.config.data.own:
            facts["system"] = run_info.system
        return facts
