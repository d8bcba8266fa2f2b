"""The coordinator, at which the machines and ranks of a run meet. All runs have one protocol.

1. A machine's agent says "machine", and is greeted with the offer of the run.
2. It compares or fetches its files, and says "ready". It gets a slot, which stands for its ranks.
3. On "go" it starts its ranks. These say "rank", and learn from "cards" where the others listen.
4. The agent says "stopping" if a signal makes its ranks save and stop the run. In the end it says
   "ended" or "failed". After "halt" it ends its ranks, and says "ready" again.
5. "end" gives it its exit code.

Every link carries heartbeats, so that the coordinator can name whoever falls silent. A ``Policy``
decides who takes part, and what follows when a machine is lost.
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
from thinwire.launch.agent.agent import Agent, versions
from thinwire.launch.coordinator.records import MachineRecord, State
from thinwire.launch.protocol.conversation import SILENT_S, TICK_S
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.door import Door
from thinwire.network.tls.key import Key
from thinwire.network.tls.link import Link
from thinwire.network.tls.node import QUIET_S
from thinwire.utils.console.words import _Detail

CAUSE_S = 2.0  # for the machine on which something went wrong to say so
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


class Over(Exception):
    """Ends the run on all machines with an exit code and a line."""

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

    def __init__(self, run: Coordinator) -> None:
        self.run = run

    @abstractmethod
    def greeting(self, machine: MachineRecord) -> Mapping[str, Any]:
        """Return the JSON values that a machine is told once it has said its name."""

    @abstractmethod
    def tick(self) -> None:
        """Handle losses and arrivals, start ranks, and forget those that have left; raises Over."""

    @abstractmethod
    def result(self) -> MachineRecord | None:
        """Return the machine that has the result, once the job has ended."""

    @abstractmethod
    def outlook(self, slot: int, is_machine: bool) -> str:
        """Return what follows from the silence of a machine or one of its ranks."""

    @abstractmethod
    def awaited(self) -> Iterator[Wait]:
        """Yield each thing that the run waits for."""

    def welcome(self, record: MachineRecord) -> None:  # noqa: B027  It is optional.
        """Prepare the record of a new machine or rank, before its first message."""

    def alert(self) -> str:
        """Return a short line on the lost machine for which the run stands still, if any."""
        return ""

    def successor(self) -> Policy | None:
        """Return the policy of the job that follows this one's success, if there is one."""
        return None

    async def conclude(self, result: MachineRecord) -> None:  # noqa: B027  It is optional.
        """Do what is left after the ranks have ended."""

    def remedy(self, code: int) -> str:
        """Return the end of the line with which a failure ends the run."""
        return ""

    def completed(self, result: MachineRecord) -> str:
        """Return the last line of the machines that do not have the result."""
        run = self.run
        if run.is_own(result):
            return f"complete; the result is on {result.host}"
        slot = next(slot for slot, machine in run.slots.items() if machine is result)
        line = f"complete; the result is in the run folder of {run.name(slot)}"
        if run.config.export_to is not None:
            form = " --to adapter" if run.config.lora.rank else ""
            line += f"; run thinwire export{form} there"
        return line


