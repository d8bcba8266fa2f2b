"""Decides which machine gets which slot of a training run, and which ones have to wait."""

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

_GRACE_S = 30.0  # of silence, after which a join that was typed since then replaces a machine
_TYPING_S = 60.0  # for the join lines to be typed, before a resumed run misses a machine
_MAX_CALM_S = 4 * 3600.0


class AdmissionPolicy(StartPolicy):
    """Keeps each slot for the machine that it was arranged for, and finds the newcomers.

    Attributes:
        info: The state that the ranks have recorded, as of this tick.
        is_complete: Whether the ranks have taken the last step, and have validated the result.
        strangers: The saved step when each machine came that has not trained in its slot before.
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
        self.intakes = Backoff(self.timeout, _MAX_CALM_S)
        self._unfit: set[Machine] = set()  # These take no slot of the present arrangement.
        self._began = read_clock()
        self.roster.arrange(setup.offer.config, {}, {}, setup.nodes)

    def tick(self, phase: Phase) -> Phase:
        # The phase is read first, since the ranks record their result before they report that.
        self.is_complete |= self.run.agent.phase_name == "complete"
        self.info = RunInfo.read(self.folder)
        self._miss_absent_owners()
        return super().tick(phase)

    def install(
        self, setup: Setup, slots: Mapping[int, Machine], vacancies: Mapping[int, Vacancy]
    ) -> None:
        """Let the run have this setup, with these machines."""
        hosts = listed([machine.host for machine in slots.values()])
        LOG.info("arrangement %d has %s, in this order", setup.placement.number, hosts)
        self.setup = setup
        self.roster.arrange(setup.offer.config, slots, vacancies)
        self.is_complete = False
        self._unfit.clear()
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
    def can_rearrange(self) -> bool:
        """Whether the run has begun, and may change its machines."""
        has_begun = self.run.attempts > 0 or self.setup.offer.resumed
        return has_begun and self.is_arranged and self.is_flexible and 0 in self.roster.slots

    def find_reachable_step(self, machines: Sequence[Machine]) -> int:
        """Return the newest step that the starting machine and ``machines`` can restore, or 0."""
        remote = {shard for machine in machines for shard in machine.shards}
        return reachable.find_reachable_step(self.folder, self.roster.config, remote)

    # The lines on the screens.

    def format_silence_hint(self, slot: int, is_machine: bool) -> str:
        if self.can_pause and is_machine and not self.is_dispensable(slot):
            return "waiting for it, or for thinwire join in its place"
        return super().format_silence_hint(slot, is_machine)

    def format_alert(self) -> str:
        timeout = f"{self.timeout:g} s"
        for vacancy in () if self.can_pause else self.list_missing():
            return f"{vacancy.name} has left; waiting up to {timeout} for thinwire join"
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

    def format_left_out(self, count: int) -> str:
        """Return the last line of a machine that has been measured in vain."""
        if self.setup.given.arrange == "all":
            return "this machine is left out, since the run can't be arranged with it"
        reason = "this machine is left out, since it would not make the run faster"
        return f"{reason}; {self._format_way_in(count)} --arrange all"

    def _format_way_in(self, count: int) -> str:
        """Say how a machine gets into a run that has ``count`` others."""
        return (
            f"to use this one too, stop the run on {self.run.environment.host} with Ctrl-C, join "
            f"again here, and type there: {self.setup.resume_command(count + 1)}"
        )

    # Machines that are lost.

    def list_missing(self) -> list[Vacancy]:
        """Return the vacancies that keep the run from going on."""
        return [x for slot, x in self.roster.vacancies.items() if self._is_needed(slot)]

    def _is_needed(self, slot: int) -> bool:
        return not self.is_complete or slot in self.collector.list_holders(self.info)

    def is_dispensable(self, slot: int) -> bool:
        return slot > 0 and not (self.run.attempts and self._is_needed(slot))

    def is_watched(self, slot: int) -> bool:
        return True

    def handle_loss(self, slot: int, reason: str, has_left: bool) -> None:
        if self.run.attempts:
            event = "had left" if has_left else "had been silent"
            self.recovery.interruption = f"{self.roster.slots[slot].host} {event}"
        self.vacate_slot(slot, reason, has_left)

    def let_go(self, slot: int, reason: str) -> None:
        # Its command stays, and dials again.
        self.roster.slots[slot].halt_ranks()
        self.roster.slots[slot].link.end(reason)
        self.recovery.forget_failures()  # They may have come from its absence.

    def dismiss(self, machine: Machine, code: int, reason: str) -> None:
        """End the command of a machine. If it has a slot, the run waits for another one."""
        self.run.dismiss(machine, code, reason)
        self.set_aside(machine)

    def set_aside(self, machine: Machine) -> None:
        """Take a machine's slot from it. It may still take part in the next arrangement."""
        self._unfit.add(machine)
        for slot, member in self.roster.slots.items():
            if member is machine:
                self._open_slot(slot, read_clock(), has_left=True)

    def _open_slot(self, slot: int, since: float, has_left: bool) -> None:
        owners = self.setup.placement.owners
        name = self.roster.format_name(slot, owners[slot].host if owners else "a machine")
        is_revoked = any(map(self.run.is_revoked, self.roster.list_members([slot])))
        self.roster.vacate(slot, Vacancy(name, since, has_left, is_revoked))

    def _miss_absent_owners(self) -> None:
        """Let a resumed run treat a machine that does not come as one that it has lost."""
        roster = self.roster
        is_overdue = read_clock() > self._began + max(self.timeout, _TYPING_S)
        if is_overdue and not self.run.attempts and self.can_rearrange:
            for slot in {*range(roster.size)} - roster.slots.keys() - roster.vacancies.keys():
                self._open_slot(slot, self._began, has_left=False)

    # Machines that take a slot.

    def find_own_slot(self, machine: Machine) -> int:
        return self._find_owned_slot(machine) or super().find_own_slot(machine)

    def _find_owned_slot(self, machine: Machine) -> int:
        """Return the slot that the machine's folder has, or had at the last start, or else 0."""
        present = {other.id: slot for slot, other in self.roster.slots.items() if self.is_arranged}
        stored = {owner.id: slot for slot, owner in enumerate(self.setup.placement.owners)}
        return (stored | present).get(machine.id, 0) if machine.id else 0

    def list_open_slots(self, machine: Machine) -> list[int]:
        free = self.roster.list_free_slots()
        if self.is_complete:
            return self.collector.list_result_slots(machine, free, self.info)
        if machine in self._unfit:
            return []
        own = self._find_owned_slot(machine)
        if own in free and self.is_arranged:
            return [own]
        waits = {slot: self._count_reserved_seconds(slot, machine) for slot in free}
        if free and min(waits.values()) > 0 and self.run.is_news(machine, "reserved"):
            wait = format_duration(math.ceil(min(waits.values())))
            self.run.announce(f"a lost machine keeps its place for another {wait}", [machine])
        return [slot for slot in free if waits[slot] <= 0]

    def _count_reserved_seconds(self, slot: int, machine: Machine) -> float:
        """Return how long a machine has yet to wait for a free slot that is another one's."""
        member = self.roster.slots.get(slot)
        if not self.is_arranged and (member is None or not self.run.attempts):
            return 0.0  # The machines have yet to be measured.
        if self.is_arranged and not self.setup.placement.owners:
            return 0.0
        if member is not None and member.id == machine.id:
            return 0.0
        vacancy = self.roster.vacancies.get(slot, Vacancy("", self._began))
        since = vacancy.since if member is None else read_clock() - member.link.silent
        # Somebody has typed the line in order to replace the machine, and it was not just waiting.
        is_fresh = not machine.shards and machine.connected_at > since - GONE_S
        if vacancy.has_left and (is_fresh or super().find_own_slot(machine) == slot):
            return 0.0
        reserved_s = min(_GRACE_S, self.timeout / 2) if is_fresh else self.timeout
        return since + reserved_s - read_clock()

    def fill_slot(self, slot: int, machine: Machine) -> None:
        if slot in self.roster.slots and self.run.attempts:
            self.recovery.interruption = f"{self.roster.slots[slot].host} was lost"
        step = self.info.committed
        has_newest = step > self.setup.placement.after_step and any(
            shard.step == step for shard in machine.shards
        )
        owners = self.setup.placement.owners if self.is_arranged else ()
        is_alike = not owners or owners[slot].device == machine.device
        # An owner without any shard has come too late for the last checkpoint.
        has_trained = self._find_owned_slot(machine) == slot and (machine.shards or not step)
        is_known = is_alike and (has_newest or has_trained)
        if not is_known and (self.run.attempts or self.setup.offer.resumed):
            self.strangers[machine] = step
        super().fill_slot(slot, machine)

    def record_owners(self) -> None:
        """Store whose the slots are. No rank may run, since those write the same file."""
        owners = list_owners([*self.roster.slots.values()])
        for slot, earlier in enumerate(self.setup.placement.owners):
            owners[slot] = dataclasses.replace(owners[slot], device=earlier.device)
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
        owners = self.setup.placement.owners if self.is_arranged else ()
        unlike = []
        for slot, machine in self.roster.slots.items():
            if owners and machine.device != owners[slot].device:
                unlike.append(machine)
                if len(self.roster.slots) == len(owners) and self.run.is_news(machine, "device"):
                    line = f"{machine.host} computes on {machine.device}, but its part of the run"
                    self.run.announce(f"{line} was arranged for {owners[slot].device}")
        return unlike

    def refuse_strangers_without_checkpoint(self) -> bool:
        """Take their slots from machines with which the run would have to begin again."""
        slots = self.roster.slots
        strangers = [slot for slot, machine in slots.items() if self.is_stranger(machine)]
        if not strangers or not self.info.committed or self.find_reachable_step([*slots.values()]):
            return False
        if reachable.find_result_step(self.folder, self.roster.config):
            return False  # The ranks say what a run needs in order to train longer.
        reason = "the lost machine alone has its checkpoint; bring its run folder here"
        for slot in strangers:
            if self.is_flexible:
                self.run.announce(f"{reason}, or wait until the run begins again", [slots[slot]])
                self.set_aside(slots[slot])
            else:
                self.dismiss(slots[slot], 2, reason)
        return True

    # Machines for which the run has no slot.

    def _can_grow(self) -> bool:
        has_room = can_grow_to(self.setup.home, self.roster.size + 1)
        return has_room and self.can_rearrange and not self.is_complete

    def has_place(self) -> bool:
        # A machine that fetched the data would spoil the measuring of the links.
        is_measuring = isinstance(self.run.phase, Measuring)
        return super().has_place() or (self._can_grow() and not is_measuring)

    def handle_extra_machine(self, machine: Machine) -> None:
        roster = self.roster
        reason = f"the run has its {counted(roster.size, 'machine')}"
        if self.is_complete:
            if self.list_missing() and self.run.is_news(machine, "result"):
                line = "the lost machine alone has the result; join from its folder"
                self.run.announce(line, [machine])
        elif roster.list_free_slots():
            return  # It gets that slot unless the owner is back in time.
        elif obstacle := find_obstacle(roster.config):
            self.dismiss(machine, 2, f"{reason}, and takes no more, since {obstacle}")
        elif not can_grow_to(self.setup.home, roster.size + 1) or not self.is_flexible:
            way_in = self._format_way_in(roster.size)
            self.dismiss(machine, 2, f"{reason}, as its settings say; {way_in}")

    def is_machine_arriving(self, besides: Sequence[Machine] = ()) -> bool:
        """Return whether a machine without a slot is checking or fetching the run's files."""
        besides = [*besides, *self.roster.slots.values()]
        # It may be silent for a while, as it loads its libraries.
        heard = (m for m in self.roster.machines if not m.link.ended and m.link.silent < _GRACE_S)
        busy = (machine for machine in heard if machine.state is State.BUSY)
        return any(not (m.lack or m.is_held or m in besides) for m in busy)

    def list_ready_outsiders(self, members: int) -> list[Machine]:
        """Return as many ready machines without a slot as may be measured with so many others."""
        # Such a machine has dialled again, and its earlier link has yet to fall silent.
        ids = {machine.id for machine in self.roster.slots.values()} - {""}
        ready = [
            machine
            for machine in self.roster.list_outsiders()
            if machine.is_ready and (machine.id not in ids or read_clock() > machine.since + LOSS_S)
        ]
        places = len(self.setup.home.processes)
        return ready[: places - members] if places else ready

    def find_newcomers(self) -> list[Machine]:
        """Return the machines that the run takes in now, if the measuring speaks for them."""
        roster = self.roster
        has_steps_left = not 0 < self.info.steps <= self.info.committed
        ready = self.list_ready_outsiders(roster.size)
        if not (ready and self._can_grow() and has_steps_left) or roster.list_free_slots():
            return []
        left_s = self.intakes.due_at - read_clock()
        if left_s <= 0:
            return ready if self.setup.home.processes else ready[:1]
        for machine in ready:
            if self.run.is_news(machine, "intake"):
                line = f"the run was arranged a moment ago, and trains without {machine.host} for "
                line += f"another {format_duration(left_s)}"
                self.run.announce(line, [machine, roster.slots[0]])
        return []
