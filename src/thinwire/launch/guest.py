"""The hub's record of a machine or a rank, made from its messages."""

from __future__ import annotations

import enum
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path
from typing import Any

from thinwire.console.words import printable
from thinwire.launch.conversation import Conversation
from thinwire.launch.sending import Sender
from thinwire.launch.workers import Failure

_LONGEST = 2000  # characters of a reason


class State(enum.Enum):
    BUSY = enum.auto()  # with making itself ready
    READY = enum.auto()
    RUNNING = enum.auto()
    ENDED = enum.auto()


class Guest(Conversation):
    """A machine, which has a ``host``, or a rank, which has a ``card``.

    Args:
        name: The name of its link.
        addresses: The IP address at which it has reached the hub, and its own.
        offer: Returns what the hub tells this machine when it has said its host name.

    Attributes:
        attempt: The number under which the machine's ranks were started, or this rank.
        since: When the machine last changed its state.
        parts: The rank and step of each checkpoint shard on the machine.
        last_slot: The slot that the machine had most recently, or 0.
        sender: Provides the machine's stages while they are sent.
        farewell: Why the machine has left; ``is_mismatch`` says that the text names it.
        is_named: Whether all machines have been told that it is silent.
        store: The port of torch's store, at rank 0 of a run that uses gloo.
        relayed: The ranks that this one reaches only through the hub.
        unreachable: The ranks that this one does not reach, each with the system's reason.
        knocked: The step of the rank's model, while its replica waits to be admitted.
        overdue: The ranks whose messages this one has waited for too long.
    """

    def __init__(
        self, name: bytes, addresses: tuple[str, str], offer: Callable[[Guest], Mapping[str, Any]]
    ) -> None:
        super().__init__(name)
        (self.door, self.address), self._offer = addresses, offer
        self.host, self.state, self.since, self.code = "", State.BUSY, 0.0, 0
        self.parts: set[tuple[int, int]] = set()
        self.failure: Failure | None = None
        self.farewell: Failure | None = None
        self.sender: Sender | None = None
        self.is_named = self.is_mismatch = self.has_finished = self.is_introduced = False
        self.rank, self.attempt, self.last_slot, self.store = -1, -1, 0, 0
        self.card: list[Any] = []
        self.relayed, self.overdue, self.unreachable = set[str](), set[str](), dict[str, str]()
        self.knocked: int | None = None
        self.on_roster: Callable[..., Any] = lambda step: None

    def _served(self, offsets: Mapping[str, int]) -> AsyncGenerator[Path, None]:
        return self.sender.packed(offsets) if self.sender else super()._served(offsets)

    def _note_sent(self, count: int) -> None:
        if self.sender:
            self.sender.advance(count)

    def on_machine(self, host: str) -> dict[str, Any]:
        self.host = printable(host)[:64] or "a machine"
        return {**self._offer(self), "time": time.time(), "name": self.host}

    def on_ready(self, parts: list[list[int]], slot: int = 0) -> None:
        self.last_slot, self.sender = int(slot), None
        self.parts = {(int(rank), int(step)) for rank, step in parts}
        self.state, self.since, self.failure = State.READY, time.monotonic(), None

    def on_ended(self, code: int) -> None:
        if self.state is State.RUNNING:
            self.state, self.since, self.code = State.ENDED, time.monotonic(), int(code)

    def on_failed(self, failure: list[Any]) -> None:
        code, why, killed, consequence = failure
        if self.state is State.RUNNING:
            self.failure = Failure(int(code), str(why)[:_LONGEST], killed, consequence)
            self.since = time.monotonic()

    def on_leaving(self, code: int, why: str, is_mismatch: bool) -> None:
        self.farewell, self.is_mismatch = Failure(int(code), str(why)[:_LONGEST]), is_mismatch

    def halt(self) -> None:
        """Let a machine end its ranks, and say when it is ready again."""
        if self.state in (State.RUNNING, State.ENDED):
            self.state, self.failure, self.attempt = State.BUSY, None, -1
            self.tell("halt")

    def on_rank(self, attempt: int, rank: int, card: list[Any], store: int) -> None:
        self.card = [str(card[0]), str(card[1]), int(card[2])]
        self.attempt, self.rank, self.store = int(attempt), int(rank), int(store)

    def on_relayed(self, name: str) -> None:
        self.relayed.add(name)

    def on_unreachable(self, name: str, why: str) -> None:
        self.unreachable[name] = str(why)[:_LONGEST]

    def on_knock(self, step: int) -> None:
        self.knocked = int(step)

    def on_overdue(self, name: str) -> None:
        self.overdue.add(name)

    def on_finish(self) -> None:
        self.has_finished = True
