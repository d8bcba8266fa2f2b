"""The hub: it gives machines their seats, names who is silent, and starts ranks anew after a loss.

Ranks that depend on each other go back to a checkpoint together, as a new *attempt*. Elastic
replicas are started and given up one by one.
"""

from __future__ import annotations

import asyncio
import collections
import itertools
import socket
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

from thinwire.console.words import counted
from thinwire.network.sealed import dialling
from thinwire.network.sealed.key import Key
from thinwire.network.sealed.link import Link
from thinwire.train.folder.checkpoint_part import DamagedError
from thinwire.train.joining import inputs
from thinwire.train.joining.conversation import SILENT_S, TICK_S
from thinwire.train.joining.copies import Copies
from thinwire.train.joining.guest import Guest, State
from thinwire.train.joining.member import Member
from thinwire.train.joining.sending import Sender
from thinwire.train.run import run_folder
from thinwire.train.settings.config import Config, ConfigError

_CAUSE_S = 2.0  # for the machine on which something went wrong to say so
_REPLACED_S = 1.0  # without a connection, from which on another machine may have the seat
_TRIES = 3  # to start killed ranks again without a new checkpoint
_NO_COPY = "note: for eval and export, copy the others' folders rank-… here"


class _Over(Exception):
    """The run ends on all machines, with an exit code and a line."""


