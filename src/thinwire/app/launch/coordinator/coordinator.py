"""The coordinator, to which the machines and ranks of a run connect. All runs have one protocol.

1. A machine's agent sends "machine", and receives a greeting with the offer of the run.
2. It compares or fetches its files, and sends "ready". It gets a slot, which determines its ranks.
   "arranged" gives it another job. It answers "stages" and "copy" with "ready" once it has those.
3. On "go" it starts its ranks. These send "rank", and learn from "cards" where the others listen.
4. The agent passes on each "report" of its ranks, and sends "stopping" if a signal makes them save
   and stop the run. Finally it sends "ended" or "failed". After "halt" it ends its ranks, and sends
   "ready" again.
5. "end" gives it its exit code.

Every link carries heartbeats, so that the coordinator can report who falls silent. A ``Policy``
decides which machines take part, and what happens when one is lost.
"""

from __future__ import annotations

import asyncio
import collections
import functools
import itertools
import math
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch.agent import versions
from thinwire.app.launch.agent.agent import Agent
from thinwire.app.launch.coordinator.log import LOG
from thinwire.app.launch.coordinator.phases import Ended, Fetching, Gathering, Paused, Phase, Saving
from thinwire.app.launch.coordinator.records import Attempt, Machine, Peer, Rank, State
from thinwire.app.launch.coordinator.roster import GONE_S, Roster
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.messages import explain_stop
from thinwire.app.launch.protocol.conversation import SILENT_S, choose_tick, read_clock
from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.key import Key
from thinwire.network.tls.link import Link
from thinwire.network.tls.node import QUIET_S
from thinwire.network.tls.server import TLSServer
from thinwire.utils.console.words import Status

CAUSE_WAIT_S = 2.0  # for the machine on which something went wrong to say so
_FIRST_BYTES = 1 << 20  # of the first message on a link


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
    machine: Machine | None = None


class Policy(ABC):
    """Decides which machines take part in a run, and what follows when one is lost."""

    #: Whether a terminal shows a loss in its transient line, and not in lines that stay.
    alerts = False
    #: Whether the run waits out a fault that can pass, instead of ending.
    can_pause = False
    #: The policy that begins the run again after this tick, if arranging has made it elastic.
    successor: Policy | None = None

    def __init__(self, run: Coordinator) -> None:
        self.run = run
        self.roster = run.roster

    @abstractmethod
    def make_greeting(self, machine: Machine) -> Mapping[str, Any]:
        """Return the JSON values to send to a machine once it has sent its host name."""

    @abstractmethod
    def tick(self, phase: Phase) -> Phase:
        """Handle what has happened, and return the next phase or the same. Raises RunOver."""

    @abstractmethod
    def format_silence_hint(self, slot: int, is_machine: bool) -> str:
        """Return the words that explain what happens while a machine or its rank is silent."""

    @abstractmethod
    def iter_waits(self) -> Iterator[Wait]:
        """Yield each thing that the run waits for."""

    def init_rank(self, rank: Rank) -> None:  # noqa: B027  It is optional.
        """Prepare the record of a new rank, before its first message."""

    def format_alert(self) -> str:
        """Return a short line about the lost machine that blocks the run, if there is one."""
        return ""

    def format_status_remark(self) -> str:
        """Return a few words that the machines show after their bar."""
        return ""

    def format_failure_hint(self, code: int) -> str:
        """Return the advice to append to the error message that ends the run."""
        return ""

    def format_completion(self, result: Machine) -> str:
        """Return the last line of the machines that do not have the result."""
        roster = self.roster
        if roster.is_local(result):
            return f"complete; the result is on {result.host}"
        slot = next(slot for slot, machine in roster.slots.items() if machine is result)
        line = f"complete; the result is in the run folder of {roster.format_name(slot)}"
        if roster.config.export_to is not None:
            option = " --to adapter" if roster.config.lora.rank else ""
            line += f"; run thinwire export{option} there"
        return line

    def end_with(self, result: Machine) -> Ended:
        """Return the end of a run whose first ranks have completed or stopped on ``result``."""
        if result.attempt.code:  # Each machine has said that it has stopped.
            return Ended(result.attempt.code)
        return Ended(0, self.format_completion(result), result)


