"""The ``gloo`` transport: torch's CPU backend, for trusted or tunnelled networks.

gloo transfers nothing before the receive is posted, does not tell a message's length, and aborts
the process on a message larger than its buffer. Each message therefore begins with its length in 8
bytes, and senders respect the announced maximum. On macOS and Windows gloo is built on libuv, where
a receive waits until its buffer is full. There the length is a message of its own, and the rest is
received once the length has been read.
"""

from __future__ import annotations

import contextlib
import itertools
import struct
import sys
import threading
import time
import weakref
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from thinwire.network.gloo_group import MIN_TIMEOUT, make_group, wait_for_work, wrap_errors
from thinwire.network.transport import FOREVER, Handle, Message, Transport, TransportError
from thinwire.utils.internal import internal

_LENGTH = struct.Struct("<Q")
#: gloo announces each message with a header of 48 bytes, and sends another before its data. Posting
#: a receive sends one to the source.
_GLOO_HEADER = 48
#: A length that is sent apart has the number of its message from this bit on. What follows it has
#: that number as its tag, added to one that no channel reaches, so that it can be awaited any time.
_NUMBER_BIT, _NUMBERS, _BODY = 40, 1 << 24, 1 << 28
_LINGER_S = 10.0
_UNUSED_TAG = _BODY - 1
_WAKING_S = 1.0


class _Send(NamedTuple):
    target: int
    works: list[dist.Work]


class _GlooHandle(Handle):
    def __init__(
        self, source: int, channel: int, max_bytes: int, into: Message, work: dist.Work
    ) -> None:
        super().__init__(source, channel, max_bytes)
        self.into, self.work = into, work


