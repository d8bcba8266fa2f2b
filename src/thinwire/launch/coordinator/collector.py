"""Copies the other machines' checkpoints, and finally the result, to the starting machine."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from thinwire.config.run_info import RunInfo
from thinwire.launch.coordinator.backups import BackupSender
from thinwire.launch.coordinator.coordinator import LOG, Coordinator, RunState
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.protocol.conversation import SILENT_S, TICK_S
from thinwire.launch.transfer.copies import CheckpointCopy
from thinwire.network.tls import sockets
from thinwire.train.checkpoint import checkpoint_part
from thinwire.train.checkpoint.checkpoint_part import DamagedError
from thinwire.utils.console import status_line

_NO_COPY = "note: for eval and export, copy the others' folders rank-… here"

#: Handles losses and arrivals for a moment.
Poll = Callable[[], Awaitable[None]]


class CheckpointCollector:
    """Keeps the copy of the first process group's checkpoint, and has its backup sent.

    Args:
        run: The coordinator.
        folder: The run folder, or None if the job has none.
        arranged_after: Checkpoints up to this step were written by other ranks than the present.
    """

    def __init__(self, run: Coordinator, folder: Path | None, arranged_after: int = 0) -> None:
        config = run.config
        self._run = run
        self._folder = folder
        self._arranged_after = arranged_after
        self.copies = CheckpointCopy(Path(config.checkpoint.dir or folder or ""), config)
        self._backups = BackupSender(run, folder or Path())
        self._copying: asyncio.Task[None] | None = None
        # An elastic replica on one machine has all its shards there.
        is_spread = run.group_size > 1 or not config.parallel.elastic
        self._makes_copies = folder is not None and config.checkpoint.copy and is_spread

    def read_info(self) -> RunInfo:
        """Return the state that the ranks have recorded, which is empty without a run folder."""
        return RunInfo() if self._folder is None else RunInfo.read(self._folder)

    def saved_step(self) -> int:
        """Return the last step that all ranks have saved, or 0."""
        return self.read_info().committed

    def unfetched_slots(self) -> range:
        """Return the slots of other machines whose shards of the result are still to be fetched."""
        if not self._makes_copies or self._run.agent.phase_name != "complete":
            return range(0)
        if self.copies.step == self.read_info().result_step:  # It was copied during training.
            return range(0)
        config = self._run.config
        last_rank = config.processes // config.parallel.data - 1  # of one replica
        return range(1, config.get_machine(last_rank) + 1)

    def _first_group_machines(self) -> list[MachineRecord]:
        slots = self._run.slots
        return [slots[slot] for slot in self._run.group_slots(0) if slot in slots]

    def start_due_copy(self) -> None:
        """Start to copy a new checkpoint, if the pause after the last copy is over."""
        running = [
            machine for machine in self._first_group_machines() if machine.state is State.RUNNING
        ]
        if not self._makes_copies or len(running) < self._run.group_size:
            return
        if self._run.state is RunState.RUNNING:
            self._backups.announce_adapter()
        if not self.copies.pace.is_due or (self._copying and not self._copying.done()):
            return
        step = self.saved_step()
        # The last checkpoint is left to the end of the run, which needs less of it.
        if max(self.copies.step, self._arranged_after) < step < self.read_info().steps:
            self._copying = sockets.spawn(self._copy_and_back_up(step))

    async def _copy_and_back_up(self, step: int) -> None:
        await self._copy_checkpoint(step)
        if self.copies.step == step and self._backups.pace.is_due:
            await self._backups.send(step, self.copies.copy_dir)

    def format_copy_age(self, machine: MachineRecord) -> str:
        """Return the words on the copy's age that ``machine`` shows after its bar, if any."""
        if not self._makes_copies or self._run.state is not RunState.RUNNING:
            return ""
        if not self.copies.step:
            return "no copy yet" if self._copying else ""
        minutes = int(time.time() - self.copies.saved_at) // 60
        if minutes >= 120:
            return f"copy {minutes // 60} h old"
        return f"copy {minutes} min old" if minutes > 0 else "copy <1 min old"

    def cancel_copy(self) -> None:
        """Cancel the copy that is in progress."""
        if self._copying is not None:
            self._copying.cancel()

    async def stop_copy(self) -> None:
        """Cancel the copy that is in progress, and wait until it has removed its files."""
        self.cancel_copy()
        if self._copying is not None:
            await asyncio.wait([self._copying])

    async def _copy_checkpoint(self, step: int, foreground: bool = False) -> None:
        try:
            await self.copies.refresh(step, self._first_group_machines(), foreground)
            LOG.info("the copy of the checkpoint is that of step %d", self.copies.step)
        except (OSError, DamagedError) as error:
            LOG.info("step %d is not copied: %s", step, error)
            self.copies.pace.postpone()
            # After its last step, a run deletes the references that a copy may be fetching.
            if foreground or self._run.agent.phase_name not in ("closing", "complete"):
                self._run.agent.on_say(f"note: can't copy the others' checkpoint here: {error}")

    async def copy_last_checkpoint(self) -> None:
        """Copy the checkpoint of a stopped run, unless that would keep the user waiting."""
        machines = self._first_group_machines()
        if not self._makes_copies or len(machines) < self._run.group_size:
            return
        step = self.saved_step()
        copying = sockets.spawn(self._copy_checkpoint(step, foreground=True))
        while not copying.done() and all(map(_is_responsive, machines)):
            await asyncio.sleep(TICK_S)
        if self.copies.step != step:
            self._run.agent.on_say(_NO_COPY)
        elif step:
            await self._send_last_backup(step, self.copies.copy_dir)

    async def _send_last_backup(self, step: int, parent: Path) -> None:
        """Send the backup at the end of a run, but wait for no machine that is silent."""
        machine = self._backups.machine
        if machine is None:
            return
        local = self._run.slots[0]
        sending = sockets.spawn(self._backups.send(step, parent, is_last=True))
        with status_line.doing(f"sending {machine.host} the backup"):
            while not sending.done() and _is_responsive(machine) and _is_responsive(local):
                await asyncio.sleep(TICK_S)
        sending.cancel()
        if not _is_responsive(machine) and self._backups.step != step:
            line = f"note: {machine.host} does not answer, and gets no backup of step {step}"
            self._run.agent.on_say(line)

    async def fetch_result(self, poll: Poll) -> None:
        """Fetch the result. Raises RunOver if a machine that has a shard of it does not return."""
        config = self._run.config
        if not self._makes_copies:
            if self._folder is not None and config.ranks > len(config.get_ranks(0)):
                self._run.agent.on_say(_NO_COPY)
            return
        step = self.read_info().result_step
        while True:
            machines = self._available_senders()
            if len(machines) > len(self.unfetched_slots()):
                await self._try_fetch(step, machines, poll)
            if self.copies.step == step:  # A copy from the time of training will do too.
                break
            await poll()
        self.copies.move_into_place()
        LOG.info("the result, step %d, is on this machine", step)
        if not config.checkpoint.keeps_references:  # The copy may be from the time of training.
            for folder in checkpoint_part.rank_folders(self.copies.shard_root).values():
                checkpoint_part.delete_references(folder)
        await self._send_last_backup(step, self.copies.shard_root)

    def _available_senders(self) -> list[MachineRecord]:
        """Return the first machines in rank order, up to the first one that can't send.

        A silent machine with a shard of the result is included, since its link may come back.
        """
        slots = self._run.slots
        holders = self.unfetched_slots()

        def can_send(slot: int) -> bool:
            machine = slots.get(slot)
            if machine is None or machine.link.ended:
                return False
            return slot == 0 or slot in holders or _is_responsive(machine)

        return [slots[slot] for slot in itertools.takewhile(can_send, self._run.group_slots(0))]

    async def _try_fetch(self, step: int, machines: list[MachineRecord], poll: Poll) -> None:
        """Fetch the result from ``machines``, unless one of them is lost meanwhile."""
        if self.copies.step == step and len(machines) < self._run.group_size:
            return  # The earlier copy is fuller than this one would be.

        def are_connected() -> bool:
            return self._available_senders()[: len(machines)] == machines

        refresh = self.copies.refresh(step, machines, foreground=True, is_result=True)
        copying = sockets.spawn(refresh)
        try:
            while not copying.done() and are_connected():
                await poll()
        finally:
            copying.cancel()
            (error,) = await asyncio.gather(copying, return_exceptions=True)
        if self.copies.step != step and are_connected():
            reason = error or "its checkpoint is gone"
            self._run.fail(1, f"can't fetch the result from the other machines: {reason}")


def _is_responsive(machine: MachineRecord) -> bool:
    return not machine.link.ended and machine.link.silent <= 2 * SILENT_S
