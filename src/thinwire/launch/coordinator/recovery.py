"""The policy of ``thinwire start``, which keeps a run going when ranks or machines are lost.

The ranks of a process group are started together, as an *attempt*, and return to a checkpoint
together. In elastic training each replica is a process group, and the others continue meanwhile.
"""

from __future__ import annotations

import asyncio
import collections
import dataclasses
import math
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from thinwire.config import by_name
from thinwire.config.requests import ArrangeRequest, from_json
from thinwire.launch.coordinator import coordinator, notices
from thinwire.launch.coordinator.arrivals import Arrivals
from thinwire.launch.coordinator.collector import CheckpointCollector
from thinwire.launch.coordinator.coordinator import LOG, Coordinator, Policy, RunState, Wait
from thinwire.launch.coordinator.quorum import Quorum
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.coordinator.totals import TrafficTotals
from thinwire.launch.job import RunOffer
from thinwire.launch.local.workers import Failure
from thinwire.launch.protocol.conversation import SILENT_S, TICK_S
from thinwire.launch.transfer import inputs
from thinwire.train import out_of_memory
from thinwire.train.checkpoint import run_folder
from thinwire.utils.console import outcome
from thinwire.utils.console.words import Detail

_MAX_RESTARTS = 3  # of killed ranks, without a new checkpoint in between
_KINDS = {"data": "data", "model": "model"}


@dataclasses.dataclass(frozen=True)
class Setup:
    """A job of ``thinwire start``, as its coordinator knows it.

    Attributes:
        offer: What each machine is told.
        nodes: The number of machines with which the job begins.
        folder: The run folder, or None if the job has none.
        totals: The bytes on the sockets, of all jobs of the run.
        resume_command: Returns the command that resumes the run on so many machines.
        stages: The result of ``packing.plan_stage_files``, if the machines are sent their stages.
    """

    offer: RunOffer
    nodes: int
    folder: Path | None
    totals: TrafficTotals
    resume_command: Callable[[int], str]
    stages: Mapping[str, Any] | None = None