class Coordinator:
    """Keeps the records of all machines and ranks, and carries out the decisions of a policy.

    Args:
        config: The run's settings.
        own: The agent on this machine.
        policy: Makes the policy of the first job.

    Attributes:
        records: All machines and ranks, by the names of their links.
        slots: The machines that take part. This machine has slot 0.
        attempt: How often the job's ranks have been started.
        has_result: Whether the run is complete, with its result on this machine.
    """

    def __init__(self, config: Config, own: Agent, policy: Callable[[Coordinator], Policy]) -> None:
        self.config = config
        self.own = own
        self.host = socket.gethostname()
        self.state = RunState.GATHERING
        self.records: dict[bytes, MachineRecord] = {}
        self.slots: dict[int, MachineRecord] = {}
        self.attempt = 0
        self.has_result = False
        self._versions = versions()
        self._awaited_since: dict[Wait, float] = {}
        self.policy = policy(self)

    def open(self, listener: socket.socket, key: Key) -> Door:
        """Begin to accept the connections of machines and ranks."""

        def enter(plain: sockets.Socket, name: bytes) -> None:
            here = plain.getsockname()[0].removeprefix("::ffff:")
            there = plain.getpeername()[0].removeprefix("::ffff:")
            if plain.is_relayed:
                there = ""  # That is the relay's address.
            link = functools.partial(self._link, name, (here, there))
            sockets.spawn(dialling.carry(plain, key, name, False, link))

        return Door(listener, key, enter)

    async def lead(self) -> None:
        """Serve until the run is over, and all machines that can be reached know it."""
        result: MachineRecord | None = None
        try:
            ended = await self._run_job()
            while not ended.code and (policy := self.policy.successor()) is not None:
                self.policy = policy
                self.attempt = 0
                self._enter(RunState.GATHERING)
                ended = await self._run_job()
            self._enter(RunState.CONCLUDING)
            await self.policy.conclude(ended)
        except Over as over:
            code = over.code
            line = str(over)
        except ConfigError as error:
            code = 1
            line = f"error: {error}"
        else:
            result = ended
            code = ended.code
            # If the run was stopped, each machine has said so.
            line = "" if code else self.policy.completed(ended)
        LOG.info("exit code %d: %s", code, line or "stopped")
        self._enter(RunState.ENDED)
        machines = [record for record in self.records.values() if record.host]
        for machine in machines:
            machine.tell("end", code=code, line="" if machine is result else line)
        if machines:
            await asyncio.wait([sockets.spawn(m.link.leave(1.5)) for m in machines], timeout=3)

    async def _run_job(self) -> MachineRecord:
        """Return the machine that has the result of the present job."""
        while (result := self.policy.result()) is None:
            await asyncio.sleep(TICK_S)
            self._name_stops()
            self.policy.tick()
            self._introduce()
            self._name_awaited()
            self.tell_status()
        return result

    def _enter(self, state: RunState) -> None:
        if state is not self.state:
            LOG.info("%s -> %s", self.state.name, state.name)
            self.state = state

    # The records.

    def _link(self, name: bytes, addresses: tuple[str, str]) -> Link:
        if name not in self.records:
            self.records[name] = MachineRecord(name, addresses, self._greet)
            self.policy.welcome(self.records[name])
        return self.records[name].link

    def _greet(self, machine: MachineRecord) -> Mapping[str, Any]:
        greeting = self.policy.greeting(machine)
        LOG.info("%s has connected", machine.host)
        return {**greeting, "host": self.host, "versions": self._versions}

    def forget(self) -> None:
        """Drop the records of those that have left without a slot."""
        for name, record in [*self.records.items()]:
            if record.link.ended and record not in self.slots.values():
                del self.records[name]

    def is_own(self, record: MachineRecord) -> bool:
        """Return whether a record is that of this machine."""
        return record.link.name == self.own.link.name

    @property
    def span(self) -> int:
        """The number of machines whose ranks form one process group."""
        replicas = self.config.parallel.data if self.config.parallel.elastic else 1
        return (self.config.machines or 1) // replicas

    def group(self, slot: int) -> range:
        """Return the slots whose ranks form one process group with those of ``slot``."""
        first = slot - slot % self.span
        return range(first, first + self.span)

    def name(self, slot: int) -> str:
        """Return the name of a machine with its ranks."""
        own = self.config.ranks_on(slot)
        ranks = f"ranks {own[0]}–{own[-1]}" if len(own) > 1 else f"rank {own[0]}"
        if self.config.parallel.elastic and self.span > 1:
            ranks += f", in replica {slot // self.span}"
        return f"{self.slots[slot].host} ({ranks})"

    def ranks(self, slots: Iterable[int] | None = None) -> dict[int, MachineRecord]:
        """Return the ranks that are running on these machines, or on all."""
        attempts = {k: self.slots[k].attempt for k in self.slots.keys() & (slots or self.slots)}
        ranks = (r for r in self.records.values() if r.card and not r.link.ended)
        current = (r for r in ranks if attempts.get(self.config.machine_of(r.rank)) == r.attempt)
        return {record.rank: record for record in sorted(current, key=lambda r: r.rank)}

    # The decisions that a policy can take.

    def say(self, line: str, machines: Iterable[MachineRecord] | None = None) -> None:
        """Show a line on these machines, by default on all that have a slot."""
        LOG.info("%s", line)
        for machine in self.slots.values() if machines is None else machines:
            machine.tell("say", line=line, is_detail=isinstance(line, _Detail))

    def fail(self, code: int, why: str, is_resumable: bool = True) -> NoReturn:
        """End the run on all machines, and say how to resume it if that can succeed."""
        remedy = self.policy.remedy(code) if is_resumable else ""
        raise Over(code, f"error: {why}{remedy}")

    def dismiss(self, machine: MachineRecord, code: int, why: str) -> None:
        """End the command of one machine."""
        LOG.info("%s is dismissed: %s", machine.host, why)
        machine.state = State.ENDED
        machine.tell("end", code=code, line=f"error: {why}" if code else why)
        sockets.spawn(machine.link.leave(self.config.pipeline.deadline))

    def go(self, slot: int, follows: bool = False, **orders: Any) -> None:
        """Let a machine start its ranks, as a part of the current attempt."""
        self._enter(self.policy.state)
        LOG.info("attempt %d: %s starts its ranks", self.attempt, self.name(slot))
        machine = self.slots[slot]
        machine.state = State.RUNNING
        machine.attempt = self.attempt
        machine.has_had_ranks = False
        host = ""
        if self.is_own(machine):  # It has dialled loopback, and needs the address that others use.
            others = [other for other in self.slots.values() if other is not machine]
            host = (others or [machine])[-1].door
        machine.tell("go", attempt=self.attempt, slot=slot, host=host, follows=follows, **orders)

    def silent(self, slot: int) -> Iterator[str]:
        """Name a machine or its ranks when they fall silent or are back.

        Yields:
            The names of those that have been silent for longer than ``pipeline.deadline``.
        """
        machine = self.slots[slot]
        ranks = self.ranks([slot])
        watched = {self.name(slot): machine}
        if machine.link.silent < GONE_S and not machine.is_named:
            watched |= {f"rank {rank} on {machine.host}": r for rank, r in ranks.items()}
        for name, record in watched.items():
            if record.is_named != (record.link.silent > SILENT_S):
                record.is_named = not record.is_named
                outlook = self.policy.outlook(slot, record is machine)
                line = f"{name} is silent; {outlook}" if record.is_named else f"{name} is back"
                if self.policy.alerts:
                    line = _Detail(line)
                # A machine would read of its own silence only when that is over.
                self.say(line, [other for other in self.slots.values() if not other.is_named])
                if record is machine:
                    for rank in ranks.values():
                        rank.link.silent = 0.0  # It needs a moment more to be back.
            if record.link.silent > self.config.pipeline.deadline:
                yield name

    # What is the same under every policy.

    def _introduce(self) -> None:
        """Tell all ranks of each other, whenever the ranks of a process group are all there."""
        size = self.config.ranks_on(self.span - 1).stop
        firsts = range(0, self.config.machines or 1, self.span)
        present = ([*self.ranks(self.group(first)).values()] for first in firsts)
        groups = [ranks for ranks in present if len(ranks) == size]
        if all(rank.is_introduced for ranks in groups for rank in ranks):
            return
        for ranks in groups:
            own = [rank.card for rank in ranks]
            others = [rank.card for group in groups if group is not ranks for rank in group]
            for rank in ranks:
                rank.is_introduced = True
                rank.tell("cards", own=own, others=others, store=ranks[0].store)

    def _name_stops(self) -> None:
        """Tell the others once why a machine that has joined stops the run."""
        for slot, machine in self.slots.items():
            if machine.stop_cause and not machine.is_stop_named and not self.is_own(machine):
                machine.is_stop_named = True
                others = [other for other in self.slots.values() if other is not machine]
                self.say(f"{self.name(slot)} stops the run, since {machine.stop_cause}", others)

    def _name_awaited(self) -> None:
        """Say once what has made no progress for ten seconds."""
        now = time.monotonic()
        before = self._awaited_since
        self._awaited_since = {one: before.get(one, now) for one in self.policy.awaited()}
        for wait, began in self._awaited_since.items():
            if now > began + (QUIET_S if wait.progress >= 0 else 0):
                self._awaited_since[wait] = math.inf
                told = [m for m in self._audience() if m is not wait.machine and not m.is_named]
                self.say(wait.line, told)

    def _audience(self) -> list[MachineRecord]:
        """Return the machines that are ready or have a slot; the others are busy with joining."""
        machines = (record for record in self.records.values() if record.host)
        return [m for m in machines if m.state is not State.BUSY or m in self.slots.values()]

    def tell_status(self) -> None:
        """Keep the transient line of each machine up to date."""
        waits = [wait for wait in self._awaited_since if wait.progress >= 0]
        alert = self.policy.alert() if self.policy.alerts else ""
        for machine in self._audience():
            awaited = next((wait.line for wait in waits if wait.machine is not machine), "")
            if machine.status != (awaited, alert) and not machine.is_named:
                machine.status = awaited, alert
                machine.tell("status", awaited=awaited, alert=alert)
