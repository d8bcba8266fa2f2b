"""The policies of ``eval``, ``generate`` and ``chat``, whose work is lost with any rank."""

from __future__ import annotations

import signal
from collections.abc import Iterator

from thinwire.launch.coordinator.coordinator import RunOver, Wait
from thinwire.launch.coordinator.records import MachineRecord
from thinwire.launch.coordinator.recovery import RecoveryPolicy
from thinwire.launch.failures import Failure


class StoredRunPolicy(RecoveryPolicy):
    """Ends the command on all machines when one is lost. A silent one is waited for."""

    def silence_hint(self, slot: int, is_machine: bool = True) -> str:
        return super().silence_hint(slot, is_machine=False)

    def handle_failure(self, slot: int, machine: MachineRecord, failure: Failure) -> None:
        self.drop_or_fail(slot, failure.code, f"{machine.host}: {failure.reason}")

    def halt_group(self, slot: int) -> None:
        if not self.is_dispensable(slot):
            self.run.fail(1, f"{self.run.slot_name(slot)} has left; type the same lines again")
        super().halt_group(slot)


class GenerationPolicy(StoredRunPolicy):
    """Also lets the user take any time to type, and leave with Ctrl-C."""

    def tick(self) -> None:
        local = self.run.slots.get(0)
        if local and local.exit_cause and local.exit_cause.code == 128 + signal.SIGINT:
            raise RunOver(0, self.completion_message(local))
        super().tick()

    def pending_waits(self) -> Iterator[Wait]:
        # Ranks wait for each other for as long as the user thinks.
        return (wait for wait in super().pending_waits() if wait.progress >= 0 or not wait.machine)

    def completion_message(self, result: MachineRecord) -> str:
        return f"the conversation on {result.host} has ended"
