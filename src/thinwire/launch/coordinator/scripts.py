"""The policy for a script, whose state thinwire can't save, and so never rewinds."""

from __future__ import annotations

import math
import time
from typing import Any

from thinwire.launch.coordinator.coordinator import Coordinator, RunOver
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.coordinator.recovery import RecoveryPolicy, Setup, is_awaiting_root_cause
from thinwire.launch.messages import stop_reason
from thinwire.launch.script.store import StoreServer
from thinwire.utils.signals import SIGNALS

_GONE_S = 30.0  # without a connection, after which a machine ends a run that is not elastic
_WITHOUT_RANK_0 = "the script has ended without rank 0, so nothing that only rank 0 saves is saved"
_RERUN_HINT = (
    "; type the same lines again, and the script resumes if it has a checkpoint. If only rank 0 "
    "saves one, copy it to the other machines first"
)
_LATE_S = 30.0  # for machines that have joined late to end their scripts too


class ScriptPolicy(RecoveryPolicy):
    """Ends the run on all machines when one is lost, unless they take local steps.

    Attributes:
        began: When the first ranks were started.
    """

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run, setup)
        self.began = math.inf
        self._ended_at = math.inf
        self._error = ""  # of the script, on a machine without which the run is no success
        self._late: set[int] = set()  # the slots that have joined a group that was training
        self._entries = StoreServer()
        self._remarks: set[str] = set()
        self._signal = 0  # that stops the script on all machines

    def init_record(self, record: MachineRecord) -> None:
        record.on_store = self._entries.handle_request

    def tick(self) -> None:
        run = self.run
        for record in run.records.values():
            for line, is_refusal in record.remarks:
                if is_refusal:
                    run.fail(2, line)
                if line not in self._remarks:  # Each rank may say the same.
                    self._remarks.add(line)
                    run.announce(line)
            record.remarks.clear()
        if self._propagate_stop():
            self._end_if_scripts_exited()
        else:
            super().tick()

    def _propagate_stop(self) -> bool:
        """Forward a machine's stop signal to the others, and return whether the run is stopping."""
        machines = self.run.slots.values()
        signaled = next((m for m in machines if m.stop_signal in SIGNALS), None)
        if signaled is not None and not self._signal:
            self._signal = signaled.stop_signal
            for machine in machines:
                if machine is not signaled:
                    machine.send("stop", number=self._signal)
        return bool(self._signal)

    def _end_if_scripts_exited(self) -> None:
        """End the run once no script is saving any more; each machine limits that time itself."""
        running = [m for m in self.run.slots.values() if m.state is State.RUNNING and not m.failure]
        is_aborted = self.run.slots[0].link.ended  # by a second signal
        if is_aborted or all(m.link.ended or m.link.silent > _GONE_S for m in running):
            raise RunOver(128 + self._signal, f"{stop_reason(self._signal)}{_RERUN_HINT}")

    def stop_other_ranks(self, signum: int) -> bool:
        # This machine's own script is not running, but in elastic training those of others may be.
        if not self.is_elastic or not self.quorum.members or self._signal:
            return False
        self.run.slots[0].on_stopping(signum)
        return True

    def handle_machine_if_lost(self, slot: int, machine: MachineRecord) -> None:
        run = self.run
        failure = machine.failure
        if run.attempt and not self.is_elastic:
            if machine.link.ended:
                run.fail(1, f"{run.slot_name(slot)} has left")
            if machine.link.down > _GONE_S:
                run.fail(1, f"{run.slot_name(slot)} is gone")
            if is_awaiting_root_cause(machine):
                return
        if failure and not (failure.killed or failure.consequence or (slot and self.is_elastic)):
            self._error = failure.reason
        # A mistake in the script's options would only repeat itself on the other machines.
        if failure and (not self.is_elastic or (failure.code == 2 and not slot)):
            run.fail(failure.code, f"{machine.host}: {failure.reason}")
        super().handle_machine_if_lost(slot, machine)

    def evict_and_regroup_replicas(self) -> None:
        if self.quorum.generation and not self.quorum.members:
            self.run.fail(1, "no machine that has the model is left")
        super().evict_and_regroup_replicas()

    def is_dispensable(self, slot: int) -> bool:
        if not self.run.attempt:
            return slot > 0
        return self.is_elastic and (slot > 0 or bool(self.quorum.members.keys() - {0}))

    def silence_hint(self, slot: int, is_machine: bool = True) -> str:
        if is_machine and self.run.attempt and not self.is_elastic:
            return f"waiting up to {min(self.config.pipeline.deadline, _GONE_S):g} s for it"
        return super().silence_hint(slot, is_machine=False)

    def failure_hint(self, code: int) -> str:
        if code != 1 or not self.run.attempt or self._error:
            return ""
        return _RERUN_HINT

    def start_machine_ranks(self, slot: int, follows: bool, **orders: Any) -> None:
        self.began = min(self.began, time.monotonic())
        is_late = self.quorum.generation > 0
        if is_late:
            self._late.add(slot)
        super().start_machine_ranks(slot, is_late, **orders)

    def result_machine(self) -> MachineRecord | None:
        if self._propagate_stop() or any(record.remarks for record in self.run.records.values()):
            return None  # The next tick sees to these.
        slots = self.run.slots
        members = self.quorum.members if self.is_elastic else slots
        machines = {slot: slots[slot] for slot in sorted(members) if slot in slots}
        ended = [machine for machine in machines.values() if machine.state is State.ENDED]
        running = {slot for slot, machine in machines.items() if machine.state is not State.ENDED}
        if not ended or 0 in running or running - self._late:
            return None
        if self._error:
            self.run.fail(1, f"{self._error}; {_WITHOUT_RANK_0}")
        self._ended_at = min(self._ended_at, time.monotonic())
        if running and time.monotonic() < self._ended_at + _LATE_S:
            return None
        return ended[0]

    def completion_message(self, result: MachineRecord) -> str:
        return "the script has ended" if result is self.run.slots[0] else _WITHOUT_RANK_0
