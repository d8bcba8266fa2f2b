"""Carries the messages of generation from stage to stage, and from the last to the first."""

from __future__ import annotations

import collections
import contextlib
import struct
from collections.abc import Iterator

import xxhash

from thinwire.models.generate.messages import (
    MAX_ROWS,
    AnyCodec,
    Close,
    Kind,
    Message,
    decode_message,
    encode_message,
)
from thinwire.network import Handle, Transport, TransportError
from thinwire.utils.errors import FrameError, LinkError

_HEADER = struct.Struct("<BBI")  # version, kind, checksum
_VERSION = 4
_CHANNEL = 0
#: A receiver first has room for so many bytes, which is enough for any reply to the first stage.
_FIRST_ROOM = 64 + 4 * MAX_ROWS
_ROOM_BYTES = 4  # of the message that announces a larger one
_PATIENT_S = 1e6  # The first stage's caller may pause for any time.


class Ring:
    """The links of one stage. ``deadline`` is the timeout for a reply, in seconds.

    Attributes:
        sent_bytes: The bytes that were sent, with headers and the transport's own.
    """

    def __init__(
        self, transport: Transport, index: int, num_stages: int, codec: AnyCodec, deadline: float
    ) -> None:
        self.sent_bytes = 0
        self._transport = transport
        self._index = index
        self._source = (index - 1) % num_stages
        self._target = (index + 1) % num_stages
        self._codec = codec
        self._deadline = deadline
        self._own_room = _FIRST_ROOM
        self._target_room = _FIRST_ROOM
        self._posted = collections.deque[Handle]()

    @property
    def expected(self) -> int:
        """The number of messages that were expected and not yet received."""
        return len(self._posted)

    def send(self, message: Message) -> None:
        """Send a message to the next stage, without waiting for it."""
        kind, payload = encode_message(message, self._codec)
        if len(payload) > self._target_room:
            self._target_room = len(payload)
            self._send_bytes(Kind.ROOM, len(payload).to_bytes(_ROOM_BYTES, "little"))
        self._send_bytes(kind, payload)

    def expect(self) -> None:
        """Post the receive of a further message, since some transports send nothing before."""
        size = _HEADER.size + self._own_room
        with self._name_stage():
            self._posted.append(self._transport.post_receive(self._source, _CHANNEL, size))

    def receive_reply(self) -> Message:
        """Return the oldest reply that the first stage has expected."""
        kind, payload = self._receive_bytes(self._deadline)
        if kind is Kind.ROOM:
            raise FrameError(f"stage {self._source} announces a reply that is too large")
        return decode_message(kind, payload, self._codec)

    def iter_messages(self) -> Iterator[Message]:
        """Yield the messages for a later stage, up to and including ``Close``."""
        self.expect()
        while True:
            kind, payload = self._receive_bytes(_PATIENT_S)
            if kind is Kind.CLOSE:
                yield Close()
                return
            if kind is Kind.ROOM:
                self._own_room = int.from_bytes(payload[:_ROOM_BYTES], "little")
            self.expect()  # The next piece travels while this one is computed.
            if kind is not Kind.ROOM:
                yield decode_message(kind, payload, self._codec)

    def flush(self) -> None:
        """Wait until all messages have left, since a transport may keep their buffers till then."""
        with self._name_stage():
            self._transport.flush(self._deadline)

    def _send_bytes(self, kind: Kind, payload: bytes) -> None:
        head = _HEADER.pack(_VERSION, kind, _compute_checksum(kind, payload))
        with self._name_stage():
            self._transport.send(self._target, _CHANNEL, [head, payload])
        self.sent_bytes += len(head) + len(payload) + self._transport.overhead_bytes

    def _receive_bytes(self, seconds: float) -> tuple[Kind, bytes]:
        source = self._source
        handle = self._posted.popleft()
        with self._name_stage(f"no token from stage {source}: "):
            data = bytes(self._transport.wait(handle, seconds))
        self._transport.release(handle)
        if len(data) < _HEADER.size:
            raise FrameError(f"stage {source} has sent {len(data)} bytes, less than a header")
        version, kind, checksum = _HEADER.unpack_from(data)
        payload = data[_HEADER.size :]
        if version != _VERSION or kind >= len(Kind):
            raise FrameError(f"stage {source} speaks another version: {version}, kind {kind}")
        if checksum != _compute_checksum(kind, payload):
            raise FrameError(f"the message from stage {source} is damaged")
        return Kind(kind), payload

    @contextlib.contextmanager
    def _name_stage(self, what: str = "") -> Iterator[None]:
        try:
            yield
        except TransportError as error:
            raise LinkError(f"stage {self._index}: {what}{error}") from error


def _compute_checksum(kind: int, payload: bytes) -> int:
    return xxhash.xxh32_intdigest(payload, seed=kind)
