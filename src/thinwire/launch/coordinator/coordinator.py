"""The coordinator, to which the machines and ranks of a run connect. All runs have one protocol.

1. A machine's agent sends "machine", and receives a greeting with the offer of the run.
2. It compares or fetches its files, and sends "ready". It gets a slot, which determines its ranks.
3. On "go" it starts its ranks. These send "rank", and learn from "cards" where the others listen.
4. The agent sends "stopping" if a signal makes its ranks save and stop the run. Finally it sends
   "ended" or "failed". After "halt" it ends its ranks, and sends "ready" again.
5. "end" gives it its exit code.

Every link carries heartbeats, so that the coordinator can report who falls silent. A ``Policy``
decides which machines take part, and what happens when one is lost.
"""

from __future__ import annotations

import asyncio
import enum
import functools
import logging
import math
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, NoReturn

from thinwire.config.config import Config, ConfigError
from thinwire.launch.agent.agent import Agent
from thinwire.launch.agent.versions import format_other_code, get_versions
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.pause import Pause
from thinwire.launch.protocol.conversation import IDLE_TICK_S, SILENT_S, TICK_S, count_ticks
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.door import Door
from thinwire.network.tls.key import Key
from thinwire.network.tls.link import Link
from thinwire.network.tls.node import QUIET_S
from thinwire.utils.console.words import Detail, listed
from thinwire.utils.installation import Installation, identify_own

CAUSE_WAIT_S = 2.0  # for the machine on which something went wrong to say so
GONE_S = 1.0  # without a connection, after which another machine may take the slot
#: Has the coordinator's decisions. ``thinwire start`` writes them into the run folder.
LOG = logging.getLogger("thinwire.coordinator")


class RunState(enum.Enum):
    """The state of a run. An error leads from any of them to ``ENDED``."""

    GATHERING = enum.auto()  # Machines join, until the policy starts their ranks.
    ARRANGING = enum.auto()  # The ranks measure the machines, which then gather for training.
    RUNNING = enum.auto()  # The ranks do their job, and the policy may start them again.
    CONCLUDING = enum.auto()  # The ranks have ended, and the policy collects what they have left.
    ENDED = enum.auto()  # The machines are told their exit code.


class RunOver(Exception):
    """Raised to end the run on all machines with an exit code and a message."""

    def __init__(self, code: int, line: str) -> None:
        super().__init__(line)
        self.code = code


class Wait(NamedTuple):
    """Something that a run waits for.

    Attributes:
        line: The words for it.
        progress: A number that changes while it progresses; negative if it has taken long already.
        machine: The machine that is waited for, which shows its own activity instead.
    """

    line: str
    progress: int = 0
    machine: MachineRecord | None = None


class Policy(ABC):
    """Decides which machines take part in a job, and what follows when one is lost."""

    #: The state in which the run is once this policy has started ranks.
    state = RunState.RUNNING
    #: Whether a calm screen shows a loss in its transient line, and not in lines that stay.
    alerts = False
    #: Whether the run waits out a fault that can pass, instead of ending.
    can_pause = False
    #: The present pause of the run, if it is paused, and the words for what it then waits for.
    pause: Pause | None = None
    paused_for = ""

    def __init__(self, run: Coordinator) -> None:
        self.run = run

    @abstractmethod
    def make_greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        """Return the JSON values to send to a machine once it has sent its host name."""

    @abstractmethod
    def tick(self) -> None:
        """Handle lost and new machines, start ranks, and drop stale records. Raises RunOver."""

    @abstractmethod
    def result_machine(self) -> MachineRecord | None:
        """Return the machine that has the result, once the job has ended."""

    @abstractmethod
    def silence_hint(self, slot: int, is_machine: bool) -> str:
        """Return the words that explain what happens while a machine or its rank is silent."""

    @abstractmethod
    def pending_waits(self) -> Iterator[Wait]:
        """Yield each thing that the run waits for."""

    def init_record(self, record: MachineRecord) -> None:  # noqa: B027  It is optional.
        """Prepare the record of a new machine or rank, before its first message."""

    def format_alert(self) -> str:
        """Return a short line about the lost machine that blocks the run, if there is one."""
        return ""

    def format_status_remark(self, machine: MachineRecord) -> str:
        """Return a few words that a machine shows after its bar."""
        return ""

    def next_policy(self) -> Policy | None:
        """Return the policy of the job that follows this one's success, if there is one."""
        return None

    async def finalize_run(self, machine: MachineRecord) -> None:  # noqa: B027  It is optional.
        """Finish the run after its ranks have ended; ``machine`` has the result."""

    def failure_hint(self, code: int) -> str:
        """Return the advice to append to the error message that ends the run."""
        return ""

    def completion_message(self, result: MachineRecord) -> str:
        """Return the last line of the machines that do not have the result."""
        run = self.run
        if run.is_local(result):
            return f"complete; the result is on {result.host}"
        slot = next(slot for slot, machine in run.slots.items() if machine is result)
        line = f"complete; the result is in the run folder of {run.slot_name(slot)}"
        if run.config.export_to is not None:
            option = " --to adapter" if run.config.lora.rank else ""
            line += f"; run thinwire export{option} there"
        return line


