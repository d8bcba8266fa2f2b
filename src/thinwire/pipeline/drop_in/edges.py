"""The edges of a rank, each created with its first message, and their saved state."""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from thinwire.frame import Direction
from thinwire.pipeline.drop_in.budget import is_weighted
from thinwire.pipeline.drop_in.labels import Stream
from thinwire.pipeline.drop_in.plans import Plans
from thinwire.pipeline.drop_in.stream import (
    EXACT,
    Settings,
    StreamEnd,
    StreamReceiver,
    StreamSender,
)
from thinwire.pipeline.edge import Edge
from thinwire.schemes import Scheme, Value, scheme
from thinwire.schemes.base import RAW
from thinwire.store.references import ReferenceStore
from thinwire.utils.errors import FrameError

_LOG = logging.getLogger(__name__)
#: Far more than the tensors between a rank's stages and their neighbours.
_MAX_STREAMS = 1024
#: Weighted AQ-SGD takes over the references of a state that was saved with this scheme.
_UNWEIGHTED = "delta(entropy:4,first=entropy:6,second=entropy:5,by=mean)"
#: The direction in which an edge receives, by the one in which it sends.
_OPPOSITE = {
    Direction.FORWARD: Direction.BACKWARD,
    Direction.BACKWARD: Direction.FORWARD,
    Direction.CONTROL: Direction.CONTROL,
}


class _EdgeName(NamedTuple):
    peer: int
    number: int
    sends: Direction


class Edges:
    """Holds the ends of a rank's links, for all of its threads.

    ``cuts`` describes where the model is cut, since a saved state suits no other cuts. All edges
    to the ``spared`` peers are off.
    """

    def __init__(
        self, plans: Plans, settings: Settings, cuts: str, spared: Collection[int]
    ) -> None:
        self._plans = plans
        self._settings = settings
        self._cuts = cuts
        self.spared = spared
        self._edges: dict[_EdgeName, Edge[StreamSender, StreamReceiver]] = {}
        self._lock = threading.Lock()

    def is_off(self, peer: int, edge: int) -> bool:
        """Return whether an edge to a peer is not compressed."""
        return peer in self.spared or self._plans.usual.schemes(edge) is None

    def _get_scheme(self, peer: int, stream: Stream, is_fine: bool = False) -> Scheme:
        if stream.is_exact:
            return EXACT
        plan = self._plans.fine if is_fine else self._plans.usual
        schemes = None if peer in self.spared else plan.schemes(stream.edge)
        # The links carry an edge that is off if torch can't.
        return Value(RAW) if schemes is None else schemes[stream.direction]

    def get_sender(self, peer: int, stream: Stream) -> StreamSender:
        """Return the end that sends a stream to a peer."""
        return self._get_edge(_EdgeName(peer, stream.edge, stream.direction)).outgoing

    def get_receiver(self, peer: int, stream: Stream) -> StreamReceiver:
        """Return the end that receives a stream from a peer. Raises FrameError if none can."""
        if stream.direction not in _OPPOSITE:
            raise FrameError(f"a frame in the direction {stream.direction.name} is of no link")
        return self._get_edge(_EdgeName(peer, stream.edge, _OPPOSITE[stream.direction])).incoming

    def _get_edge(self, name: _EdgeName) -> Edge[StreamSender, StreamReceiver]:
        with self._lock:
            if name not in self._edges:
                sent = Stream(name.sends, name.number)
                received = Stream(_OPPOSITE[name.sends], name.number)
                sender = self._make_end(StreamSender, name.peer, sent)
                receiver = self._make_end(StreamReceiver, name.peer, received)
                receiver.lessons = sender.lessons
                self._edges[name] = Edge(sender, receiver)
            return self._edges[name]

    def _make_end(self, kind: type[StreamEnd], peer: int, stream: Stream) -> Any:
        schemes = self._get_scheme(peer, stream), self._get_scheme(peer, stream, is_fine=True)
        return kind(*schemes, stream.edge, stream.direction, self._settings)

    def iter_links(self) -> Iterator[tuple[int, StreamEnd]]:
        """Yield the ends of all directed links, each with its peer."""
        for name, edge in list(self._edges.items()):
            for link in edge.links:
                yield name.peer, link

    def list_stores(self, before_edge: float = float("inf")) -> list[ReferenceStore]:
        """Return the caches of the links."""
        links = [link for _, link in self.iter_links() if link.edge < before_edge]
        stores = [state.store for link in links for state in list(link.states.values())]
        return list({id(store): store for store in stores if store is not None}.values())

    def check_streams(self) -> None:
        """Raise ValueError if the streams have become too many."""
        if sum(len(link.progress) or 1 for _, link in self.iter_links()) > _MAX_STREAMS:
            raise ValueError(
                f"more than {_MAX_STREAMS} different tensors cross the links of this rank; call "
                "see() for each micro-batch on the first stage"
            )

    def save(self) -> tuple[Any, ...]:
        """Return a copy of the state."""
        ends = tuple(
            (
                *(link.role == "sender", peer, int(link.direction), link.edge, number),
                link.save_stream(number),
            )
            for peer, link in self.iter_links()
            for number in link.progress
        )
        specs = {
            (peer, edge): str(self._get_scheme(peer, Stream(Direction.FORWARD, edge)))
            for _, peer, _, edge, _, _ in ends
        }
        return specs, self._settings.ram, self._cuts, ends

    def load(self, state: tuple[Any, ...]) -> None:
        """Restore a result of ``save``. If that raises an error, nothing has changed."""
        specs, ram, cuts, ends = _upgrade_state(state)
        is_alike = cuts == self._cuts and ram <= self._settings.ram
        streams = []
        dropped = set()
        for is_sender, peer, direction, edge, number, tensors in ends:
            if self.is_off(peer, edge):
                continue
            spec = specs[peer, edge]
            saved = scheme(spec)
            own = self._get_scheme(peer, Stream(Direction.FORWARD, edge))
            if not (is_alike and _can_continue(saved, own)):
                dropped.add(spec)
                continue
            stream = Stream(Direction(direction), edge)
            link = self.get_sender(peer, stream) if is_sender else self.get_receiver(peer, stream)
            saved = saved if stream.direction == Direction.FORWARD else link.scheme
            streams.append((link, number, link.read_stream(tensors, saved)))
        if dropped:
            _LOG.warning(
                "the links begin with empty caches, since their state was saved with "
                "forward=%r and ram=%d, for %s",
                *(min(dropped), ram, cuts),
            )
        for edge in self._edges.values():
            edge.outgoing.lessons.clear()
            for other in edge.links:
                other.progress.clear()
                other.states.clear()
        for link, number, loaded in streams:
            link.add_stream(number, *loaded)


def _upgrade_state(state: tuple[Any, ...]) -> tuple[Any, ...]:
    """Give each edge its scheme in a state of an earlier release, which has one for all edges."""
    specs, ram, cuts, ends = state
    if isinstance(specs, str):
        specs = {(peer, edge): specs for _, peer, _, edge, _, _ in ends}
    return specs, ram, cuts, ends


def _can_continue(saved: Scheme, own: Scheme) -> bool:
    """Return whether a link takes over the state of a scheme. Weighted AQ-SGD may change bits."""
    is_related = is_weighted(saved) or saved == scheme(_UNWEIGHTED)
    return saved == own or (is_related and is_weighted(own) and saved.keyed == own.keyed)
