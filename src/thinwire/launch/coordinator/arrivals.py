"""Decides which machines take part in a run of ``thinwire start``, and in which slots."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from thinwire.config.run_info import RunInfo
from thinwire.launch.coordinator import coordinator
from thinwire.launch.coordinator.coordinator import LOG, Policy, RunState
from thinwire.launch.coordinator.rearranging import RearrangingPolicy
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.protocol.conversation import SILENT_S
from thinwire.launch.transfer.sending import StageSender
from thinwire.planning.arrange.rearranging import can_grow_to, find_obstacle
from thinwire.planning.arrange.report import format_duration
from thinwire.train.checkpoint import reachable
from thinwire.utils.console.words import Detail, counted, listed

if TYPE_CHECKING:
    from thinwire.launch.coordinator.recovery import RecoveryPolicy, Setup

_MAX_CALM_S = 4 * 3600.0


class Arrivals:
    """The part of a ``RecoveryPolicy`` that takes machines in."""

    def __init__(self, policy: RecoveryPolicy) -> None:
        self._policy = policy
        self._run = policy.run
        self._greeted: set[MachineRecord] = set()  # These know the present settings.
        self._told: set[MachineRecord] = set()  # These know when they are taken in.
        self._saving_attempt = -1  # in which the ranks have been asked to make room for a machine
        self._present: frozenset[MachineRecord] = frozenset()  # when the run last paused
        self._patience_s = 0.0  # for which those wait before they go on by themselves
        self._intakes = 0  # how often the run has stopped for a machine
        self._changed_at = time.monotonic()

    def hold_if_full(self, machine: MachineRecord) -> bool:
        """Return whether a new machine must wait before it fetches files, as no slot is free."""
        self._greeted.add(machine)
        has_room = self._has_free_slot() or self._can_grow()
        machine.is_held = not self._run.is_local(machine) and not has_room
        machine.since = time.monotonic()
        return machine.is_held

    def continue_without_missing(self) -> bool:
        """Go on with the machines that are present if that is possible, and return whether it is.

        This is asked on each tick while the run is paused for the slots in ``vacated``.
        """
        policy = self._policy
        run = self._run
        machines = [*run.slots.values()]
        are_ready = all(m.state is State.READY and not m.is_silent for m in machines)
        if not self._can_rearrange() or not are_ready or self.list_outsiders():
            return False
        if frozenset(machines) != self._present:
            self._present = frozenset(machines)
            self._patience_s = self._choose_patience(machines)
        since = max(since for _, since in policy.vacated.values())
        if time.monotonic() < since + self._patience_s:
            return False
        self._patience_s = math.inf  # These machines are measured only once.
        hosts = listed([machine.host for machine in machines])
        run.announce(f"{self.format_missing()} has not come back; trying to go on with {hosts}")
        run.policy = RearrangingPolicy(policy, run.slots)
        return True

    def _choose_patience(self, machines: Sequence[MachineRecord]) -> float:
        """Return the seconds for which to wait: as long as the steps take that would be lost."""
        policy = self._policy
        assert policy.setup.folder is not None
        timeout = policy.config.pipeline.deadline
        step = self.find_reachable_step(machines)
        if step < reachable.find_result_step(policy.setup.folder, policy.config):
            self.stay_paused("it alone can train on from the run's earlier result")
            return math.inf
        lost_s = reachable.count_lost_seconds(policy.setup.folder, step)
        if lost_s > timeout:
            goal = f"return to step {step}" if step else "begin again"
            self._run.announce(
                f"without {self.format_missing()}, the run would {goal} and lose "
                f"{format_duration(lost_s)} of training, so it waits as long before it does"
            )
        return max(timeout, lost_s)

    def stay_paused(self, reason: str) -> None:
        """Say why the machines that are left can't go on by themselves."""
        self._run.announce(f"the run stays paused until {self.format_missing()} is back: {reason}")

    def record_measuring(self, is_interrupted: bool) -> None:
        """Note that the run is back. If it ``is_interrupted``, its machines are measured again."""
        self._changed_at = time.monotonic()
        if is_interrupted:
            self._present = frozenset()

    def format_missing(self) -> str:
        """Name the machines for which the run waits."""
        return listed([name for name, _ in self._policy.vacated.values()])

    def find_reachable_step(self, machines: Iterable[MachineRecord]) -> int:
        """Return the newest step that the starting machine and ``machines`` can restore, or 0."""
        assert self._policy.setup.folder is not None
        remote = {part for m in machines if not self._run.is_local(m) for part in m.shards}
        return reachable.find_reachable_step(self._policy.setup.folder, self._policy.config, remote)

    def list_outsiders(self) -> list[MachineRecord]:
        """Return the machines that are connected, and neither have a slot nor are dismissed."""
        run = self._run
        connected = (r for r in run.records.values() if r.host and r.link.connection)
        return [m for m in connected if m.state is not State.ENDED and m not in run.slots.values()]

    def _is_flexible(self) -> bool:
        """Return whether the settings let the run change its machines by itself."""
        policy = self._policy
        config = policy.config
        return policy.can_pause and config.parallel.rearrange and not find_obstacle(config)

    def _can_rearrange(self) -> bool:
        """Return whether the run is training, and may change its machines."""
        policy = self._policy
        has_begun = self._run.attempt > 0 and policy.state is RunState.RUNNING
        is_training = policy.setup.given is not None and has_begun and not policy.is_complete()
        return is_training and self._is_flexible()

    def _can_grow(self) -> bool:
        count = self._policy.config.machines or 1
        return can_grow_to(self._policy.setup.home, count + 1) and self._can_rearrange()

    def _has_free_slot(self) -> bool:
        return bool({*range(1, self._policy.config.machines or 1)} - self._connected_slots())

    def _decide_on_held_machines(self) -> None:
        for machine in self._run.records.values():
            if not machine.is_held or machine.state is not State.BUSY:
                continue
            if self._has_free_slot() or self._can_grow():
                machine.admit()
            elif time.monotonic() > machine.since + 2 * SILENT_S:  # A loss would show by now.
                self._handle_extra_machine(machine)

    def _handle_extra_machine(self, machine: MachineRecord) -> None:
        """Decide on a machine for which no slot is free. If it ``is_held``, it has no files yet."""
        policy = self._policy
        run = self._run
        count = policy.config.machines or 1
        reason = f"the run has its {counted(count, 'machine')}"
        if policy.setup.given is None or policy.is_elastic:
            run.dismiss(machine, 2, reason)
        elif obstacle := find_obstacle(policy.config):
            run.dismiss(machine, 2, f"{reason}, and takes no more, since {obstacle}")
        elif not can_grow_to(policy.setup.home, count + 1) or not self._is_flexible():
            run.dismiss(machine, 2, f"{reason}, as its settings say; {self._format_way_in(count)}")
        elif self._can_rearrange():  # Otherwise it waits until the run trains, or has ended.
            self._take_in(machine)

    def _format_way_in(self, count: int) -> str:
        """Say how a machine gets into a run that has ``count`` others."""
        command = self._policy.setup.resume_command(count + 1)
        return (
            f"to use this one too, stop the run on {self._run.host} with Ctrl-C, join again here, "
            f"and type there: {command}"
        )

    def format_left_out(self, count: int) -> str:
        """Return the last line of a machine that has been measured in vain."""
        given = self._policy.setup.given
        if given is not None and given.arrange == "all":
            return "this machine is left out, since the run can't be arranged with it"
        reason = "this machine is left out, since it would not make the run faster"
        return f"{reason}; {self._format_way_in(count)} --arrange all"

    def _take_in(self, machine: MachineRecord) -> None:
        """Let the run save a checkpoint, and then arrange it with a machine that is ready."""
        policy = self._policy
        run = self._run
        if 0 < policy.collector.read_info().steps <= policy.collector.saved_step():
            return  # No step is left.
        # Each time, the run trains twice as long before it stops for a machine that comes and goes.
        calm_s = min(_MAX_CALM_S, (2**self._intakes - 1) * policy.config.pipeline.deadline)
        left_s = self._changed_at + calm_s - time.monotonic()
        if left_s > 0:
            if machine not in self._told:
                self._told.add(machine)
                line = f"the run was arranged a moment ago, and trains without {machine.host} for "
                run.announce(f"{line}another {format_duration(left_s)}", [machine, run.slots[0]])
        elif all(m.state is State.READY and not m.is_silent for m in run.slots.values()):
            ready = [other for other in self.list_outsiders() if other.state is State.READY]
            places = len(policy.setup.home.processes)
            room = places - len(run.slots) if places else 1
            newcomers = [*dict.fromkeys([machine, *ready])][:room]
            self._intakes += 1
            run.policy = RearrangingPolicy(policy, run.slots, newcomers)
        elif self._saving_attempt != run.attempt and policy.save_and_halt():
            self._saving_attempt = run.attempt
            line = f"{machine.host} has joined; the run saves this step, and is arranged again"
            run.announce(line, [*run.slots.values(), machine])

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
            elif 0 in run.slots and run.policy is self._policy:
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
            if {*holders} & {*free} and not held:
                reason = "the lost machine alone has the result; join from its folder"
                run.dismiss(machine, 2, reason)
                return
            free = [slot for slot in free if slot in held]
            preferred = []
        if not free or (may_wait and not {*preferred} <= {*free}):
            if not may_wait or (not free and self._can_grow()):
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
        return [self._policy.config.get_machine(rank) for rank, _ in parts]

    def _has_result_shards(self, machine: MachineRecord, slot: int) -> bool:
        step = self._policy.collector.read_info().result_step
        return all((rank, step) in machine.shards for rank in self._policy.config.get_ranks(slot))

    def _fill_slot(self, slot: int, machine: MachineRecord) -> None:
        run = self._run
        if slot in run.slots:
            cause = f"{run.slots[slot].host} was lost"
            self._policy.announce_lost_machine(f"{run.slot_name(slot)} is gone", cause)
            self._policy.halt_group(slot)
            run.dismiss(run.slots[slot], 1, f"{machine.host} has taken this machine's place")
        run.slots[slot] = machine
        self._present = frozenset()  # The next absence may cost more steps than this one.
        if machine not in self._greeted:  # It has come before the run was arranged.
            offer = self._policy.offer
            machine.send("arranged", settings=offer.settings, again=offer.again)
        self._policy.record_arrival(slot, machine)
        missing = (
            self.count_missing_machines(slot)
            if run.attempt
            else self._policy.setup.nodes - len(run.slots)
        )
        suffix = f"; waiting for {counted(missing, 'more machine')}" if missing > 0 else ""
        line = f"{run.slot_name(slot)} has joined{suffix}"
        run.announce(
            Detail(line) if self._policy.alerts or self._policy.offer.is_stored_job else line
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
        return self.start_training(self._run.agent.arrangement, self._policy.setup)

    def start_training(
        self, chosen: Mapping[str, Any], setup: Setup, step: int | None = None
    ) -> RecoveryPolicy:
        """Return the policy that trains as ``chosen``, from ``step`` if the run has begun."""
        run = self._run
        order = chosen["order"]
        if setup.folder is not None and chosen.get("bandwidth"):
            with contextlib.suppress(OSError):  # The ranks report a full disk.
                RunInfo.update(setup.folder, bandwidth=chosen["bandwidth"])
        LOG.info("the machines of the slots %s train, in this order", order)
        offer = dataclasses.replace(
            setup.offer,
            settings=chosen["settings"],
            request=None,
            again=setup.resume_command(len(order)),
        )
        run.config = offer.config
        for slot in run.slots.keys() - order:
            run.dismiss(run.slots[slot], 0, self.format_left_out(len(order)))
            run.slots[slot].host = ""  # It no longer counts as a machine that has come.
        run.slots = {slot: run.slots[old] for slot, old in enumerate(order) if old in run.slots}
        for record in run.records.values():
            if record.card:
                record.link.end("its job is done")
        setup = dataclasses.replace(setup, offer=offer, nodes=len(order), stages=chosen["stages"])
        training = type(self._policy)(run, setup)
        arrivals = training.arrivals
        arrivals._intakes = self._intakes  # noqa: SLF001  It is of the same class.
        for slot, machine in run.slots.items():
            machine.state = State.READY
            machine.attempt = -1
            machine.send("arranged", settings=offer.settings, again=offer.again, step=step)
            if slot:
                arrivals.send_stages(slot)
        return training
