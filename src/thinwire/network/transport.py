"""The transport interface: bytes between numbered endpoints. Transports know nothing of tensors.

A message is addressed by (source, target, channel). Messages of one channel arrive in order;
channels are independent. The receiver announces every message in advance (``post_receive``), so
that a transfer can run while it computes.
"""

from __future__ import annotations

import contextlib
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch

from thinwire.utils.internal import Internal, internal

Parts = Sequence[memoryview | bytes | bytearray]
#: The timeout of a thread that waits for as long as a connection lasts, in seconds.
FOREVER = 1e9


class TransportError(RuntimeError):
    """A message could not be received: the deadline passed, or the peer is gone."""


class ConnectionLost(TransportError):
    """The connection to one endpoint has ended; those to the others still work."""


class Message:
    """Bytes ``start … end`` of a buffer, with space before them for the transport's headers."""

    def __init__(self, capacity: int) -> None:
        self.buffer = torch.empty(capacity, dtype=torch.uint8)
        self.view = self.buffer.numpy().data
        self.start = self.end = 0

    def prepend(self, head: bytes) -> None:
        """Insert ``head`` before the message."""
        self.start -= len(head)
        self.view[self.start : self.start + len(head)] = head

    @property
    def data(self) -> memoryview:
        """The message's bytes."""
        return self.view[self.start : self.end]


#: A message, its parts, or a function that returns either.
Content = Message | Parts | Callable[[], Message | Parts]


class Event(Protocol):
    """A device event: the message's bytes are final when ``synchronize`` returns."""

    def synchronize(self) -> Any: ...


class Handle:
    """A posted receive."""

    def __init__(self, source: int, channel: int, max_bytes: int) -> None:
        self.source, self.channel, self.max_bytes = source, channel, max_bytes


