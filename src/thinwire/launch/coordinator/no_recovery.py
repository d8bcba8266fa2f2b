"""The policy of ``--address``, under which a mistake or a loss ends the command on all machines."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from thinwire.launch.coordinator.coordinator import CAUSE_WAIT_S, GONE_S, Coordinator, Policy, Wait
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.failures import Failure
from thinwire.launch.protocol.conversation import SILENT_S
from thinwire.network import interfaces
from thinwire.utils.console.words import counted, listed

GONE = "it was ended, or its network is down"
_REDIAL_S = 1.5  # for the machines that wait for this one to dial again
_MESSAGE_BYTES = 1 << 20  # from a machine, which anybody can pretend to be


class NoRestartPolicy(Policy):
    """Starts the ranks once. With ``parallel.keep_going``, they survive a lost machine themselves.

    Args:
        run: The coordinator.
        expected: The JSON values with which each machine compares its own.
        command: The command to type on the machines that are missing.
    """

    def __init__(self, run: Coordinator, expected: Mapping[str, Any], command: str) -> None:
        super().__init__(run)
        self._expected = expected
        self._command = command
        self._opened = time.monotonic()
        self._notice = ""
        self._lost: dict[int, Failure] = {}

    def make_greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        machine.link.most_bytes = _MESSAGE_BYTES
        other_hosts = [other.host for other in self._live_machines() if other is not machine]
        if machine.host in other_hosts:
            machine.host += f" ({machine.address})"
        return self._expected

    def _live_machines(self) -> list[MachineRecord]:
        """Return the connected machines: this one first, then the others in order of arrival."""
        active = (r for r in self.run.records.values() if r.host and r.state is not State.ENDED)
        connected = (m for m in active if not m.link.ended and m.link.down < GONE_S)
        return sorted(connected, key=lambda machine: not self.run.is_local(machine))

    def tick(self) -> None:
        run = self.run
        machines = self._live_machines()
        if run.attempt:
            self._handle_failed_machines()
        else:
            self._start_when_ready(machines[: run.group_size])
        taken = [*run.slots.values()] or machines[: run.group_size]
        if any(map(run.is_local, taken)):
            for machine in machines:
                if machine not in taken:
                    run.dismiss(machine, 2, f"{listed([m.host for m in taken])} are there already")
        if run.attempt:  # Until then, the last words of a machine may still be passed on.
            run.prune_records()

    def _start_when_ready(self, machines: list[MachineRecord]) -> None:
        run = self.run
        if self._abort_on_setup_errors() or not machines or not run.is_local(machines[0]):
            return
        missing = run.group_size - len(machines)
        if missing:
            names = listed([machine.host for machine in machines])
            verb = "waits" if len(machines) == 1 else "wait"
            count = counted(missing, "more machine")
            notice = f"{names} {verb} for {count}; type there: {self._command}"
            if notice != self._notice:
                self._notice = notice
                run.announce(notice, machines)
        elif all(machine.state is State.READY for machine in machines):
            run.slots = dict(enumerate(assign_slots(machines, run.config.nproc or 1)))
            run.attempt = 1
            for slot, machine in run.slots.items():
                run.start_ranks(slot)
                if slot:
                    run.announce(f"the output is on {run.slots[0].host}", [machine])

    def _abort_on_setup_errors(self) -> bool:
        """Return whether a machine has left with an error, and end the run after a short wait.

        A code of 128 or more means a signal, which ends the run only if this machine received it.
        """
        has_waited = time.monotonic() > self._opened + _REDIAL_S
        for record in self.run.records.values():
            cause = record.exit_cause
            if cause and (cause.code < 128 or self.run.is_local(record)):
                if has_waited or cause.code > 128:
                    reason = (
                        cause.reason if record.is_mismatch else f"{record.host}: {cause.reason}"
                    )
                    self.run.fail(cause.code if cause.code < 128 else 1, reason)
                return True
        return False

    def pending_waits(self) -> Iterator[Wait]:
        late = [machine.host for machine in self._live_machines() if machine.state is State.BUSY]
        if late:
            yield Wait(f"waiting for {listed(late)} to read the data")

    def _handle_failed_machines(self) -> None:
        self._fail_if_rank_unreachable()
        slots = self.run.slots
        running = {slot: m for slot, m in slots.items() if m.state is State.RUNNING}
        for slot, machine in running.items():
            # Silence is only announced. The timeouts of gloo decide when it ends the run.
            for _ in self.run.report_silent_peers(slot):
                pass
            failure = machine.failure or machine.exit_cause
            is_recent = time.monotonic() < machine.since + CAUSE_WAIT_S
            if failure and not (failure.consequence and is_recent):
                self._handle_lost_machine(slot, failure, running)

    def _fail_if_rank_unreachable(self) -> None:
        """End the run if a rank can't reach another one, for which gloo would wait in silence."""
        run = self.run
        ranks = run.live_ranks().values()
        by_name = {rank.card[0]: rank for rank in ranks}
        for rank in ranks:
            for name, reason in rank.unreachable.items():
                if name not in by_name:
                    continue
                other = by_name[name]
                source = run.slots[run.config.get_machine(rank.rank)].host
                target = run.slots[run.config.get_machine(other.rank)].host
                run.fail(
                    2,
                    f"{source} can't reach {target} at {other.card[1]} port {other.card[2]} "
                    f"({reason}); open TCP ports {interfaces.ports()} of {target} for "
                    f"{rank.card[1]}, or take thinwire start and join, which need one port",
                )

    def _handle_lost_machine(
        self, slot: int, failure: Failure, running: Mapping[int, MachineRecord]
    ) -> None:
        run = self.run
        machine = run.slots[slot]
        gone = [other for other in running.values() if other.link.silent > GONE_S]
        reason = f"{machine.host}: {failure.reason}"
        if gone and failure.consequence:
            reason = f"{gone[0].host}: {GONE}"
        self._lost[slot] = Failure(failure.code if failure.code < 128 else 1, reason)
        machine.state = State.ENDED
        may_continue = run.config.parallel.keep_going and run.agent.phase_name is not None
        local_left = run.is_local(machine) and machine.exit_cause
        if not may_continue or local_left or len(self._lost) + len(gone) >= run.group_size:
            first = next(iter(self._lost.values()))
            run.fail(first.code, first.reason)

    def silence_hint(self, slot: int, is_machine: bool) -> str:
        if self.run.config.parallel.keep_going:
            return "the others go on without it"
        return "waiting for it"

    def result_machine(self) -> MachineRecord | None:
        machines = [machine for slot, machine in self.run.slots.items() if slot not in self._lost]
        ended = [machine for machine in machines if machine.state is State.ENDED]
        is_done = all(machine in ended or machine.link.silent > SILENT_S for machine in machines)
        return ended[0] if ended and is_done else None


def assign_slots(machines: Sequence[MachineRecord], nproc: int) -> list[MachineRecord]:
    """Return the machines in the order of their ranks; a resumed run gives each those it had."""
    slots: dict[int, MachineRecord] = {}
    for machine in machines:
        if machine.shards:
            slot = min(machine.shards)[0] // nproc
            if slot < len(machines):
                slots.setdefault(slot, machine)
    others = iter([machine for machine in machines if machine not in slots.values()])
    return [slots.get(slot) or next(others) for slot in range(len(machines))]