class Coordinator:
    """Keeps the records of all machines and ranks, and carries out the decisions of a policy.

    Args:
        config: The run's settings.
        agent: The agent on this machine.
        make_policy: Makes the policy of the first job.

    Attributes:
        records: All machines and ranks, by the names of their links.
        slots: The machines that take part. This machine has slot 0.
        attempt: How often the job's ranks have been started.
        has_result: Whether the run is complete, with its result on this machine.
    """

    def __init__(
        self, config: Config, agent: Agent, make_policy: Callable[[Coordinator], Policy]
    ) -> None:
        self.config = config
        self.agent = agent
        self.host = socket.gethostname()
        self.state = RunState.GATHERING
        self.records: dict[bytes, MachineRecord] = {}
        self.slots: dict[int, MachineRecord] = {}
        self.attempt = 0
        self.has_result = False
        self._versions = get_versions()
        self._with_other_code: set[bytes] = set()  # the names of those machines' links
        self._awaited_since: dict[Wait, float] = {}
        self.policy = make_policy(self)

    def listen(self, listener: socket.socket, key: Key) -> Door:
        """Begin to accept the connections of machines and ranks."""

        def accept(connection: sockets.Socket, name: bytes) -> None:
            local_ip = connection.getsockname()[0].removeprefix("::ffff:")
            peer_ip = connection.getpeername()[0].removeprefix("::ffff:")
            if connection.is_relayed:
                peer_ip = ""  # That is the relay's address.
            link = functools.partial(self._get_or_add_link, name, (local_ip, peer_ip))
            sockets.spawn(dialling.carry(connection, key, name, False, link))

        return Door(listener, key, accept)

    async def serve(self) -> None:
        """Serve until the run is over, and then send the exit code to all reachable machines."""
        result: MachineRecord | None = None
        try:
            ended = await self._wait_for_result_machine()
            while not ended.code and (policy := self.policy.next_policy()) is not None:
                self.policy = policy
                self.attempt = 0
                self._set_state(RunState.GATHERING)
                ended = await self._wait_for_result_machine()
            self._set_state(RunState.CONCLUDING)
            await self.policy.finalize_run(ended)
        except RunOver as over:
            code = over.code
            line = str(over)
        except ConfigError as error:
            code = 1
            line = f"error: {error}"
        else:
            result = ended
            code = ended.code
            # If the run was stopped, each machine has said so.
            line = "" if code else self.policy.completion_message(ended)
        LOG.info("exit code %d: %s", code, line or "stopped")
        self._set_state(RunState.ENDED)
        machines = [record for record in self.records.values() if record.host]
        for machine in machines:
            machine.send("end", code=code, line="" if machine is result else line)
        if machines:
            await asyncio.wait([sockets.spawn(m.link.leave(1.5)) for m in machines], timeout=3)

    async def _wait_for_result_machine(self) -> MachineRecord:
        """Return the machine that has the result of the present job."""
        while (result := self.policy.result_machine()) is None:
            await self.wait_for_tick()
            self._announce_stops()
            self.policy.tick()
            self._send_rank_addresses()
            self._announce_waits()
            self.send_status()
        return result

    async def wait_for_tick(self) -> None:
        """Sleep for a moment, and for longer while nothing changes."""
        records = self.records.values()
        if any(machine.state is State.RUNNING for machine in self.slots.values()):
            changed_at = max(record.since for record in records)
            seconds = TICK_S * count_ticks(time.monotonic() - changed_at)
        elif all(record.is_quiet for record in records):
            seconds = IDLE_TICK_S
        else:
            seconds = TICK_S
        await asyncio.sleep(seconds)

    def _set_state(self, state: RunState) -> None:
        if state is not self.state:
            LOG.info("%s -> %s", self.state.name, state.name)
            self.state = state

    # The records.

    def _get_or_add_link(self, name: bytes, addresses: tuple[str, str]) -> Link:
        if name not in self.records:
            self.records[name] = MachineRecord(name, addresses, self._build_greeting)
            self.records[name].on_code = functools.partial(self._compare_code, self.records[name])
            self.policy.init_record(self.records[name])
        return self.records[name].link

    def _build_greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        greeting = self.policy.make_greeting(machine)
        LOG.info("%s has connected", machine.host)
        return {**greeting, "host": self.host, "versions": self._versions, "code": identify_own()}

    def _compare_code(self, machine: MachineRecord, fields: Any) -> None:
        """Warn on this machine if another has other code. That one warns by itself."""
        warning = format_other_code(Installation.from_json(fields), machine.host)
        if warning:
            self._with_other_code.add(machine.link.name)
            LOG.info("%s", warning)
            self.agent.on_say(warning)

    def _format_likely_cause(self) -> str:
        """Return a clause on the machines with other code, if that may explain a failure."""
        machines = self.slots.values()
        hosts = [machine.host for machine in machines if machine.link.name in self._with_other_code]
        failures = [cause for m in machines for cause in (m.failure, m.exit_cause) if cause]
        # Signals, lack of memory or disk space, and a lost machine are causes enough.
        is_explained = any(c.memory or c.is_disk_full or c.killed or c.code > 128 for c in failures)
        is_lost = any(machine.link.silent > SILENT_S for machine in machines)
        if not hosts or not failures or is_explained or is_lost:
            return ""
        return f"; a likely cause is that thinwire's code differs on {listed([self.host, *hosts])}"

    def prune_records(self) -> None:
        """Drop the records of machines and ranks that have disconnected and have no slot."""
        for name, record in [*self.records.items()]:
            if record.link.ended and record not in self.slots.values():
                del self.records[name]

    def is_local(self, record: MachineRecord) -> bool:
        """Return whether a record is that of this machine."""
        return record.link.name == self.agent.link.name

    @property
    def group_size(self) -> int:
        """The number of machines whose ranks form one process group."""
        replicas = self.config.parallel.data if self.config.parallel.elastic else 1
        return (self.config.machines or 1) // replicas

    def group_slots(self, slot: int) -> range:
        """Return the slots whose ranks form one process group with those of ``slot``."""
        first = slot - slot % self.group_size
        return range(first, first + self.group_size)

    def slot_name(self, slot: int) -> str:
        """Return the name of a machine with its ranks."""
        numbers = self.config.get_ranks(slot)
        ranks = f"ranks {numbers[0]}–{numbers[-1]}" if len(numbers) > 1 else f"rank {numbers[0]}"
        if self.config.parallel.elastic and self.group_size > 1:
            ranks += f", in replica {slot // self.group_size}"
        return f"{self.slots[slot].host} ({ranks})"

    def live_ranks(self, slots: Iterable[int] | None = None) -> dict[int, MachineRecord]:
        """Return the ranks that are running on these machines, or on all."""
        attempts = {k: self.slots[k].attempt for k in self.slots.keys() & (slots or self.slots)}
        ranks = (r for r in self.records.values() if r.card and not r.link.ended)
        current = (r for r in ranks if attempts.get(self.config.get_machine(r.rank)) == r.attempt)
        return {record.rank: record for record in sorted(current, key=lambda r: r.rank)}

    # The decisions that a policy can take.

    def announce(self, line: str, machines: Iterable[MachineRecord] | None = None) -> None:
        """Show a line on these machines, by default on all that have a slot."""
        LOG.info("%s", line)
        for machine in self.slots.values() if machines is None else machines:
            machine.send("say", line=line, is_detail=isinstance(line, Detail))

    def fail(self, code: int, reason: str, is_resumable: bool = True) -> NoReturn:
        """End the run on all machines, and say how to resume it if that can succeed."""
        remedy = self.policy.failure_hint(code) if is_resumable else ""
        raise RunOver(code, f"error: {reason}{self._format_likely_cause()}{remedy}")

    def dismiss(self, machine: MachineRecord, code: int, reason: str) -> None:
        """End the command of one machine."""
        LOG.info("%s is dismissed: %s", machine.host, reason)
        machine.state = State.ENDED
        machine.send("end", code=code, line=f"error: {reason}" if 0 < code < 128 else reason)
        sockets.spawn(machine.link.leave(self.config.pipeline.deadline))

    def start_ranks(self, slot: int, follows: bool = False, **orders: Any) -> None:
        """Let a machine start its ranks, as a part of the current attempt."""
        self._set_state(self.policy.state)
        LOG.info("attempt %d: %s starts its ranks", self.attempt, self.slot_name(slot))
        machine = self.slots[slot]
        machine.state = State.RUNNING
        machine.attempt = self.attempt
        machine.has_had_ranks = False
        host = ""
        if self.is_local(machine):  # It has dialled loopback, and needs the address others use.
            others = [other for other in self.slots.values() if other is not machine]
            host = (others or [machine])[-1].dialed_ip
        machine.send("go", attempt=self.attempt, slot=slot, host=host, follows=follows, **orders)

    def report_silent_peers(self, slot: int) -> Iterator[str]:
        """Announce when a machine or one of its ranks falls silent or is back.

        Yields:
            The names of those that have been silent for longer than ``pipeline.deadline``.
        """
        machine = self.slots[slot]
        ranks = self.live_ranks([slot])
        watched = {self.slot_name(slot): machine}
        if machine.link.silent < GONE_S and not machine.is_silent:
            watched |= {f"process {rank} on {machine.host}": r for rank, r in ranks.items()}
        for name, record in watched.items():
            if record.is_silent != (record.link.silent > SILENT_S):
                record.is_silent = not record.is_silent
                hint = self.policy.silence_hint(slot, record is machine)
                line = f"{name} is silent; {hint}" if record.is_silent else f"{name} is back"
                if self.policy.alerts:
                    line = Detail(line)
                # A machine would read of its own silence only when that is over.
                self.announce(line, [other for other in self.slots.values() if not other.is_silent])
                if record is machine:
                    for rank in ranks.values():
                        rank.link.silent = 0.0  # It needs a moment more to be back.
            if record.link.silent > self.config.pipeline.deadline:
                yield name

    # What is the same under every policy.

    def _send_rank_addresses(self) -> None:
        """Send each rank the others' addresses, whenever a process group becomes complete."""
        size = self.config.get_ranks(self.group_size - 1).stop
        firsts = range(0, self.config.machines or 1, self.group_size)
        present = ([*self.live_ranks(self.group_slots(first)).values()] for first in firsts)
        groups = [ranks for ranks in present if len(ranks) == size]
        if all(rank.is_introduced for ranks in groups for rank in ranks):
            return
        for ranks in groups:
            cards = [rank.card for rank in ranks]
            others = [rank.card for group in groups if group is not ranks for rank in group]
            for rank in ranks:
                rank.is_introduced = True
                rank.send("cards", own=cards, others=others, store=ranks[0].store)

    def _announce_stops(self) -> None:
        """Tell the others once why a machine that has joined stops the run."""
        for slot, machine in self.slots.items():
            if machine.stop_cause and not machine.stop_announced and not self.is_local(machine):
                machine.stop_announced = True
                others = [other for other in self.slots.values() if other is not machine]
                verb = "pauses" if self.policy.can_pause else "stops"
                line = f"{self.slot_name(slot)} {verb} the run, since {machine.stop_cause}"
                self.announce(line, others)

    def _announce_waits(self) -> None:
        """Announce, once each, the waits that have made no progress for ten seconds."""
        now = time.monotonic()
        before = self._awaited_since
        self._awaited_since = {key: before.get(key, now) for key in self.policy.pending_waits()}
        for wait, began in self._awaited_since.items():
            if now > began + (QUIET_S if wait.progress >= 0 else 0):
                self._awaited_since[wait] = math.inf
                others = [m for m in self._ready_machines() if m is not wait.machine]
                self.announce(wait.line, [other for other in others if not other.is_silent])

    def _ready_machines(self) -> list[MachineRecord]:
        """Return the machines that are ready or have a slot; the others are busy with joining."""
        machines = (record for record in self.records.values() if record.host)
        return [m for m in machines if m.state is not State.BUSY or m in self.slots.values()]

    def send_status(self) -> None:
        """Keep the transient line of each machine up to date."""
        waits = [wait for wait in self._awaited_since if wait.progress >= 0]
        alert = self.policy.format_alert() if self.policy.alerts else ""
        for machine in self._ready_machines():
            awaited = next((wait.line for wait in waits if wait.machine is not machine), "")
            if machine.status != (awaited, alert) and not machine.is_silent:
                machine.status = awaited, alert
                machine.send("status", awaited=awaited, alert=alert)
            pause = self.policy.pause
            if machine.paused_for != self.policy.paused_for:
                machine.paused_for = self.policy.paused_for
                elapsed_s = pause.elapsed_s if pause else 0.0
                machine.send("pause", awaited=machine.paused_for, elapsed_s=elapsed_s)
            remark = self.policy.format_status_remark(machine)
            if machine.status_remark != remark and not machine.is_silent:
                machine.status_remark = remark
                machine.send("status_remark", text=remark)
