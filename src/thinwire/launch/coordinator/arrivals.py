"""Decides which machines take part in a run of ``thinwire start``, and in which slots."""

from __future__ import annotations

import dataclasses
import time
from typing import TYPE_CHECKING, Any

from thinwire.config import by_name
from thinwire.launch.coordinator import coordinator
from thinwire.launch.coordinator.coordinator import LOG, Policy, RunState
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.protocol.conversation import SILENT_S
from thinwire.launch.transfer.sending import StageSender
from thinwire.train.checkpoint import run_folder
from thinwire.utils.console.words import Detail, counted

if TYPE_CHECKING:
    from thinwire.launch.coordinator.recovery import RecoveryPolicy


class Arrivals:
    """The part of a ``RecoveryPolicy`` that takes machines in."""

    def __init__(self, policy: RecoveryPolicy) -> None:
        self._policy = policy
        self._run = policy.run

    def hold_if_full(self, machine: MachineRecord) -> bool:
        """Return whether a new machine must wait before it fetches files, as no slot is free."""
        machine.is_held = not self._run.is_local(machine) and not self._has_free_slot()
        machine.since = time.monotonic()
        return machine.is_held

    def continue_without_missing(self) -> bool:
        """Go on with the machines that are present if that is possible, and return whether it is.

        This is asked on each tick while the run is paused for the slots in ``vacated``.
        """
        return False

    def _has_free_slot(self) -> bool:
        return bool({*range(1, self._policy.config.machines or 1)} - self._connected_slots())

    def _decide_on_held_machines(self) -> None:
        for machine in self._run.records.values():
            if not machine.is_held or machine.state is not State.BUSY:
                continue
            if self._has_free_slot():
                machine.admit()
            elif time.monotonic() > machine.since + 2 * SILENT_S:  # A loss would show by now.
                self._handle_extra_machine(machine)

    def _handle_extra_machine(self, machine: MachineRecord) -> None:
        """Decide on a machine for which no slot is free. If it ``is_held``, it has no files yet."""
        count = self._policy.config.machines or 1
        self._run.dismiss(machine, 2, f"the run has its {counted(count, 'machine')}")

    def admit_machines(self) -> None:
        """Give slots to the machines that are ready, and decide on those that are held."""
        run = self._run
        self._decide_on_held_machines()
        for record in run.records.values():
            is_new = record.link.connection and record not in run.slots.values()
            if record.state is not State.READY or not is_new:
                continue
            if run.is_local(record):
                run.slots[0] = record
            elif 0 in run.slots:
                self._assign_slot(record)

    def _assign_slot(self, machine: MachineRecord) -> None:
        """Give a machine a free slot or a lost one: the one that it had, if possible."""
        run = self._run
        count = self._policy.config.machines or 1
        present = self._connected_slots()
        free = [slot for slot in range(1, count) if slot not in present]
        earlier = self._checkpointed_slots(machine)
        preferred = [slot for slot in earlier[:1] if 0 < slot < count and run.attempt]
        may_wait = time.monotonic() < machine.since + 2 * SILENT_S  # A loss may not show yet.
        if self._policy.is_complete():  # Only a machine with a part of the result is of use.
            holders = self._policy.collector.unfetched_slots()
            held = [slot for slot in holders if self._has_result_shards(machine, slot)]
            if holders and not held:
                reason = "the lost machine alone has the result; join from its folder"
                run.dismiss(machine, 2, reason)
                return
            free = [slot for slot in free if slot in held]
            preferred = []
        if not free or (may_wait and not {*preferred} <= {*free}):
            if not may_wait:
                self._handle_extra_machine(machine)
            return
        if not run.attempt:  # The first machines are to make whole replicas.
            free = [k for k in free if k < self._policy.setup.nodes or run.group_size == 1] or free

        def slot_sort_key(slot: int) -> tuple[Any, ...]:
            is_earlier = slot in earlier[:1]
            missing = self.count_missing_machines(slot)
            return not is_earlier, slot != machine.last_slot, missing, slot in run.slots

        slot = min(free, key=slot_sort_key)
        has_no_copy = (
            self._policy.config.parallel.data == 1 and not self._policy.collector.copies.step
        )
        if (
            run.attempt
            and has_no_copy
            and self._policy.collector.saved_step()
            and slot not in earlier
        ):
            reason = "the lost machine alone has its checkpoint; bring its run folder here"
            run.dismiss(machine, 2, reason)
        else:
            self._fill_slot(slot, machine)

    def _checkpointed_slots(self, machine: MachineRecord) -> list[int]:
        """Return the slots of which a machine has checkpoints, that of the newest first."""
        if self._policy.is_elastic:  # Each replica numbers its ranks from 0.
            return [machine.last_slot]
        parts = sorted(machine.shards, key=lambda part: -part[1])
        return [self._policy.config.machine_of(rank) for rank, _ in parts]

    def _has_result_shards(self, machine: MachineRecord, slot: int) -> bool:
        step = self._policy.collector.result_step()
        return all((rank, step) in machine.shards for rank in self._policy.config.ranks_on(slot))

    def _fill_slot(self, slot: int, machine: MachineRecord) -> None:
        run = self._run
        if slot in run.slots:
            cause = f"{run.slots[slot].host} was lost"
            self._policy.announce_lost_machine(f"{run.slot_name(slot)} is gone", cause)
            self._policy.halt_group(slot)
            run.dismiss(run.slots[slot], 1, f"{machine.host} has taken this machine's place")
        run.slots[slot] = machine
        self._policy.record_arrival(slot, machine)
        missing = (
            self.count_missing_machines(slot)
            if run.attempt
            else self._policy.setup.nodes - len(run.slots)
        )
        suffix = f"; waiting for {counted(missing, 'more machine')}" if missing > 0 else ""
        line = f"{run.slot_name(slot)} has joined{suffix}"
        run.announce(
            Detail(line) if self._policy.alerts or self._policy.offer.is_generation else line
        )
        if not self._policy.is_complete():
            self.send_stages(slot)

    def send_stages(self, slot: int) -> None:
        """Send a machine the weights of its slot, if the run sends any."""
        stages = self._policy.setup.stages
        if stages:
            machine = self._run.slots[slot]
            machine.state = State.BUSY  # It says "ready" again once it has them.
            machine.sender = StageSender(stages, slot, self._policy.offer.settings)
            machine.send("stages", slot=slot, sizes=machine.sender.sizes, partial=stages["partial"])

    def _connected_slots(self) -> set[int]:
        """Return the slots whose machines are connected, or have been a moment ago."""
        return {k for k, m in self._run.slots.items() if m.link.down <= coordinator.GONE_S}

    def count_missing_machines(self, slot: int) -> int:
        """Return how many machines the process group of a slot lacks."""
        return len({*self._run.group_slots(slot)} - self._connected_slots())

    def make_next_policy(self) -> Policy | None:
        """After arranging, train with the chosen settings, and the machines in the chosen order."""
        if self._policy.state is not RunState.ARRANGING:
            return None
        run = self._run
        chosen = run.agent.arrangement
        order = chosen["order"]
        if self._policy.setup.folder is not None and chosen.get("bandwidth"):
            run_folder.update_run_info(self._policy.setup.folder, bandwidth=chosen["bandwidth"])
        LOG.info("the machines of the slots %s train, in this order", order)
        offer = dataclasses.replace(
            self._policy.offer,
            settings=chosen["settings"],
            request=None,
            again=self._policy.setup.resume_command(len(order)),
        )
        run.config = by_name.build(offer.settings)
        run.slots = {slot: run.slots[old] for slot, old in enumerate(order) if old in run.slots}
        for record in run.records.values():
            if record.card:
                record.link.end("its job is done")
            elif record.host and record not in run.slots.values():
                reason = "this machine is left out, since it would not make the run faster"
                run.dismiss(record, 0, reason)
                record.host = ""  # It no longer counts as a machine that has come.
        stages = chosen["stages"]
        setup = dataclasses.replace(
            self._policy.setup, offer=offer, nodes=len(order), stages=stages
        )
        training = type(self._policy)(run, setup)
        for slot, machine in run.slots.items():
            machine.state = State.READY
            machine.attempt = -1
            machine.send("arranged", settings=offer.settings, again=offer.again)
            if slot:
                training.arrivals.send_stages(slot)
        return training
