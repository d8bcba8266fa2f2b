"""The policy of a training run whose machines return to one checkpoint together.

Each phase has a method, which looks at the present facts and returns the next phase. Whatever ends
the ranks leads back to ``Gathering``, which alone decides whether to pause, measure or train.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.app.launch.coordinator import measuring, notices
from thinwire.app.launch.coordinator.admission import AdmissionPolicy
from thinwire.app.launch.coordinator.coordinator import Coordinator
from thinwire.app.launch.coordinator.elastic import ElasticTrainingPolicy
from thinwire.app.launch.coordinator.log import LOG
from thinwire.app.launch.coordinator.phases import (
    Ended,
    Fetching,
    Gathering,
    Measuring,
    Paused,
    Phase,
    Running,
    Saving,
)
from thinwire.app.launch.coordinator.records import Machine, State
from thinwire.app.launch.coordinator.roster import Vacancy
from thinwire.app.launch.coordinator.start import LOSS_S, Setup
from thinwire.app.launch.failures import Failure, Remedy
from thinwire.app.launch.messages import stop_reason
from thinwire.app.launch.pause import Pause
from thinwire.app.launch.protocol.conversation import SILENT_S, read_clock
from thinwire.app.planning.arrange.report import format_duration
from thinwire.app.runs.checkpoint import reachable
from thinwire.app.runs.stored_run import StoredRun
from thinwire.network.tls.sockets import spawn
from thinwire.utils.console.words import Status, counted, is_disk_full, listed


class _Earlier(NamedTuple):
    """The arrangement to which a run returns if the next one is refused at its first start."""

    setup: Setup
    slots: Mapping[int, Machine]
    vacancies: Mapping[int, Vacancy]
    saved_step: int
    measuring: Measuring


class TrainingPolicy(AdmissionPolicy):
    """Starts failed ranks again, waits for what is lacking, and arranges for other machines."""

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run, setup)
        self._has_started = False  # the ranks that train, under this command
        self._earlier: _Earlier | None = None

    def advance(self, phase: Phase) -> Phase:
        match phase:
            case Gathering():
                return self._find_pause(phase) or self._gather(phase)
            case Paused():
                paused = self._find_pause(phase)
                return self._wait(paused) if paused else Gathering()
            case Measuring():
                return self._measure(phase)
            case Running():
                return self._handle_interruption(phase) or self._train(phase)
            case Saving():
                return self._save(phase)
            case Fetching():
                return self._fetch(phase)
        return phase

    def _halt(self, machines: Sequence[Machine]) -> Gathering:
        """End the ranks of these machines."""
        self.collector.cancel_copy()
        for machine in machines:
            machine.halt_ranks()
        return Gathering()

    def _announce_interruption(self, cause: str) -> None:
        """Log why the ranks are started again, which they show once they have recovered."""
        self.recovery.interruption = cause
        self.run.announce(Status(cause))

    def has_work_to_hand_over(self, machine: Machine, phase: Phase) -> bool:
        if isinstance(phase, Running):  # Ranks that are still loading have nothing new to save.
            has_begun = self.run.agent.phase_name or phase.machines[0].state is State.ENDED
            return bool(has_begun) and machine in phase.machines
        return isinstance(phase, Saving | Fetching) and machine in self.roster.slots.values()

    def format_revocation_hint(self, machine: Machine) -> str:
        if machine not in self.roster.slots.values():
            return ""
        others = [other for other in self.roster.slots.values() if other is not machine]
        step = self.find_reachable_step(others)
        hint = f"; step {step} is kept" if step else ""
        if step < self.info.committed:
            hint += f"; a part of step {self.info.committed} is only on that machine"
        return f"{hint}. For another pair, press Ctrl-C, and type: {self.setup.offer.again}"

    # Gathering.

    def _gather(self, phase: Gathering) -> Phase:
        """Prepare the machines. Once all are ready, measure them or let them train."""
        roster = self.roster
        if self.is_complete:
            return self._begin_fetching()
        self._prepare_machines()
        machines = [*roster.slots.values()]
        if len(machines) < roster.size or not all(machine.is_ready for machine in machines):
            return phase
        if self.setup.typed is not None:
            return self._plan_resume(machines)
        if not self.is_arranged:
            return Measuring(self.setup.offer, machines)
        if self.refuse_strangers_without_checkpoint():
            return Gathering()
        unlike = self._list_unmeasured()
        if unlike:
            plan = self._plan(roster.slots, [], "the run has other devices", self._must_use_all())
            return dataclasses.replace(plan, newcomers=[m for m in unlike if m is not machines[0]])
        newcomers = self.find_newcomers()
        if newcomers:
            return self._plan_intake(newcomers)
        if self.collector.send_copy(machines, self.setup.placement.after_step):
            return Gathering()
        return self._start_training(machines)

    def _list_unmeasured(self) -> list[Machine]:
        """Return the machines whose devices make the run measure again."""
        unlike = self.find_unlike_machines()
        # A layout that the user has given stays, whatever its devices are.
        is_laid_out = len(self.setup.home.processes) == self.roster.size
        return unlike if self.is_flexible and not is_laid_out else []

    def _prepare_machines(self) -> None:
        """Send the machines their stages, unless they will not train in this arrangement."""
        if self.is_arranged and not self.is_complete and not self._list_unmeasured():
            for slot in self.roster.slots:
                self.prepare_machine(slot)

    def _start_training(self, machines: list[Machine]) -> Running:
        self.record_owners()
        self.collector.drop_later_bests(self.find_reachable_step(machines))
        self.start_group(
            range(self.roster.size),
            self._has_started or self.setup.offer.resumed,
            step=self.info.committed,
            relief=self.recovery.relief,
            interruption=self.recovery.interruption,
        )
        self._has_started = True
        self.recovery.interruption = ""
        return Running(machines, self.info.committed)

    # Paused.

    def _find_pause(self, phase: Gathering | Paused) -> Paused | None:
        """Return the pause in which the run has to be, if any."""
        if not self.can_pause:
            return None
        roster = self.roster
        timeouts = roster.config.pipeline
        limit = format_duration(timeouts.pause_limit)
        is_paused = isinstance(phase, Paused)
        pause = phase.pause or Pause(self.run.environment.read_wall_clock)
        missing = self.list_missing()
        lacking = [machine for machine in roster.slots.values() if machine.lack]
        shortage = self.recovery.shortage
        absent = 0 if self.is_complete else roster.size - len(roster.slots)
        if missing:
            verb = "has" if len(missing) == 1 else "have"
            awaited = f"waiting for {self.format_missing()} to come back"
            if all(vacancy.is_revoked for vacancy in missing):
                awaited = f"waiting for a machine in place of {self.format_missing()}"
            failure = Failure(1, f"{self.format_missing()} {verb} not come back within {limit}")
        elif lacking:
            awaited = f"waiting for {lacking[0].lack} on {lacking[0].host}"
            failure = Failure(1, f"{lacking[0].host} has waited {limit} for {lacking[0].lack}")
        elif shortage and read_clock() < shortage.trials.due_at:
            pause = shortage.pause
            awaited = shortage.awaited
            failure = shortage.failure
        elif absent and (is_paused or pause.elapsed_s > timeouts.first_deadline):
            awaited = notices.format_absent(self.run, absent)
            failure = Failure(1, f"the other machines have not joined within {limit}")
        else:
            if isinstance(phase, Gathering):
                phase.pause = pause if absent else None
            return None
        if isinstance(phase, Paused) and phase.awaited == awaited:
            return phase
        return Paused(pause, awaited, failure)

    def _wait(self, phase: Paused) -> Phase:
        """Go on without the missing machines when it is time, and end the run at its limit."""
        self._prepare_machines()
        if self.is_machine_arriving():
            return phase
        members = [*self.roster.slots.values()]
        others = self.list_ready_outsiders(len(members))
        if self.list_missing() and self.can_rearrange and all(m.is_ready for m in members):
            # The same machines are measured only once.
            if phase.present != {*members, *others}:
                phase.present = frozenset({*members, *others})
                self._schedule_going_on(phase)
            shortage = self.recovery.shortage
            if read_clock() >= max(phase.go_on_at, shortage.trials.due_at if shortage else 0):
                missing = self.format_missing()
                hosts = listed([machine.host for machine in (*members, *others)])
                verb = "has" if len(self.list_missing()) == 1 else "have"
                self.run.announce(f"{missing} {verb} not come back; trying to go on with {hosts}")
                plan = self._plan(self.roster.slots, others, f"the run goes on without {missing}")
                return dataclasses.replace(plan, paused=phase)
        if phase.pause.check_expired(self.roster.config.pipeline.pause_limit):
            self.run.fail(phase.failure.code, phase.failure.reason)
        return phase

    def _schedule_going_on(self, phase: Paused) -> None:
        """Wait for the timeout, or for as long as the steps have taken that would be lost."""
        step = self.find_reachable_step([*phase.present])
        if step < reachable.find_result_step(self.folder, self.roster.config):
            self._stay_paused(phase, "it alone can train on from the run's earlier result")
            return
        lost_s = reachable.count_lost_seconds(self.folder, step)
        since = max(vacancy.since for vacancy in self.list_missing())
        phase.go_on_at = since + max(self.timeout, lost_s)
        wait = format_duration(max(self.timeout, lost_s))
        outlook = f" ({wait}, then without it)"
        may_return = not all(vacancy.is_revoked for vacancy in self.list_missing())
        is_news = may_return and outlook != phase.outlook
        phase.outlook = outlook
        line = f"the run waits {wait} for {self.format_missing()}, and then tries to do without it"
        if lost_s > self.timeout:
            goal = f"return to step {step}" if step else "begin again"
            line += f"; it would {goal}, and lose that much training"
        if phase.go_on_at > read_clock() + LOSS_S and is_news:
            self.run.announce(line)

    def _stay_paused(self, phase: Paused, reason: str) -> None:
        phase.go_on_at = math.inf
        phase.outlook = ""
        self.run.announce(f"the run stays paused for {self.format_missing()}: {reason}")

    # Measuring.

    def _plan(
        self,
        members: Mapping[int, Machine],
        others: Sequence[Machine],
        change: str,
        uses_all: bool = True,
        **wishes: Any,
    ) -> Measuring:
        plan = measuring.plan_measuring(self.setup, members, others, uses_all=uses_all, **wishes)
        LOG.info("measuring %s", listed([machine.host for machine in plan.machines]))
        return dataclasses.replace(plan, change=change)

    def _must_use_all(self) -> bool:
        """Return whether the user wants all machines, or one that is left out may be needed."""
        step = self.find_reachable_step([*self.roster.slots.values()])
        is_copied = self.find_reachable_step([]) == step and self.collector.has_best(self.info)
        given = self.setup.given if self.setup.typed is None else self.setup.typed
        return given.arrange != "auto" or not is_copied

    def _plan_resume(self, machines: list[Machine]) -> Measuring:
        """Measure the machines of a run that is resumed on others."""
        if self.info.committed and not self.find_reachable_step(machines):
            reason = (
                f"these machines have no complete checkpoint, though step {self.info.committed} "
                "was saved; let the missing machine join, or copy the folders rank-… of its run "
                f"folder to {self.folder}"
            )
            self.run.fail(2, reason, is_resumable=False)
        members = {0: machines[0]}
        for machine in machines[1:]:
            slot = self.find_own_slot(machine)
            if slot < (self.roster.config.machines or 1):
                members.setdefault(slot, machine)
        others = [machine for machine in machines if machine not in members.values()]
        change = "the run keeps its samples and steps"
        return self._plan(members, others, change, self._must_use_all())

    def _plan_intake(self, newcomers: list[Machine]) -> Measuring:
        """Put a newcomer on trial, unless the user has asked for it by a layout or for all."""
        is_returning = bool(newcomers[0].shards)
        trial: dict[str, Any] = {}
        if not self.setup.home.processes and self.setup.given.arrange != "all":
            trial["steps_left"] = max(1, self.info.steps - self.info.committed)
            trial["is_returning"] = is_returning
        change = f"the run takes in {listed([machine.host for machine in newcomers])}"
        plan = self._plan(self.roster.slots, newcomers, change, **trial)
        return dataclasses.replace(plan, newcomers=newcomers, is_returning=is_returning)

    def _measure(self, phase: Measuring) -> Phase:
        machines = phase.machines
        if self._is_outdated(phase):
            return self._leave_measuring(phase)
        failed = self.run.find_failure(machines)
        if failed:
            return self._handle_measuring_failure(phase, *failed)
        if all(machine.state is State.ENDED for machine in machines):
            return self._adopt(phase, self.run.agent.arrangement)
        # A machine needs no weights to be measured, but has to know that they are sent.
        no_stages = self.setup.stages and {**self.setup.stages, "slots": [{}]}
        for machine in machines:
            machine.prepare(phase.offer, None if machine is machines[0] else no_stages, 0)
        if all(machine.is_ready for machine in machines):
            self.run.start_group(phase.offer.config, dict(enumerate(machines)), resumed=False)
        return phase

    def _is_outdated(self, phase: Measuring) -> bool:
        """Return whether a machine has gone since the measuring began, or a missing one is back."""
        members = self.roster.slots.values()
        for machine in phase.machines:
            # The run does not stand still for a machine that it can do without.
            is_stuck = machine not in members and (machine.link.silent > LOSS_S or machine.lack)
            if is_stuck or machine.exit_cause or machine.link.ended:
                return True
        is_returning = phase.paused is not None and self.is_machine_arriving(phase.machines)
        return is_returning or not {*members} <= {*phase.machines}

    def _leave_measuring(self, phase: Measuring) -> Phase:
        """Return to the pause that the measuring has interrupted, or else to the arrangement."""
        self._halt(phase.machines)
        if any(machine not in self.roster.slots.values() for machine in phase.newcomers):
            self.intakes.postpone(read_clock())
        return phase.paused or Gathering()

    def _handle_measuring_failure(
        self, phase: Measuring, machine: Machine, failure: Failure
    ) -> Phase:
        remedy, line = self._choose_remedy(phase.machines, machine, failure)
        if remedy in (Remedy.END, Remedy.TURN_AWAY):
            # With code 2, all ranks have come to the same verdict, so it names no machine.
            verdict = machine.attempt.failure if failure.code == 2 and phase.change else None
            return self._give_up_measuring(phase, verdict or failure)
        self.run.announce(line)
        if remedy is Remedy.RESTART:
            self._halt(phase.machines)
            return phase
        if machine not in self.roster.slots.values():  # The run does not pause for a newcomer.
            self.recovery.forget_failures()
            if phase.paused:
                phase.paused.go_on_at = read_clock() + self.timeout
        return self._leave_measuring(phase)

    def _give_up_measuring(self, phase: Measuring, failure: Failure, code: int = 1) -> Phase:
        """Keep the present arrangement, since no other suits; newcomers end with ``code``."""
        self.recovery.forget_failures()
        if any(machine in self.roster.slots.values() for machine in phase.newcomers):
            hosts = listed([machine.host for machine in phase.newcomers])
            self.run.announce(f"the run waits for another machine than {hosts}: {failure.reason}")
            for machine in phase.newcomers:
                self.set_aside(machine)
            return self._halt(phase.machines)
        if phase.newcomers:
            reason = f"the run can't be arranged with this machine: {failure.reason}"
            return self._turn_away(phase, code, reason)
        if phase.paused is None:
            self.run.fail(failure.code, failure.reason, self.setup.typed is None)
        self._stay_paused(phase.paused, failure.reason)
        return self._leave_measuring(phase)

    def _turn_away(self, phase: Measuring, code: int, reason: str) -> Phase:
        after = self._leave_measuring(phase)
        for machine in phase.newcomers:
            self.dismiss(machine, code, reason)
        self._announce_interruption(f"{listed([m.host for m in phase.newcomers])} is left out")
        return after

    def _adopt(self, phase: Measuring, chosen: Mapping[str, Any]) -> Phase:
        """Go on with the ``chosen`` arrangement."""
        roster = self.roster
        machines = [phase.machines[number] for number in chosen["order"]]
        if not machines:
            return self._turn_away(phase, 0, self.format_left_out(roster.size))
        saved = self.info.committed
        step = self.find_reachable_step(machines)
        setup = measuring.make_setup(self.setup, phase, chosen, step)
        try:
            bandwidth = chosen.get("bandwidth") or self.info.bandwidth
            measuring.store_setup(setup, committed=step, bandwidth=bandwidth)
        except OSError as error:
            failure = self._describe_own_error(2, f"can't write to {self.folder}", error)
            return self._handle_measuring_failure(phase, machines[0], failure)
        if self.is_complete:  # A part of the result has been lost, so the last steps are repeated.
            StoredRun(self.folder).delete_summary()
        earlier = _Earlier(self.setup, roster.slots, roster.vacancies, saved, phase)
        is_first = self.setup.offer.request is not None
        self._earlier = None if is_first or self.is_complete else earlier
        # Measuring only estimates the memory that a machine needs.
        proven = [machine for machine in roster.slots.values() if not self.is_stranger(machine)]
        # A run that could not go on without a machine that is too small ends instead.
        can_do_without = self.is_arranged or (self.setup.offer.resumed and self.is_flexible)
        self.strangers = {m: step for m in machines if can_do_without and m not in proven}
        self._leave_measuring(phase)
        self.install(setup, dict(enumerate(machines)), {})
        for machine in {*phase.machines} - {*machines}:
            self.dismiss(machine, 0, self.format_left_out(len(machines)))
        if chosen.get("slowdown"):
            notices.announce_relaying(self.run, chosen["slowdown"])
        if step < saved:
            goal = f"returns to step {step}" if step else "begins again"
            line = f"a part of step {saved} is only on a missing machine, so the run {goal}"
            self.run.announce(line)
        if phase.change:
            count = counted(len(machines), "machine")
            self._announce_interruption(f"{phase.change}, and is arranged for {count}")
        if setup.offer.config.parallel.elastic:  # Only the arrangement has decided that.
            self.successor = ElasticTrainingPolicy(self.run, setup)
        return Gathering()

    def _undo_arrangement(self, earlier: _Earlier, machine: Machine, failure: Failure) -> Phase:
        self._earlier = None
        self._halt([*self.roster.slots.values()])
        self.install(earlier.setup, earlier.slots, earlier.vacancies)
        with contextlib.suppress(OSError):  # The ranks report a full disk.
            measuring.store_setup(earlier.setup, committed=earlier.saved_step)
        # Another program may be using the memory, unless the device itself is too small.
        if earlier.measuring.is_returning and failure.memory and failure.code != 2:
            line = f"{failure.cause}; the run tries that machine again later"
            self.run.announce(line, earlier.measuring.machines)
            self.recovery.interruption = failure.cause
            return self._leave_measuring(earlier.measuring)
        # A newcomer has not failed if another machine is refused its new part.
        code = 1 if machine in earlier.measuring.newcomers else 0
        return self._give_up_measuring(earlier.measuring, failure, code)

    # Running.

    def _train(self, phase: Running) -> Phase:
        machines = phase.machines
        if any(machine.stop_signal or machine.attempt.code for machine in machines):
            return Saving(machines)
        has_saved = self.info.committed > phase.saved_step
        phase.saved_step = self.info.committed
        if self.run.agent.phase_name == "training" and self.info.committed < self.info.steps:
            if any(map(self.run.is_revoked, machines)):
                self.run.announce("a pair has been revoked; the run saves this step first")
                machines[0].send("save_and_stop")
                return Saving(machines)
            # Just after a checkpoint, few steps are lost.
            if has_saved and self.recovery.restore_if_due(read_clock()):
                cause = "the memory may be free again, so the usual settings are restored"
                self._announce_interruption(cause)
                return self._halt(machines)
            newcomers = self.find_newcomers()
            if newcomers:
                line = f"{newcomers[0].host} has joined; the run saves this step, and is arranged"
                self.run.announce(f"{line} again", [*machines, *newcomers])
                machines[0].send("save_and_stop")
                return Saving(machines)
        self.collector.start_due_copy(machines, self.info)
        return phase

    def _handle_interruption(self, phase: Running | Saving) -> Phase | None:
        """Return what follows if the ranks have completed the run, or can't go on together."""
        machines = phase.machines
        self.is_complete |= machines[0].state is State.ENDED and not machines[0].attempt.code
        if self.is_complete:
            return self._await_last_ranks(phase)
        if any(machine.link.ended for machine in machines):
            return self._halt(machines)
        failed = self.run.find_failure(machines)
        if failed is None:
            return None
        machine, failure = failed
        remedy, line = self._choose_remedy(machines, machine, failure)
        earlier = self._earlier if self.info.committed == self.setup.placement.after_step else None
        is_refusal = remedy is Remedy.END and failure.is_early and failure.code == 2
        is_too_small = remedy is Remedy.TURN_AWAY
        if earlier and (is_refusal or (is_too_small and machine in earlier.measuring.newcomers)):
            return self._undo_arrangement(earlier, machine, failure)
        if remedy is Remedy.END:
            self.run.fail(failure.code, line, failure.is_resumable)
        if is_too_small:
            self.dismiss(machine, 1, line)
        self.run.announce(line)
        return self._halt(machines)

    def _choose_remedy(
        self, machines: Sequence[Machine], machine: Machine, failure: Failure
    ) -> tuple[Remedy, str]:
        LOG.info("%s", failure.reason)
        silent = [other for other in machines if other.link.silent > SILENT_S]
        if self.can_pause and failure.consequence and silent:
            # The ranks have reached their timeout a moment before the coordinator.
            self.recovery.interruption = f"{silent[0].host} had been silent"
            return Remedy.RESTART, Status(failure.reason)
        settings = self.setup.offer.settings
        is_stranger = self.is_stranger(machine)
        return self.recovery.handle(failure, machine.host, settings, read_clock(), is_stranger)

    def _describe_own_error(self, code: int, action: str, error: OSError) -> Failure:
        reason = f"{action}: {error.strerror or error}"
        return Failure(code, reason, is_disk_full=is_disk_full(error))

    # Saving.

    def _save(self, phase: Saving) -> Phase:
        """Copy the checkpoint of ranks that stop. Then end the run, or let machines go."""
        machines = phase.machines
        local = machines[0]
        stopping = [machine for machine in machines if machine.stop_signal]
        is_final = local in stopping or (bool(stopping) and not self.can_pause)
        if phase.task is None:
            # Once the step is saved, no failure or loss may undo a user's wish to stop.
            after = None if stopping and local.attempt.code else self._handle_interruption(phase)
            if after or not local.attempt.code or any(m.is_working for m in machines):
                return after or phase
            for machine in machines if is_final else ():
                machine.send("stopped")
            phase.task = spawn(self.collector.copy_last_checkpoint(machines))
        if not phase.task.done():
            return phase
        phase.task.result()
        if is_final:
            return self.end_with(local)
        for machine in stopping:
            line = f"{stop_reason(machine.stop_signal)} at step {self.info.committed}"
            hint = "which is saved; the same line brings this machine back"
            self.dismiss(machine, 128 + machine.stop_signal, f"{line}, {hint}")
            self.recovery.interruption = f"{machine.host} had paused the run"
        return self._halt(machines)

    # Fetching.

    def _await_last_ranks(self, phase: Running | Saving) -> Phase:
        """Wait for the ranks of a complete run, whose failures matter only if they export."""
        local, *others = phase.machines
        _, failure = self.run.find_failure([local]) or (local, None)
        if failure and not self.roster.config.checkpoint.copy:
            self.run.fail(failure.code, failure.reason, failure.is_resumable)
        if not (failure or local.state is State.ENDED) or any(m.is_working for m in others):
            return phase
        return self._begin_fetching()

    def _begin_fetching(self) -> Fetching:
        local = self.roster.slots[0]
        end = Ended(0, self.format_completion(local), local)
        return Fetching(spawn(self.collector.fetch_result()), end)

    def _fetch(self, phase: Fetching) -> Phase:
        if self.list_missing() and self.can_pause:
            return self._halt([*self.roster.slots.values()])
        if not phase.task.done():
            return phase
        try:
            phase.task.result()
        except OSError as error:
            failure = self._describe_own_error(1, "can't fetch the result", error)
            remedy, line = self._choose_remedy([], self.roster.slots[0], failure)
            if remedy is Remedy.END:
                self.run.fail(failure.code, failure.reason)
            self.run.announce(line)
            # A rank that is frozen would hold its device during the pause.
            return self._halt([m for m in self.roster.slots.values() if m.state is State.RUNNING])
        return phase.end
