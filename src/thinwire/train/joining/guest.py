"""What the hub knows of a machine, or of a rank, from what that has said."""

from __future__ import annotations

import enum
import time
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.console.words import printable
from thinwire.train.joining.conversation import Conversation
from thinwire.train.joining.sending import Sender


class State(enum.Enum):
    BUSY = enum.auto()  # with making itself ready
    READY = enum.auto()
    RUNNING = enum.auto()
    ENDED = enum.auto()


class Failure(NamedTuple):
    """``killed``: by a signal, so that it may go well another time. ``consequence``: of another."""

    code: int
    why: str
    killed: bool = False
    consequence: bool = False


class Guest(Conversation):
    """A machine, which has a ``host`` and is told the ``offer``, or a ``rank`` of an ``attempt``.

    ``door``: the address at which it has reached the hub. ``parts``: rank and step of its
    checkpoints. ``since``: when it last changed its state. ``sender``: of its stages, if they are
    sent. ``last_seat``: the seat whose stages it has fetched most recently, or 0.
    """

    def __init__(self, name: bytes, offer: Mapping[str, Any], door: str) -> None:
        super().__init__(name)
        self._offer, self.door = offer, door
        self.host, self.state, self.since, self.code = "", State.BUSY, 0.0, 0
        self.parts: set[tuple[int, int]] = set()
        self.failure: Failure | None = None
        self.farewell: Failure | None = None
        self.rank = self.attempt = -1
        self.card: list[Any] = []
        self.relayed: set[str] = set()
        self.is_named = False  # as silent
        self.sender: Sender | None = None
        self.last_seat = 0

    def _served(self, offsets: Mapping[str, int]) -> AsyncGenerator[Path, None]:
        return self.sender.packed(offsets) if self.sender else super()._served(offsets)

    def _note_sent(self, count: int) -> None:
        if self.sender:
            self.sender.advance(count)

    def on_machine(self, host: str) -> dict[str, Any]:
        self.host = printable(host)[:64] or "a machine"
        return {**self._offer, "time": time.time()}

    def on_ready(self, parts: list[list[int]], seat: int = 0) -> None:
        self.last_seat, self.sender = int(seat), None
        self.parts = {(int(rank), int(step)) for rank, step in parts}
        self.state, self.since, self.failure = State.READY, time.monotonic(), None

    def on_ended(self, code: int) -> None:
        if self.state is State.RUNNING:
            self.state, self.since, self.code = State.ENDED, time.monotonic(), int(code)

    def on_failed(self, code: int, why: str, killed: bool, consequence: bool) -> None:
        if self.state is State.RUNNING:
            self.failure, self.since = (
                Failure(int(code), why[:2000], killed, consequence),
                time.monotonic(),
            )

    def on_leaving(self, code: int, why: str) -> None:
        self.farewell = Failure(int(code), why[:2000])

    def on_rank(self, attempt: int, rank: int, card: list[Any]) -> None:
        self.attempt, self.rank, self.card = (
            int(attempt),
            int(rank),
            [str(card[0]), str(card[1]), int(card[2])],
        )

    def on_relayed(self, name: str) -> None:
        self.relayed.add(name)

    def halt(self) -> None:
        """Let a machine end its ranks, and say when it is ready again."""
        if self.state in (State.RUNNING, State.ENDED):
            self.state, self.failure = State.BUSY, None
            self.tell("halt")
