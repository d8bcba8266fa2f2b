"""Message exchange between the ranks of a group, as one of them sees it.

All ranks run the same operations in the same order: a frame names its step, bucket and round, and
any other frame is refused. Receives are posted before anything is sent, so that transfers run while
this rank computes. Everything happens in the calling thread.
"""

from __future__ import annotations

import contextlib
import json
import random
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from thinwire import frame
from thinwire.counters import LinkCounters
from thinwire.frame import Direction, Kind, Place, Section
from thinwire.network import Transport
from thinwire.network.transport import ConnectionLost, Handle, TransportError
from thinwire.utils.errors import FrameError, LinkError, PeerAborted, find_origin
from thinwire.utils.internal import Internal

T = TypeVar("T")
_SETUP = 0
_MAX_SETUP_NBYTES = 1 << 24
#: Each round of a bucket has a channel, after the one for setup messages.
ROUNDS = 4
_DRAIN_SECONDS = 1.0
#: Every message has room for the reason why a rank aborts.
_ABORT_NBYTES = 4096


class Peers:
    """This rank among the ``addresses`` of ``transport`` (default: all of them), in their order.

    ``deadline``: seconds that a message may take. ``what``: what the messages carry, for errors and
    counters. ``channel``: the first of the ``1 + ROUNDS`` transport channels to use. ``run``: a
    random number that the ranks share and that marks their frames; None: they agree on one here.

    Once ``keep_going`` is set, a rank whose connection ends is added to ``lost`` and left out of
    later rounds. That suits only messages which are received by ``Round.arrivals``, such as the
    votes of a ``ReplicaGroup``.
    """

    def __init__(
        self,
        transport: Transport,
        addresses: Sequence[int] | None = None,
        deadline: float = 300.0,
        what: str = "gradients",
        channel: int = 0,
        run: int | None = None,
    ) -> None:
        self.transport, self.deadline, self._what = transport, deadline, what
        self.channel = channel
        self.addresses = list(range(transport.size) if addresses is None else addresses)
        self.rank = self.addresses.index(transport.address)
        self.size = self.slots = len(self.addresses)
        self.generation = 0
        self.counters = LinkCounters(-1, "exchange", what, overhead=transport.bytes_a_message)
        self.run = run or 0
        self.step = 0
        self.num_agreements: Internal[int] = 0
        self.is_aborted: Internal[bool] = False
        self.keep_going = False
        self.lost: set[int] = set()
        if run is None:  # all ranks take the first one's
            self.run = int(self.gather(random.SystemRandom().getrandbits(63))[0])

    @property
    def others(self) -> list[int]:
        """All other ranks, beginning with the next one, so that not all ranks send to the same one
        first."""
        ranks = ((self.rank + k) % self.size for k in range(1, self.size))
        return [rank for rank in ranks if rank not in self.lost]

    def attempt(self, exchange: Callable[[], T]) -> T:
        """Return the result of ``exchange``, which a ``ReplicaGroup`` repeats after a loss."""
        return exchange()

    def without(self, lost: Collection[int]) -> Peers:
        """Return a group of the remaining ranks, in which none may be lost; to be used between two
        steps of this one."""
        addresses = [address for rank, address in enumerate(self.addresses) if rank not in lost]
        self.flush()
        rest = Peers(self.transport, addresses, self.deadline, self._what, self.channel, self.run)
        rest.counters = self.counters
        return rest

    def gather(self, value: Any) -> list[Any]:
        """Return all ranks' JSON values, in rank order; only between two steps (collective)."""
        return self.tell(value, _MAX_SETUP_NBYTES, train=False)()

    def tell(
        self, value: Any, most: int = _ABORT_NBYTES, train: bool = True
    ) -> Callable[[], list[Any]]:
        """Send all ranks a JSON value of at most ``most`` bytes (collective).

        Returns a function that waits for the other ranks' values and returns all of them in rank
        order. ``train``: whether to count the message as part of a training step.
        """
        text = json.dumps(value, separators=(",", ":"))
        section = frame.text_section(Kind.CONTROL, text)
        if section.payload.numel() > most:
            raise LinkError(f"{self._what}: a setup message of {len(text)} characters is too long")
        setup = Round(self, _SETUP, self.num_agreements, [most] * self.size)
        self.num_agreements += 1
        for other in self.others:
            setup.send(other, [section], 0, train)
        return lambda: self._receive_values(value, setup)

    def weight_of(self, samples: float) -> float:
        """Return this rank's factor in a mean that is weighted by ``samples`` (collective)."""
        total = sum(self.tell(samples)())
        return samples * self.size / total if total else 1.0

    def _receive_values(self, value: Any, setup: Round) -> list[Any]:
        """Receive the other ranks' values in a round in which this rank has sent ``value``."""
        values = {self.rank: value}
        for other, (section,) in setup.arrivals():
            try:
                values[other] = json.loads(bytes(section.payload.numpy()))
            except ValueError as error:
                raise LinkError(f"{self._what}: rank {other} sent invalid JSON") from error
        setup.close()
        return [values[rank] for rank in sorted(values)]

    def broadcast(self, x: Tensor) -> None:
        """Overwrite ``x``, contiguous and on the CPU, with the first rank's values (collective)."""
        for part in x.view(-1).view(torch.uint8).split(_MAX_SETUP_NBYTES):
            most = [part.numel()] + [0] * (self.size - 1)
            setup = Round(self, _SETUP, self.num_agreements, most)
            self.num_agreements += 1
            payload = part if self.rank == 0 else part[:0]
            for other in self.others:
                setup.send(other, [Section(Kind.CONTROL, payload=payload)], 0, train=False)
            received = {other: setup.receive(other) for other in self.others}
            if self.rank:
                if len(received[0]) != 1 or received[0][0].payload.numel() != part.numel():
                    raise setup.refuse(0, f"expected {part.numel()} bytes of a tensor")
                part.copy_(received[0][0].payload)
            setup.close()
            self.transport.flush(self.deadline)  # so that only one part is in memory

    def begin_step(self) -> None:
        """Advance to the next step, on all ranks."""
        self.flush()  # the last step's messages have arrived by now, or nearly
        self.step += 1

    def flush(self) -> None:
        """Wait until all ranks that are not lost have received what was sent to them."""
        while True:
            try:
                return self.transport.flush(self.deadline)
            except TransportError as error:
                if not self.survives(error):
                    raise LinkError(
                        f"rank {self.rank}: {self._what} of the last step: {error}"
                    ) from error

    def survives(self, error: BaseException | None) -> bool:
        """Return whether this rank goes on after an error of the transport."""
        return self.keep_going and isinstance(error, ConnectionLost)

    def round(self, number: int, bucket: int, most: Sequence[int] | Mapping[int, int]) -> Round:
        """Begin round ``number``, from 1 on, of a bucket.

        A message of up to ``most[r]`` payload bytes comes from each rank r in ``most``, and this
        rank sends to those that name it. A list stands for all ranks. Rounds that are ``ROUNDS``
        apart share a channel: begin one only when the other is over.
        """
        assert number >= 1, number
        return Round(self, number, bucket, most)

    @contextlib.contextmanager
    def shared(self) -> Iterator[None]:
        """Tell the other ranks if this one leaves the block by an exception, and why."""
        try:
            yield
        except BaseException as error:
            origin = find_origin(error)
            kind = origin.kind if isinstance(origin, PeerAborted) else type(origin).__name__
            text = str(origin).strip().partition("\n")[0]
            self.abort(kind, f"rank {self.rank}: {text}")
            raise

    def abort(self, kind: str, why: str) -> None:
        """Tell all ranks, wherever they wait for this one, that it aborts, with the name and text
        of its error."""
        self.is_aborted = True
        section = frame.abort_section(kind, why)
        parts = frame.build(Place(self.run, self.step, 0, 0, Direction.EXCHANGE), [section])
        for channel in range(1 + ROUNDS):
            for other in self.others:
                with contextlib.suppress(TransportError):  # a rank that is gone need not know
                    self.transport.send(self.addresses[other], self.channel + channel, parts)
        self.transport.drain(_DRAIN_SECONDS)

    def close(self) -> None:
        """Release the transport, once the other ranks have received everything."""
        if not self.is_aborted:
            with contextlib.suppress(LinkError):  # a rank that is gone receives nothing
                self.flush()
        self.transport.close()


