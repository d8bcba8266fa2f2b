"""A machine's agent, which greets the coordinator, and starts and ends its ranks as that says."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from importlib import metadata
from pathlib import Path
from typing import Any

import thinwire
from thinwire.config.config import Config, ConfigError
from thinwire.launch.job import Contact, Job
from thinwire.launch.local.workers import SAME_S, Failure, Workers
from thinwire.launch.messages import Phase, aborted_line, resume_hint, say, stopped_by
from thinwire.launch.protocol.conversation import TICK_S, Conversation
from thinwire.network import interfaces
from thinwire.network.tls.dialling import Caller, RunEnded, WrongKey
from thinwire.network.tls.key import Key
from thinwire.network.tls.sockets import Address, spawn
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import _Detail, full_disk_line, one_line, printable
from thinwire.utils.signals import handled

_CLOCK_S = 60.0
_LAST_WORDS_S = 1.0


def versions() -> dict[str, str]:
    """Return the releases here. Those of torch may differ, since each gives the golden bytes."""
    return {"thinwire": thinwire.__version__, "torch": metadata.version("torch").partition("+")[0]}


class Agent(Conversation, ABC):
    """This machine's side of the conversation with the coordinator.

    Args:
        address: The address of the coordinator, or of its relay.
        key: The run's key, or None if it has none.
        source: The IP address to dial from, or "" for any.

    Attributes:
        relay: On the coordinator's machine, the relay at which its ranks meet others, if any.
        stop_others: On the coordinator's machine, asks other machines to stop the run if this one's
            ranks are not training; it returns whether there are any.
        arranged: On the coordinator's machine, the choice of its ranks once they have arranged.
    """

    def __init__(self, address: Address, key: Key | None, source: str = "") -> None:
        super().__init__()
        self._key = key
        self._source = source
        self._caller = Caller(self.link, address, key or Key.public(), source)
        self._folder = Path()
        self._config = Config()
        self._starter = ""  # the name of the coordinator's machine, once it has answered
        self._workers: Workers | None = None
        self._work: asyncio.Task[None] | None = None
        self._result: int | Failure | None = None  # of this machine's ranks
        self._code: int | None = None  # of this machine's command
        self._said = ""
        self._awaited = ""
        self._alert = ""
        self._shown = "", ""
        self._asked_others_at = math.inf
        #: The phase of a complete run, which outlasts the workers and their temporary folder.
        self._completion: Phase | None = None
        self.relay: Address | None = None
        self.stop_others: Callable[[int], bool] = lambda number: False
        self.arranged: dict[str, Any] = {}

    @abstractmethod
    async def _prepare(self) -> None:
        """Greet the coordinator, and tell it when this machine is ready."""

    @abstractmethod
    def _watch_coordinator(self) -> None:
        """Say so if the coordinator does not answer, and leave if it is gone."""

    @abstractmethod
    def _command(self, folder: Path) -> str:
        """Return the command that resumes the run in ``folder``."""

    async def attend(self) -> int:
        """Take part until the run ends for this machine; returns the exit code."""
        loop = asyncio.get_running_loop()
        self._work = spawn(self._prepare())
        # The loop has no signal handlers of its own on Windows.
        with handled(lambda number, _: loop.call_soon_threadsafe(self._interrupt, number)):
            while self._code is None:
                await asyncio.sleep(TICK_S)
                self._check_work(self._work)
                self._watch_coordinator()
                self._show_status()
            status_line.alert("")
            self._work.cancel()
            await asyncio.wait([self._work, spawn(self.link.leave(_LAST_WORDS_S))], timeout=2)
            await self._wind_down()
        return self._code

    async def _wind_down(self) -> None:
        """Wait for workers that are given time to end."""

    def _check_work(self, work: asyncio.Task[None]) -> None:
        """Leave the run if what this machine was doing has failed."""
        error = work.exception() if work.done() and not work.cancelled() else None
        if error is None:
            return
        if not isinstance(error, ValueError | OSError):
            raise error
        line = full_disk_line(error, self._folder.absolute()) or one_line(error)
        self._leave(2, line, isinstance(error, Mismatch))

    @property
    def phase(self) -> str | None:
        """How far this machine's ranks have come, as ``Stop`` notes it."""
        phase = self._phase()
        return phase.name if phase else None

    def _phase(self) -> Phase | None:
        return self._completion or (self._workers.phase if self._workers else None)

    async def _greet(self) -> dict[str, Any]:
        """Return the coordinator's greeting; raises ConfigError if its thinwire is another."""
        offer: dict[str, Any] = await self.ask("machine", host=socket.gethostname())
        for name, here in versions().items():
            there = offer["versions"][name]
            if here != there:
                difference = self._difference(name, here, there, offer)
                if name != "torch":
                    raise Mismatch(f"{difference}; install the same")
                self.on_say(f"note: {difference}; that works if both give the same bytes")
        ahead = time.time() - offer["time"]
        if abs(ahead) > _CLOCK_S:
            self.on_say(
                f"note: this clock is {ahead / 60:+.0f} minutes from that of {offer['host']}; the "
                "run does not mind, but logs can't be compared"
            )
        return offer

    def _difference(self, name: str, here: str, there: str, offer: Mapping[str, Any]) -> str:
        return f"{name} is {here} here and {there} on {offer['host']}"

    def _is_coordinator_gone(self) -> bool:
        # A relay that refuses connections is only being restarted.
        refusals = (RunEnded,) if self._caller.has_relay else (ConnectionRefusedError, WrongKey)
        return bool(self.link.ended) or isinstance(self._caller.error, refusals)

    def _leave(self, code: int, why: str, is_mismatch: bool = False, hint: str = "") -> None:
        """Leave the run. Only this machine shows the ``hint``, at the end of its line."""
        if self._code is None:
            self.tell("leaving", code=code, why=why, is_mismatch=is_mismatch)
            line = why + hint
            self.on_end(code, line if code > 128 else f"error: {line}")

    def _interrupt(self, number: int) -> None:
        if not self._stops_all(number) and self._code is None:
            phase = self._phase()
            if self._workers is not None:
                self._workers.kill()  # before a half-written export is deleted
            if phase is not None and phase.name == "training":
                # The coordinator tells the others itself how to resume.
                self._leave(
                    128 + number, stopped_by(number), hint=resume_hint(phase, self._command)
                )
            else:
                self._leave(128 + number, aborted_line(number, phase, self._command))

    def _stops_all(self, number: int) -> bool:
        """Return whether a signal makes the run save a checkpoint and stop."""
        workers = self._workers
        if workers and (self._result is None or workers.signal) and workers.take(number):
            if workers.signal:
                self.tell("stopping", number=number)
            return True
        is_first = self._asked_others_at == math.inf and not (workers and workers.signal)
        if is_first and self.stop_others(number):
            self._asked_others_at = time.monotonic()
        return 0 <= time.monotonic() - self._asked_others_at < SAME_S

    def on_say(self, line: str, is_detail: bool = False) -> None:
        if line != self._said and self._code is None:
            self._said = line
            say(_Detail(printable(line)) if is_detail else printable(line))

    def on_status(self, awaited: str, alert: str) -> None:
        """Show in the transient line what the run waits for, and whom it has lost."""
        self._awaited = printable(awaited)
        self._alert = printable(alert)

    def _status(self) -> tuple[str, str]:
        """Return this machine's activity, and the reason if the run stands still."""
        return self._awaited or "waiting for the other machines", self._alert

    def _show_status(self) -> None:
        # Only changes are reported, since a download or a stop may be showing something else.
        activity, alert = self._status()
        if activity != self._shown[0]:
            status_line.report(activity)
            if not activity:
                status_line.draw(console(to_stderr=True), is_over=True)
        if alert != self._shown[1]:
            status_line.alert(alert)
        self._shown = activity, alert

    def on_end(self, code: int, line: str) -> None:
        if line and code and self._code is None:
            outcome.note(printable(line))
        if line:
            self.on_say(line)
        if self._code is None:
            self._code = int(code)

    async def _run(self, workers: Workers, orders: Mapping[str, Any], job: Job) -> None:
        """Run this machine's ranks, and tell the coordinator how they have ended."""
        host = self._host(str(orders["host"])) or interfaces.address_towards(self._caller.reached)
        contact = Contact(
            address=self._caller.address,
            relay=self.relay or self._caller.address,
            key=self._key.text if self._key else None,  # The workers' folder is this user's alone.
            host=host or "",
            source=self._source,
            attempt=int(orders["attempt"]),
            follows=bool(orders["follows"]),
        )
        first_rank = self._config.ranks_on(int(orders["slot"])).start
        self._workers = workers
        self._result = None
        try:
            workers.begin(dataclasses.replace(job, first_rank=first_rank, contact=contact))
            while not workers.have_ended(grace_s=0):
                await asyncio.sleep(TICK_S)
            self._result = workers.result()
        finally:
            if self._result != 0:  # Otherwise they have ended, or wait for another job.
                workers.abandon()
            phase = workers.phase
            if phase is not None and phase.name == "complete":
                self._completion = phase
        if isinstance(self._result, Failure):
            self.tell(
                "failed",
                failure=self._result[:4],
                memory=self._result.memory,
                cause=self._result.cause,
                is_resumable=self._result.is_resumable,
            )
        else:
            self.arranged = workers.arranged
            self.tell("ended", code=self._result)

    def _host(self, reached_at: str) -> str:
        """Return the address of this machine's ranks, given the one that others dialled."""
        return reached_at or self._source


class Mismatch(ConfigError):
    """Raised for a difference between two machines, with a message that names both."""
