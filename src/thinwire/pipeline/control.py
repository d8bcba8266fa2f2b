"""Small messages between the ranks of a pipeline: a step's header and result, and aborts."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from typing import Any

from thinwire import frame
from thinwire.counters import LinkCounters
from thinwire.frame import Direction, Kind, Place
from thinwire.network import Handle, Transport, TransportError
from thinwire.pipeline.request import MAX_PREFIX_ROWS
from thinwire.store.references import DIGEST_BUCKETS
from thinwire.utils.background import Background
from thinwire.utils.errors import FrameError, LinkError, get_reason

_INIT, _HEADER, _RESULT, _TOPICS = range(4)
#: The topics have the remaining channels before those of the first link.
MOST_TOPICS = (1 << 16) - _TOPICS
_SMALL = 16384
_DIGITS = 24  # of a digest, with its separator


class Control:
    """Exchanges JSON values among all ranks, in frames that are counted and bounded like all
    others.

    Among more than two ranks, the values of a gather pass through rank 0, which also sends the
    headers. A step then needs no link between any other ranks but neighbours.

    ``addresses``: the ranks' transport addresses, in order; this one is ``addresses[rank]``.
    ``names``: the ranks' names in errors. Its channels are the first of the transport; links use
    those after them.
    """

    def __init__(
        self,
        transport: Transport,
        rank: int,
        addresses: Sequence[int],
        names: Sequence[str] | None = None,
    ) -> None:
        self.transport, self.rank, self.addresses = transport, rank, list(addresses)
        self._names = list(names or [f"rank {r}" for r in range(len(self.addresses))])
        self.deadline = 60.0
        self.counters = LinkCounters(-1, "control", "raw", overhead=transport.bytes_a_message)
        self.run = 0
        self._sequence = dict.fromkeys((_INIT, _HEADER, _RESULT), 0)
        self._max = {_INIT: 1 << 20, _HEADER: _SMALL, _RESULT: _SMALL}
        self._posted: dict[tuple[int, int], Handle] = {}
        self._partners = [0] if rank else self.others  # in a gather
        self._is_served = rank > 0 and len(self.addresses) > 2  # with the values of all ranks

    @property
    def others(self) -> list[int]:
        """All other ranks."""
        return [r for r in range(len(self.addresses)) if r != self.rank]

    def allow_rows(self, rows: int, tensors: int, positions: int = 0) -> None:
        """Raise the size limits so that messages can describe the ``rows`` of a step.

        They hold ids, lengths and versions as digits, and the rows' versions and partial digests
        for each of the ``tensors`` on links. A packed row may hold as many texts as it has
        ``positions``.
        """
        texts = positions * rows
        rows *= 1 + MAX_PREFIX_ROWS  # Each sample may be a micro-batch with a prefix.
        self._max[_HEADER] = _SMALL + 96 * rows + 2 * texts
        self._max[_RESULT] = _SMALL + 96 * rows + tensors * (_DIGITS * DIGEST_BUCKETS + 48 * rows)

    # Collective operations.

    def gather_setup(self, value: Any) -> list[Any]:
        """Return all ranks' JSON values, in rank order."""
        return self._gather(_INIT, value)

    def gather_result(self, value: Any) -> list[Any]:
        """Return all ranks' JSON values at the end of a step, in rank order."""
        values = self._gather(_RESULT, value)
        for other in self._partners:
            # after its last step a rank may exit at once; a later receive reports that
            with contextlib.suppress(LinkError):
                self._post(_RESULT, other)
        return values

    def broadcast_header(self, value: Any | None) -> Any:
        """Return the JSON value of rank 0, which has the first stage, on every rank."""
        if self.rank == 0:
            for other in self.others:
                self._send(_HEADER, other, value)
        else:
            value = self._receive(_HEADER, 0)
        self._sequence[_HEADER] += 1
        if self.rank != 0:
            self._post(_HEADER, 0)
        return value

    def abort(self, kind: str, why: str) -> None:
        """Tell the ranks that may wait for this one that it aborts; rank 0 tells all others."""
        section = frame.abort_section(kind, why)
        for sub in (_INIT, _HEADER, _RESULT):
            parts = frame.build(self._place(sub), [section])
            for other in self._partners:
                with contextlib.suppress(TransportError):  # a rank that is gone need not know
                    self.transport.send(self.addresses[other], sub, parts)

    # Messages within a step, at most one on each numbered topic.

    def expect(self, topic: int, source: int, max_bytes: int) -> None:
        """Post the receive for the value that ``source`` sends on a topic in this step."""
        self._max[_TOPICS + topic] = _SMALL + max_bytes
        self._post(_TOPICS + topic, source)

    def tell(self, topic: int, value: Any) -> None:
        """Send a JSON value to all other ranks, without waiting for them."""
        for other in self.others:
            self._send(_TOPICS + topic, other, value)

    def hear(self, topic: int, source: int) -> Any:
        """Return the JSON value that was expected on a topic."""
        return self._receive(_TOPICS + topic, source)

    # Implementation.

    def _gather(self, sub: int, value: Any) -> list[Any]:
        for other in self._partners:
            self._post(sub, other)
        if self.rank == 0 and len(self.addresses) > 2:
            values = self._serve_gather(sub, value)
        elif self._is_served:
            self._send(sub, 0, value)
            values = self._receive(sub, 0)
            if not isinstance(values, list) or len(values) != len(self.addresses):
                raise LinkError("rank 0 has not sent a value for each rank")
        else:  # Two ranks send at the same time.
            values = [value] * len(self.addresses)
            for other in self.others:
                self._send(sub, other, value)
                values[other] = self._receive(sub, other)
        self._sequence[sub] += 1
        return values

    def _serve_gather(self, sub: int, value: Any) -> list[Any]:
        """Receive the values of all other ranks, and send each of them the whole list."""
        values = [value]
        # A wait that times out closes all connections of gloo, so this thread keeps the time.
        receiving = Background(lambda: values.extend(self._receive(sub, k) for k in self.others))
        try:
            if not receiving.ended(self.deadline):
                raise self._error("from", len(values), f"none arrived within {self.deadline:g} s")
            receiving.result()
        except LinkError as error:
            self.abort(*get_reason(error, self.rank))  # The others would blame this rank.
            raise
        for other in self.others:
            self._send(sub, other, values, count=len(values))
        return values

    def _place(self, sub: int) -> Place:
        sequence = self._sequence.get(sub, self._sequence[_HEADER])  # topics count by steps
        return Place(self.run if sub != _INIT else 0, sequence, sub, 0xFFFF, Direction.CONTROL)

    def _post(self, sub: int, source: int) -> None:
        if (sub, source) in self._posted:
            return
        most = self._max[sub]
        if self._is_served and sub in (_INIT, _RESULT):
            most *= len(self.addresses)
        try:
            handle = self.transport.post_receive(self.addresses[source], sub, most)
        except TransportError as error:
            raise self._error("from", source, error) from error
        self._posted[sub, source] = handle

    def _send(self, sub: int, target: int, value: Any, count: int = 1) -> None:
        section = frame.text_section(Kind.CONTROL, json.dumps(value, separators=(",", ":")))
        size = frame.nbytes([section])
        if size > count * self._max.get(sub, size):
            raise LinkError(f"a control message of {size} bytes; at most {self._max[sub]} are read")
        self.counters.count([section], size, [0], True)
        parts = frame.build(self._place(sub), [section])
        try:
            self.transport.send(self.addresses[target], sub, parts)
        except TransportError as error:
            raise self._error("to", target, error) from error

    def _error(self, direction: str, other: int, why: Exception | str) -> LinkError:
        own_name, other_name = f"rank {self.rank}", self._names[other]
        return LinkError(f"{own_name}: no control message {direction} {other_name}: {why}")

    def _receive(self, sub: int, source: int) -> Any:
        self._post(sub, source)
        place = self._place(sub)
        timeout = self.deadline
        if len(self.addresses) > 2 and sub in (_INIT, _RESULT):
            timeout *= 2  # ``_serve_gather`` has to give up first, as only it knows who is missing.
        try:
            data = self.transport.wait(self._posted.pop((sub, source)), timeout)
            actual, sections = frame.parse(data)
            frame.raise_abort(sections)
            if actual != place or len(sections) != 1:
                raise FrameError(f"a frame for {actual} arrived where {place} was expected")
        except (TransportError, FrameError) as error:
            raise self._error("from", source, error) from error
        try:
            return json.loads(bytes(sections[0].payload.numpy()))
        except ValueError as error:
            raise LinkError(f"rank {source} sent invalid JSON") from error