class Coordinator:
    """Takes a run through the phases that its policy chooses, and carries out its decisions.

    Args:
        config: The run's settings.
        agent: The agent on this machine.
        make_policy: Makes the run's policy.

    Attributes:
        attempts: How often the policy has started a process group.
        exported_step: The step whose adapter has been exported since the last such start, or 0.
        revoked: The badges of the machines whose pairs have been revoked.
        starting: The names of the paired machines that are about to connect, by their badges.
    """

    def __init__(
        self, config: Config, agent: Agent, make_policy: Callable[[Coordinator], Policy]
    ) -> None:
        self.agent = agent
        self.environment = agent.environment
        self.roster = Roster(config, agent.link.name)
        self.phase: Phase = Gathering()
        self.attempts = 0
        self.exported_step = 0
        self.revoked: Collection[str] = ()
        self.starting: dict[str, str] = {}
        self._attempt_numbers = itertools.count(1)
        self._links: dict[bytes, Link] = {}
        self._announced: set[tuple[Machine, str]] = set()
        self._awaited_since: dict[Wait, float] = {}
        self.policy = make_policy(self)

    @property
    def has_result(self) -> bool:
        """Whether the run is complete, with its result on this machine."""
        result = self.phase.result if isinstance(self.phase, Ended) else None
        return result is not None and self.roster.is_local(result)

    def is_revoked(self, machine: Machine) -> bool:
        """Return whether the pair with a machine has been revoked, so that it gets nothing more."""
        return machine.badge in self.revoked

    def listen(self, listener: socket.socket, key: Key) -> TLSServer:
        """Begin to accept the connections of machines and ranks."""

        def accept(connection: sockets.Socket, name: bytes) -> None:
            local_ip = connection.getsockname()[0].removeprefix("::ffff:")
            peer_ip = connection.getpeername()[0].removeprefix("::ffff:")
            if connection.is_relayed:
                peer_ip = ""  # That is the relay's address.
            link = functools.partial(self.find_link, name, (local_ip, peer_ip))
            sockets.spawn(dialling.carry(connection, key, name, False, link))

        return TLSServer(listener, key, accept)

    def find_link(self, name: bytes, addresses: tuple[str, str]) -> Link:
        """Return this end of the link ``name``, whose first message shows who is at the other."""

        def add_record(channel: int, data: bytearray) -> None:
            if data.startswith(b'["rank"'):
                rank = Rank(link, addresses[1], self.roster.register_rank)
                self.policy.init_rank(rank)
                self.roster.ranks.append(rank)
            else:
                machine = Machine(link, addresses, self._build_greeting, self.environment.show)
                self.roster.records.append(machine)
            link.deliver(channel, data)  # The record has taken the link over.

        if name not in self._links:
            self._links[name] = self.environment.make_link(name)
            self._links[name].deliver = add_record
            self._links[name].most_bytes = _FIRST_BYTES
        link = self._links[name]
        return link

    def _build_greeting(self, machine: Machine) -> Mapping[str, Any]:
        greeting = self.policy.make_greeting(machine)
        LOG.info("%s has connected", machine.host)
        own = versions.describe_self(self.environment.host, self.environment.read_wall_clock())
        return {**greeting, **own}

    async def serve(self) -> None:
        """Serve until the run is over, and then send the exit code to all reachable machines."""
        while not isinstance(self.phase, Ended):
            await self._wait_for_tick()
            for machine in self.roster.machines:
                self.starting.pop(machine.badge, None)
            self._keep_reports()
            self._announce_stops()
            try:
                self._enter(self.policy.tick(self.phase))
            except RunOver as over:
                self._enter(Ended(over.code, str(over)))
            except ConfigError as error:
                self._enter(Ended(1, f"error: {error}"))
            if not isinstance(self.phase, Ended):
                self._send_rank_addresses()
                self._announce_waits()
                self._send_status()
            self._links = {name: link for name, link in self._links.items() if not link.ended}
        end = self.phase
        machines = self.roster.machines
        for machine in machines:
            machine.send("end", code=end.code, line="" if machine is end.result else end.line)
        if machines:
            await asyncio.wait([sockets.spawn(m.link.leave(1.5)) for m in machines], timeout=3)

    def _enter(self, phase: Phase) -> None:
        if isinstance(phase, Ended):
            LOG.info("exit code %d: %s", phase.code, phase.line or "stopped")
        if type(phase) is not type(self.phase):
            LOG.info("%s -> %s", type(self.phase).__name__.upper(), type(phase).__name__.upper())
        if isinstance(phase, Paused) and phase.awaited != getattr(self.phase, "awaited", ""):
            LOG.info("paused: %s", phase.awaited)
        task = self.phase.task if isinstance(self.phase, Saving | Fetching) else None
        if task is not None and phase is not self.phase:
            task.cancel()  # If it has failed, this also keeps asyncio from showing a traceback.
        self.phase = phase
        if self.policy.successor is not None:
            self.policy = self.policy.successor
            self.attempts = 0

    async def _wait_for_tick(self) -> None:
        """Sleep for a moment, and for longer while nothing changes."""
        machines = self.roster.records
        is_running = any(machine.state is State.RUNNING for machine in machines)
        changed_at = max(machine.since for machine in machines) if is_running else None
        is_quiet = all(machine.is_quiet for machine in machines)
        await asyncio.sleep(choose_tick(changed_at, is_quiet))

    # The decisions that a policy can take.

    def announce(self, line: str, machines: Iterable[Machine] | None = None) -> None:
        """Show a line on these machines, by default on all that have a slot or are measured."""
        LOG.info("%s", line)
        if machines is None:
            members = self.roster.slots.values()
            machines = [m for m in self.roster.machines if m in members or m.attempt.number]
        for machine in machines:
            machine.send("say", line=line, is_status=isinstance(line, Status))

    def is_news(self, machine: Machine, subject: str) -> bool:
        """Return True only when this is first asked about a machine and a subject."""
        is_new = (machine, subject) not in self._announced
        self._announced.add((machine, subject))
        return is_new

    def fail(self, code: int, reason: str, is_resumable: bool = True) -> NoReturn:
        """End the run on all machines, and say how to resume it if that can succeed."""
        remedy = self.policy.format_failure_hint(code) if is_resumable else ""
        log = self.agent.bug_report.format_hint(self.environment.host) if code == 1 else ""
        raise RunOver(code, f"error: {reason}{log}{remedy}")

    def dismiss(self, machine: Machine, code: int, reason: str) -> None:
        """End the command of one machine."""
        LOG.info("%s is dismissed: %s", machine.host, reason)
        line = f"error: {reason}" if 0 < code < 128 else reason
        machine.dismiss(code, line, self.roster.config.pipeline.deadline)

    def start_group(self, config: Config, group: Mapping[int, Machine], **orders: Any) -> None:
        """Let the machines of one process group start the ranks that ``config`` gives them."""
        self.attempts += 1
        self.exported_step = 0  # The ranks may repeat that step with another result.
        self.agent.bug_report.has_failure = False
        number = next(self._attempt_numbers)
        size = sum(len(config.get_ranks(slot)) for slot in group)
        for slot, machine in group.items():
            numbers = config.get_ranks(slot)
            LOG.info("attempt %d: %s starts the ranks %s", number, machine.host, [*numbers])
            host = ""
            if self.roster.is_local(machine):  # It has dialled loopback, unlike the others.
                others = [m for m in (*self.roster.slots.values(), *group.values()) if m != machine]
                host = (others or [machine])[-1].dialed_ip
            attempt = Attempt(number, numbers, size)
            machine.start_ranks(attempt, slot=slot, host=host, **{"follows": False, **orders})

    def find_failure(self, machines: Sequence[Machine]) -> tuple[Machine, Failure] | None:
        """Return the failure of these machines to act on: a cause, rather than its consequence."""
        failed = [(m, m.attempt.failure) for m in machines if m.attempt.failure]
        if failed:
            machine, failure = min(failed, key=lambda pair: pair[1].distance)
            # The machine that has met the fault itself gets a moment to say so.
            has_waited = read_clock() >= machine.since + CAUSE_WAIT_S
            is_last = len(failed) == len(machines) and not failure.consequence
            is_final = not failure.distance or is_last
            if is_final or (has_waited and all(m.poll_heard_out() for m in machines)):
                return machine, failure.add_host(machine.host)
            return None  # The ranks that have failed are silent too, however long this takes.
        timeout = self.roster.config.pipeline.deadline
        for machine in (m for m in machines if m.state is State.RUNNING):
            for rank in machine.live_ranks:
                is_silent = rank.link.silent > timeout and machine.link.silent < GONE_S
                if is_silent and machine.poll_heard_out():
                    name = f"process {rank.rank} on {machine.host}"
                    line = f"{name} has been silent for {timeout:g} s"
                    return machine, Failure(1, line, consequence=True)
        return None

    def report_silence(self, slot: int) -> None:
        """Announce when the machine of a slot or one of its ranks falls silent, or is back."""
        machine = self.roster.slots[slot]
        watched: list[Peer] = [machine]
        if machine.link.silent < GONE_S and not (machine.is_silent or machine.attempt.failure):
            watched += machine.live_ranks
        for peer in watched:
            if peer.is_silent == (peer.link.silent > SILENT_S):
                continue
            peer.is_silent = not peer.is_silent
            if isinstance(peer, Rank):
                name = f"process {peer.rank} on {machine.host}"
            else:
                name = self.roster.format_name(slot)
                for rank in machine.live_ranks:
                    rank.link.silent = 0.0  # It needs a moment more to be back.
            hint = self.policy.format_silence_hint(slot, peer is machine)
            line = f"{name} is silent; {hint}" if peer.is_silent else f"{name} is back"
            # A machine would read of its own silence only when that is over.
            others = [other for other in self.roster.slots.values() if not other.is_silent]
            self.announce(Status(line) if self.policy.alerts else line, others)

    # What is the same under every policy.

    def _send_rank_addresses(self) -> None:
        """Send each rank the others' addresses, whenever a process group becomes complete."""
        present = collections.defaultdict[tuple[int, int], list[Rank]](list)
        for machine in self.roster.records:
            present[machine.attempt.number, machine.attempt.size] += machine.live_ranks
        groups = [ranks for (_, size), ranks in present.items() if len(ranks) == size]
        if all(rank.is_introduced for ranks in groups for rank in ranks):
            return
        for ranks in groups:
            ranks.sort(key=lambda rank: rank.rank)
            cards = [rank.card for rank in ranks]
            others = [rank.card for group in groups if group is not ranks for rank in group]
            for rank in ranks:
                rank.is_introduced = True
                rank.send("cards", own=cards, others=others)

    def _keep_reports(self) -> None:
        """Log the machines' reports, and show those on kernels here and on their own machine."""
        roster = self.roster
        slots = {machine: slot for slot, machine in roster.slots.items()}
        for machine in roster.records:
            name = roster.format_name(slots[machine]) if machine in slots else machine.host
            for report in machine.reports:
                if line := self.agent.bug_report.add(report, name, machine):
                    screens = [m for m in roster.machines if m is machine or roster.is_local(m)]
                    self.announce(line, screens)
            machine.reports.clear()

    def _announce_stops(self) -> None:
        """Tell the other machines why one stops the run."""
        for slot, machine in self.roster.slots.items():
            is_remote = not self.roster.is_local(machine)
            if is_remote and machine.stop_signal and self.is_news(machine, "stop"):
                others = [other for other in self.roster.slots.values() if other is not machine]
                verb = "pauses" if self.policy.can_pause else "stops"
                name = self.roster.format_name(slot)
                self.announce(f"{name} {verb} the run, {explain_stop(machine.stop_signal)}", others)

    def _announce_waits(self) -> None:
        """Announce, once each, the waits that have made no progress for ten seconds."""
        now = read_clock()
        before = self._awaited_since
        self._awaited_since = {key: before.get(key, now) for key in self.policy.iter_waits()}
        for wait, began in self._awaited_since.items():
            if now > began + (QUIET_S if wait.progress >= 0 else 0):
                self._awaited_since[wait] = math.inf
                others = [m for m in self._list_ready_machines() if m is not wait.machine]
                self.announce(wait.line, [other for other in others if not other.is_silent])

    def _list_ready_machines(self) -> list[Machine]:
        """Return the machines that are ready or have a slot; the others are busy with joining."""
        members = self.roster.slots.values()
        return [m for m in self.roster.machines if m.state is not State.BUSY or m in members]

    def _send_status(self) -> None:
        """Keep the transient line of each machine up to date."""
        waits = [wait for wait in self._awaited_since if wait.progress >= 0]
        remark = self.policy.format_status_remark()
        if isinstance(self.phase, Paused):  # Each machine shows that by its own clock.
            alert = ""
            paused_for = self.phase.awaited + self.phase.outlook
            elapsed_s = self.phase.pause.elapsed_s
        else:
            alert = self.policy.format_alert()
            paused_for = ""
            elapsed_s = 0.0
        for machine in self._list_ready_machines():
            if not machine.is_silent:
                awaited = next((wait.line for wait in waits if wait.machine is not machine), "")
                machine.tell("status", awaited + alert, awaited=awaited, alert=alert)
                machine.tell("pause", paused_for, awaited=paused_for, elapsed_s=elapsed_s)
                machine.tell("status_remark", remark, remark=remark)