class Hub:
    """Leads the run of ``offer``, which begins once ``nodes`` machines are there; ``own``: this."""

    def __init__(
        self, config: Config, offer: Mapping[str, Any], folder: Path, nodes: int, own: Member
    ) -> None:
        self._config, self._folder, self._stages = config, folder, offer["stages"]
        self._offer = {name: value for name, value in offer.items() if name != "stages"}
        self._nodes, self._own, self._nproc = nodes, own, config.nproc or 1
        self._files = inputs.offered([inputs.Source(*source) for source in offer["sources"]])
        self._guests: dict[bytes, Guest] = {}
        self._seats: dict[int, Guest] = {}
        self._vacated: dict[int, tuple[str, float]] = {}  # by whom, and when
        self._attempt, self._cards, self._relayed = 0, list[Any](), set[frozenset[int]]()
        self._tries = collections.Counter[tuple[str, int]]()
        self._copies = Copies(Path(config.checkpoint.dir or folder), config)
        self._copying: asyncio.Task[None] | None = None
        self._makes_copies = bool(offer["run"]) and config.checkpoint.copy and not offer["elastic"]

    async def lead(self, listener: socket.socket, key: Key) -> None:
        """Serve until the run is over, and all who can be reached know it."""

        def enter(plain: socket.socket, name: bytes) -> None:
            door = plain.getsockname()[0].removeprefix("::ffff:")
            dialling.spawn(dialling.carry(plain, key, name, False, lambda: self._link(name, door)))

        dialling.Door(listener, key, enter)
        try:
            while not self._has_ended():
                await asyncio.sleep(TICK_S)
                self._watch()
                self._admit()
                self._begin()
                self._introduce()
                self._keep_copy()
            await self._conclude()
        except (_Over, ConfigError) as end:
            code, line = end.args if isinstance(end, _Over) else (1, f"error: {end}")
        machines = [guest for guest in self._guests.values() if guest.host]
        for guest in machines:
            guest.tell(
                "end", code=code, line=line if code or guest is not self._seats.get(0) else ""
            )
        await asyncio.wait([dialling.spawn(guest.link.leave(1.5)) for guest in machines], timeout=3)

    def _link(self, name: bytes, door: str) -> Link:
        if name not in self._guests:
            self._guests[name] = Guest(name, self._offer, door)
            self._guests[name].offered = self._files
        return self._guests[name].link

    def _say(self, line: str) -> None:
        for guest in self._seats.values():
            guest.tell("say", line=line)

    def _fail(self, code: int, why: str) -> NoReturn:
        step, host = self._saved(), self._offer["host"]
        again = f"; go on from step {step} on {host} with: {self._offer['again']}" if step else ""
        raise _Over(code, f"error: {why}{again}")

    def _saved(self, which: str = "committed") -> int:
        return int(run_folder.read(self._folder).get(which, 0)) if self._offer["run"] else 0

    def _name(self, seat: int) -> str:
        first, last = seat * self._nproc, (seat + 1) * self._nproc - 1
        ranks = f"ranks {first}–{last}" if first < last else f"rank {first}"
        return f"{self._seats[seat].host} ({ranks})"

    def _ranks(self) -> dict[int, Guest]:
        """Return the ranks that are running."""
        current = (
            g for g in self._guests.values() if g.attempt == self._attempt and not g.link.ended
        )
        return {g.rank: g for g in current if g.rank // self._nproc in self._seats}

    def _is_dispensable(self, seat: int) -> bool:
        return seat > 0 and (self._offer["elastic"] or not self._attempt or self._is_complete())

    def _is_complete(self) -> bool:
        return self._seats[0].state is State.ENDED or self._own.phase == "complete"

    # Losses.

    def _watch(self) -> None:
        deadline, now = self._config.pipeline.deadline, time.monotonic()
        for name, guest in [*self._guests.items()]:
            if guest.farewell and name == self._own.link.name:
                self._fail(1, f"{guest.host}: {guest.farewell.why}")
            if guest.link.ended and guest not in self._seats.values():
                del self._guests[name]
                if guest.farewell and guest.state is State.BUSY:
                    self._say(f"{guest.host} is not in the run: {guest.farewell.why}")
        for seat, guest in [*self._seats.items()]:
            if guest.state is not State.ENDED:
                self._watch_seat(seat, guest)
        for who, since in self._vacated.values():
            if now > since + deadline:
                self._fail(1, f"{who} has not come back within {deadline:g} s")

    def _watch_seat(self, seat: int, machine: Guest) -> None:
        name, deadline, failure = self._name(seat), self._config.pipeline.deadline, machine.failure
        if machine.link.ended:
            farewell = machine.farewell
            reason = f" ({farewell.why})" if farewell and farewell.code < 128 else ""
            self._vacate(seat, f"{name} has left{reason}")
        elif silent := next(self._silent(seat), None):
            why = f"{silent} has been silent for {deadline:g} s"
            self._vacate(seat, why) if self._is_dispensable(seat) else self._fail(1, why)
        elif failure and not (failure.consequence and time.monotonic() < machine.since + _CAUSE_S):
            why, tries = f"{machine.host}: {failure.why}", (name, self._saved())
            is_chance = failure.killed or (failure.consequence and self._is_dispensable(seat))
            if is_chance and seat and self._is_complete():
                machine.state = State.ENDED
            elif is_chance and self._tries[tries] < _TRIES and not self._is_complete():
                self._tries[tries] += 1
                self._say(f"{why}; it is started again")
                self._halt(seat)
            elif self._is_dispensable(seat):
                self._vacate(seat, why)
            else:
                self._fail(failure.code, why)

    def _silent(self, seat: int) -> Iterator[str]:
        """Name a machine, or its ranks, that are silent or back; yields who is past the
        deadline."""
        machine, deadline = self._seats[seat], self._config.pipeline.deadline
        watched = {self._name(seat): machine}
        if machine.link.silent < _REPLACED_S and not machine.is_named:
            ranks = self._ranks().items()
            watched |= {
                f"rank {r} on {machine.host}": g for r, g in ranks if r // self._nproc == seat
            }
        for name, guest in watched.items():
            if guest.is_named != (guest.link.silent > SILENT_S):
                guest.is_named = not guest.is_named
                self._say(
                    f"{name} is silent; {self._outlook(seat, guest is machine)}"
                    if guest.is_named
                    else f"{name} is back"
                )
                for rank, other in self._ranks().items():  # which need a moment more to be back
                    if guest is machine and rank // self._nproc == seat:
                        other.link.silent = 0.0
            if guest.link.silent > deadline:
                yield name

    def _outlook(self, seat: int, is_replaceable: bool = True) -> str:
        if self._is_dispensable(seat):
            return "the others go on" if self._attempt else "waiting for another"
        waiting = f"waiting up to {self._config.pipeline.deadline:g} s for it"
        return waiting + ", or for thinwire join in its place" * (seat > 0 and is_replaceable)

    def _vacate(self, seat: int, why: str) -> None:
        self._halt(seat)
        if not self._is_dispensable(seat):
            self._vacated[seat] = self._name(seat), time.monotonic()
        self._dismiss(self._seats.pop(seat), 1, why)
        self._say(f"{why}; {self._outlook(seat)}")

    def _dismiss(self, guest: Guest, code: int, why: str) -> None:
        guest.state = State.ENDED
        guest.tell("end", code=code, line=f"error: {why}")
        dialling.spawn(guest.link.leave(self._config.pipeline.deadline))

    def _halt(self, seat: int) -> None:
        """End the ranks of a seat, and all that depend on them."""
        seats = [seat] if self._is_dispensable(seat) else [*self._seats]
        for rank, guest in self._ranks().items():
            if rank // self._nproc in seats:
                guest.link.end("it was halted")
        for one in seats:
            self._seats[one].halt()
        if self._copying is not None:
            self._copying.cancel()

    # Arrivals.

    def _admit(self) -> None:
        for name, guest in self._guests.items():
            if (
                guest.state is State.READY
                and guest.link.connection
                and guest not in self._seats.values()
            ):
                if name == self._own.link.name:
                    self._seats[0] = guest
                elif 0 in self._seats:
                    self._seat(guest)

    def _seat(self, guest: Guest) -> None:
        """Give a machine a free seat or a lost one: that which it had, if it can."""
        seats, count = self._seats, self._config.machines or 1
        free = [k for k in range(1, count) if k not in seats or seats[k].link.down > _REPLACED_S]
        had = [rank // self._nproc for rank, _ in sorted(guest.parts, key=lambda part: -part[1])]
        wanted = [seat for seat in had[:1] if 0 < seat < count and self._attempt]
        is_patient = time.monotonic() < guest.since + 2 * SILENT_S  # a loss may not show yet
        if self._is_complete() or not free or (is_patient and not {*wanted} <= {*free}):
            if not is_patient:
                self._dismiss(guest, 2, f"the run has its {counted(count, 'machine')}")
            return
        seat = min(free, key=lambda k: (k not in had[:1], k != guest.last_seat, k in seats))
        is_only = self._attempt and self._config.parallel.data == 1 and not self._copies.step
        if is_only and self._saved() and seat not in had:
            self._dismiss(
                guest, 2, "the lost machine alone has its checkpoint; bring its run folder here"
            )
            return
        if seat in seats:
            self._say(f"{self._name(seat)} is gone")
            self._halt(seat)
            self._dismiss(seats[seat], 1, f"{guest.host} has taken this machine's place")
        seats[seat] = guest
        self._vacated.pop(seat, None)
        lacking = 0 if self._attempt else self._nodes - len(seats)
        more = f"; waiting for {counted(lacking, 'more machine')}" if lacking > 0 else ""
        self._say(f"{self._name(seat)} has joined{more}")
        if self._stages:
            guest.state = State.BUSY
            guest.sender = Sender(self._stages, seat, self._offer["settings"], guest.host)
            guest.tell(
                "stages", seat=seat, sizes=guest.sender.sizes, partial=self._stages["partial"]
            )

    def _begin(self) -> None:
        ready = {
            k: g for k, g in self._seats.items() if g.state is State.READY and g.link.connection
        }
        if 0 in ready:
            least = 1 if self._offer["elastic"] and self._attempt else self._nodes
            if len(ready) < least:
                return
            self._attempt, self._cards = self._attempt + 1, []
        elif (
            not (self._offer["elastic"] and self._attempt)
            or self._seats[0].state is not State.RUNNING
        ):
            return
        steps = [{s for r, s in g.parts if r // self._nproc == k} for k, g in ready.items()]
        is_common = max(set.intersection(*steps or [set()]), default=0) >= self._copies.step
        for (seat, guest), held in zip(ready.items(), steps, strict=True):
            copies = {} if is_common or self._copies.step in held else self._copies.files(seat)
            guest.state, guest.offered = State.RUNNING, copies
            job = {"attempt": self._attempt, "first_rank": seat * self._nproc}
            job["resumed"] = self._attempt > 1 or self._offer["resumed"] or bool(guest.parts)
            host = "" if seat else self._seats[max(self._seats)].door
            guest.tell("go", copies=[*copies], world_size=self._config.processes, host=host, **job)

    def _introduce(self) -> None:
        """Tell the ranks of each other once all are there, and who goes through this machine."""
        ranks = dict(sorted(self._ranks().items()))
        awaited = (
            g for k, g in self._seats.items() if not (g.is_named and self._is_dispensable(k))
        )
        running = sum(guest.state is State.RUNNING for guest in awaited)
        cards = [guest.card for guest in ranks.values()]
        if (
            0 in ranks
            and len(ranks) >= running * self._nproc
            and any(c not in self._cards for c in cards)
        ):
            self._cards = cards
            for guest in ranks.values():
                guest.tell("cards", cards=cards)
        for (a, first), (b, second) in itertools.combinations(ranks.items(), 2):
            pair = frozenset((a // self._nproc, b // self._nproc))
            if second.card[0] in first.relayed and 0 not in pair and pair not in self._relayed:
                self._relayed.add(pair)
                self._say(
                    f"{' and '.join(map(self._name, sorted(pair)))} can't reach each other: their "
                    f"bytes go in and out over the link of {self._offer['host']}, with the latency "
                    "of both ways; to avoid it, open --link.ports on one of them"
                )

    # Copies, and the end.

    def _keep_copy(self) -> None:
        running = sum(guest.state is State.RUNNING for guest in self._seats.values())
        is_due = (
            self._makes_copies and running == self._nodes and time.monotonic() > self._copies.due
        )
        # The last checkpoint is left to the end of the run, which needs less of it.
        if is_due and self._copies.step < (step := self._saved()) < self._saved("steps"):
            self._copying = dialling.spawn(self._copy(step))

    async def _copy(self, step: int, shown: bool = False, is_result: bool = False) -> None:
        machines = [guest for _, guest in sorted(self._seats.items())]
        try:
            await self._copies.renew(step, machines, shown, is_result)
        except (OSError, DamagedError) as error:
            self._own.on_say(f"note: can't copy the others' checkpoint here: {error}")

    def _has_ended(self) -> bool:
        """Whether this machine's ranks have ended, and all that have taken part with them."""
        late = {r // self._nproc for r, g in self._ranks().items() if g.card not in self._cards}
        running = (g for k, g in self._seats.items() if g.state is State.RUNNING and k not in late)
        is_first_done = 0 in self._seats and self._seats[0].state is State.ENDED
        return is_first_done and all(guest.link.silent > SILENT_S for guest in running)

    async def _conclude(self) -> NoReturn:
        code = self._seats[0].code  # if it is stopped, each machine has said so
        if self._copying is not None:
            self._copying.cancel()
            await asyncio.wait([self._copying])
        if self._makes_copies and len(self._seats) == self._nodes:
            last = (not code and self._saved("best")) or self._saved()
            links, copying = (
                [g.link for g in self._seats.values()],
                dialling.spawn(self._copy(last, shown=True, is_result=not code)),
            )
            while not copying.done() and not any(k.ended or k.silent > 2 * SILENT_S for k in links):
                await asyncio.sleep(TICK_S)
            if self._copies.step != last:
                self._own.on_say(_NO_COPY)
            elif not code:
                self._copies.settle()
        elif self._offer["run"] and not code and self._config.ranks > self._nproc:
            self._own.on_say(_NO_COPY)
        raise _Over(code, "" if code else f"complete; the result is on {self._offer['host']}")