class Transport(ABC):
    """Base class for moving messages of bytes between the endpoints ``0`` to ``size - 1``.

    A message is addressed by its source, target and channel. The messages of one channel arrive in
    order, and channels are independent. The receiver announces each message with ``post_receive``,
    so that the transfer can overlap with computation, and collects it with ``wait``.

    Subclasses call ``super().__init__()``, set ``address`` and ``size``, and implement
    ``post_receive``, ``wait`` and ``_send``. See ``MemoryTransport`` for an example of use.

    ``Links`` and ``compress_pipeline`` post, send and wait in several threads, but use each channel
    of a peer in only one. All other callers use a single thread, apart from the transport's own
    sender thread.

    Attributes:
        address: The number of this endpoint.
        size: The number of endpoints.
        overhead_bytes: The bytes that the transport adds to each message, from source to target.
        notice_bytes: The bytes that posting a receive sends to the source.
        in_process: Whether all endpoints are in this process.
        headroom: The bytes that the transport needs in front of a ``Message`` for its headers.
    """

    #: This endpoint's number, and how many there are.
    address: int
    size: int
    #: Bytes that the transport adds to each message on the socket, from source to target.
    overhead_bytes: int = 0
    #: Bytes that posting a receive sends to the source.
    notice_bytes: int = 0
    #: Whether all endpoints are in this process.
    in_process: bool = False
    #: Bytes that the transport needs before a ``Message`` for its headers.
    headroom: int = 0
    #: Whether other threads may call ``wait`` too, each for its own handle.
    waits_in_threads: Internal[bool] = False

    def __init__(self) -> None:
        self._sender: _SenderThread | None = None
        self._free: dict[int, list[Message]] = {}

    @property
    def bytes_a_message(self) -> int:
        """The overhead of one message on the socket, in bytes, summed over both directions."""
        return self.overhead_bytes + self.notice_bytes

    def endpoint(self, address: int) -> Transport:
        """Return the transport of an endpoint in this process.

        Args:
            address: The number of the endpoint. It must be this transport's own address, unless all
                endpoints are in this process.

        Raises:
            ValueError: The endpoint is not in this process.
        """
        if address != self.address:
            raise ValueError(f"endpoint {address} is not in this process ({self.address} is)")
        return self

    @abstractmethod
    def post_receive(self, source: int, channel: int, max_bytes: int) -> Handle:
        """Announce a receive, and return without blocking.

        Args:
            source: The address of the sender.
            channel: The channel on which the message is sent.
            max_bytes: The maximum size of the message, in bytes. The sender must not exceed it.

        Returns:
            A handle to pass to ``wait``, and then to ``release``.
        """

    @abstractmethod
    def wait(self, handle: Handle, timeout: float) -> memoryview:
        """Block until the message of a posted receive has arrived.

        Args:
            handle: The result of ``post_receive``.
            timeout: The maximum time to wait, in seconds.

        Returns:
            A writable view of the message's bytes, which is valid until ``release`` is called.

        Raises:
            TransportError: The message does not arrive in time, it is larger than announced, or its
                source is gone.
        """

    def release(self, handle: Handle) -> None:  # noqa: B027  not all transports reuse buffers
        """Free the bytes that ``wait`` returned for ``handle``."""

    def room(self, nbytes: int) -> Message:
        """Return a buffer in which a message can be written and then passed to ``send``.

        Buffers are reused after sending. To keep the number of distinct sizes small, the capacity
        is rounded up by at most an eighth, or to a multiple of 64 bytes for small buffers.

        Args:
            nbytes: The maximum size of the message, in bytes.

        Returns:
            A ``Message``. Fill its buffer from the offset ``headroom`` on, and set its ``start``
            and ``end`` to the range of the content.
        """
        capacity = self.headroom + nbytes
        step = 1 << max(6, capacity.bit_length() - 4)
        capacity = -(-capacity // step) * step
        try:
            return self._free[capacity].pop()
        except (KeyError, IndexError):
            return Message(capacity)

    def recycle(self, message: Message) -> None:
        """Make the buffer of a message that has been sent available to ``room`` again."""
        self._free.setdefault(message.buffer.numel(), []).append(message)

    @abstractmethod
    def _send(self, target: int, channel: int, message: Message) -> None:
        """Send one message without blocking on the link. Subclasses implement this for ``send``.

        The implementation calls ``recycle`` once it no longer needs the message's bytes. It may be
        called from the sender thread.

        Args:
            target: The address of the receiver.
            channel: The channel on which to send.
            message: The message, with ``headroom`` free bytes in front of it for headers.
        """

    def send(self, target: int, channel: int, message: Content, ready: Event | None = None) -> None:
        """Send a message without blocking on the link.

        Args:
            target: The address of the receiver.
            channel: The channel on which to send.
            message: A ``Message`` from ``room``, a sequence of byte buffers to concatenate, or a
                function that returns either. The transport takes ownership of a ``Message``.
            ready: A device event after which the message's bytes are final. If it is given, the
                calling thread continues, while a sender thread waits for the event, calls
                ``message`` if it is a function (for encoding or checksums), and sends the result.

        Raises:
            TransportError: This message, or an earlier one in the sender thread, could not be sent.
        """
        if ready is None and self._sender is None:
            self._send_any(target, channel, message)
            return
        if self._sender is None:
            self._sender = _SenderThread(self._send_any)
        self._sender.put(target, channel, message, ready)

    @internal
    def deliver(self, target: int, channel: int, parts: Parts) -> None:
        """Send a message, and wait until it has left. Any thread may call this."""
        message = self._concat(parts)
        self._send(target, channel, message)
        self.wait_until_sent(message)

    @internal
    def wait_until_sent(self, message: Message) -> None:
        """Wait until a message has left. By default, this waits for all of them."""
        self.flush(FOREVER)

    @internal
    def interrupt(self) -> bool:
        """Make the waits of other threads fail, at the price of the connections, if that is
        possible. Returns whether it is."""
        return False

    def _send_any(self, target: int, channel: int, message: Content) -> None:
        made = message() if callable(message) else message
        self._send(target, channel, made if isinstance(made, Message) else self._concat(made))

    def _concat(self, parts: Parts) -> Message:
        sizes = [memoryview(part).nbytes for part in parts]
        message = self.room(sum(sizes))
        message.start = message.end = self.headroom
        for part, size in zip(parts, sizes, strict=True):
            message.view[message.end : message.end + size] = part
            message.end += size
        return message

    def drain(self, timeout: float) -> None:
        """Give pending messages up to ``timeout`` seconds to leave, before this process aborts."""
        if self._sender is not None:
            with contextlib.suppress(TransportError):
                self._sender.join(timeout)

    def flush(self, timeout: float) -> None:
        """Wait until all sends are complete, and free their buffers.

        Call it once the other endpoints are known to have received everything.

        Args:
            timeout: The maximum time to wait, in seconds.

        Raises:
            TransportError: A message was not sent within ``timeout`` seconds.
        """
        if self._sender is not None:
            self._sender.join(timeout)

    def abandon(self) -> None:  # noqa: B027  most transports never wait for a receiver
        """Keep ``flush`` from waiting for the messages sent so far, which may never be received."""

    def close(self) -> None:
        """Stop the sender thread, dropping its pending messages, and release resources."""
        if self._sender is not None:
            self._sender.stop()
            self._sender = None


class _SenderThread:
    """Sends messages in order, each after its device event."""

    def __init__(self, send: Callable[[int, int, Any], None]) -> None:
        self._send = send
        self._queue: queue.Queue[Any] = queue.Queue()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="thinwire-sender", daemon=True)
        self._thread.start()

    def put(self, target: int, channel: int, message: Content, ready: Event | None) -> None:
        self._raise()
        self._queue.put((target, channel, message, ready))

    def join(self, timeout: float) -> None:
        passed = threading.Event()
        self._queue.put(passed)
        if not passed.wait(timeout):
            raise TransportError(f"messages were not sent within {timeout:g} s")
        self._raise()

    def stop(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                self._queue.get_nowait()
        self._queue.put(None)
        self._thread.join(timeout=5)

    def _raise(self) -> None:
        # raised once, so that later messages, such as the reason for aborting, are still sent
        error, self._error = self._error, None
        if error is not None:
            raise TransportError(f"a message could not be sent: {error}") from error

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            if isinstance(item, threading.Event):
                item.set()
                continue
            target, channel, message, ready = item
            try:
                if ready is not None:
                    ready.synchronize()
                self._send(target, channel, message)
            except BaseException as error:  # noqa: BLE001  kept, and raised in the thread that sends next
                self._error = error
