"""An emulated slow link over a fast transport, on one machine.

Every endpoint is a host with one bucket in each direction: everything that it sends shares its
upstream rate, everything that it receives its downstream rate. A message sent at time t starts when
the sender's upstream is free, takes size / rate, and arrives ``latency`` later; a receiver that was
not ready delays the start, as gloo does. The rate is that of the wire, as ``tc`` shapes it: each
message includes the Ethernet, IP and TCP headers of its packets, which leaves 95.6 % of the rate
for data.

No thread sleeps for a link: the sender stamps the message with its start in the upstream queue, and
the receiver's ``wait``, which would block as long on a real link, returns at the time of arrival.
Stamps use the monotonic clock, which only processes on one machine share.
"""

from __future__ import annotations

import bisect
import math
import struct
import threading
import time

from thinwire.network.transport import Handle, Message, Transport, TransportError
from thinwire.utils.internal import internal

_STAMP = struct.Struct("<q")  # start of the transmission, ns of the monotonic clock

# TCP over IPv4 on Ethernet, with timestamps: the data in a full packet of 1,500 bytes, and its
# headers (14 + 20 + 32), which a shaped link counts. Acknowledgements are ignored.
_SEGMENT = 1448
_SEGMENT_HEADERS = 66


class EmulatedTransport(Transport):
    """Emulate a slow link on top of a fast transport.

    Each endpoint acts as a host with its own upstream and downstream. All endpoints must be on one
    machine, because arrival times are computed from its monotonic clock.

    Args:
        inner: The transport that carries the messages. It is closed together with this one.
        rate: The bandwidth of each host in each direction, in bit/s. Ethernet, IP and TCP headers
            count against it, which leaves about 95.6 % for data.
        latency: The one-way latency, in seconds.
        beside: Another emulated transport of this host, with which the bandwidth is shared.

    Raises:
        ValueError: ``rate`` is not positive, ``latency`` is negative, or either is not finite.

    Example::

        # 30 Mbit/s and 20 ms. Between processes, wrap a GlooTransport instead.
        transport = tw.EmulatedTransport(tw.MemoryTransport(), rate=30e6, latency=0.02)
    """

    def __init__(
        self,
        inner: Transport,
        rate: float,
        latency: float = 0.0,
        beside: EmulatedTransport | None = None,
    ) -> None:
        super().__init__()
        if not 0 < rate < math.inf or not 0 <= latency < math.inf:
            raise ValueError(f"a link of {rate} bit/s and {latency} s cannot be emulated")
        self.inner = inner
        self.rate, self.latency = rate, latency
        self.address, self.size = inner.address, inner.size
        self.in_process = inner.in_process
        self.waits_in_threads = inner.waits_in_threads
        self.overhead_bytes = inner.overhead_bytes + _STAMP.size
        self.notice_bytes = inner.notice_bytes
        self.headroom = inner.headroom + _STAMP.size
        self._host: _Host = _Host() if beside is None else beside._host  # noqa: SLF001
        self._posted: dict[Handle, int] = {}
        self._endpoints = {self.address: self}

    def endpoint(self, address: int) -> EmulatedTransport:
        if address not in self._endpoints:
            other = EmulatedTransport(self.inner.endpoint(address), self.rate, self.latency)
            other._endpoints = self._endpoints
            self._endpoints[address] = other
        return self._endpoints[address]

    @property
    def busy_seconds(self) -> float:
        """The total transmission time of the messages that this host has sent, in seconds."""
        return self._host.upstream_busy * 1e-9

    def post_receive(self, source: int, channel: int, max_bytes: int) -> Handle:
        handle = self.inner.post_receive(source, channel, max_bytes + _STAMP.size)
        self._posted[handle] = time.monotonic_ns()
        return handle

    def wait(self, handle: Handle, timeout: float) -> memoryview:
        limit = time.monotonic_ns() + int(timeout * 1e9)
        message = self.inner.wait(handle, timeout)
        (start,) = _STAMP.unpack_from(message)
        latency = int(self.latency * 1e9)
        start = max(start, self._posted.pop(handle) + latency) + latency
        with self._host.receiving:
            arrival = self._host.downstream.add(start, self._duration(len(message) - _STAMP.size))
        if arrival > limit:
            time.sleep(max(limit - time.monotonic_ns(), 0) * 1e-9)
            raise TransportError(
                f"nothing arrived from {handle.source} within {timeout:g} s (emulated link)"
            )
        while (left := arrival - time.monotonic_ns()) > 0:
            time.sleep(left * 1e-9)
        return message[_STAMP.size :]

    def _duration(self, nbytes: int) -> int:
        """Return the nanoseconds that a message takes on the wire, including all headers."""
        nbytes += self.inner.overhead_bytes
        nbytes += -(-nbytes // _SEGMENT) * _SEGMENT_HEADERS
        return int(nbytes * 8e9 / self.rate)

    def release(self, handle: Handle) -> None:
        self.inner.release(handle)

    def room(self, nbytes: int) -> Message:
        return self.inner.room(nbytes + _STAMP.size)

    def _send(self, target: int, channel: int, message: Message) -> None:
        duration = self._duration(message.end - message.start)
        start = self._host.send(duration)
        message.prepend(_STAMP.pack(start))
        self.inner.send(target, channel, message)

    @internal
    def wait_until_sent(self, message: Message) -> None:
        self.inner.wait_until_sent(message)

    @internal
    def interrupt(self) -> bool:
        return self.inner.interrupt()

    def flush(self, timeout: float) -> None:
        super().flush(timeout)
        self.inner.flush(timeout)

    def drain(self, timeout: float) -> None:
        super().drain(timeout)
        self.inner.drain(timeout)

    def abandon(self) -> None:
        self.inner.abandon()

    def close(self) -> None:
        super().close()
        self.inner.close()


class _Host:
    """The upstream and downstream that a host's transports share, in nanoseconds of the monotonic
    clock."""

    def __init__(self) -> None:
        self.upstream_busy = 0
        self.downstream = _Intervals()
        self.receiving = threading.Lock()
        self._sending = threading.Lock()
        self._upstream_free = 0

    def send(self, duration: int) -> int:
        """Queue a transmission of ``duration`` ns upstream, and return its start."""
        with self._sending:
            start = max(time.monotonic_ns(), self._upstream_free)
            self._upstream_free = start + duration
            self.upstream_busy += duration
        return start


class _Intervals:
    """The times at which a host's downstream is busy; messages are added in the order of
    reading."""

    _KEPT = 256

    def __init__(self) -> None:
        # disjoint intervals, in order
        self._starts: list[int] = []
        self._ends: list[int] = []

    def add(self, start: int, duration: int) -> int:
        """Reserve ``duration`` ns at the first free time from ``start`` on, and return its end."""
        starts, ends = self._starts, self._ends
        index = bisect.bisect_right(ends, start)
        while index < len(starts) and starts[index] < start + duration:
            start = ends[index]
            index += 1
        starts.insert(index, start)
        ends.insert(index, start + duration)
        del starts[: -self._KEPT], ends[: -self._KEPT]
        return start + duration
