"""All links of one process, served by a thread of their own, and the messages that have come."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import hashlib
import secrets
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import Any, NamedTuple

from thinwire.network.tls import dialling, sockets
from thinwire.network.tls.key import Key
from thinwire.network.tls.link import MOST_BYTES, Link
from thinwire.network.tls.server import TLSServer
from thinwire.network.tls.sockets import Address, Socket, spawn
from thinwire.network.tls.tickets import Way
from thinwire.network.transport import FOREVER, ConnectionLost, TransportError

_DIRECT_S = 2.0  # for another node to answer, before the relay is tried
_LOOK_S = 0.05  # between two looks at a link that is waited for
_LINGER_S = 8.0
QUIET_S = 10.0  # without progress, after which a wait is reported
#: Where a message is put when it comes.
Slot = list[bytearray]


class NodeInfo(NamedTuple):
    """A node's name, and where it listens; port 0: nowhere.

    ``outer`` is the IP address of its router, which may forward the port.
    """

    name: str
    host: str
    port: int
    outer: str = ""


class Node:
    """Listens at ``host`` on one of ``ports``, and meets at ``relay`` whom it can't reach.

    It dials a link when it first sends or expects a message on it. If the other node can't be
    reached directly, the link is connected once that node has done so too.

    Attributes:
        has_relay: Whether ``relay`` has turned out to be a relay, and not the first machine.
        on_waiting: Is called, in the waiting thread, with the name of a node from which no part of
            a message has come for 10 s.
    """

    def __init__(
        self, key: Key, relay: Address, host: str, ports: Iterable[int] = (0,), source: str = ""
    ) -> None:
        self._key, self._relay, self._source = key, relay, source
        self.links: dict[str, Link] = {}
        self.has_relay = False
        self.on_waiting: Callable[[str], None] = lambda name: None
        self._met: set[str] = set()  # the nodes that were last found at the relay
        self.groups = collections.Counter[str]()
        # of each node and channel, slots that either all wait for messages or all for receivers
        self._slots: dict[tuple[str, int], collections.deque[Slot]] = {}
        self._unclaimed_bytes = 0
        self._changed = threading.Condition()
        self._loop = sockets.new_loop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="thinwire-links", daemon=True
        )
        self._thread.start()
        self.info = NodeInfo(secrets.token_hex(8), host, 0)
        with contextlib.suppress(OSError):  # then it only dials
            listener = sockets.listening(host, ports)
            self.info = self.info._replace(port=listener.getsockname()[1])
            name = self.info.name.encode()
            self._loop.call_soon_threadsafe(TLSServer, listener, key, self._enter, name)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Do something in the links' thread, and wait for it."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def meet(self, nodes: Iterable[NodeInfo]) -> None:
        """In the links' thread, make links to the nodes that are new, but do not dial them yet."""
        for info in nodes:
            if info.name not in (*self.links, self.info.name):
                both = "".join(sorted((info.name, self.info.name))).encode()
                link = Link(
                    hashlib.sha256(both).digest()[:16], functools.partial(self._put, info.name)
                )
                link.is_needed = False
                self.links[info.name] = link
                spawn(dialling.keep(link, functools.partial(self._connect, info, link)))

    def dial(self, name: str) -> None:
        """Begin to connect to a node, unless that has begun; never waits."""
        link = self.links.get(name)
        if link is not None and not (link.is_needed or link.ended):
            self.call(link.open)

    @contextlib.contextmanager
    def dial_briefly(self) -> Iterator[None]:
        """Hang up the relayed links that are first needed in this context, when it ends.

        They would hold connections of the relay, and their heartbeats a share of its upload. All
        their messages must have arrived by then.
        """
        unused = [link for link in self.links.values() if not link.is_needed]
        yield
        for link in unused:
            if link.is_relayed:
                self.call(link.hang_up)

    async def _connect(self, info: NodeInfo, link: Link) -> None:
        """Dial a node, or else meet it at the relay, and carry their link. Raises OSError."""
        calls, plain, count = self.info.name > info.name, None, len(link.connections)
        dial = functools.partial(dialling.dial, key=self._key, name=link.name, link=link)
        if info.port and info.name not in self._met:
            direct = functools.partial(
                dial, way=Way.DIRECT, seconds=_DIRECT_S, wanted=info.name.encode()
            )
            hosts = dict.fromkeys(filter(None, (info.host, info.outer)))
            with contextlib.suppress(OSError):
                plain = await sockets.first_of(
                    [direct((host, info.port), source=self._source) for host in hosts]
                )
        if plain is None and len(link.connections) > count:  # The other node has got through.
            raise ConnectionError
        if plain is None:
            try:
                way = Way.CALLING if calls else Way.ANSWERING
                plain = await dial(self._relay, way=way, source=self._source)
                self._met.add(info.name)
                self.has_relay = plain.has_relay
            except OSError:
                self._met.discard(info.name)
                raise
        await dialling.carry(plain, self._key, link.name, calls, lambda: link)

    def _enter(self, plain: Socket, name: bytes) -> None:
        other = next((other for other, link in self.links.items() if link.name == name), None)
        if other is None:  # its info is still on the way
            plain.close()
        else:
            spawn(
                dialling.carry(
                    plain, self._key, name, self.info.name > other, lambda: self.links[other]
                )
            )

    def _put(self, source: str, channel: int, data: bytearray) -> None:
        with self._changed:
            self._slot(source, channel, is_message=True).append(data)
            self._unclaimed_bytes += len(data)
            self._changed.notify_all()
        if self._unclaimed_bytes > MOST_BYTES:
            raise ValueError("it sends more than is received")

    def _slot(self, source: str, channel: int, is_message: bool) -> Slot:
        slots = self._slots.setdefault((source, channel), collections.deque())
        if slots and bool(slots[0]) != is_message:
            return slots.popleft()
        slots.append([])
        return slots[-1]

    def expect(self, source: str, channel: int) -> Slot:
        """Return the slot of a channel's next message."""
        self.dial(source)
        with self._changed:
            return self._slot(source, channel, is_message=False)

    def has_message(self, source: str, channel: int) -> bool:
        """Return whether a channel has a message that is not expected yet."""
        self.dial(source)
        with self._changed:
            return bool((slots := self._slots.get((source, channel))) and slots[0])

    def wait(self, source: str, slot: Slot, timeout: float, what: str) -> bytearray:
        """Return the message of a slot; raises TransportError, which begins with ``what``."""
        end, seen, quiet_since = time.monotonic() + timeout, -1, 0.0
        with self._changed:
            while not slot:
                self.check(source, what)
                if seen != (seen := self.links[source].received):
                    quiet_since = time.monotonic()
                elif time.monotonic() > quiet_since + QUIET_S:
                    quiet_since = time.monotonic()
                    # An endless wait is a standing one, for which silence is normal.
                    if timeout < FOREVER or not self.links[source].connections:
                        self.on_waiting(source)
                if (left := end - time.monotonic()) <= 0:
                    raise TransportError(f"{what} within {timeout:g} s")
                self._changed.wait(min(left, _LOOK_S))
            self._unclaimed_bytes -= len(slot[0])
        return slot[0]

    def gone(self, name: str) -> str:
        """Return why a node counts as gone; empty if it does not."""
        if (link := self.links.get(name)) is None:
            return "it is not known"
        return link.ended

    def check(self, name: str, what: str) -> None:
        """Raise ConnectionLost, which begins with ``what``, if a node is gone."""
        if why := self.gone(name):
            raise ConnectionLost(f"{what} (the connection is gone: {why})")

    def call(self, function: Callable[[], object]) -> None:
        """Have the links' thread call a function, without waiting for it."""
        self._loop.call_soon_threadsafe(function)

    def send(self, target: str, channel: int, data: bytes) -> None:
        """Send a message; never waits."""
        self._loop.call_soon_threadsafe(self.links[target].send, channel, data)

    def close(self) -> None:
        """Leave all links, once what was sent has arrived."""
        if not self._loop.is_closed():
            self.run(self._leave())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    async def _leave(self) -> None:
        await asyncio.gather(*(link.leave(_LINGER_S) for link in self.links.values()))
        for task in (others := asyncio.all_tasks() - {asyncio.current_task()}):
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
