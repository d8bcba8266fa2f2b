"""How machines join a run of ``thinwire start``, and the policies of jobs that can't recover."""

from __future__ import annotations

import dataclasses
import signal
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.choices import Arrangement
from thinwire.app.config.given import Given
from thinwire.app.launch.coordinator import notices
from thinwire.app.launch.coordinator.coordinator import Coordinator, Policy, RunOver, Wait
from thinwire.app.launch.coordinator.phases import Gathering, Phase, Running
from thinwire.app.launch.coordinator.records import Machine, State
from thinwire.app.launch.coordinator.roster import Vacancy
from thinwire.app.launch.coordinator.totals import TrafficTotals
from thinwire.app.launch.failures import format_restart
from thinwire.app.launch.offer import RunOffer
from thinwire.app.launch.protocol.conversation import SILENT_S, read_clock
from thinwire.app.launch.transfer import inputs
from thinwire.app.planning.simulation.costs import Route
from thinwire.app.runs.kept_data import locate_copies
from thinwire.app.runs.run_info import Placement
from thinwire.utils.console.words import Status, counted

_KINDS = {"data": "data", "model": "model"}
LOSS_S = 2 * SILENT_S  # after which it would show that a new machine has come for a lost one


@dataclasses.dataclass(frozen=True)
class Setup:
    """A job of ``thinwire start`` in one arrangement, as its coordinator knows it.

    Attributes:
        offer: What each machine is told.
        nodes: The number of machines with which the job begins.
        folder: The run folder, or None if the job has none.
        totals: The bytes on the sockets, of all jobs of the run.
        resume_command: Returns the command that resumes the run on so many machines.
        stages: The result of ``packing.plan_stage_files``, if the machines are sent their stages.
        given: What the user has written.
        home: The arrangement to which the run returns, as ``arrange.rearranging`` describes it.
        placement: The number of the arrangement, and the machines for which it was made.
        typed: What was given with a ``--resume`` that has yet to measure its machines.
        routes: The links that have been measured, each from its first machine to its second.
        address_hint: What to check if the others can't reach this machine any more.
    """

    offer: RunOffer
    nodes: int
    folder: Path | None
    totals: TrafficTotals
    resume_command: Callable[[int], str]
    stages: Mapping[str, Any] | None = None
    given: Given = dataclasses.field(default_factory=Given)
    home: Arrangement = dataclasses.field(default_factory=Arrangement)
    placement: Placement = dataclasses.field(default_factory=Placement)
    typed: Given | None = None
    routes: Mapping[tuple[Machine, Machine], Route] = dataclasses.field(default_factory=dict)
    address_hint: str = ""


