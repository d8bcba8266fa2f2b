"""The policy of ``thinwire start``, which keeps a run going when ranks or machines are lost.

The ranks of a process group are started together, as an *attempt*, and go back to a checkpoint
together. In elastic training each replica is a process group, and the others go on meanwhile.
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
from thinwire.launch.coordinator import notices
from thinwire.launch.coordinator.collector import Collector
from thinwire.launch.coordinator.coordinator import (
    CAUSE_S,
    GONE_S,
    LOG,
    Coordinator,
    Policy,
    RunState,
    Wait,
)
from thinwire.launch.coordinator.quorum import Quorum
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.coordinator.totals import Totals
from thinwire.launch.job import Offer
from thinwire.launch.local.workers import Failure
from thinwire.launch.protocol.conversation import SILENT_S, TICK_S
from thinwire.launch.transfer import inputs
from thinwire.launch.transfer.sending import Sender
from thinwire.train import out_of_memory
from thinwire.train.checkpoint import run_folder
from thinwire.utils.console import outcome
from thinwire.utils.console.words import _Detail, counted

_TRIES = 3  # to start killed ranks again without a new checkpoint
_KINDS = {"data": "data", "model": "model"}


@dataclasses.dataclass(frozen=True)
class Setup:
    """A job of ``thinwire start``, as its coordinator knows it.

    Attributes:
        offer: What each machine is told.
        nodes: The number of machines with which the job begins.
        folder: The run folder, or None if the job has none.
        totals: The bytes on the sockets, of all jobs of the run.
        again: Returns the command that resumes the run on so many machines.
        stages: The result of ``packing.plan``, if the machines are sent their stages.
    """

    offer: Offer
    nodes: int
    folder: Path | None
    totals: Totals
    again: Callable[[int], str]
    stages: Mapping[str, Any] | None = None


class Recovery(Policy):
    """Starts killed ranks again, and waits for a lost machine or for one that replaces it."""

    def __init__(self, run: Coordinator, setup: Setup) -> None:
        super().__init__(run)
        self._setup = setup
        self._offer = setup.offer
        self._config = run.config
        if isinstance(from_json(setup.offer.request), ArrangeRequest):
            self.state = RunState.ARRANGING
        sources = [inputs.Source(*source) for source in setup.offer.sources]
        self._files = inputs.offered(sources)
        self._kinds = {
            name: _KINDS.get(source.setting.partition(".")[0], "code")
            for source in sources
            for name in inputs.offered([source])
        }
        self._collector = Collector(run, setup.folder)
        self._vacated: dict[int, tuple[str, float]] = {}  # by whom, and when
        self._paths: dict[tuple[int, int], bool] = {}
        self._tries = collections.Counter[tuple[str, int]]()
        self._relief: dict[str, Any] = {}  # the settings that have changed for lack of memory
        self._interruption = ""  # why the ranks have been halted, until they are started again
        #: By slot, the saved step and the relief when a machine came to replace another.
        self._newcomers: dict[int, tuple[int, dict[str, Any]]] = {}

        # These are for elastic training.
        self._is_elastic = bool(run.config.parallel.elastic)
        self._quorum = Quorum(
            (run.config.machines or 1) // run.span,
            lambda replica: [*run.ranks(run.group(replica * run.span)).values()],
        )
        self._evicted: dict[int, float] = {}  # by a replica's first slot, when
        self._is_own_retired = False
        self._trained_at = math.inf
        run.own.stop_others = self._stop_others
        # In elastic training the bar goes on after a loss, and other jobs have none.
        self.alerts = setup.folder is not None and not self._is_elastic

    def greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        machine.offered = self._files
        machine.kinds = self._kinds
        return vars(self._offer)

    def tick(self) -> None:
        self._watch()
        self._admit()
        self._begin()
        if self._is_elastic:
            self._watch_replicas()
        notices.name_paths(self.run, self._paths)
        self._collector.keep_copy()
        self._count()

    def _count(self) -> None:
        """Take in the bytes of all links, and only then forget those that have left."""
        for record in self.run.records.values():
            is_here = self.run.is_own(record) or record.rank in self._config.ranks_on(0)
            self._setup.totals.note(record, not is_here)
        self.run.forget()

    def awaited(self) -> Iterator[Wait]:
        return notices.awaited(self.run, self._quorum, self._setup.nodes)

    def alert(self) -> str:
        run = self.run
        patience = f"{self._config.pipeline.deadline:g} s"
        for who, _ in self._vacated.values():
            return f"{who} has left; waiting up to {patience} for thinwire join"
        for slot, machine in run.slots.items():
            if machine.is_named and slot:
                return f"{machine.host} is silent; waiting up to {patience} for it or thinwire join"
            if any(rank.is_named for rank in run.ranks([slot]).values()):
                return f"a process on {machine.host} is silent; waiting up to {patience}"
        return ""

    def _interrupt(self, line: str, cause: str) -> None:
        """Log a loss. The ranks name its ``cause`` in one line, once they have recovered."""
        if self.run.attempt and self.alerts:
            self._interruption = cause
        self.run.say(_Detail(line) if self.alerts else line)

    def remedy(self, code: int) -> str:
        step = self._collector.saved()
        if not step:
            return ""
        return f"; go on from step {step} on {self.run.host} with: {self._offer.again}"

    def _is_dispensable(self, slot: int) -> bool:
        """Return whether the run can go on without a machine."""
        if slot in self._collector.holders():
            return False
        if slot > 0 and (not self.run.attempt or self._is_complete()):
            return True
        has_others = bool(self._quorum.members.keys() - {0}) and not self._is_complete()
        return self._is_elastic and (slot >= self.run.span or has_others)

    def _is_complete(self) -> bool:
        """Return whether no ranks are to be started any more."""
        if self._quorum.is_over and 0 not in self._quorum.members:
            return True
        return self.run.slots[0].state is State.ENDED or self.run.own.phase == "complete"

    def outlook(self, slot: int, is_machine: bool = True) -> str:
        if self._is_dispensable(slot):
            return "the others go on" if self.run.attempt else "waiting for another"
        line = f"waiting up to {self._config.pipeline.deadline:g} s for it"
        if slot > 0 and is_machine:
            line += ", or for thinwire join in its place"
        return line

    # Losses.

    def _watch(self) -> None:
        run = self.run
        for record in run.records.values():
            if record.farewell and run.is_own(record):
                run.fail(1, f"{record.host}: {record.farewell.why}")
            is_outside = record.link.ended and record not in run.slots.values()
            if record.farewell and is_outside and record.state is State.BUSY:
                run.say(f"{record.host} is not in the run: {record.farewell.why}")
        holders = self._collector.holders()
        for slot, machine in [*run.slots.items()]:
            if machine.state is not State.ENDED or slot in holders:
                self._watch_machine(slot, machine)
        deadline = self._config.pipeline.deadline
        for who, since in self._vacated.values():
            if time.monotonic() > since + deadline:
                run.fail(1, f"{who} has not come back within {deadline:g} s")

    def _watch_machine(self, slot: int, machine: MachineRecord) -> None:
        if machine.link.ended:
            farewell = machine.farewell
            # A code from 128 on stands for a signal, which needs no explanation.
            reason = f" ({farewell.why})" if farewell and farewell.code < 128 else ""
            self._vacate(slot, f"{self.run.name(slot)} has left{reason}", is_plain=not reason)
        elif silent := next(self.run.silent(slot), None):
            why = f"{silent} has been silent for {self._config.pipeline.deadline:g} s"
            self._give_up(slot, 1, why)
        elif machine.failure is not None and not _awaits_cause(machine):
            self._recover(slot, machine, machine.failure)

    def _recover(self, slot: int, machine: MachineRecord, failure: Failure) -> None:
        """Start the ranks of a machine again, if their failure may have been chance."""
        why = f"{machine.host}: {failure.why}"
        LOG.info("%s", why)
        tries = self.run.name(slot), self._collector.saved()
        is_chance = failure.killed or (failure.consequence and self._is_dispensable(slot))
        if failure.memory and not self._is_elastic and not self._is_complete():
            self._lack_memory(slot, failure, why)
        elif is_chance and slot and self._is_complete():
            self._halt(slot)
        elif is_chance and self._tries[tries] < _TRIES and not self._is_complete():
            self._tries[tries] += 1
            count = f" ({self._tries[tries]} of {_TRIES} times)" if self._tries[tries] > 1 else ""
            self._interrupt(f"{why}; it is started again{count}", why)
            self._halt(slot)
        else:
            self._give_up(slot, failure.code, why, failure.is_resumable)

    def _lack_memory(self, slot: int, failure: Failure, why: str) -> None:
        """Go on with settings that need less memory, or without a newcomer that is too small."""
        shortage = f"{self.run.slots[slot].host}: {failure.cause}"
        changes = {}
        if failure.memory == out_of_memory.PASS:
            changes = out_of_memory.relief(self.run.config)
        step, earlier_relief = self._newcomers.get(slot, (-1, {}))
        if changes:
            self._relieve(self._relief | changes)
            cause = out_of_memory._interruption(self.run.slots[slot].host, self._relief)
            self._interrupt(out_of_memory.relieved_line(shortage, changes), cause)
            self._halt(slot)
        elif step == self._collector.saved():  # It has not trained up to a checkpoint.
            self._relieve(earlier_relief)
            self._vacate(slot, f"{shortage}; that machine is too small for the run")
        else:
            self._give_up(slot, failure.code, why)

    def _relieve(self, relief: dict[str, Any]) -> None:
        self._relief = relief
        self.run.config = by_name.build({**self._offer.settings, **relief})

    def _give_up(self, slot: int, code: int, why: str, is_resumable: bool = True) -> None:
        if not self._is_dispensable(slot):
            self.run.fail(code, why, is_resumable)
        self._vacate(slot, why)

    def _vacate(self, slot: int, why: str, is_plain: bool = False) -> None:
        """Free a slot. If ``is_plain``, the alert says all that there is to know."""
        outlook = self.outlook(slot)
        if not self._is_dispensable(slot):
            self._interruption = f"{self.run.slots[slot].host} had left"
            self._vacated[slot] = self.run.name(slot), time.monotonic()
        self._halt(slot)
        if slot:
            self.run.dismiss(self.run.slots.pop(slot), 1, why)
        else:  # This machine trains no more, but it remains the coordinator.
            self._is_own_retired = True
        line = f"{why}; {outlook}"
        self.run.say(_Detail(line) if is_plain and self.alerts else line)

    def _halt(self, slot: int) -> None:
        """End the ranks of a machine, and all that depend on them."""
        run = self.run
        group = run.group(slot)
        if self._is_complete() and slot > 0 and group.start == 0:
            group = range(slot, slot + 1)  # The first machine may still be exporting.
        elif self._is_elastic:
            self._evicted.pop(group.start, None)
            self._quorum.evict(slot // run.span)
        for rank in run.ranks(group).values():
            rank.link.end("it was halted")
        for one in run.slots.keys() & group:
            LOG.info("%s is halted", run.name(one))
            run.slots[one].halt()
        if group.start == 0:
            self._collector.cancel()

    # Elastic training.

    def _watch_replicas(self) -> None:
        """Drop the replicas that hold up the others, and form a group if there is none."""
        run = self.run
        quorum = self._quorum
        now = time.monotonic()
        for replica in quorum.overdue():
            LOG.info("replica %d is overdue, and is left out", replica)
            quorum.evict(replica)
            self._evicted[replica * run.span] = now
        for slot, since in [*self._evicted.items()]:
            if now > since + 2 * CAUSE_S:  # Its machines have reported no failure.
                line = f"replica {slot // run.span} has not answered; {self._return_of(slot)}"
                run.say(line, [machine for machine in run.slots.values() if not machine.is_named])
                self._halt(slot)
        running = {
            slot // run.span
            for slot, machine in run.slots.items()
            if machine.state is State.RUNNING and not machine.is_named
        }
        if quorum.members or 0 in running:
            self._trained_at = now
        waiting = {} if quorum.members else quorum.waiting()
        if waiting and running <= waiting.keys():
            # A new machine must not begin the run again while the first one has a checkpoint.
            is_current = quorum.generation and max(waiting.values()) >= self._collector.saved()
            if 0 in waiting or is_current:
                LOG.info("the replicas %s form a group", sorted(waiting))
                quorum.found()
        if now > self._trained_at + self._config.pipeline.deadline:
            run.fail(1, "no replica that has the model is left")

    def _return_of(self, slot: int) -> str:
        """Say when the replica of a slot is started again, and where progress shows until then."""
        if not self._lacking(slot):
            return "it is started again"
        line = "it rejoins when its lost machine is back, or another runs thinwire join"
        leader = self._leader()
        if slot == 0 and leader is not None:
            line += f". Until then, progress shows on {leader.host}"
        return line

    def _leader(self) -> MachineRecord | None:
        """Return the first machine of the replica that has trained longest."""
        replica = next(iter(self._quorum.members), None)
        return None if replica is None else self.run.slots[replica * self.run.span]

    def _stop_others(self, number: int) -> bool:
        leader = None if self._quorum.is_over else self._leader()
        if leader is None:
            return False
        leader.tell("stop", number=number)
        self.run.own.on_say("stopping after the next exchange; once more to stop at once")
        return True

    # Arrivals.

    def _admit(self) -> None:
        run = self.run
        for record in run.records.values():
            is_new = record.link.connection and record not in run.slots.values()
            if record.state is not State.READY or not is_new:
                continue
            if run.is_own(record):
                run.slots[0] = record
            elif 0 in run.slots:
                self._place(record)

    def _place(self, machine: MachineRecord) -> None:
        """Give a machine a free slot or a lost one: the one that it had, if possible."""
        run = self.run
        count = self._config.machines or 1
        free = [k for k in range(1, count) if k not in run.slots or run.slots[k].link.down > GONE_S]
        had = self._earlier_slots(machine)
        wanted = [slot for slot in had[:1] if 0 < slot < count and run.attempt]
        is_patient = time.monotonic() < machine.since + 2 * SILENT_S  # A loss may not show yet.
        if self._is_complete():  # Only a machine with a part of the result is of use.
            holders = self._collector.holders()
            held = [slot for slot in holders if self._has_result_of(machine, slot)]
            if holders and not held:
                run.dismiss(
                    machine, 2, "the lost machine alone has the result; join from its folder"
                )
                return
            free = [slot for slot in free if slot in held]
            wanted = []
        if not free or (is_patient and not {*wanted} <= {*free}):
            if not is_patient:
                run.dismiss(machine, 2, f"the run has its {counted(count, 'machine')}")
            return
        if not run.attempt:  # The first machines are to make whole replicas.
            free = [k for k in free if k < self._setup.nodes or run.span == 1] or free

        def preference(slot: int) -> tuple[Any, ...]:
            is_earlier = slot in had[:1]
            return not is_earlier, slot != machine.last_slot, self._lacking(slot), slot in run.slots

        slot = min(free, key=preference)
        has_no_copy = self._config.parallel.data == 1 and not self._collector.copies.step
        if run.attempt and has_no_copy and self._collector.saved() and slot not in had:
            why = "the lost machine alone has its checkpoint; bring its run folder here"
            run.dismiss(machine, 2, why)
        else:
            self._seat(slot, machine)

    def _earlier_slots(self, machine: MachineRecord) -> list[int]:
        """Return the slots of which a machine has checkpoints, that of the newest first."""
        if self._is_elastic:  # Each replica numbers its ranks from 0.
            return [machine.last_slot]
        parts = sorted(machine.parts, key=lambda part: -part[1])
        return [self._config.machine_of(rank) for rank, _ in parts]

    def _has_result_of(self, machine: MachineRecord, slot: int) -> bool:
        step = self._collector.result_step()
        return all((rank, step) in machine.parts for rank in self._config.ranks_on(slot))

    def _seat(self, slot: int, machine: MachineRecord) -> None:
        run = self.run
        if slot in run.slots:
            self._interrupt(f"{run.name(slot)} is gone", f"{run.slots[slot].host} was lost")
            self._halt(slot)
            run.dismiss(run.slots[slot], 1, f"{machine.host} has taken this machine's place")
        run.slots[slot] = machine
        self._vacated.pop(slot, None)
        self._newcomers.pop(slot, None)
        if run.attempt or (self._offer.resumed and not machine.parts):
            self._newcomers[slot] = self._collector.saved(), self._relief
        lacking = self._lacking(slot) if run.attempt else self._setup.nodes - len(run.slots)
        more = f"; waiting for {counted(lacking, 'more machine')}" if lacking > 0 else ""
        line = f"{run.name(slot)} has joined{more}"
        run.say(_Detail(line) if self.alerts or self._offer.generates else line)
        if not self._is_complete():
            self._send_stages(slot)

    def _send_stages(self, slot: int) -> None:
        stages = self._setup.stages
        if stages:
            machine = self.run.slots[slot]
            machine.state = State.BUSY  # It says "ready" again once it has them.
            machine.sender = Sender(stages, slot, self._offer.settings)
            machine.tell("stages", slot=slot, sizes=machine.sender.sizes, partial=stages["partial"])

    def _lacking(self, slot: int) -> int:
        """Return how many machines the process group of a slot lacks."""
        present = {k for k, machine in self.run.slots.items() if machine.link.down <= GONE_S}
        return len({*self.run.group(slot)} - present)

    # Starting ranks.

    def _begin(self) -> None:
        """Start the ranks of each process group whose machines are all ready."""
        run = self.run
        ready = {k for k, m in run.slots.items() if m.state is State.READY and m.link.connection}
        if self._is_own_retired:
            ready.discard(0)
        if not run.attempt and (0 not in ready or len(ready) < self._setup.nodes):
            return
        is_resumed = run.attempt > 0 or self._offer.resumed
        for group in sorted({*map(run.group, ready)}, key=lambda group: group.start):
            if {*group} <= ready and not self._is_complete():
                run.attempt += 1
                self._begin_group(group, is_resumed)

    def _begin_group(self, group: range, is_resumed: bool) -> None:
        """Start a process group, from this machine's copy if its own checkpoints are older."""
        slots = self.run.slots
        copies = self._collector.copies
        steps = [
            {step for rank, step in slots[slot].parts if rank in self._config.ranks_on(place)}
            for place, slot in enumerate(group)
        ]
        needs_copy = group.start == 0 and max(set.intersection(*steps), default=0) < copies.step
        follows = group.start > 0 or bool(self._quorum.members)
        resumed = is_resumed or any(slots[slot].parts for slot in group)
        for slot, held in zip(group, steps, strict=True):
            machine = slots[slot]
            machine.offered = copies.files(slot) if needs_copy and copies.step not in held else {}
            sizes = {name: path.stat().st_size for name, path in machine.offered.items()}
            self._go(slot, follows, copies=sizes, resumed=resumed, relief=self._relief)
        self._interruption = ""

    def _go(self, slot: int, follows: bool, **orders: Any) -> None:
        self.run.go(slot, follows, interruption=self._interruption, **orders)

    # The end of a job.

    def result(self) -> MachineRecord | None:
        run = self.run
        replicas = sorted(self._quorum.members) if self._is_elastic else [0]
        slots = [slot for replica in replicas for slot in run.group(replica * run.span)]
        machines = [run.slots[slot] for slot in slots if slot in run.slots]
        if not machines or machines[0].state is not State.ENDED:
            return None
        running = [machine for machine in machines if machine.state is State.RUNNING]
        return machines[0] if all(m.link.silent > SILENT_S for m in running) else None

    def successor(self) -> Policy | None:
        """After arranging, train with the chosen settings, and the machines in the chosen order."""
        if self.state is not RunState.ARRANGING:
            return None
        run = self.run
        chosen = run.own.arranged
        order = chosen["order"]
        if self._setup.folder is not None and chosen.get("bandwidth"):
            run_folder.note(self._setup.folder, bandwidth=chosen["bandwidth"])
        LOG.info("the machines of the slots %s train, in this order", order)
        offer = dataclasses.replace(
            self._offer,
            settings=chosen["settings"],
            request=None,
            again=self._setup.again(len(order)),
        )
        run.config = by_name.build(offer.settings)
        run.slots = {slot: run.slots[old] for slot, old in enumerate(order) if old in run.slots}
        for record in run.records.values():
            if record.card:
                record.link.end("its job is done")
            elif record.host and record not in run.slots.values():
                why = "this machine is left out, since it would not make the run faster"
                run.dismiss(record, 0, why)
                record.host = ""  # It no longer counts as a machine that has come.
        setup = dataclasses.replace(
            self._setup, offer=offer, nodes=len(order), stages=chosen["stages"]
        )
        training = Recovery(run, setup)
        for slot, machine in run.slots.items():
            machine.state = State.READY
            machine.attempt = -1
            machine.tell("arranged", settings=offer.settings, again=offer.again)
            if slot:
                training._send_stages(slot)
        return training

    async def conclude(self, result: MachineRecord) -> None:
        await self._collector.stop()
        if not self.run.is_own(result):
            self._leave_result(result)
        elif result.code:
            await self._collector.copy_last_checkpoint()
        else:
            await self._collector.fetch_result(self._attend)
            self.run.has_result = True
        self._count()

    def _leave_result(self, result: MachineRecord) -> None:
        """Say where the model is, if this machine's replica was absent at the end."""
        own = self.run.own
        if result.code:
            where = f"the last checkpoint is on {result.host}, which has to join again"
            line = f"stopped; {where}; go on with: {self._offer.again}"
            outcome.note(line)
            own.on_say(line)
            return
        if self._setup.folder is not None:  # The checkpoints here must not pass for the result.
            run_folder.note(self._setup.folder, result_on=result.host)
        if self._config.export_to is not None:
            own.on_end(1, f"error: not exported; the run is {self.completed(result)}")

    async def _attend(self) -> None:
        """Handle losses and arrivals for a moment, now that no ranks are left to start."""
        await asyncio.sleep(TICK_S)
        self._watch()
        self._admit()
        self._count()
        self.run.tell_status()


def _awaits_cause(machine: MachineRecord) -> bool:
    """Return whether a machine has only lost another one, which may still report the cause."""
    is_consequence = machine.failure is not None and machine.failure.consequence
    return is_consequence and time.monotonic() < machine.since + CAUSE_S