class GlooTransport(Transport):
    """Transport over a gloo process group, for trusted or tunnelled networks.

    The address of an endpoint is its rank in the group, which is its position in ``ranks``.

    Args:
        group: An existing gloo group, which ``close`` leaves open. By default, a group is created
            over ``ranks``, which is a collective operation among these ranks.
        ranks: The global ranks of the new group. It is ignored if ``group`` is given. Default: all
            ranks.
        deadline: The timeout for creating the group, in seconds.

    Raises:
        ValueError: ``torch.distributed`` is not initialized, or this rank is not in ``ranks``.
        TransportError: Another rank is gone, or does not create its transport within ``deadline``
            seconds. The message names that rank.

    Example::

        # On every rank:
        torch.distributed.init_process_group("gloo")
        transport = tw.GlooTransport()
    """

    overhead_bytes = _LENGTH.size + 2 * _GLOO_HEADER
    notice_bytes = _GLOO_HEADER
    headroom = _LENGTH.size
    waits_in_threads = True

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        ranks: list[int] | None = None,
        deadline: float = 300.0,
    ) -> None:
        super().__init__()
        self._owned = group is None
        if group is None:
            if not dist.is_initialized():
                raise ValueError("GlooTransport needs torch.distributed.init_process_group first")
            group = make_group(ranks or list(range(dist.get_world_size())), deadline)
        self._group = group
        self.address, self.size = group.rank(), group.size()
        self._pending: dict[Message, _Send] = {}
        self._abandoned: dict[Message, _Send] = {}  # gloo may still read them
        self._sends_length_apart = sys.platform in ("darwin", "win32")
        self._numbers = itertools.count()
        #: The threads that are waiting in gloo, with their group and peer.
        self._waiters: dict[threading.Thread, tuple[Any, int]] = {}
        self._wake_waiters = weakref.finalize(self, _wake_waiters, self._waiters)
        unread = self._pending if self._sends_length_apart else {}
        self._linger = weakref.finalize(self, _linger, unread)

    def post_receive(self, source: int, channel: int, max_bytes: int) -> Handle:
        into = self.room(max_bytes)
        first = into.buffer[: _LENGTH.size + (0 if self._sends_length_apart else max_bytes)]
        with wrap_errors(f"nothing can arrive from {source}"):
            work = self._group.recv([first], source, channel)
        return _GlooHandle(source, channel, max_bytes, into, work)

    def wait(self, handle: Handle, timeout: float) -> memoryview:
        assert isinstance(handle, _GlooHandle)
        silence = f"nothing arrived from {handle.source}"
        with self._wait_interruptibly(handle.source, silence, timeout):
            wait_for_work(handle.work, timeout)
        view = handle.into.view
        (length,) = _LENGTH.unpack_from(view)
        number, length = (
            divmod(length, 1 << _NUMBER_BIT) if self._sends_length_apart else (0, length)
        )
        if length > handle.max_bytes:
            raise TransportError(
                f"{length} bytes announced by {handle.source}, at most {handle.max_bytes} expected"
            )
        if self._sends_length_apart and length:
            body = handle.into.buffer[_LENGTH.size : _LENGTH.size + length]
            with self._wait_interruptibly(handle.source, silence, timeout):
                wait_for_work(self._group.recv([body], handle.source, _BODY + number), timeout)
        return view[_LENGTH.size : _LENGTH.size + length]

    @contextlib.contextmanager
    def _wait_interruptibly(self, peer: int, what: str, timeout: float) -> Iterator[None]:
        self._waiters[threading.current_thread()] = self._group, peer
        try:
            with wrap_errors(what, timeout):
                yield
        finally:
            del self._waiters[threading.current_thread()]

    def release(self, handle: Handle) -> None:
        assert isinstance(handle, _GlooHandle)
        self.recycle(handle.into)

    def _send(self, target: int, channel: int, message: Message) -> None:
        number = next(self._numbers) % _NUMBERS if self._sends_length_apart else 0
        message.prepend(_LENGTH.pack(message.end - message.start + (number << _NUMBER_BIT)))
        content = message.buffer[message.start : message.end]
        parts = {channel: content}
        if self._sends_length_apart:
            parts = {channel: content[: _LENGTH.size], _BODY + number: content[_LENGTH.size :]}
        # gloo reports completion in wait() only, so buffers are kept until flush
        with wrap_errors(f"a message to {target} could not be sent"):
            works = [self._group.send([x], target, tag) for tag, x in parts.items() if len(x)]
        self._pending[message] = _Send(target, works)

    @internal
    def wait_until_sent(self, message: Message) -> None:
        self._finish_send(message, FOREVER, time.monotonic() + FOREVER)

    def _finish_send(self, message: Message, timeout: float, end: float) -> None:
        send = self._pending.pop(message, None)
        if send is None:  # Another thread has waited for it.
            return
        with self._wait_interruptibly(send.target, "a message was not taken", timeout):
            for work in send.works:
                wait_for_work(work, end - time.monotonic())
        self.recycle(message)

    def flush(self, timeout: float) -> None:
        super().flush(timeout)
        end = time.monotonic() + timeout
        # After a lost connection, the next call goes on with the rest.
        for message in list(self._pending):
            self._finish_send(message, timeout, end)

    @internal
    def interrupt(self) -> bool:
        if self._owned:
            self._wake_waiters()
        return self._owned

    def drain(self, timeout: float) -> None:
        super().drain(timeout)
        # gloo's own thread sends announced messages. A wait that times out would close the
        # connection, and a thread that keeps waiting may abort the process when Python exits.
        time.sleep(timeout)

    def abandon(self) -> None:
        self._abandoned |= self._pending
        self._pending.clear()

    def close(self) -> None:
        super().close()
        self._linger()
        if self._owned:
            self._owned = False
            self._wake_waiters()
            self._pending.clear()
            self._abandoned.clear()
            # closes connections and threads, and drops receives that are still posted
            if not isinstance(self._group, dist.ProcessGroupGloo):
                dist.destroy_process_group(self._group)
            del self._group


def _linger(pending: Mapping[Message, _Send]) -> None:
    """Let receivers take the last messages, which travel only once their length has been read."""
    end = time.monotonic() + _LINGER_S
    with contextlib.suppress(RuntimeError):  # the receiver is gone, or will not read them
        for send in list(pending.values()):
            for work in send.works:
                wait_for_work(work, end - time.monotonic())


def _wake_waiters(waiters: Mapping[threading.Thread, tuple[Any, int]]) -> None:
    """End the waits of other threads, since one that ends during the exit aborts it."""
    for thread, (group, source) in list(waiters.items()):
        with contextlib.suppress(RuntimeError):  # A timeout closes all connections of the group.
            wait_for_work(group.recv([torch.empty(1)], source, _UNUSED_TAG), MIN_TIMEOUT)
        if thread is not threading.current_thread():  # The collector runs in any thread.
            thread.join(_WAKING_S)