class RecoveryPolicy(Policy):
    """Starts killed ranks again, and waits for a lost machine or for one that replaces it."""

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run)
        self.setup = setup
        self.offer = setup.offer
        self.config = run.config
        if isinstance(from_json(setup.offer.request), ArrangeRequest):
            self.state = RunState.ARRANGING
        sources = [inputs.Source(*source) for source in setup.offer.sources]
        self._files = inputs.offered_files(sources)
        self._kinds = {
            name: _KINDS.get(source.setting.partition(".")[0], "code")
            for source in sources
            for name in inputs.offered_files([source])
        }
        self.collector = CheckpointCollector(run, setup.folder)
        self.arrivals = Arrivals(self)
        self.vacated: dict[int, tuple[str, float]] = {}  # by whom, and when
        self._paths: dict[tuple[int, int], bool] = {}
        self._restarts = collections.Counter[tuple[str, int]]()
        self._overrides: dict[str, Any] = {}  # the settings that have changed for lack of memory
        self._interruption = ""  # why the ranks have been halted, until they are started again
        #: By slot, the saved step and the relief when a machine came to replace another.
        self._newcomers: dict[int, tuple[int, dict[str, Any]]] = {}

        # These are for elastic training.
        self.is_elastic = bool(run.config.parallel.elastic)
        self.quorum = Quorum(
            (run.config.machines or 1) // run.group_size,
            lambda replica: [*run.live_ranks(run.group_slots(replica * run.group_size)).values()],
        )
        self._evicted: dict[int, float] = {}  # by a replica's first slot, when
        self._is_retired = False
        self._trained_at = math.inf
        run.agent.stop_others = self.stop_other_ranks
        # In elastic training the bar goes on after a loss, and other jobs have none.
        self.alerts = setup.folder is not None and not self.is_elastic

    def make_greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        machine.offered = self._files
        machine.kinds = self._kinds
        return {**vars(self.offer), "is_held": self.arrivals.hold_if_full(machine)}

    def tick(self) -> None:
        self._handle_lost_machines()
        self.arrivals.admit_machines()
        self._start_ready_groups()
        if self.is_elastic:
            self.evict_and_regroup_replicas()
        notices.announce_routes(self.run, self._paths)
        self.collector.start_due_copy()
        self._update_traffic_totals()

    def _update_traffic_totals(self) -> None:
        """Record the bytes of all links, and only then drop the records of those that left."""
        for record in self.run.records.values():
            is_local = self.run.is_local(record) or record.rank in self.config.ranks_on(0)
            self.setup.totals.update_counts(record, not is_local)
        self.run.prune_records()

    def pending_waits(self) -> Iterator[Wait]:
        return notices.iter_wait_notices(self.run, self.quorum, self.setup.nodes)

    def format_alert(self) -> str:
        run = self.run
        timeout = f"{self.config.pipeline.deadline:g} s"
        for name, _ in self.vacated.values():
            return f"{name} has left; waiting up to {timeout} for thinwire join"
        for slot, machine in run.slots.items():
            if machine.is_silent and slot:
                return f"{machine.host} is silent; waiting up to {timeout} for it or thinwire join"
            if any(rank.is_silent for rank in run.live_ranks([slot]).values()):
                return f"a process on {machine.host} is silent; waiting up to {timeout}"
        return ""

    def format_status_remark(self, machine: MachineRecord) -> str:
        return self.collector.format_copy_age(machine)

    def announce_lost_machine(self, line: str, cause: str) -> None:
        """Log a loss. The ranks name its ``cause`` in one line, once they have recovered."""
        if self.run.attempt and self.alerts:
            self._interruption = cause
        self.run.announce(Detail(line) if self.alerts else line)

    def failure_hint(self, code: int) -> str:
        step = self.collector.saved_step()
        if not step:
            return ""
        return f"; go on from step {step} on {self.run.host} with: {self.offer.again}"

    def is_dispensable(self, slot: int) -> bool:
        """Return whether the run can continue without a machine."""
        if slot in self.collector.unfetched_slots():
            return False
        if slot > 0 and (not self.run.attempt or self.is_complete()):
            return True
        has_others = bool(self.quorum.members.keys() - {0}) and not self.is_complete()
        return self.is_elastic and (slot >= self.run.group_size or has_others)

    def is_complete(self) -> bool:
        """Return whether no ranks are to be started any more."""
        if self.quorum.is_over and 0 not in self.quorum.members:
            return True
        return self.run.slots[0].state is State.ENDED or self.run.agent.phase_name == "complete"

    def silence_hint(self, slot: int, is_machine: bool = True) -> str:
        if self.is_dispensable(slot):
            return "the others go on" if self.run.attempt else "waiting for another"
        line = f"waiting up to {self.config.pipeline.deadline:g} s for it"
        if slot > 0 and is_machine:
            line += ", or for thinwire join in its place"
        return line

    # Losses.

    def _handle_lost_machines(self) -> None:
        run = self.run
        for record in run.records.values():
            if record.exit_cause and run.is_local(record):
                run.fail(1, f"{record.host}: {record.exit_cause.reason}")
            is_outside = record.link.ended and record not in run.slots.values()
            if record.exit_cause and is_outside and record.state is State.BUSY:
                run.announce(f"{record.host} is not in the run: {record.exit_cause.reason}")
        holders = self.collector.unfetched_slots()
        for slot, machine in [*run.slots.items()]:
            if machine.state is not State.ENDED or slot in holders:
                self.handle_machine_if_lost(slot, machine)
        timeout = self.config.pipeline.deadline
        for name, since in self.vacated.values():
            if time.monotonic() > since + timeout:
                run.fail(1, f"{name} has not come back within {timeout:g} s")

    def handle_machine_if_lost(self, slot: int, machine: MachineRecord) -> None:
        if machine.link.ended:
            cause = machine.exit_cause
            # A code from 128 on stands for a signal, which needs no explanation.
            reason = f" ({cause.reason})" if cause and cause.code < 128 else ""
            line = f"{self.run.slot_name(slot)} has left{reason}"
            self._vacate_slot(slot, line, is_detail=not reason)
        elif silent := next(self.run.report_silent_peers(slot), None):
            message = f"{silent} has been silent for {self.config.pipeline.deadline:g} s"
            self.drop_or_fail(slot, 1, message)
        elif machine.failure is not None and not is_awaiting_root_cause(machine):
            self.handle_failure(slot, machine, machine.failure)

    def handle_failure(self, slot: int, machine: MachineRecord, failure: Failure) -> None:
        """Restart the ranks of a machine if their failure may be transient, or else give it up."""
        reason = f"{machine.host}: {failure.reason}"
        LOG.info("%s", reason)
        key = self.run.slot_name(slot), self.collector.saved_step()
        is_transient = failure.killed or (failure.consequence and self.is_dispensable(slot))
        if failure.memory and not self.is_elastic and not self.is_complete():
            self._handle_oom(slot, failure, reason)
        elif is_transient and slot and self.is_complete():
            self.halt_group(slot)
        elif is_transient and self._restarts[key] < _MAX_RESTARTS and not self.is_complete():
            self._restarts[key] += 1
            restarts = self._restarts[key]
            count = f" ({restarts} of {_MAX_RESTARTS} times)" if restarts > 1 else ""
            self.announce_lost_machine(f"{reason}; it is started again{count}", reason)
            self.halt_group(slot)
        else:
            self.drop_or_fail(slot, failure.code, reason, failure.is_resumable)

    def _handle_oom(self, slot: int, failure: Failure, reason: str) -> None:
        """Restart with settings that need less memory, or drop a new machine that is too small."""
        shortage = f"{self.run.slots[slot].host}: {failure.cause}"
        changes = {}
        if failure.memory == out_of_memory.PASS:
            changes = out_of_memory.next_memory_saving(self.run.config)
        step, overrides = self._newcomers.get(slot, (-1, {}))
        if changes:
            self._apply_overrides(self._overrides | changes)
            cause = out_of_memory.format_oom_interruption(
                self.run.slots[slot].host, self._overrides
            )
            self.announce_lost_machine(out_of_memory.format_oom_retry(shortage, changes), cause)
            self.halt_group(slot)
        elif step == self.collector.saved_step():  # It has not trained up to a checkpoint.
            self._apply_overrides(overrides)
            self._vacate_slot(slot, f"{shortage}; that machine is too small for the run")
        else:
            self.drop_or_fail(slot, failure.code, reason)

    def _apply_overrides(self, overrides: dict[str, Any]) -> None:
        self._overrides = overrides
        self.run.config = by_name.build({**self.offer.settings, **overrides})

    def drop_or_fail(self, slot: int, code: int, reason: str, is_resumable: bool = True) -> None:
        if not self.is_dispensable(slot):
            self.run.fail(code, reason, is_resumable)
        self._vacate_slot(slot, reason)

    def _vacate_slot(self, slot: int, reason: str, is_detail: bool = False) -> None:
        """Free a slot. With ``is_detail``, the alert in the status line is message enough."""
        hint = self.silence_hint(slot)
        if not self.is_dispensable(slot):
            self._interruption = f"{self.run.slots[slot].host} had left"
            self.vacated[slot] = self.run.slot_name(slot), time.monotonic()
        self.halt_group(slot)
        if slot:
            self.run.dismiss(self.run.slots.pop(slot), 1, reason)
        else:  # This machine trains no more, but it remains the coordinator.
            self._is_retired = True
        line = f"{reason}; {hint}"
        self.run.announce(Detail(line) if is_detail and self.alerts else line)

    def halt_group(self, slot: int) -> None:
        """End the ranks of a machine, and all that depend on them."""
        run = self.run
        group = run.group_slots(slot)
        if self.is_complete() and slot > 0 and group.start == 0:
            group = range(slot, slot + 1)  # The first machine may still be exporting.
        elif self.is_elastic:
            self._evicted.pop(group.start, None)
            self.quorum.evict(slot // run.group_size)
        for rank in run.live_ranks(group).values():
            rank.link.end("it was halted")
        for member in run.slots.keys() & group:
            LOG.info("%s is halted", run.slot_name(member))
            run.slots[member].halt_ranks()
        if group.start == 0:
            self.collector.cancel_copy()

    # Elastic training.

    def evict_and_regroup_replicas(self) -> None:
        """Drop the replicas that hold up the others, and form a group if there is none."""
        run = self.run
        quorum = self.quorum
        now = time.monotonic()
        for replica in quorum.overdue_replicas():
            LOG.info("replica %d is overdue, and is left out", replica)
            quorum.evict(replica)
            self._evicted[replica * run.group_size] = now
        for slot, since in [*self._evicted.items()]:
            if now > since + 2 * coordinator.CAUSE_WAIT_S:  # Its machines have reported no failure.
                replica = slot // run.group_size
                line = f"replica {replica} has not answered; {self._rejoin_hint(slot)}"
                run.announce(line, [other for other in run.slots.values() if not other.is_silent])
                self.halt_group(slot)
        running = {
            slot // run.group_size
            for slot, machine in run.slots.items()
            if machine.state is State.RUNNING and not machine.is_silent
        }
        if quorum.members or 0 in running:
            self._trained_at = now
        waiting = {} if quorum.members else quorum.waiting_replicas()
        if waiting and running <= waiting.keys():
            # A new machine must not begin the run again while the first one has a checkpoint.
            is_current = quorum.generation and max(waiting.values()) >= self.collector.saved_step()
            if 0 in waiting or is_current:
                LOG.info("the replicas %s form a group", sorted(waiting))
                quorum.form_group()
        if now > self._trained_at + self.config.pipeline.deadline:
            run.fail(1, "no replica that has the model is left")

    def _rejoin_hint(self, slot: int) -> str:
        """Return a hint on when a slot's replica restarts, and where progress shows until then."""
        if not self.arrivals.count_missing_machines(slot):
            return "it is started again"
        line = "it rejoins when its lost machine is back, or another runs thinwire join"
        leader = self._leading_machine()
        if slot == 0 and leader is not None:
            line += f". Until then, progress shows on {leader.host}"
        return line

    def _leading_machine(self) -> MachineRecord | None:
        """Return the first machine of the replica that has trained longest."""
        replica = next(iter(self.quorum.members), None)
        return None if replica is None else self.run.slots[replica * self.run.group_size]

    def stop_other_ranks(self, signum: int) -> bool:
        leader = None if self.quorum.is_over else self._leading_machine()
        if leader is None:
            return False
        leader.send("stop", number=signum)
        self.run.agent.on_say("stopping after the next exchange; once more to stop at once")
        return True

    # Starting ranks.

    def _start_ready_groups(self) -> None:
        """Start the ranks of each process group whose machines are all ready."""
        run = self.run
        ready = {k for k, m in run.slots.items() if m.state is State.READY and m.link.connection}
        if self._is_retired:
            ready.discard(0)
        if not run.attempt and (0 not in ready or len(ready) < self.setup.nodes):
            return
        is_resumed = run.attempt > 0 or self.offer.resumed
        for group in sorted({*map(run.group_slots, ready)}, key=lambda group: group.start):
            if {*group} <= ready and not self.is_complete():
                run.attempt += 1
                self._start_group(group, is_resumed)

    def _start_group(self, group: range, is_resumed: bool) -> None:
        """Start a process group, from this machine's copy if its own checkpoints are older."""
        slots = self.run.slots
        copies = self.collector.copies
        steps = [
            {step for rank, step in slots[slot].shards if rank in self.config.ranks_on(position)}
            for position, slot in enumerate(group)
        ]
        needs_copy = group.start == 0 and max(set.intersection(*steps), default=0) < copies.step
        follows = group.start > 0 or bool(self.quorum.members)
        resumed = is_resumed or any(slots[slot].shards for slot in group)
        for slot, saved in zip(group, steps, strict=True):
            machine = slots[slot]
            gets_copy = needs_copy and copies.step not in saved
            machine.offered = copies.slot_files(slot) if gets_copy else {}
            sizes = {name: path.stat().st_size for name, path in machine.offered.items()}
            self.start_machine_ranks(
                slot, follows, copies=sizes, resumed=resumed, relief=self._overrides
            )
        self._interruption = ""

    def start_machine_ranks(self, slot: int, follows: bool, **orders: Any) -> None:
        self.run.start_ranks(slot, follows, interruption=self._interruption, **orders)

    # The end of a job.

    def result_machine(self) -> MachineRecord | None:
        run = self.run
        replicas = sorted(self.quorum.members) if self.is_elastic else [0]
        slots = [slot for replica in replicas for slot in run.group_slots(replica * run.group_size)]
        machines = [run.slots[slot] for slot in slots if slot in run.slots]
        if not machines or machines[0].state is not State.ENDED:
            return None
        running = [machine for machine in machines if machine.state is State.RUNNING]
        return machines[0] if all(m.link.silent > SILENT_S for m in running) else None

    def next_policy(self) -> Policy | None:
        return self.arrivals.make_next_policy()

    def record_arrival(self, slot: int, machine: MachineRecord) -> None:
        """Note that a machine has filled a slot, which the run then no longer waits for."""
        self.vacated.pop(slot, None)
        self._newcomers.pop(slot, None)
        if self.run.attempt or (self.offer.resumed and not machine.shards):
            self._newcomers[slot] = self.collector.saved_step(), self._overrides

    async def finalize_run(self, machine: MachineRecord) -> None:
        await self.collector.stop_copy()
        if not self.run.is_local(machine):
            self._report_remote_result(machine)
        elif machine.code:
            await self.collector.copy_last_checkpoint()
        else:
            await self.collector.fetch_result(self._poll_machines)
            self.run.has_result = True
        self._update_traffic_totals()

    def _report_remote_result(self, machine: MachineRecord) -> None:
        """Report where the model is, if this machine's replica was absent at the end."""
        agent = self.run.agent
        if machine.code:
            hint = f"the last checkpoint is on {machine.host}, which has to join again"
            line = f"stopped; {hint}; go on with: {self.offer.again}"
            outcome.note(line)
            agent.on_say(line)
            return
        if self.setup.folder is not None:  # The checkpoints here must not pass for the result.
            run_folder.update_run_info(self.setup.folder, result_on=machine.host)
        if self.config.export_to is not None:
            agent.on_end(1, f"error: not exported; the run is {self.completion_message(machine)}")

    async def _poll_machines(self) -> None:
        """Handle losses and arrivals for a moment, now that no ranks are left to start."""
        await asyncio.sleep(TICK_S)
        self._handle_lost_machines()
        self.arrivals.admit_machines()
        self._update_traffic_totals()
        self.run.send_status()


def is_awaiting_root_cause(machine: MachineRecord) -> bool:
    """Return whether a machine has only lost another one, which may still report the cause."""
    is_consequence = machine.failure is not None and machine.failure.consequence
    return is_consequence and time.monotonic() < machine.since + coordinator.CAUSE_WAIT_S
