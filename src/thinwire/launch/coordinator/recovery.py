"""The policy of ``thinwire start``, which keeps a run going when ranks or machines are lost.

The ranks of a process group are started together, as an *attempt*, and return to a checkpoint
together. In elastic training each replica is a process group, and the others continue meanwhile.
Any other run pauses while it lacks a machine, memory or disk space: its ranks are halted, and are
started again once the lack has passed.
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
from thinwire.config.choices import Arrangement
from thinwire.config.given import Given
from thinwire.config.kept_data import locate_copies
from thinwire.config.requests import ArrangeRequest, from_json
from thinwire.config.run_info import RunInfo
from thinwire.launch.coordinator import coordinator, notices
from thinwire.launch.coordinator.arrivals import Arrivals
from thinwire.launch.coordinator.collector import CheckpointCollector
from thinwire.launch.coordinator.coordinator import LOG, Coordinator, Policy, RunState, Wait
from thinwire.launch.coordinator.quorum import Quorum
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.coordinator.shortage import RestoreTimer, Shortage
from thinwire.launch.coordinator.totals import TrafficTotals
from thinwire.launch.failures import Failure
from thinwire.launch.job import RunOffer
from thinwire.launch.messages import stop_reason
from thinwire.launch.pause import Pause, can_pause, format_limit
from thinwire.launch.protocol.conversation import SILENT_S
from thinwire.launch.transfer import inputs
from thinwire.network.tls import sockets
from thinwire.train import out_of_memory
from thinwire.train.checkpoint import metrics
from thinwire.utils.console import outcome
from thinwire.utils.console.words import Detail, counted, listed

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
        given: What the user has written, if the job trains.
        home: The arrangement to which the run returns, as ``arrange.rearranging`` describes it.
        arranged_after: The step after which this command has arranged the run again, if it has.
        address_hint: What to check if the others can't reach this machine any more.
    """

    offer: RunOffer
    nodes: int
    folder: Path | None
    totals: TrafficTotals
    resume_command: Callable[[int], str]
    stages: Mapping[str, Any] | None = None
    given: Given | None = None
    home: Arrangement = dataclasses.field(default_factory=Arrangement)
    arranged_after: int = 0
    address_hint: str = ""