class StartPolicy(Policy):
    """Gives the machines slots, and starts their ranks. A loss or a failure ends the job.

    The exception is a failure that a machine may avoid without its optional kernels.
    """

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run)
        self.setup = setup
        self.timeout = setup.offer.config.pipeline.deadline
        sources = setup.offer.sources
        self._files = locate_copies(inputs.offered_files(sources), setup.folder)
        self._kinds = {
            name: _KINDS.get(source.setting.partition(".")[0], "code")
            for source in sources
            for name in inputs.offered_files([source])
        }

    def make_greeting(self, machine: Machine) -> Mapping[str, Any]:
        machine.offered = self._files
        machine.kinds = self._kinds
        machine.offer = self.setup.offer
        machine.is_held = not self.roster.is_local(machine) and not self.has_place()
        return {**dataclasses.asdict(machine.offer), "is_held": machine.is_held}

    def tick(self, phase: Phase) -> Phase:
        self._dismiss_revoked_machines(phase)
        self._watch_machines()
        self._admit_machines()
        if isinstance(phase, Running):  # Measuring ends with what the relayed links cost.
            notices.announce_routes(self.run)
        # The bytes of all links are recorded before those that have ended are dropped.
        self.setup.totals.update_counts(self.roster)
        self.roster.prune()
        return self.advance(phase)

    def advance(self, phase: Phase) -> Phase:
        """Return the next phase, now that the slots are up to date."""
        if isinstance(phase, Gathering):
            return Running() if self.start_ready_groups() else phase
        machines = [*self.roster.slots.values()]
        needed = [m for slot, m in self.roster.slots.items() if not self.is_dispensable(slot)]
        failed = self.run.find_failure(needed)
        if failed:
            _, failure = failed
            workers = self.run.agent.workers
            if not failure.suspects_kernels or (workers and workers.has_conversed):
                self.run.fail(failure.code, failure.final_reason, failure.is_resumable)
            self.run.announce(format_restart(failure))
            for machine in machines:
                machine.halt_ranks()
            return Gathering()
        result = self.find_result(machines)
        return self.end_with(result) if result else phase

    def find_result(self, machines: list[Machine]) -> Machine | None:
        """Return the first machine once it has ended, and no audible machine runs ranks."""
        if not machines or machines[0].state is not State.ENDED:
            return None
        running = (m for m in machines if m.state is State.RUNNING and not m.attempt.failure)
        is_over = all(machine.link.silent > SILENT_S for machine in running)
        return machines[0] if is_over else None

    def iter_waits(self) -> Iterator[Wait]:
        return notices.iter_waits(self.run, 0 if self.run.attempts else self.setup.nodes)

    # Starting ranks.

    def prepare_machine(self, slot: int) -> None:
        """Send the machine of a slot the job's settings and its stages, unless it has them."""
        stages = self.setup.stages if slot else None  # The first one reads the model's own files.
        self.roster.slots[slot].prepare(self.setup.offer, stages, slot)

    def start_ready_groups(self) -> bool:
        """Start each process group whose machines are all ready, and return whether any was."""
        roster = self.roster
        for slot in roster.slots:
            self.prepare_machine(slot)
        ready = {slot for slot, machine in roster.slots.items() if machine.is_ready}
        if not self.run.attempts and (0 not in ready or len(ready) < self.setup.nodes):
            return False
        groups = map(roster.get_group, range(0, roster.size, roster.group_size))
        ready_groups = [group for group in groups if ready.issuperset(group)]
        is_resumed = self.run.attempts > 0 or self.setup.offer.resumed
        for group in ready_groups:
            self.start_group(group, is_resumed)
        return bool(ready_groups)

    def start_group(self, group: range, is_resumed: bool, **orders: Any) -> None:
        """Start the ranks of these slots."""
        machines = {slot: self.roster.slots[slot] for slot in group}
        is_resumed = is_resumed or any(machine.shards for machine in machines.values())
        self.run.start_group(self.roster.config, machines, resumed=is_resumed, **orders)

    # Machines that are lost.

    def is_dispensable(self, slot: int) -> bool:
        """Return whether the run can continue without a machine."""
        return slot > 0 and (not self.run.attempts or self.roster.slots[0].state is State.ENDED)

    def is_watched(self, slot: int) -> bool:
        """Return whether it matters if the machine of a slot is lost."""
        return self.roster.slots[slot].state is not State.ENDED

    def format_silence_hint(self, slot: int, is_machine: bool) -> str:
        if self.is_dispensable(slot):
            return "the others go on" if self.run.attempts else "waiting for another"
        line = f"waiting up to {self.timeout:g} s for it"
        is_replaceable = is_machine and slot > 0 and self.setup.folder is not None
        return f"{line}, or for thinwire join in its place" if is_replaceable else line

    def _watch_machines(self) -> None:
        run = self.run
        roster = self.roster
        for machine in roster.records:
            cause = machine.exit_cause
            if cause and roster.is_local(machine):
                self.handle_own_exit(machine, cause.code, cause.reason)
            is_outside = machine.link.ended and machine not in roster.slots.values()
            if cause and is_outside and machine.state is State.BUSY:
                line = f"{machine.host} is not in the run: {cause.reason}"
                # It does not try again, so a queue of commands would wait for ever.
                if machine.stays and cause.code == 2 and not run.attempts and self.has_place():
                    run.fail(2, line, is_resumable=False)
                run.announce(line)
                # A join that was typed first may be faster than this machine's own agent.
                if 0 not in roster.slots:
                    run.agent.on_say(line)
        for slot in filter(self.is_watched, [*roster.slots]):
            self.watch_machine(slot, roster.slots[slot])
        for vacancy in roster.vacancies.values():
            if read_clock() > vacancy.since + self.timeout and not self.can_pause:
                run.fail(1, f"{vacancy.name} has not come back within {self.timeout:g} s")

    def handle_own_exit(self, machine: Machine, code: int, reason: str) -> None:
        """End the run, since the command on this machine is ending."""
        has_hint = self.run.agent.phase_name == "complete"  # Then its reason has one.
        self.run.fail(1, f"{machine.host}: {reason}", is_resumable=not has_hint)

    def watch_machine(self, slot: int, machine: Machine) -> None:
        """Give up the machine of a slot if it has left, or has been silent for too long."""
        name = self.roster.format_name(slot)
        if machine.link.ended:
            cause = machine.exit_cause
            # A code from 128 on stands for a signal, which needs no explanation.
            if cause and cause.code < 128:
                self.handle_loss(slot, f"{name} has left ({cause.reason})", has_left=True)
            else:
                self.handle_loss(slot, self.mark_status(f"{name} has left"), has_left=True)
            return
        self.run.report_silence(slot)
        if machine.link.silent > self.timeout:
            if self.setup.address_hint:
                self.run.agent.on_say(f"note: {self.setup.address_hint}")
            reason = f"{name} has been silent for {self.timeout:g} s"
            if not self.can_pause and not self.is_dispensable(slot):
                self.run.fail(1, reason)
            self.handle_loss(slot, self.mark_status(reason), has_left=False)

    def mark_status(self, line: str) -> str:
        """Keep a line off a terminal if the alert in the status line is message enough."""
        return Status(line) if self.alerts else line

    def handle_loss(self, slot: int, reason: str, has_left: bool) -> None:
        """Go on without the machine of a slot, or end the run."""
        if not self.is_dispensable(slot):
            name = self.roster.format_name(slot)
            hint = "" if self.setup.offer.is_server else "; type the same lines again"
            self.run.fail(1, f"{name} has left{hint}")
        self.vacate_slot(slot, reason, has_left)

    def vacate_slot(self, slot: int, reason: str, has_left: bool) -> None:
        """Free a slot and say so. The run waits for it unless it is dispensable."""
        machine = self.roster.slots[slot]
        line = f"{reason}; {self.format_silence_hint(slot, is_machine=True)}"
        since = read_clock() - (0.0 if has_left else machine.link.silent)
        vacancy = Vacancy(self.roster.format_name(slot), since, has_left)
        is_dispensable = self.is_dispensable(slot)
        self.let_go(slot, reason)
        self.roster.vacate(slot, None if is_dispensable else vacancy)
        self.run.announce(Status(line) if isinstance(reason, Status) else line)

    def let_go(self, slot: int, reason: str) -> None:
        """Part from the machine of a slot, which is about to lose it."""
        self.run.dismiss(self.roster.slots[slot], 1, reason)

    def dismiss(self, machine: Machine, code: int, reason: str) -> None:
        """End the command of a machine."""
        self.run.dismiss(machine, code, reason)

    # Machines whose pairs are revoked.

    def _dismiss_revoked_machines(self, phase: Phase) -> None:
        for machine in filter(self.run.is_revoked, self.roster.machines):
            if machine.link.ended or self.has_work_to_hand_over(machine, phase):
                continue
            line = f"{machine.host} is dismissed, since its pair has been revoked"
            self.run.agent.on_say(line + self.format_revocation_hint(machine))
            machine.send("revoked")
            self.dismiss(machine, 2, f"{self.run.environment.host} has revoked the pair")

    def has_work_to_hand_over(self, machine: Machine, phase: Phase) -> bool:
        """Return whether a revoked machine stays until its checkpoint has been copied."""
        return False

    def format_revocation_hint(self, machine: Machine) -> str:
        """Return the end of the line on a revoked machine, which says how the run goes on."""
        return ""

    # Machines that arrive.

    def has_place(self) -> bool:
        """Return whether a new machine may get a slot, and so needs the run's files."""
        return bool(self.roster.list_free_slots())

    def list_open_slots(self, machine: Machine) -> list[int]:
        """Return the slots that a ready machine may take now."""
        return [] if self.run.attempts else self.roster.list_free_slots()

    def find_own_slot(self, machine: Machine) -> int:
        """Return the slot that a machine has had, or 0."""
        if not machine.shards:
            return 0
        newest = max(machine.shards, key=lambda shard: shard.step)
        return self.roster.config.get_machine(newest.rank)

    def handle_extra_machine(self, machine: Machine) -> None:
        """Decide on a machine that has come although all slots are taken."""
        # A line that is typed again after a loss would otherwise wait in vain for the timeout.
        if self.setup.folder is None and not self.setup.offer.script:
            for slot in self.roster.slots.keys() & self.roster.list_free_slots():
                self.handle_loss(slot, f"{self.roster.format_name(slot)} is gone", has_left=True)
        self.run.dismiss(machine, 2, f"the run has its {counted(self.roster.size, 'machine')}")

    def _admit_machines(self) -> None:
        roster = self.roster
        for machine in roster.list_outsiders():
            is_patient = read_clock() < machine.since + LOSS_S
            if machine.is_held and self.has_place():
                machine.admit()
            elif machine.state is State.READY and roster.is_local(machine):
                roster.fill(0, machine)
            elif machine.state is State.READY and 0 in roster.slots:
                self._assign_slot(machine, is_patient)
            elif machine.is_held and not is_patient:
                self.handle_extra_machine(machine)

    def _assign_slot(self, machine: Machine, is_patient: bool) -> None:
        """Give a machine a free slot or a lost one: the one that it had, if possible."""
        roster = self.roster
        own = self.find_own_slot(machine)
        slots = self.list_open_slots(machine)
        if self.run.attempts and is_patient and own in roster.slots and own and own not in slots:
            return
        if not slots:
            if not is_patient and machine.state is State.READY:
                self.handle_extra_machine(machine)
            return
        if not self.run.attempts and roster.group_size > 1:  # The first make whole replicas.
            slots = [slot for slot in slots if slot < self.setup.nodes] or slots

        def rate_slot(slot: int) -> tuple[Any, ...]:
            missing = roster.count_missing(slot)
            return slot != own, slot != machine.last_slot, missing, slot in roster.slots

        self.fill_slot(min(slots, key=rate_slot), machine)

    def fill_slot(self, slot: int, machine: Machine) -> None:
        """Give a machine a slot, in place of the one that has it."""
        roster = self.roster
        if slot in roster.slots:
            self.run.announce(self.mark_status(f"{roster.format_name(slot)} is gone"))
            self.let_go(slot, f"{machine.host} has taken this machine's place")
        roster.fill(slot, machine)
        missing = self.setup.nodes - len(roster.slots)
        if self.run.attempts:
            missing = roster.count_missing(slot)
        suffix = f"; waiting for {counted(missing, 'more machine')}" if missing > 0 else ""
        line = f"{roster.format_name(slot)} has joined{suffix}"
        is_status = self.alerts or self.setup.offer.is_stored_job
        self.run.announce(Status(line) if is_status else line)


class GenerationPolicy(StartPolicy):
    """Lets the user of ``generate`` or ``chat`` take any time to type, and leave with Ctrl-C."""

    def handle_own_exit(self, machine: Machine, code: int, reason: str) -> None:
        is_meant = code == 128 + signal.SIGINT or (code > 128 and self.setup.offer.is_server)
        if is_meant and 0 in self.roster.slots:
            raise RunOver(0, self.format_completion(machine))
        super().handle_own_exit(machine, code, reason)

    def iter_waits(self) -> Iterator[Wait]:
        # Ranks wait for each other for as long as the user thinks.
        return (wait for wait in super().iter_waits() if wait.progress >= 0 or not wait.machine)

    def format_completion(self, result: Machine) -> str:
        subject = "server" if self.setup.offer.is_server else "conversation"
        return f"the {subject} on {result.host} has ended"
