"""Arranges a run again when its machines have changed.

A ``RearrangingPolicy`` takes over while no ranks train, and lets the machines measure themselves.
It then hands the run to a new ``RecoveryPolicy``, or back to the one from which it has taken it.
Nothing on the disks changes before that, so a run that is handed back continues to the bit.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from thinwire.config import by_name
from thinwire.config.config import ConfigError
from thinwire.config.requests import ArrangeRequest, Rearrangement, as_json
from thinwire.config.run_info import RunInfo
from thinwire.launch.coordinator import notices
from thinwire.launch.coordinator.coordinator import CAUSE_WAIT_S, LOG, Policy, RunState, Wait
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.failures import Failure
from thinwire.launch.pause import Pause, format_limit
from thinwire.launch.protocol.conversation import SILENT_S
from thinwire.planning.arrange.rearranging import can_grow_to, make_home, make_request
from thinwire.train.checkpoint import reachable
from thinwire.utils.console.words import Detail, counted, listed

if TYPE_CHECKING:
    from thinwire.launch.coordinator.recovery import RecoveryPolicy


class RearrangingPolicy(Policy):
    """Measures the machines of a run that has lost some, or is offered more.

    Args:
        previous: The policy under which the run has trained.
        members: The machines that have trained under it, by their slots.
        newcomers: The other machines that are to take part.
    """

    state = RunState.ARRANGING
    alerts = True

    def __init__(
        self,
        previous: RecoveryPolicy,
        members: Mapping[int, MachineRecord],
        newcomers: Sequence[MachineRecord] = (),
    ) -> None:
        super().__init__(previous.run)
        assert previous.setup.folder is not None
        assert previous.setup.given is not None
        self._previous = previous
        self._folder = previous.setup.folder
        self._given = previous.setup.given
        self._home = previous.setup.home
        self._members = dict(members)
        self._newcomers = [*newcomers]
        self._config = self.run.config
        self._homes: list[int] = []  # of the machines that are measured
        self._typed: Mapping[str, Any] = {}
        self._has_begun = False

    def make_greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        greeting = self._previous.make_greeting(machine)
        machine.is_held = True  # The next policy decides on it.
        return {**greeting, "is_held": True}

    def result_machine(self) -> None:
        return None

    def silence_hint(self, slot: int, is_machine: bool) -> str:
        return f"waiting up to {self._config.pipeline.deadline:g} s for it"

    def pending_waits(self) -> Iterator[Wait]:
        return notices.iter_wait_notices(
            self.run, self._previous.quorum, self._previous.setup.nodes
        )

    def failure_hint(self, code: int) -> str:
        return self._previous.failure_hint(code)

    def tick(self) -> None:
        run = self.run
        if not self._has_begun:
            self._begin()
        machines = [*run.slots.values()]
        failed = [machine for machine in machines if machine.failure is not None]
        causes = [m for m in failed if m.failure and not m.failure.consequence]
        causes += [m for m in failed if time.monotonic() > m.since + CAUSE_WAIT_S]
        if self._is_outdated():
            self._hand_back(is_interrupted=True)
        elif causes:
            assert causes[0].failure is not None
            self._give_up(causes[0].host, causes[0].failure)
        elif all(machine.state is State.READY for machine in machines):
            run.attempt += 1
            for slot in run.slots:
                run.start_ranks(slot, copies={}, resumed=True, relief={}, interruption="")
        elif all(machine.state is State.ENDED for machine in machines):
            self._conclude(run.agent.arrangement)

    def _is_outdated(self) -> bool:
        """Return whether a machine has gone since the measuring began, or a missing one is back."""
        run = self.run
        for slot, machine in run.slots.items():
            if machine.exit_cause or machine.link.ended or any(run.report_silent_peers(slot)):
                return True
        return bool(self._previous.vacated and self._previous.arrivals.list_outsiders())

    def _begin(self) -> None:
        """Give the machines their slots, and the job of measuring."""
        run = self.run
        self._has_begun = True
        homes = self._assign_homes()
        run.slots = dict(enumerate(sorted(homes, key=homes.__getitem__)))
        self._homes = sorted(homes.values())
        request = self._make_request()
        run.config = request.compose_survey()
        settings = by_name.to_values(run.config)
        offer = self._previous.offer
        stages = self._previous.setup.stages
        LOG.info("measuring %s", listed([machine.host for machine in run.slots.values()]))
        for machine in run.slots.values():
            machine.send("arranged", settings=settings, again=offer.again, request=as_json(request))
            if stages and self._is_new(machine):  # It needs no weights to be measured.
                machine.state = State.BUSY
                machine.send("stages", slot=0, sizes={}, partial=stages["partial"])

    def _is_new(self, machine: MachineRecord) -> bool:
        """Return whether a machine has not been told yet which files of the model it gets."""
        return machine in self._newcomers

    def _assign_homes(self) -> dict[MachineRecord, int]:
        """Return each machine's place in the layout that was given, or else in the present one."""
        places = self._home.order or range(self._config.machines or 1)
        homes = {machine: places[slot] for slot, machine in self._members.items()}
        processes = self._home.processes
        owners = [home for home, count in enumerate(processes) for _ in range(count)]
        for machine in self._newcomers:
            rank = _newest(machine)[1]
            # It returns to its place, or takes a vacant one, or else comes last.
            choices = [*owners[rank : rank + 1], *owners, max(homes.values()) + 1]
            homes[machine] = next(home for home in choices if home not in homes.values())
        return homes

    def _make_request(self) -> ArrangeRequest:
        previous = self._previous
        machines = len(self.run.slots)
        request = make_request(previous.config, self._given, self._home, machines, self._typed)
        assert request.again is not None
        return dataclasses.replace(
            request,
            again=self._amend(request.again),
            sent_folder=(previous.setup.stages or {}).get("folder"),
            has_own_head=previous.offer.has_own_head,
        )

    def _amend(self, wishes: Rearrangement) -> Rearrangement:
        """Put a newcomer on trial, unless the user has asked for it by a layout or for all."""
        if not self._newcomers or self._home.processes or self._given.arrange == "all":
            return wishes
        collector = self._previous.collector
        steps_left = max(1, collector.read_info().steps - collector.saved_step())
        is_returning = bool(self._newcomers[0].shards)
        return dataclasses.replace(wishes, steps_left=steps_left, is_returning=is_returning)

    def _end_ranks(self) -> None:
        for record in self.run.records.values():
            if record.card:
                record.link.end("its job is done")

    def _hand_back(self, is_interrupted: bool = False) -> None:
        """Let the previous policy go on as if nothing had been measured."""
        run = self.run
        offer = self._previous.offer
        self._end_ranks()
        for machine in run.slots.values():
            machine.halt_ranks()
            machine.send("arranged", settings=offer.settings, again=offer.again)
        run.slots = self._members
        run.config = self._config
        run.policy = self._previous
        self._previous.arrivals.record_measuring(is_interrupted)

    def _give_up(self, host: str, failure: Failure) -> None:
        """Hand the run back, since these machines can't be arranged."""
        reason = failure.reason
        if failure.code != 2:  # Otherwise all ranks have come to the same verdict.
            reason = f"{host}: {reason}"
        if self._newcomers:
            self._refuse_newcomers(1, f"the run can't be arranged with this machine: {reason}")
        else:
            self._hand_back()
            self._previous.arrivals.stay_paused(reason)

    def _refuse_newcomers(self, code: int, reason: str) -> None:
        for machine in self._newcomers:
            self.run.dismiss(machine, code, reason)
        self.run.slots = self._members  # A halt would make the newcomers ready again.
        self._hand_back()
        line = f"{listed([machine.host for machine in self._newcomers])} is left out"
        self._previous.announce_lost_machine(line, line)

    def _conclude(self, chosen: Mapping[str, Any]) -> None:
        """Go on with the ``chosen`` arrangement."""
        previous = self._previous
        run = self.run
        order = chosen["order"]
        if not order:
            self._refuse_newcomers(0, previous.arrivals.format_left_out(len(self._members)))
            return
        self._end_ranks()
        home = self._home
        if home.processes:
            home = dataclasses.replace(home, order=[self._homes[slot] for slot in order])
        if not can_grow_to(home, len(order)):  # The user has asked for more machines.
            home = make_home(by_name.build(chosen["settings"]))
        saved = previous.collector.saved_step()
        step = previous.arrivals.find_reachable_step([run.slots[slot] for slot in order])
        if previous.config.train.keeps_best:
            reachable.keep_copied_shards(self._folder, previous.config)
        try:
            RunInfo.record_launch(self._folder, given=self._given, home=home, committed=step)
        except ConfigError as error:  # The disk is full.
            self._give_up(run.host, Failure(2, str(error)))
            return
        setup = dataclasses.replace(previous.setup, home=home, arranged_after=step)
        training = previous.arrivals.start_training(chosen, setup, step)
        for slot, machine in run.slots.items():
            if machine in self._newcomers:
                training.record_arrival(slot, machine)
        if step < saved:
            goal = f"returns to step {step}" if step else "begins again"
            run.announce(f"a part of step {saved} is only on a missing machine, so the run {goal}")
        line = f"{self._describe_change()}, and is arranged for {counted(len(order), 'machine')}"
        training.announce_lost_machine(line, line)
        run.policy = training

    def _describe_change(self) -> str:
        if self._newcomers:
            return f"the run takes in {listed([machine.host for machine in self._newcomers])}"
        return f"the run goes on without {self._previous.arrivals.format_missing()}"