class RecoveryPolicy(Policy):
    """Starts killed ranks again, and waits for a lost machine or for one that replaces it."""

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run)
        self.setup = setup
        self.offer = setup.offer
        self.config = run.config
        if isinstance(from_json(setup.offer.request), ArrangeRequest):
            self.state = RunState.ARRANGING
        sources = setup.offer.sources
        self._files = locate_copies(inputs.offered_files(sources), setup.folder)
        self._kinds = {
            name: _KINDS.get(source.setting.partition(".")[0], "code")
            for source in sources
            for name in inputs.offered_files([source])
        }
        self.collector = CheckpointCollector(run, setup.folder, setup.arranged_after)
        self.arrivals = Arrivals(self)
        self.vacated: dict[int, tuple[str, float]] = {}  # by whom, and when
        self._paths: dict[tuple[int, int], bool] = {}
        self._restarts = collections.Counter[tuple[str, int]]()
        self._overrides: dict[str, Any] = {}  # the settings that have changed for lack of memory
        self._interruption = ""  # why the ranks have been halted, until they are started again
        #: By slot, the saved step and the relief when a machine came to replace another.
        self._newcomers: dict[int, tuple[int, dict[str, Any]]] = {}

        # These are for a run that can pause.
        self.can_pause = can_pause(setup.offer, run.config)
        self._gathering = Pause()  # the wait for the first machines
        self._absence: Pause | None = None  # the wait for those that are ``vacated``
        self._shortage: Shortage | None = None
        self._restore_timer = RestoreTimer()
        self._last_copy: asyncio.Task[None] | None = None  # after a temporary stop
        self._is_saving = False  # on the coordinator's own request
        self._has_trained = False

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
        return {**dataclasses.asdict(self.offer), "is_held": self.arrivals.hold_if_full(machine)}

    def tick(self) -> None:
        self._handle_lost_machines()
        self.arrivals.admit_machines()
        self._halt_after_saving()
        if self.can_pause:
            self._retry_after_shortage()
            self._update_pause()
        if not self.is_elastic:
            self._restore_settings_if_due()
        self._start_ready_groups()
        if self.is_elastic:
            self.evict_and_regroup_replicas()
        notices.announce_routes(self.run, self._paths)
        self.collector.start_due_copy()
        self._update_traffic_totals()

    def _update_traffic_totals(self) -> None:
        """Record the bytes of all links, and only then drop the records of those that left."""
        for record in self.run.records.values():
            is_local = self.run.is_local(record) or record.rank in self.config.get_ranks(0)
            self.setup.totals.update_counts(record, not is_local)
        self.run.prune_records()

    def pending_waits(self) -> Iterator[Wait]:
        return notices.iter_wait_notices(self.run, self.quorum, self.setup.nodes)

    def format_alert(self) -> str:
        run = self.run
        timeout = f"{self.config.pipeline.deadline:g} s"
        if self.pause is not None:  # Each machine shows that by its own clock.
            return ""
        for name, _ in self.vacated.values():
            return f"{name} has left; waiting up to {timeout} for thinwire join"
        for slot, machine in run.slots.items():
            if machine.is_silent and slot and self.can_pause:
                return f"{machine.host} is silent; the run pauses after {timeout}"
            if machine.is_silent and slot:
                return f"{machine.host} is silent; waiting up to {timeout} for it or thinwire join"
            if any(rank.is_silent for rank in run.live_ranks([slot]).values()):
                return f"a process on {machine.host} is silent; waiting up to {timeout}"
        return ""

    def format_status_remark(self, machine: MachineRecord) -> str:
        return self.collector.format_copy_age(machine)

    def announce_lost_machine(self, line: str, cause: str, is_urgent: bool = False) -> None:
        """Log a loss, whose ``cause`` the ranks name once they have recovered.

        A calm screen shows ``line`` only if it ``is_urgent``.
        """
        if self.run.attempt and self.alerts:
            self._interruption = cause
        self.run.announce(Detail(line) if self.alerts and not is_urgent else line)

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
        has_ended = self.run.slots[0].state is State.ENDED and not self._is_stop_temporary()
        return has_ended or self.run.agent.phase_name == "complete"

    def silence_hint(self, slot: int, is_machine: bool = True) -> str:
        if self.is_dispensable(slot):
            return "the others go on" if self.run.attempt else "waiting for another"
        line = f"waiting up to {self.config.pipeline.deadline:g} s for it"
        if self.can_pause and is_machine:
            line = "waiting for it"
        if slot > 0 and is_machine:
            line += ", or for thinwire join in its place"
        return line

    # Pauses.

    def _update_pause(self) -> None:
        """Find out what the run waits for, and end it once that has taken too long."""
        run = self.run
        timeout = self.config.pipeline.deadline
        shortage = self._shortage
        missing = 0 if run.attempt else self.setup.nodes - len(run.slots)
        limit_s = self.config.pipeline.pause_limit
        limit = format_limit(limit_s)
        code = 1
        if not self.vacated:
            self._absence = None
        if missing <= 0:
            self._gathering = Pause()
        if self.vacated:
            pause = self._absence = self._absence or Pause()
            names = listed([name for name, _ in self.vacated.values()])
            awaited = f"waiting for {names} to come back"
            verb = "has" if len(self.vacated) == 1 else "have"
            reason = f"{names} {verb} not come back within {limit}"
        elif shortage is not None and shortage.is_waiting:
            pause = shortage.pause
            awaited = shortage.awaited
            code = shortage.failure.code
            reason = shortage.failure.reason
        elif missing > 0 and self._gathering.elapsed_s > self.config.pipeline.first_deadline:
            pause = self._gathering
            awaited = f"waiting for {counted(missing, 'more machine')} to join"
            reason = f"the other machines have not joined within {limit}"
        else:
            self.pause = None
            self.paused_for = ""
            return
        if awaited != self.paused_for:
            LOG.info("paused: %s", awaited)
        self.pause = pause
        self.paused_for = awaited
        is_overdue = all(time.monotonic() > since + timeout for _, since in self.vacated.values())
        can_shrink = self.vacated and is_overdue and not self.is_complete()
        if can_shrink and self.arrivals.continue_without_missing():
            return
        if pause.check_expired(limit_s) and not self._is_machine_arriving():
            run.fail(code, reason)

    def _is_machine_arriving(self) -> bool:
        """Return whether a machine without a slot is checking or fetching the run's files."""
        records = self.run.records.values()
        busy = (r for r in records if r.host and r.link.connection and r.state is State.BUSY)
        return any(record not in self.run.slots.values() for record in busy)

    def save_and_halt(self) -> bool:
        """Let the ranks save after their step, and start anew. Return False unless they train."""
        slots = self.run.slots
        is_running = all(machine.state is State.RUNNING for machine in slots.values())
        if self.is_elastic or not is_running or self.run.agent.phase_name != "training":
            return False
        self._is_saving = True
        slots[0].send("save_and_stop")
        return True

    def _stopping_slots(self) -> list[int]:
        return [slot for slot, machine in self.run.slots.items() if machine.stop_signal]

    def _is_stop_temporary(self) -> bool:
        """Return whether the ranks here have saved and stopped, but the run is to go on."""
        local = self.run.slots.get(0)
        if local is None or not local.code or local.stop_signal:
            return False
        return self.can_pause if self._stopping_slots() else self._is_saving

    def _halt_after_saving(self) -> None:
        """Copy the checkpoint of a temporary stop, and let the machines go that have caused it."""
        if self._last_copy is None and self._is_stop_temporary() and self._find_ended_machine():
            self._last_copy = sockets.spawn(self._copy_last_checkpoint())
        if self._last_copy is None or not self._last_copy.done():
            return
        self._last_copy.result()
        self._last_copy = None
        run = self.run
        step = self.collector.saved_step()
        for slot in self._stopping_slots():
            machine = run.slots[slot]
            self._interruption = f"{machine.host} had paused the run"
            self.vacated[slot] = run.slot_name(slot), time.monotonic()
            line = f"{stop_reason(machine.stop_signal)} at step {step}, which is saved"
            hint = "the same line brings this machine back"
            run.dismiss(run.slots.pop(slot), 128 + machine.stop_signal, f"{line}; {hint}")
        self.halt_group(0)

    async def _copy_last_checkpoint(self) -> None:
        await self.collector.stop_copy()
        await self.collector.copy_last_checkpoint()

    def _can_wait_out(self, failure: Failure) -> bool:
        """Return whether a failure is a lack of memory or disk space that may pass."""
        if not self.can_pause or not failure.is_resumable or failure.consequence:
            return False
        if self._shortage is not None and failure.is_early:
            return True  # While it lasts, any check or library may be the first to notice it.
        # With code 2, the run is refused for the size of the device, whoever else uses that.
        lacks_memory = bool(failure.memory) and failure.code != 2
        is_lacking = lacks_memory or failure.is_disk_full
        return is_lacking and self._has_trained

    def _note_progress(self) -> None:
        """Note whether the run has taken a step, which shows that it fits its machines."""
        folder = self.setup.folder
        if folder is not None and not self._has_trained:
            has_loss = any("loss" in record for record in metrics.read_metrics(folder))
            self._has_trained = has_loss or bool(self.collector.saved_step())

    def _wait_out(self, slot: int, failure: Failure) -> None:
        host = self.run.slots[slot].host
        shortage = self._shortage or Shortage(self.collector.saved_step())
        earlier = shortage.failure.reason
        shortage.record_failure(host, failure, self._overrides)
        line = shortage.failure.reason
        # An error of another kind may never pass by itself, so the user has to see it.
        is_other = not (failure.memory or failure.is_disk_full) and line != earlier
        self.run.announce(line if self._shortage is None or is_other else Detail(line))
        self._shortage = shortage
        self._interruption = f"the run had been {shortage.awaited}"
        self._apply_overrides({})  # The next trial is with the usual settings.
        self.halt_group(slot)

    def _retry_after_shortage(self) -> None:
        shortage = self._shortage
        if shortage is None:
            return
        if self.collector.saved_step() > shortage.step and not shortage.is_waiting:
            self._shortage = None
        else:
            shortage.retry_if_due()

    def _restore_settings_if_due(self) -> None:
        """Start the ranks again with the settings that were lowered for lack of memory."""
        if not self._overrides:
            return
        machines = self.run.slots.values()
        step = self.collector.saved_step()
        is_training = all(m.state is State.RUNNING and not m.stop_signal for m in machines)
        is_over = (
            step >= self.collector.read_info().steps or self.run.agent.phase_name != "training"
        )
        if self._restore_timer.poll_due(step) and is_training and not is_over:
            cause = "the memory may be free again, so the usual settings are restored"
            self.announce_lost_machine(cause, cause)
            self._apply_overrides({})
            self.halt_group(0)

    # Losses.

    def _handle_lost_machines(self) -> None:
        run = self.run
        for record in run.records.values():
            if record.exit_cause and run.is_local(record):
                run.fail(1, f"{record.host}: {record.exit_cause.reason}")
            is_outside = record.link.ended and record not in run.slots.values()
            if record.exit_cause and is_outside and record.state is State.BUSY:
                line = f"{record.host} is not in the run: {record.exit_cause.reason}"
                run.announce(line)
                if 0 not in run.slots:  # A join that was typed first may be faster than this one.
                    run.agent.on_say(line)
        holders = self.collector.unfetched_slots()
        for slot, machine in [*run.slots.items()]:
            if machine.state is not State.ENDED or slot in holders:
                self.handle_machine_if_lost(slot, machine)
        timeout = self.config.pipeline.deadline
        for name, since in self.vacated.values():
            if time.monotonic() > since + timeout and not self.can_pause:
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
            if self.setup.address_hint and machine.link.silent > SILENT_S:
                self.run.agent.on_say(f"note: {self.setup.address_hint}")
            if not self.can_pause:
                self.drop_or_fail(slot, 1, message)
            elif slot and machine.link.silent > SILENT_S:
                self._give_up_silent_machine(slot, message)
            elif self._can_restart(slot):  # Only a rank is silent.
                self._restart_group(slot, message, message)
            else:
                self.drop_or_fail(slot, 1, message)
        elif machine.failure is not None and not is_awaiting_root_cause(machine):
            self.handle_failure(slot, machine, machine.failure)

    def _give_up_silent_machine(self, slot: int, reason: str) -> None:
        """Free a slot without ending its machine's command, which joins anew when it is back."""
        machine = self.run.slots[slot]
        machine.link.end("it has been silent for too long")
        self._vacate_slot(slot, reason, is_detail=True)
        if slot in self.vacated:  # The timeout has passed already.
            self.vacated[slot] = self.vacated[slot][0], time.monotonic() - machine.link.silent
            self._interruption = f"{machine.host} had been silent"

    def handle_failure(self, slot: int, machine: MachineRecord, failure: Failure) -> None:
        """Restart the ranks of a machine if their failure may be transient, or else give it up."""
        reason = f"{machine.host}: {failure.reason}"
        LOG.info("%s", reason)
        self._note_progress()  # A restart may take the metrics back to step 0.
        can_spare = self.can_pause or self.is_dispensable(slot)
        is_transient = failure.killed or (failure.consequence and can_spare)
        silent = [other for other in self.run.slots.values() if other.link.silent > SILENT_S]
        if failure.memory and not self.is_elastic and not self.is_complete():
            self._handle_oom(slot, failure, reason)
        elif is_transient and slot and self.is_complete():
            self.halt_group(slot)
        elif self.is_complete():
            self.drop_or_fail(slot, failure.code, reason, failure.is_resumable)
        elif self.can_pause and failure.consequence and silent:
            # The ranks have reached their timeout a moment before the coordinator.
            self.announce_lost_machine(reason, f"{silent[0].host} had been silent")
            self.halt_group(slot)
        elif not failure.killed and self._can_wait_out(failure):
            self._wait_out(slot, failure)
        elif is_transient and self._can_restart(slot):
            cause = f"a process on {machine.host} had been ended" if failure.killed else reason
            self._restart_group(slot, reason, cause, is_urgent=failure.killed)
        else:
            self.drop_or_fail(slot, failure.code, reason, failure.is_resumable)

    def _restart_key(self, slot: int) -> tuple[str, int]:
        return self.run.slot_name(slot), self.collector.saved_step()

    def _can_restart(self, slot: int) -> bool:
        return self._restarts[self._restart_key(slot)] < _MAX_RESTARTS and not self.is_complete()

    def _restart_group(self, slot: int, reason: str, cause: str, is_urgent: bool = False) -> None:
        self._restarts[self._restart_key(slot)] += 1
        restarts = self._restarts[self._restart_key(slot)]
        count = f" ({restarts} of {_MAX_RESTARTS} times)" if restarts > 1 else ""
        self.announce_lost_machine(f"{reason}; it is started again{count}", cause, is_urgent)
        self.halt_group(slot)

    def _handle_oom(self, slot: int, failure: Failure, reason: str) -> None:
        """Restart with settings that need less memory, drop a small new machine, or pause."""
        host = self.run.slots[slot].host
        shortage = f"{host}: {failure.cause}"
        changes = {}
        if failure.memory == out_of_memory.PASS:
            changes = out_of_memory.next_memory_saving(self.run.config)
        if changes and self._shortage is not None:  # A trial skips the ways that have failed.
            changes |= self._shortage.relief
        step, overrides = self._newcomers.get(slot, (-1, {}))
        if changes:
            self._apply_overrides(self._overrides | changes)
            self._restore_timer.restart()
            cause = out_of_memory.format_oom_interruption(host, self._overrides)
            line = out_of_memory.format_oom_retry(shortage, changes)
            self.announce_lost_machine(line, cause, is_urgent=failure.killed)
            self.halt_group(slot)
        elif step == self.collector.saved_step():  # It has not trained up to a checkpoint.
            self._apply_overrides(overrides)
            self._vacate_slot(slot, f"{shortage}; that machine is too small for the run")
        elif self._can_wait_out(failure):
            self._wait_out(slot, failure)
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
            self._is_saving = False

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
        if run.policy is not self or (self._shortage is not None and self._shortage.is_waiting):
            return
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
            {step for rank, step in slots[slot].shards if rank in self.config.get_ranks(position)}
            for position, slot in enumerate(group)
        ]
        needs_copy = group.start == 0 and max(set.intersection(*steps), default=0) < copies.step
        # The ranks fetch from a copy of another arrangement by themselves, tensor by tensor.
        needs_copy &= copies.step > self.setup.arranged_after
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
        return None if self._is_stop_temporary() else self._find_ended_machine()

    def _find_ended_machine(self) -> MachineRecord | None:
        """Return the first machine of the result, once no ranks that can be heard are running."""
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
        self._restarts.clear()  # The failures so far may have come from its absence.
        if self.can_pause and machine.shards:  # It has trained, so it is not too small.
            return
        if self.run.attempt or (self.offer.resumed and not machine.shards):
            self._newcomers[slot] = self.collector.saved_step(), self._overrides

    async def finalize_run(self, machine: MachineRecord) -> None:
        if machine.code:
            for other in self.run.slots.values():
                other.send("stopped")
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
            RunInfo.update(self.setup.folder, result_on=machine.host)
        if self.config.export_to is not None:
            agent.on_end(1, f"error: not exported; the run is {self.completion_message(machine)}")

    async def _poll_machines(self) -> None:
        """Handle losses and arrivals for a moment, now that no ranks are left to start."""
        await self.run.wait_for_tick()
        self._handle_lost_machines()
        self.arrivals.admit_machines()
        if self.can_pause:
            self._update_pause()
        self._update_traffic_totals()
        self.run.send_status()


def is_awaiting_root_cause(machine: MachineRecord) -> bool:
    """Return whether a machine has only lost another one, which may still report the cause."""
    is_consequence = machine.failure is not None and machine.failure.consequence
    return is_consequence and time.monotonic() < machine.since + coordinator.CAUSE_WAIT_S
