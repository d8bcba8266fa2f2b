"""Decides which machine gets which slot of a training run, and which ones have to wait.

A slot is one machine's share of the ranks. Its stages were chosen for that machine's devices, and
that machine has its checkpoint shards. A slot whose machine is lost is therefore reserved for a
while, and only then given to another one. This file has these words for machines:

* The *owner* of a slot is the machine that had it when the ranks were last started.
* A *member* has a slot now, and an *outsider* is connected but has none.
* A *stranger* is a member that has not trained in its slot before. It stays one until the run has
  saved its next checkpoint.
* A *newcomer* is an outsider for which the run stops, in order to be arranged with it.

Slot 0 always belongs to the starting machine, so 0 also stands for "no slot" of another machine.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Mapping, Sequence

from thinwire.app.launch.coordinator.collector import CheckpointCollector
from thinwire.app.launch.coordinator.coordinator import Coordinator
from thinwire.app.launch.coordinator.log import LOG
from thinwire.app.launch.coordinator.measuring import list_owners
from thinwire.app.launch.coordinator.phases import Measuring, Phase, Running
from thinwire.app.launch.coordinator.records import Machine, State
from thinwire.app.launch.coordinator.roster import GONE_S, Vacancy
from thinwire.app.launch.coordinator.start import LOSS_S, Setup, StartPolicy
from thinwire.app.launch.pause import Backoff
from thinwire.app.launch.protocol.conversation import read_clock
from thinwire.app.launch.recovery import Recovery
from thinwire.app.planning.arrange.rearranging import can_grow_to, find_obstacle
from thinwire.app.planning.arrange.report import format_duration
from thinwire.app.runs.checkpoint import reachable
from thinwire.app.runs.run_info import RunInfo
from thinwire.utils.console.words import counted, listed

#: After so long a silence, a machine is replaced by a join that has been typed since.
_GRACE_S = 30.0
#: A resumed run leaves the user at least this long to type the join lines.
_TYPING_S = 60.0
#: The longest time for which a run trains on before it stops for a newcomer.
_MAX_INTAKE_DELAY_S = 4 * 3600.0


class AdmissionPolicy(StartPolicy):
    """Keeps each slot for the machine that it was arranged for, and finds the newcomers.

    Attributes:
        info: The state that the ranks have recorded, as of this tick.
        is_complete: Whether the ranks have taken the last step, and have validated the result.
        strangers: For each stranger, the step of the newest checkpoint when it took its slot.
        intakes: Says when the run may stop for the next newcomer.
    """

    alerts = True

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run, setup)
        assert setup.folder is not None
        self.folder = setup.folder
        self.can_pause = setup.offer.can_pause
        self.collector = CheckpointCollector(run, self.folder)
        self.recovery = Recovery(self.folder, self.can_pause, run.environment.read_wall_clock)
        self.info = RunInfo.read(self.folder)
        self.is_complete = False
        self.strangers: dict[Machine, int] = {}
        # The run trains ever longer before it stops for a machine that comes and goes.
        self.intakes = Backoff(self.timeout, _MAX_INTAKE_DELAY_S)
        # These take no slot of the present arrangement.
        self._unfit_machines: set[Machine] = set()
        self._created_at = read_clock()
        self.roster.arrange(setup.offer.config, {}, {}, setup.nodes)

    def tick(self, phase: Phase) -> Phase:
        # The phase is read first, since the ranks record their result before they report that.
        self.is_complete |= self.run.agent.phase_name == "complete"
        self.info = RunInfo.read(self.folder)
        self._vacate_slots_of_absent_owners()
        return super().tick(phase)

    def install(
        self, setup: Setup, slots: Mapping[int, Machine], vacancies: Mapping[int, Vacancy]
    ) -> None:
        """Switch to another arrangement, and forget what was learned about the last one."""
        hosts = listed([machine.host for machine in slots.values()])
        LOG.info("arrangement %d has %s, in this order", setup.placement.number, hosts)
        self.setup = setup
        self.roster.arrange(setup.offer.config, slots, vacancies)
        self.is_complete = False
        self._unfit_machines.clear()
        self.recovery.forget_failures()
        self.recovery.relief = {}

    @property
    def is_arranged(self) -> bool:
        """Whether the run's settings are those with which its slots train."""
        return self.setup.offer.request is None and self.setup.typed is None

    @property
    def is_flexible(self) -> bool:
        """Whether the settings let the run change its machines by itself."""
        config = self.roster.config
        return self.can_pause and config.parallel.rearrange and not find_obstacle(config)

    @property
    def _has_begun(self) -> bool:
        """Whether ranks have been started, under this command or under an earlier one."""
        return self.run.attempts > 0 or self.setup.offer.resumed

    @property
    def can_rearrange(self) -> bool:
        """Whether the run has begun, and may change its machines."""
        return self._has_begun and self.is_arranged and self.is_flexible and 0 in self.roster.slots

    def find_reachable_step(self, machines: Sequence[Machine]) -> int:
        """Return the newest step that the starting machine and ``machines`` can restore, or 0."""
        remote_shards = {shard for machine in machines for shard in machine.shards}
        return reachable.find_reachable_step(self.folder, self.roster.config, remote_shards)

    # The lines on the screens.

    def format_silence_hint(self, slot: int, is_machine: bool) -> str:
        if self.can_pause and is_machine and not self.is_dispensable(slot):
            return "waiting for it, or for thinwire join in its place"
        return super().format_silence_hint(slot, is_machine)

    def format_alert(self) -> str:
        timeout = f"{self.timeout:g} s"
        if not self.can_pause:  # Otherwise the pause has a line of its own.
            missing = self.list_missing()
            if missing:
                return f"{missing[0].name} has left; waiting up to {timeout} for thinwire join"
        for machine in self.roster.slots.values():
            if machine.is_silent and self.can_pause:
                return f"{machine.host} is silent; the run pauses after {timeout}"
            if machine.is_silent:
                return f"{machine.host} is silent; waiting up to {timeout} for it or thinwire join"
            if any(rank.is_silent for rank in machine.live_ranks):
                return f"a process on {machine.host} is silent; waiting up to {timeout}"
        return ""

    def format_status_remark(self) -> str:
        return self.collector.format_copy_age() if isinstance(self.run.phase, Running) else ""

    def format_failure_hint(self, code: int) -> str:
        return self.collector.format_resume_hint(self.setup.offer.again)

    def format_missing(self) -> str:
        """Name the machines for which the run waits."""
        return listed([vacancy.name for vacancy in self.list_missing()])

    def format_left_out(self, num_members: int) -> str:
        """Return the last line of a machine that was measured, but gets no slot."""
        if self.setup.given.arrange == "all":
            return "this machine is left out, since the run can't be arranged with it"
        reason = "this machine is left out, since it would not make the run faster"
        return f"{reason}; {self._format_joining_hint(num_members)} --arrange all"

    def _format_joining_hint(self, num_members: int) -> str:
        """Say how the user gets one more machine into a run that has ``num_members``."""
        return (
            f"to use this one too, stop the run on {self.run.environment.host} with Ctrl-C, join "
            f"again here, and type there: {self.setup.resume_command(num_members + 1)}"
        )

    # Machines that are lost.

    def list_missing(self) -> list[Vacancy]:
        """Return the vacancies that keep the run from going on."""
        vacancies = self.roster.vacancies
        return [vacancy for slot, vacancy in vacancies.items() if self._is_slot_needed(slot)]

    def _is_slot_needed(self, slot: int) -> bool:
        """Return whether the run needs a slot: to train, or afterwards to collect the result."""
        return not self.is_complete or slot in self.collector.list_holders(self.info)

    def is_dispensable(self, slot: int) -> bool:
        if slot == 0:
            return False
        # Before the first start, any other machine can take the slot.
        return not self.run.attempts or not self._is_slot_needed(slot)

    def is_watched(self, slot: int) -> bool:
        return True

    def handle_loss(self, slot: int, reason: str, has_left: bool) -> None:
        if self.run.attempts:
            event = "had left" if has_left else "had been silent"
            self.recovery.interruption = f"{self.roster.slots[slot].host} {event}"
        self.vacate_slot(slot, reason, has_left)

    def let_go(self, slot: int, reason: str) -> None:
        # The machine is not dismissed: its command keeps running, and dials again.
        machine = self.roster.slots[slot]
        machine.halt_ranks()
        machine.link.end(reason)
        self.recovery.forget_failures()  # They may have come from its absence.

    def dismiss(self, machine: Machine, code: int, reason: str) -> None:
        """End the command of a machine. If it has a slot, the run waits for another one."""
        self.run.dismiss(machine, code, reason)
        self.set_aside(machine)

    def set_aside(self, machine: Machine) -> None:
        """Take a machine's slot from it. It may still take part in the next arrangement."""
        self._unfit_machines.add(machine)
        for slot, member in self.roster.slots.items():
            if member is machine:
                self._record_vacancy(slot, read_clock(), has_left=True)

    def _record_vacancy(self, slot: int, since: float, has_left: bool) -> None:
        """Free a slot, and let the run wait for a machine to take it."""
        owners = self.setup.placement.owners
        host = owners[slot].host if owners else "a machine"
        name = self.roster.format_name(slot, host)
        is_revoked = any(map(self.run.is_revoked, self.roster.list_members([slot])))
        self.roster.vacate(slot, Vacancy(name, since, has_left, is_revoked))

    def _vacate_slots_of_absent_owners(self) -> None:
        """Let a resumed run treat a machine that does not come as one that it has lost."""
        roster = self.roster
        is_overdue = read_clock() > self._created_at + max(self.timeout, _TYPING_S)
        if is_overdue and not self.run.attempts and self.can_rearrange:
            absent_slots = {*range(roster.size)} - roster.slots.keys() - roster.vacancies.keys()
            for slot in absent_slots:
                self._record_vacancy(slot, self._created_at, has_left=False)

    # Machines that take a slot.

    def find_own_slot(self, machine: Machine) -> int:
        return self._find_owned_slot(machine) or super().find_own_slot(machine)

    def _find_owned_slot(self, machine: Machine) -> int:
        """Return the slot that the machine's folder has, or had at the last start, or else 0."""
        if not machine.id:  # It has no run folder by which it could be recognized.
            return 0
        slot_by_id = {owner.id: slot for slot, owner in enumerate(self.setup.placement.owners)}
        if self.is_arranged:
            slot_by_id |= {member.id: slot for slot, member in self.roster.slots.items()}
        return slot_by_id.get(machine.id, 0)

    def list_open_slots(self, machine: Machine) -> list[int]:
        free_slots = self.roster.list_free_slots()
        if self.is_complete:  # Only a machine that has shards of the result is of use now.
            return self.collector.list_result_slots(machine, free_slots, self.info)
        if machine in self._unfit_machines:
            return []
        owned_slot = self._find_owned_slot(machine)
        if owned_slot in free_slots and self.is_arranged:
            return [owned_slot]
        waits_s = {slot: self._count_reserved_seconds(slot, machine) for slot in free_slots}
        open_slots = [slot for slot in free_slots if waits_s[slot] <= 0]
        if free_slots and not open_slots and self.run.is_news(machine, "reserved"):
            wait = format_duration(math.ceil(min(waits_s.values())))
            self.run.announce(f"a lost machine keeps its place for another {wait}", [machine])
        return open_slots

    def _count_reserved_seconds(self, slot: int, machine: Machine) -> float:
        """Return how long ``machine`` has yet to wait for a free slot that is another one's."""
        member = self.roster.slots.get(slot)  # A free slot may still have a disconnected member.
        if not self.is_arranged and (member is None or not self.run.attempts):
            return 0.0  # The machines have yet to be measured.
        if self.is_arranged and not self.setup.placement.owners:
            return 0.0  # No slot has an owner yet.
        if member is not None and member.id == machine.id:
            return 0.0  # The member itself has dialled again.

        # A slot that has had no machine under this command is reserved from its beginning.
        vacancy = self.roster.vacancies.get(slot, Vacancy("", self._created_at))
        lost_at = vacancy.since if member is None else read_clock() - member.link.silent
        # Somebody has typed the line in order to replace the machine, and it was not just waiting.
        is_replacement = not machine.shards and machine.connected_at > lost_at - GONE_S
        if vacancy.has_left and (is_replacement or super().find_own_slot(machine) == slot):
            return (
                0.0  # The owner has ended its command, and this one replaces it or has its shards.
            )
        reserved_s = min(_GRACE_S, self.timeout / 2) if is_replacement else self.timeout
        return lost_at + reserved_s - read_clock()

    def fill_slot(self, slot: int, machine: Machine) -> None:
        if slot in self.roster.slots and self.run.attempts:
            self.recovery.interruption = f"{self.roster.slots[slot].host} was lost"
        if self._has_begun and not self._has_trained_in_slot(machine, slot):
            self.strangers[machine] = self.info.committed
        super().fill_slot(slot, machine)

    def _has_trained_in_slot(self, machine: Machine, slot: int) -> bool:
        """Return whether a machine is known to be able to train in a slot of this arrangement."""
        placement = self.setup.placement
        if (
            self.is_arranged
            and placement.owners
            and placement.owners[slot].device != machine.device
        ):
            return False
        saved_step = self.info.committed
        has_newest_shard = any(shard.step == saved_step for shard in machine.shards)
        if has_newest_shard and saved_step > placement.after_step:
            return True  # That checkpoint was saved in the present arrangement.
        if saved_step and not machine.shards:
            return False  # Even if it is the owner, it has come too late for the last checkpoint.
        return self._find_owned_slot(machine) == slot

    def record_owners(self) -> None:
        """Store the members as owners. No rank may be running, since ranks write the same file."""
        owners = list_owners([*self.roster.slots.values()])
        # A slot keeps the device for which it was arranged, whichever machine has it now.
        for slot, earlier_owner in enumerate(self.setup.placement.owners):
            owners[slot] = dataclasses.replace(owners[slot], device=earlier_owner.device)
        placement = dataclasses.replace(self.setup.placement, owners=owners)
        if placement != self.setup.placement:
            self.setup = dataclasses.replace(self.setup, placement=placement)
            with contextlib.suppress(OSError):  # The ranks report a full disk.
                RunInfo.update(self.folder, placement=placement)

    def is_stranger(self, machine: Machine) -> bool:
        """Return whether a machine has yet to show that it can train up to a checkpoint."""
        return self.strangers.get(machine) == self.info.committed

    def find_unlike_machines(self) -> list[Machine]:
        """Return the machines whose slots were arranged for other devices, and say so once."""
        owners = self.setup.placement.owners
        if not self.is_arranged or not owners:
            return []
        are_all_present = len(self.roster.slots) == len(owners)
        unlike_machines = []
        for slot, machine in self.roster.slots.items():
            arranged_device = owners[slot].device
            if machine.device == arranged_device:
                continue
            unlike_machines.append(machine)
            if are_all_present and self.run.is_news(machine, "device"):
                self.run.announce(
                    f"{machine.host} computes on {machine.device}, but its part of the run was "
                    f"arranged for {arranged_device}"
                )
        return unlike_machines

    def refuse_strangers_without_checkpoint(self) -> bool:
        """Take their slots from strangers with which the run would have to begin again.

        Returns whether any machine has lost its slot.
        """
        slots = self.roster.slots
        stranger_slots = [slot for slot, machine in slots.items() if self.is_stranger(machine)]
        if not stranger_slots or not self.info.committed:
            return False
        if self.find_reachable_step([*slots.values()]):
            return False  # These machines can restore a checkpoint.
        if reachable.find_result_step(self.folder, self.roster.config):
            return False  # The ranks say what a run needs in order to train longer.
        reason = "the lost machine alone has its checkpoint; bring its run folder here"
        for slot in stranger_slots:
            if self.is_flexible:
                self.run.announce(f"{reason}, or wait until the run begins again", [slots[slot]])
                self.set_aside(slots[slot])
            else:
                self.dismiss(slots[slot], 2, reason)
        return True

    # Machines for which the run has no slot.

    def _can_grow(self) -> bool:
        """Return whether the run may be arranged again with one more machine."""
        has_room = can_grow_to(self.setup.home, self.roster.size + 1)
        return has_room and self.can_rearrange and not self.is_complete

    def has_place(self) -> bool:
        # A machine that fetched the data would spoil the measuring of the links.
        is_measuring = isinstance(self.run.phase, Measuring)
        return super().has_place() or (self._can_grow() and not is_measuring)

    def handle_extra_machine(self, machine: Machine) -> None:
        roster = self.roster
        if self.is_complete:
            if self.list_missing() and self.run.is_news(machine, "result"):
                line = "the lost machine alone has the result; join from its folder"
                self.run.announce(line, [machine])
            return
        if roster.list_free_slots():
            return  # It gets that slot unless the owner is back in time.
        reason = f"the run has its {counted(roster.size, 'machine')}"
        obstacle = find_obstacle(roster.config)
        if obstacle:
            self.dismiss(machine, 2, f"{reason}, and takes no more, since {obstacle}")
        elif not can_grow_to(self.setup.home, roster.size + 1) or not self.is_flexible:
            hint = self._format_joining_hint(roster.size)
            self.dismiss(machine, 2, f"{reason}, as its settings say; {hint}")
        # Otherwise it stays connected, and ``find_newcomers`` returns it in time.

    def is_machine_arriving(self, besides: Sequence[Machine] = ()) -> bool:
        """Return whether a machine without a slot is checking or fetching the run's files."""
        ignored = [*besides, *self.roster.slots.values()]
        for machine in self.roster.machines:
            # It may be silent for a while, as it loads its libraries.
            is_heard = not machine.link.ended and machine.link.silent < _GRACE_S
            is_waiting = machine.lack or machine.is_held
            if (
                is_heard
                and machine.state is State.BUSY
                and not is_waiting
                and machine not in ignored
            ):
                return True
        return False

    def list_ready_outsiders(self, num_members: int) -> list[Machine]:
        """Return the ready outsiders, as far as the run has room beside ``num_members``."""
        member_ids = {member.id for member in self.roster.slots.values() if member.id}
        ready = []
        for machine in self.roster.list_outsiders():
            # A member that has dialled again is an outsider until its earlier link falls silent.
            may_be_member = machine.id in member_ids and read_clock() <= machine.since + LOSS_S
            if machine.is_ready and not may_be_member:
                ready.append(machine)
        max_machines = len(self.setup.home.processes)  # It is 0 if measuring decides the number.
        return ready[: max_machines - num_members] if max_machines else ready

    def find_newcomers(self) -> list[Machine]:
        """Return the outsiders for which the run stops now, to measure whether they help."""
        roster = self.roster
        is_last_step_saved = 0 < self.info.steps <= self.info.committed
        ready = self.list_ready_outsiders(roster.size)
        if not ready or not self._can_grow() or is_last_step_saved:
            return []
        if roster.list_free_slots():
            return []  # An outsider takes a free slot before the run grows.
        remaining_s = self.intakes.due_at - read_clock()
        if remaining_s <= 0:
            # A run that returns to its first arrangement takes all of them at once.
            return ready if self.setup.home.processes else ready[:1]
        for machine in ready:
            if self.run.is_news(machine, "intake"):
                line = (
                    f"the run was arranged a moment ago, and trains without {machine.host} for "
                    f"another {format_duration(remaining_s)}"
                )
                self.run.announce(line, [machine, roster.slots[0]])
        return []
