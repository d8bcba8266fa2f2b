"""The transport over sealed links. Messages travel at once, whether or not they are expected."""

from __future__ import annotations

import time
from collections.abc import Sequence

import xxhash

from thinwire.network.tls.link import HEAD, TLS_BYTES
from thinwire.network.tls.node import Node, Slot
from thinwire.network.transport import Handle, Message, Transport, TransportError

_UNDERWAY_BYTES = 1 << 26  # that a flush leaves to a link: to wait for all would cost a round trip


class _SealedHandle(Handle):
    slot: Slot


class SealedTransport(Transport):
    """Messages among the nodes with these ``names``, which are the addresses in their order.

    Transports of the same nodes and ``purpose`` belong together in the order of their making.
    """

    overhead_bytes = HEAD.size + TLS_BYTES
    waits_in_threads = True

    def __init__(self, node: Node, names: Sequence[str], purpose: str = "") -> None:
        super().__init__()
        self.node, self.names, self.sent_bytes = node, list(names), 0
        self.address, self.size = self.names.index(node.info.name), len(names)
        node.groups[group := " ".join([purpose, *names])] += 1
        self._first = xxhash.xxh3_64_intdigest(group.encode(), node.groups[group]) >> 1

    def adapts(self, target: int) -> bool:
        """Return whether the link to ``target`` may gain connections while it is busy."""
        connection = self.node.links[self.names[target]].connection
        return connection is not None and connection.may_need_lanes

    def is_forwarded(self, target: int) -> bool:
        """Return whether the link to ``target`` passes through the first machine's open port."""
        return self.node.links[self.names[target]].is_relayed and not self.node.has_relay

    def lanes_on_trial(self, target: int) -> int | None:
        """Return how many connections the link to ``target`` sends over, if it is still trying
        which number is best, and otherwise None."""
        link = self.node.links[self.names[target]]
        if not self.adapts(target) or link.lanes.is_settled:
            return None
        return min(link.lanes.width, len(link.connections))

    def post_receive(self, source: int, channel: int, max_bytes: int) -> _SealedHandle:
        handle = _SealedHandle(source, channel, max_bytes)
        handle.slot = self.node.expect(self.names[source], self._first + channel)
        return handle

    def wait(self, handle: Handle, timeout: float) -> memoryview:
        assert isinstance(handle, _SealedHandle)
        source, most = handle.source, handle.max_bytes
        data = self.node.wait(
            self.names[source], handle.slot, timeout, f"nothing arrived from {source}"
        )
        if len(data) > most:
            raise TransportError(f"{len(data)} bytes came from {source}, at most {most} expected")
        return memoryview(data)

    def _send(self, target: int, channel: int, message: Message) -> None:
        self.send_bytes(target, channel, bytes(message.data))
        self.recycle(message)

    def send_bytes(self, target: int, channel: int, data: bytes) -> None:
        """Send ``data`` without copying it; any thread may call this."""
        self.node.check(self.names[target], f"a message to {target} could not be sent")
        self.node.send(self.names[target], self._first + channel, data)
        self.sent_bytes += len(data)

    def has_message(self, source: int, channel: int) -> bool:
        """Return whether a message has come for which no receive was posted."""
        return self.node.has_message(self.names[source], self._first + channel)

    def flush(self, timeout: float) -> None:
        super().flush(timeout)
        end = time.monotonic() + timeout
        for name in self.names:
            while (
                not self.node.gone(name)
                and self.node.links[name].unconfirmed_bytes > _UNDERWAY_BYTES
            ):
                if time.monotonic() > end:
                    raise TransportError(f"a message was not taken within {timeout:g} s")
                time.sleep(0.005)