class ResumingPolicy(RearrangingPolicy):
    """Gathers the machines of a run that is resumed on others, and then arranges it.

    Args:
        previous: The policy of the stored settings, which has not started any ranks.
        typed: The settings that were given with ``--resume``.
        uses_all: Whether each machine takes part if it can, and not only if that is faster.
    """

    def __init__(self, previous: RecoveryPolicy, typed: Mapping[str, Any], uses_all: bool) -> None:
        super().__init__(previous, {})
        self._typed = typed
        self._uses_all = uses_all
        self._joined: list[MachineRecord] = []
        self._gathering = Pause()

    def make_greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        greeting = super().make_greeting(machine)
        machine.is_held = self._has_begun
        return {**greeting, "is_held": machine.is_held}

    def tick(self) -> None:
        for record in self.run.records.values():
            if record.exit_cause and self.run.is_local(record):
                self.run.fail(1, f"{record.host}: {record.exit_cause.reason}")
        if self._has_begun or self._gather_machines():
            super().tick()

    def _gather_machines(self) -> bool:
        """Return whether enough machines are ready, and tell the run's members from newcomers."""
        run = self.run
        nodes = self._previous.setup.nodes
        run.slots = {}
        present = self._previous.arrivals.list_outsiders()
        for machine in present:
            if machine.is_held:
                machine.admit()
        ready = [machine for machine in present if machine.state is State.READY]
        local = [machine for machine in ready if run.is_local(machine)]
        others = [m for m in ready if m not in local and m.link.silent <= SILENT_S]
        for machine in others:
            if machine not in self._joined:
                self._joined.append(machine)
                run.announce(Detail(f"{machine.host} has joined"), ready)
        self._update_pause(nodes - len(present))
        if not local or len(others) < nodes - 1:
            return False
        self._members = {0: local[0]}
        self._newcomers = []
        for machine in sorted(others, key=_newest, reverse=True)[: nodes - 1]:
            slot = self._config.get_machine(_newest(machine)[1])
            if slot in self._members or slot >= (self._config.machines or 1):
                self._newcomers.append(machine)
            else:
                self._members[slot] = machine
        saved = self._previous.collector.saved_step()
        if saved and not self._previous.arrivals.find_reachable_step(ready):
            reason = (
                f"these machines have no complete checkpoint, though step {saved} was saved; let "
                "the missing machine join, or copy the folders rank-… of its run folder to "
                f"{self._folder}"
            )
            run.fail(2, reason, is_resumable=False)
        return True

    def _update_pause(self, missing: int) -> None:
        """Show a long wait for ``missing`` machines as a pause, and end it at the limit."""
        timeouts = self._config.pipeline
        if missing <= 0:
            self._gathering = Pause()
        is_paused = self._previous.can_pause and self._gathering.elapsed_s > timeouts.first_deadline
        self.pause = self._gathering if is_paused else None
        awaited = f"waiting for {counted(missing, 'more machine')} to join"
        self.paused_for = awaited if is_paused else ""
        if is_paused and self._gathering.check_expired(timeouts.pause_limit):
            limit = format_limit(timeouts.pause_limit)
            self.run.fail(1, f"the other machines have not joined within {limit}")

    def _is_new(self, machine: MachineRecord) -> bool:
        return not self.run.is_local(machine)

    def _amend(self, wishes: Rearrangement) -> Rearrangement:
        find_step = self._previous.arrivals.find_reachable_step
        # A machine that is left out would take its part of the last checkpoint with it.
        needs_others = find_step([]) < find_step([*self.run.slots.values()])
        return dataclasses.replace(wishes, uses_all=self._uses_all or needs_others)

    def _hand_back(self, is_interrupted: bool = False) -> None:
        """Wait for another machine, since one has gone."""
        run = self.run
        self._end_ranks()
        for machine in run.slots.values():
            if machine.link.silent > self._config.pipeline.deadline:
                machine.link.end("it is silent")
            machine.halt_ranks()
        run.config = self._config
        run.attempt = 0
        self._has_begun = False

    def _give_up(self, host: str, failure: Failure) -> None:
        self.run.fail(failure.code, f"{host}: {failure.reason}", is_resumable=False)

    def _describe_change(self) -> str:
        return "the run keeps its samples and steps"


def _newest(machine: MachineRecord) -> tuple[int, int]:
    """Return the step and the rank of a machine's newest shard, or zeros."""
    return max(((step, rank) for rank, step in machine.shards), default=(0, 0))
