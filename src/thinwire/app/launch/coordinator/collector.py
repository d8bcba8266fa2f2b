"""Copies the other machines' checkpoints, and finally the result, to the starting machine.

The best model up to a checkpoint is always fetched before that checkpoint. So whichever machine is
lost, the run returns to a step from which it can still deliver its best model.

After the last step, an adapter goes before everything else: it is fetched and exported while the
ranks still validate. The backup travels in the other direction meanwhile, and any optimizer state
follows.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine, Iterable, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.launch.coordinator.backups import BackupSender
from thinwire.app.launch.coordinator.coordinator import Coordinator
from thinwire.app.launch.coordinator.early_export import export_adapter
from thinwire.app.launch.coordinator.log import LOG
from thinwire.app.launch.coordinator.records import Machine
from thinwire.app.launch.protocol.conversation import SILENT_S, TICK_S, read_clock
from thinwire.app.launch.transfer.copies import CheckpointCopy
from thinwire.app.runs import metrics
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import DamagedError
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.network.tls import sockets
from thinwire.utils.console import status_line

_NO_COPY = "note: for eval and export, copy the others' folders rank-… here"


class CheckpointCollector:
    """Keeps the copy of the first process group's checkpoint, and has its backup sent."""

    def __init__(self, run: Coordinator, folder: Path) -> None:
        config = run.roster.config
        self._run = run
        self._roster = run.roster
        self._folder = folder
        self._copies = CheckpointCopy(StoredRun(folder).find_shard_root(config), config)
        self._backups = BackupSender(run, folder)
        self._copying: asyncio.Task[None] | None = None
        self._transferring = asyncio.Lock()  # A cancelled transfer has yet to remove its files.
        self._sought = 0, 0  # the best and the saved step when a copy was last begun
        # An elastic replica on one machine has all its shards there.
        is_spread = run.roster.group_size > 1 or not config.parallel.elastic
        self._makes_copies = config.checkpoint.copy and is_spread
        self._delivering: asyncio.Task[None] | None = None  # the adapter, after the last step
        self._began: float | None = None  # when the training did
        # This reads a manifest, and is asked at each tick.
        self._estimate_optional_bytes = functools.cache(self._copies.estimate_optional_bytes)

    def format_resume_hint(self, command: str) -> str:
        """Return the end of an error message that says how to resume, if a step is saved."""
        step = RunInfo.read_if_any(self._folder).committed
        host = self._run.environment.host
        return f"; go on from step {step} on {host} with: {command}" if step else ""

    def format_copy_age(self) -> str:
        """Return the words on the copy's age that the machines show after their bar, if any."""
        if not self._makes_copies or not self._copies.step:
            return "not saved yet" if self._copying else ""
        minutes = int(self._run.environment.read_wall_clock() - self._copies.saved_at) // 60
        if minutes >= 120:
            return f"saved {minutes // 60} h ago"
        return f"saved {minutes} min ago" if minutes > 0 else "saved <1 min ago"

    # During training.

    def has_best(self, info: RunInfo) -> bool:
        """Return whether this machine has the best model so far, if there is one."""
        return not info.best or self._copies.has_model(info.best)

    def drop_later_bests(self, step: int) -> None:
        """Delete the copies of best models whose steps the run is about to repeat."""
        self._copies.best.drop_after(step)

    def start_due_copy(self, machines: Sequence[Machine], info: RunInfo) -> None:
        """Start to copy a new checkpoint if its pause is over, and new best adapters at once."""
        if not self._makes_copies:
            return
        self._backups.announce_adapter()
        if self._began is None and self._run.agent.phase_name:
            self._began = read_clock()
        # The last checkpoint is left to the end of the run, which needs less of it.
        if info.committed >= info.steps or self._is_closing:
            if self._run.agent.phase_name:  # Until then, the steps may be an earlier command's.
                self._start_delivery(machines)
            return
        if self._copying and not self._copying.done():
            return
        is_new = self._copies.step < info.committed
        is_due = is_new and self._copies.pace.is_due and not self._is_too_early(info)
        is_urgent = bool(self._roster.config.lora.rank) and not self.has_best(info)
        if is_due or (is_urgent and self._sought != (info.best, info.committed)):
            self._sought = info.best, info.committed
            step = info.committed if is_due else 0
            self._copying = sockets.spawn(self._copy_and_back_up(machines, step, info))

    def _is_too_early(self, info: RunInfo) -> bool:
        """Return whether the first copy would cost more than the little training that it protects.

        Only a checkpoint that the settings have not asked for has to wait.
        """
        if self._copies.step or self._began is None:
            return False
        nbytes = self._estimate_optional_bytes(info.committed)
        delay = self._copies.pace.compute_first_delay(nbytes, info.bandwidth)
        return read_clock() < self._began + delay

    async def _copy_and_back_up(
        self, machines: Sequence[Machine], step: int, info: RunInfo
    ) -> None:
        await self._copy_checkpoint(machines, step, info)
        if step and self._copies.step == step and self._backups.pace.is_due:
            await self._backups.send(step, self._copies.copy_dir)

    def cancel_copy(self) -> None:
        """Cancel the copy that is in progress, and the delivery of the adapter."""
        self._sought = 0, 0
        for task in filter(None, (self._copying, self._delivering)):
            task.cancel()
        self._delivering = None

    async def _copy_checkpoint(
        self, machines: Sequence[Machine], step: int, info: RunInfo, foreground: bool = False
    ) -> None:
        best = info.best if info.best <= info.committed else 0
        try:
            async with self._transferring:
                if await self._copies.refresh(step, machines, foreground, best=best):
                    LOG.info("the copy of the checkpoint is that of step %d", step)
        except (OSError, DamagedError) as error:
            LOG.info("step %d is not copied: %s", step or best, error)
            self._copies.pace.postpone()
            # After its last step, a run deletes the references that a copy may be fetching.
            if foreground or not self._is_closing:
                self._run.agent.on_say(f"note: can't copy the others' checkpoint here: {error}")

    def send_copy(self, machines: Sequence[Machine], after_step: int = 0) -> bool:
        """Send the copy to those of the first process group that need it; returns whether any does.

        The ranks fetch from the copy of an arrangement that ended at ``after_step`` by themselves,
        tensor by tensor.
        """
        config = self._roster.config
        saved = [
            {(x.step, x.attempt) for x in machine.shards if x.rank in config.get_ranks(slot)}
            for slot, machine in enumerate(machines)
        ]
        own_step, _ = max(set.intersection(*saved), default=(0, ""))
        if max(own_step, after_step) < self._copies.step:
            for slot, machine in enumerate(machines):
                if (self._copies.step, self._copies.attempt) not in saved[slot]:
                    machine.send_copy(self._copies.list_files(config.get_ranks(slot)))
        return not all(machine.is_ready for machine in machines)

    # After the last step.

    @property
    def _is_closing(self) -> bool:
        """Whether the ranks have saved their last step, and know which step is the result."""
        return self._run.agent.phase_name in ("closing", "complete")

    def _start_delivery(self, machines: Sequence[Machine]) -> None:
        config = self._roster.config
        has_adapter = config.lora.rank and config.export_to and not config.parallel.elastic
        if has_adapter and self._delivering is None and not self._run.exported_step:
            self.cancel_copy()
            self._delivering = sockets.spawn(self._deliver(machines, Path(str(config.export_to))))

    async def _deliver(self, machines: Sequence[Machine], out: Path) -> None:
        """Fetch and export the adapter. If that fails, the end of the run does it."""
        try:
            # The last validation seldom changes the result, so the fetch does not wait for it.
            await self._fetch_likely_result(machines)
            await self._wait_for_phase("closing", "complete")
            step = await self._fetch_likely_result(machines)
        except (OSError, DamagedError) as error:
            LOG.info("the adapter is not fetched yet: %s", error)
            return
        records = (x for x in metrics.read_metrics(self._folder) if x["step"] == step)
        if not any(isinstance(x.get("val_loss_codec"), float) for x in records):
            await self._wait_for_phase("complete")  # An infinite loss may yet fail the run.
        if self._copies.has_model(step) and await export_adapter(self._folder, step, out):
            self._run.exported_step = step
            LOG.info("the adapter of step %d is exported", step)
            self._run.agent.on_say(f"the adapter of step {step} is ready in {out}")

    async def _fetch_likely_result(self, machines: Sequence[Machine]) -> int:
        """Fetch the weights that are the result so far, and return their step."""
        step = RunInfo.read(self._folder).result_step
        self._backups.start_early(step, self._copies.shard_root)
        async with self._transferring:
            await self._copies.fetch_model(step, machines)
        return step

    async def _wait_for_phase(self, *names: str) -> None:
        while self._run.agent.phase_name not in names:
            await asyncio.sleep(TICK_S)

    # When the ranks have ended.

    async def copy_last_checkpoint(self, machines: Sequence[Machine]) -> None:
        """Copy the checkpoint of a stopped run, unless that would keep the user waiting."""
        self.cancel_copy()
        info = RunInfo.read(self._folder)
        if not self._makes_copies or len(machines) < self._roster.group_size:
            return
        copying = self._copy_checkpoint(machines, info.committed, info, foreground=True)
        await self._run_while(copying, lambda: all(map(_is_responsive, machines)))
        if self._copies.step != info.committed:
            self._run.agent.on_say(_NO_COPY)
        elif info.committed:
            await self._send_last_backup(info.committed, self._copies.copy_dir)

    async def _run_while(self, work: Coroutine[Any, Any, Any], holds: Callable[[], bool]) -> None:
        """Do some work, and cancel it as soon as a condition no longer holds."""
        task = sockets.spawn(work)
        try:
            while not task.done() and holds():
                await asyncio.wait([task], timeout=TICK_S)
        finally:
            task.cancel()
        if task.done() and holds():
            task.result()

    async def _send_last_backup(self, step: int, parent: Path) -> None:
        """Send the backup at the end of a run, but wait for no machine that is silent."""
        machine = self._backups.machine
        if machine is None:
            return
        ends = self._roster.slots[0], machine
        with status_line.doing(f"sending {machine.host} the backup"):
            sending = self._backups.send(step, parent, is_last=True)
            await self._run_while(sending, lambda: all(map(_is_responsive, ends)))
        if not _is_responsive(machine) and self._backups.step != step:
            line = f"note: {machine.host} does not answer, and gets no backup of step {step}"
            self._run.agent.on_say(line)

    def list_holders(self, info: RunInfo) -> range:
        """Return the slots of other machines whose shards of a result are still to be fetched."""
        if not self._makes_copies or self._copies.has_model(info.result_step):
            return range(0)
        config = self._roster.config
        last_rank = config.processes // config.parallel.data - 1  # of one replica
        return range(1, config.get_machine(last_rank) + 1)

    def list_result_slots(self, machine: Machine, slots: Iterable[int], info: RunInfo) -> list[int]:
        """Return those of these slots whose shards of the result are needed, and on ``machine``."""
        ranks = {shard.rank for shard in machine.shards if shard.step == info.result_step}
        holders = [slot for slot in slots if slot in self.list_holders(info)]
        return [slot for slot in holders if ranks.issuperset(self._roster.config.get_ranks(slot))]

    async def fetch_result(self) -> None:
        """Fetch the result, as soon as its machines are there. Raises OSError."""
        config = self._roster.config
        if self._makes_copies:
            await self._finish_delivery()
        self.cancel_copy()
        if not self._makes_copies:
            if config.ranks > len(config.get_ranks(0)):
                self._run.agent.on_say(_NO_COPY)
            return
        info = RunInfo.read(self._folder)
        step = info.result_step
        while not await self._try_fetch(info):
            await asyncio.sleep(TICK_S)
        async with self._transferring:
            self._copies.move_into_place(step)
        LOG.info("the result, step %d, is on this machine", step)
        if not config.checkpoint.keeps_references:  # The copy may be from the time of training.
            for folder in checkpoint_part.rank_folders(self._copies.shard_root).values():
                checkpoint_part.delete_references(folder)
        await self._send_last_backup(step, self._copies.shard_root)

    async def _finish_delivery(self) -> None:
        """Deliver the adapter now if that is still to do, but wait for no machine that is lost."""
        machines = self._roster.list_members(self._roster.get_group(0))
        if len(machines) < self._roster.group_size or self._run.agent.phase_name != "complete":
            return
        self._start_delivery(machines)
        task = self._delivering
        with status_line.doing("fetching and exporting the adapter"):
            while task and not task.done() and all(map(_is_responsive, machines)):
                await asyncio.wait([task], timeout=TICK_S)

    async def _try_fetch(self, info: RunInfo) -> bool:
        """Fetch the result unless a machine is lost meanwhile, and return whether it is here."""
        step = info.result_step
        holders = self._roster.list_members(self.list_holders(info))
        group = self._roster.list_members(self._roster.get_group(0))

        def can_send(machine: Machine) -> bool:  # The link of a silent holder may come back.
            return _is_responsive(machine) or (machine in holders and not machine.link.ended)

        machines = [*filter(can_send, group)]
        # A copy from the time of training will do, and may be fuller than this one would be.
        needed = self._roster.group_size if self._copies.has_model(step) else 1
        if len(machines) < needed or sum(map(can_send, holders)) < len(self.list_holders(info)):
            return self._copies.has_model(step)

        async def fetch() -> None:
            async with self._transferring:
                if not await self._copies.refresh(step, machines, foreground=True, is_result=True):
                    raise OSError("its checkpoint is gone from the other machines")

        try:
            await self._run_while(fetch(), lambda: all(map(can_send, machines)))
        except (OSError, DamagedError) as error:
            if not self._copies.has_model(step):
                raise OSError(error) from error
        return self._copies.has_model(step)


def _is_responsive(machine: Machine) -> bool:
    return not machine.link.ended and machine.link.silent <= 2 * SILENT_S
