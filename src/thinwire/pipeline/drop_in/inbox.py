"""Carry frames of any size, without knowing the size in advance.

gloo moves a message only after its receive was posted, with space for all of it. So frames travel
in pieces of a fixed maximum size, for which receives are posted ahead.
"""

from __future__ import annotations

import collections
import contextlib

from thinwire.network import Handle, Transport, TransportError

#: A shorter piece ends its frame. The pages that no piece reaches take no memory.
_PIECE_BYTES = 1 << 20
_PIECES_AHEAD = 32


def send_frame(transport: Transport, target: int, channel: int, data: bytes) -> None:
    """Send a frame to an ``Inbox``, without waiting for the link."""
    view = memoryview(data)
    for start in range(0, len(view) + 1, _PIECE_BYTES):
        transport.send(target, channel, [view[start : start + _PIECE_BYTES]])


class Inbox:
    """Receives the frames of one channel from one source, in their order."""

    def __init__(self, transport: Transport, source: int, channel: int) -> None:
        self._transport = transport
        self._source = source
        self._channel = channel
        self._posted: collections.deque[Handle] = collections.deque()

    def post_ahead(self, pieces: int = _PIECES_AHEAD) -> None:
        """Post receives until so many are waiting.

        Call it only while the source must still be running. Posting sends it a notice, and if that
        meets a closed socket, TCP drops the messages that are still on their way from there.
        """
        with contextlib.suppress(TransportError):  # The next wait says why the source is gone.
            while len(self._posted) < pieces:
                self._posted.append(self._post_one())

    def reserve(self, sizes: list[int]) -> None:
        """Let tensors of these sizes in bytes arrive, even if nobody waits for them yet."""
        pieces = sum(1 + (size + size // 16) // _PIECE_BYTES for size in sizes)
        if pieces > len(self._posted):
            self.post_ahead(pieces + _PIECES_AHEAD)

    def _post_one(self) -> Handle:
        return self._transport.post_receive(self._source, self._channel, _PIECE_BYTES)

    def receive_frame(self, max_bytes: int, timeout: float) -> bytearray:
        """Return the next frame. Raises TransportError if it does not arrive, or is too long."""
        data = bytearray()
        while len(data) <= max_bytes:
            if not self._posted:
                self.post_ahead()
            handle = self._posted.popleft() if self._posted else self._post_one()
            piece = self._transport.wait(handle, timeout)
            data += piece
            self._transport.release(handle)
            if len(piece) < _PIECE_BYTES:
                return data
        raise TransportError("it is far larger than the tensor to receive it")
