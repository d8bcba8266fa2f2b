"""The board on which the machines of ``--address`` post their state, in torch's store.

The machine at that address serves the store, as the first one does under torchrun. Its ranks and
those of the others meet in the same store. Each machine listens at a single address.
"""

from __future__ import annotations

import dataclasses
import json
import secrets
import socket
import threading
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from thinwire.app.config.address import MeetingPoint, find_own_address
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.comparing import Line
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.protocol.conversation import SILENT_S
from thinwire.app.launch.rendezvous import open_store
from thinwire.network.tls import sockets
from thinwire.utils.background import Background
from thinwire.utils.console.words import printable

#: The key of the machine that serves the store. The others draw theirs.
FIRST = "first"
POLL_S = 0.05
_KEYS = "machines"
_MAX_MACHINES = 4096  # that are read; anybody can add one
_REDIAL_S = 0.5
_LINGER_S = 2.0  # for the other machines to dial, and to read the last card


@dataclasses.dataclass(frozen=True)
class Card:
    """The state of one machine.

    Attributes:
        time: Its clock, which shows that it is alive.
        address: The IP address of its ranks, and ``port`` one at which others can try that.
        line: What it has been asked to run, until the ranks start.
        shards: The ranks whose checkpoints it has.
        is_ready: Whether it has read its data, and waits for the order.
        order: On the first machine, the keys of those that take part, in the order of their ranks.
        stop_signal: The signal that has asked its ranks to save and stop.
        code: The exit code of its ranks, if they have ended without a ``failure``.
    """

    host: str
    time: float = 0.0
    address: str = ""
    port: int = 0
    line: Line | None = None
    shards: Sequence[int] = ()
    is_ready: bool = False
    order: Sequence[str] = ()
    stop_signal: int = 0
    code: int | None = None
    failure: Failure | None = None
    has_left: bool = False


class Board:
    """Posts this machine's card and reads all cards, in a thread, since the store may block.

    Args:
        point: The value of ``--address``.
        interface: The value of ``--link.interface``.
        card: The first card of this machine.

    Attributes:
        cards: The last card of each machine by its key, in the order of their arrival.
        host: The IP address of the store, once it is known.
        error: Why the store has not been reached at the last attempt. An OSError comes from the
            network, and any other from what has answered.
        period_s: The time between two readings.
    """

    def __init__(self, point: MeetingPoint, interface: str | None, card: Card) -> None:
        self.point = point
        self.card = card
        self.cards: dict[str, Card] = {}
        self.host = find_own_address(point, interface)
        self.key = FIRST if self.host else secrets.token_hex(8)
        self.error: Exception | None = None
        self.period_s = POLL_S
        self._server = _serve_store(self.host, point) if self.host else None
        self._opened_at = time.monotonic()
        self._heard_at: dict[str, float] = {}
        self._posted = threading.Event()
        self._is_closed = False
        self._thread = Background(self._keep_connected)

    def post(self, **fields: Any) -> None:
        """Change this machine's card."""
        self.card = dataclasses.replace(self.card, **fields)
        self._posted.set()

    @property
    def is_gone(self) -> bool:
        """Whether the first machine has ended its command, and not only lost its network."""
        return isinstance(self.error, ConnectionRefusedError)

    def is_silent(self, key: str) -> bool:
        """Return whether the card of another machine has not changed for a while."""
        return key != self.key and time.monotonic() > self._heard_at[key] + SILENT_S

    def close(self) -> None:
        """Post that this machine leaves, and serve the store until the others have read that."""
        self.period_s = POLL_S
        self.post(has_left=True)
        began = time.monotonic()
        while self.key == FIRST and time.monotonic() < began + _LINGER_S:
            others = [card for key, card in self.cards.items() if key != FIRST]
            have_dialled = time.monotonic() > self._opened_at + _LINGER_S
            if have_dialled and all(card.has_left for card in others):
                break
            time.sleep(POLL_S)
        self._is_closed = True
        self._posted.set()
        self._thread.ended(_LINGER_S)
        self._server = None

    def _keep_connected(self) -> None:
        while True:
            try:
                # torch would try again by itself, and not say why.
                target = self.host or self.point.host, self.point.port
                with socket.create_connection(target, _LINGER_S) as probe:
                    self.host = probe.getpeername()[0]
                self._exchange_cards(open_store(self.host, self.point.port, SILENT_S))
                return
            except (OSError, RuntimeError, ValueError, TypeError, RecursionError) as error:
                self.error = error
            if self._is_closed:
                return
            time.sleep(_REDIAL_S)

    def _exchange_cards(self, store: Any) -> None:
        """Write and read cards until the board is closed."""
        is_listed = False
        while True:
            self._posted.clear()
            is_last = self._is_closed
            card = dataclasses.replace(self.card, time=time.time())
            store.set(f"{_KEYS}/{self.key}", json.dumps(dataclasses.asdict(card)))
            if not is_listed:
                store.append(_KEYS, f"{self.key} ")
                is_listed = True
            self._read_cards(store)
            self.error = None
            if is_last:
                return
            self._posted.wait(self.period_s)

    def _read_cards(self, store: Any) -> None:
        # The store of another program has no card of a first machine, so this times out there.
        keys = [*dict.fromkeys([FIRST, *store.get(_KEYS).decode().split()[:_MAX_MACHINES]])]
        cards = dict(self.cards)  # A card is never taken away.
        for key, text in zip(keys, store.multi_get([f"{_KEYS}/{x}" for x in keys]), strict=True):
            try:
                card = msgspec.convert(json.loads(text), Card)
            except (ValueError, TypeError, RecursionError):
                if key == FIRST:
                    raise
                continue  # Another release has written it, and says that it does not understand us.
            host = printable(card.host)
            earlier = cards.keys() & keys[: keys.index(key)]
            if any(cards[x].host == host and not cards[x].has_left for x in earlier):
                host += f" ({printable(card.address)})"
            if key not in self.cards or card.time != self.cards[key].time:
                self._heard_at[key] = time.monotonic()
            cards[key] = dataclasses.replace(card, host=host)
        self.cards = cards


def _serve_store(host: str, point: MeetingPoint) -> Any:
    """Serve torch's store at ``host``. By itself, it listens everywhere."""
    try:
        listener = sockets.listening(host, [point.port])
    except OSError as error:
        raise ConfigError(
            f"port {point.port} of this machine can't be used ({sockets.reason(error)}); does the "
            f"same line run here already? Another port: --address {point.host}:{point.port + 100}"
        ) from None
    return open_store(host, point.port, SILENT_S, listener)
