"""The policies for a script, whose state thinwire can't save, and so never rewinds."""

from __future__ import annotations

import math
from typing import Any

from thinwire.app.launch.coordinator.coordinator import Coordinator, RunOver
from thinwire.app.launch.coordinator.elastic import ElasticPolicy
from thinwire.app.launch.coordinator.phases import Phase
from thinwire.app.launch.coordinator.records import Machine, Rank, State
from thinwire.app.launch.coordinator.start import Setup, StartPolicy
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.messages import stop_reason
from thinwire.app.launch.protocol.conversation import read_clock
from thinwire.app.launch.script.store import StoreServer
from thinwire.utils.signals import SIGNALS

_GONE_S = 30.0  # without a connection, after which a machine ends a run that is not elastic
_WITHOUT_RANK_0 = "the script has ended without rank 0, so nothing that only rank 0 saves is saved"
_RERUN_HINT = (
    "; type the same lines again, and the script resumes if it has a checkpoint. If only rank 0 "
    "saves one, copy it to the other machines first"
)
_LATE_S = 30.0  # for machines that have joined late to end their scripts too


class ScriptPolicy(StartPolicy):
    """Serves the ranks of a script, and passes a signal on one machine on to all.

    Attributes:
        seconds: The time since the first ranks were started.
    """

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run, setup)
        self.seconds = 0.0
        self._began = math.inf
        self._entries = StoreServer()
        self._remarks: set[str] = set()
        self._signal = 0  # that stops the script on all machines

    def init_rank(self, rank: Rank) -> None:
        rank.on_store = self._entries.handle_request

    def tick(self, phase: Phase) -> Phase:
        if self.run.attempts:
            self._began = min(self._began, read_clock())
            self.seconds = read_clock() - self._began
        for rank in self.roster.ranks:
            for line, is_refusal in rank.remarks:
                if is_refusal:
                    self.run.fail(2, line)
                if line not in self._remarks:  # Each rank may say the same.
                    self._remarks.add(line)
                    self.run.announce(line)
            rank.remarks.clear()
        if not self._propagate_stop():
            return super().tick(phase)
        self._end_if_scripts_exited()
        return phase

    def _propagate_stop(self) -> bool:
        """Forward a machine's stop signal to the others, and return whether the run is stopping."""
        machines = self.roster.slots.values()
        signaled = next((m for m in machines if m.stop_signal in SIGNALS), None)
        if signaled is not None and not self._signal:
            self._signal = signaled.stop_signal
            for machine in machines:
                if machine is not signaled:
                    machine.send("stop", number=self._signal)
        return bool(self._signal)

    def _end_if_scripts_exited(self) -> None:
        """End the run once no script is saving any more; each machine limits that time itself."""
        slots = self.roster.slots
        running = [m for m in slots.values() if m.state is State.RUNNING and not m.attempt.failure]
        is_aborted = slots[0].link.ended  # by a second signal
        if is_aborted or all(m.link.ended or m.link.silent > _GONE_S for m in running):
            raise RunOver(128 + self._signal, f"{stop_reason(self._signal)}{_RERUN_HINT}")

    def has_script_failed(self) -> bool:
        """Return whether the script itself has an error, which another start would repeat."""
        return any(_is_own_error(m.attempt.failure) for m in self.roster.slots.values())

    def format_failure_hint(self, code: int) -> str:
        return (
            _RERUN_HINT if code == 1 and self.run.attempts and not self.has_script_failed() else ""
        )

    def format_completion(self, result: Machine) -> str:
        return "the script has ended" if self.roster.is_local(result) else _WITHOUT_RANK_0


class PlainScriptPolicy(ScriptPolicy):
    """Ends the run on all machines when one is lost."""

    def is_dispensable(self, slot: int) -> bool:
        return slot > 0 and not self.run.attempts

    def watch_machine(self, slot: int, machine: Machine) -> None:
        if self.run.attempts and machine.link.ended:
            self.run.fail(1, f"{self.roster.format_name(slot)} has left")
        if self.run.attempts and machine.link.down > _GONE_S:
            self.run.fail(1, f"{self.roster.format_name(slot)} is gone")
        super().watch_machine(slot, machine)

    def format_silence_hint(self, slot: int, is_machine: bool) -> str:
        if is_machine and self.run.attempts:
            return f"waiting up to {min(self.timeout, _GONE_S):g} s for it"
        return super().format_silence_hint(slot, is_machine)

    def find_result(self, machines: list[Machine]) -> Machine | None:
        return machines[0] if all(machine.state is State.ENDED for machine in machines) else None


class ElasticScriptPolicy(ScriptPolicy, ElasticPolicy):
    """Lets machines that take local steps go on without each other."""

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run, setup)
        self._ended_at = math.inf
        self._error = ""  # of the script on the first machine, without which the run is no success
        self._late: set[Machine] = set()  # These have joined a group that was training.

    def has_script_failed(self) -> bool:
        return bool(self._error)

    def stop_other_ranks(self, signum: int) -> bool:
        # This machine's own script is not running, but those of others may be.
        if not self.quorum.members or self._signal:
            return False
        self.roster.slots[0].on_stopping(signum)
        return True

    def is_dispensable(self, slot: int) -> bool:
        return slot > 0 or bool(self.quorum.members.keys() - {0})

    def handle_failure(self, slot: int, failure: Failure) -> None:
        if not slot and _is_own_error(failure):
            self._error = failure.reason
        # A mistake in the script's options would only repeat itself on the other machines.
        if not slot and failure.code == 2:
            self.run.fail(failure.code, failure.reason)
        super().handle_failure(slot, failure)

    def regroup_replicas(self) -> None:
        if self.quorum.generation and not self.quorum.members:
            self.run.fail(1, "no machine that has the model is left")
        super().regroup_replicas()

    def start_group(self, group: range, is_resumed: bool, **orders: Any) -> None:
        is_late = self.quorum.generation > 0
        if is_late:
            self._late.update(self.roster.list_members(group))
        super().start_group(group, is_resumed, follows=is_late)

    def find_result(self, machines: list[Machine]) -> Machine | None:
        ended = [machine for machine in machines if machine.state is State.ENDED]
        running = {*machines} - {*ended}
        if not ended or self.roster.slots[0] in running or running - self._late:
            return None
        if self._error:
            self.run.fail(1, f"{self._error}; {_WITHOUT_RANK_0}")
        self._ended_at = min(self._ended_at, read_clock())
        return None if running and read_clock() < self._ended_at + _LATE_S else ended[0]


def _is_own_error(failure: Failure | None) -> bool:
    return failure is not None and not (failure.killed or failure.consequence)