class Round:
    """One message from each of this rank's ``partners``; creating it posts the receives."""

    def __init__(
        self, peers: Peers, number: int, bucket: int, most: Sequence[int] | Mapping[int, int]
    ) -> None:
        self.peers, self._number = peers, number
        self._channel = peers.channel + (1 + (number - 1) % ROUNDS if number else _SETUP)
        self._place = Place(peers.run, peers.step, bucket, number, Direction.EXCHANGE)
        self._handles: dict[int, Handle] = {}
        named = most if isinstance(most, Mapping) else range(peers.size)
        self._most = most
        #: In the order of ``Peers.others``.
        self.partners = [other for other in peers.others if other in named]
        for other in self.partners:
            nbytes = frame.MIN_BYTES + 2 * frame.MAX_ENTRY_BYTES + most[other] + _ABORT_NBYTES
            try:
                self._handles[other] = peers.transport.post_receive(
                    peers.addresses[other], self._channel, nbytes
                )
            except TransportError as error:
                self._lose("from", other, error)

    def send(
        self, target: int, sections: Sequence[Section], values: int, train: bool = True
    ) -> None:
        """Send ``sections``, the first of which holds ``values`` values, to rank ``target``."""
        peers = self.peers
        message = list(sections)
        sizes = [values] + [0] * (len(message) - 1)
        peers.counters.count(message, frame.nbytes(message), sizes, train)
        try:
            parts = frame.build(self._place, message)
            peers.transport.send(peers.addresses[target], self._channel, parts)
        except TransportError as error:
            self._lose("to", target, error)

    def receive(self, source: int) -> list[Section]:
        """Return the sections from rank ``source``; their payloads are valid until ``close``."""
        peers = self.peers
        try:
            data = peers.transport.wait(self._handles[source], peers.deadline)
            place, sections = frame.parse(data)
            frame.raise_abort(sections)
            if place != self._place:
                raise FrameError(f"a frame for {place} arrived where {self._place} was expected")
        except (TransportError, FrameError) as error:
            raise self._error("from", source, error) from error
        size = sum(section.payload.numel() for section in sections)
        if size > self._most[source]:
            raise self.refuse(
                source,
                f"{size} payload bytes, of which the round names {self._most[source]} at most",
            )
        return sections

    def arrivals(self) -> Iterator[tuple[int, list[Section]]]:
        """Yield each partner that is not lost, in rank order, and the sections from it."""
        for source in sorted(set(self.partners) - self.peers.lost):
            try:
                yield source, self.receive(source)
            except LinkError as error:
                if not self.peers.survives(error.__cause__):
                    raise
                self.peers.lost.add(source)

    def _lose(self, direction: str, other: int, error: TransportError) -> None:
        if not self.peers.survives(error):
            raise self._error(direction, other, error) from error
        self.peers.lost.add(other)

    def refuse(self, source: int, why: str) -> LinkError:
        """Return the error for an invalid message from ``source``."""
        return self._error("from", source, why)

    def close(self) -> None:
        """Release the receive buffers; everything received must be decoded."""
        for handle in self._handles.values():
            self.peers.transport.release(handle)

    def _error(self, direction: str, other: int, why: Exception | str) -> LinkError:
        where = (
            f"bucket {self._place.microbatch}, round {self._number}" if self._number else "setup"
        )
        what = self.peers._what  # noqa: SLF001
        return LinkError(
            f"rank {self.peers.rank}: no {what} {direction} rank {other} ({where}): {why}"
        )
