"""The policy of ``generate`` and ``chat``, whose conversation is lost with any of their ranks."""

from __future__ import annotations

import signal
from collections.abc import Iterator

from thinwire.launch.coordinator.coordinator import Over, Wait
from thinwire.launch.coordinator.records import MachineRecord
from thinwire.launch.coordinator.recovery import Recovery
from thinwire.launch.local.workers import Failure


class GenerationPolicy(Recovery):
    """Ends the command on all machines when one is lost. A silent one is waited for."""

    def tick(self) -> None:
        own = self.run.slots.get(0)
        if own and own.farewell and own.farewell.code == 128 + signal.SIGINT:
            raise Over(0, self.completed(own))  # Ctrl-C at the prompt is a way to leave.
        super().tick()

    def awaited(self) -> Iterator[Wait]:
        # Ranks wait for each other for as long as the user thinks.
        return (wait for wait in super().awaited() if wait.progress >= 0 or not wait.machine)

    def outlook(self, slot: int, is_machine: bool = True) -> str:
        return super().outlook(slot, is_machine=False)

    def _recover(self, slot: int, machine: MachineRecord, failure: Failure) -> None:
        self._give_up(slot, failure.code, f"{machine.host}: {failure.why}")

    def _halt(self, slot: int) -> None:
        if not self._is_dispensable(slot):
            self.run.fail(1, f"{self.run.name(slot)} has left; type the same lines again")
        super()._halt(slot)

    def completed(self, result: MachineRecord) -> str:
        return f"the conversation on {result.host} has ended"
