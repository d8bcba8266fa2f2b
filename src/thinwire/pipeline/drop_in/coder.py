"""Turn the tensors of all streams of a rank into frames and back, count them, and save them."""

from __future__ import annotations

import collections
import logging
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor

from thinwire.data_parallel.reducer import check_seed
from thinwire.frame import Direction, Place, Section
from thinwire.pipeline.cache_warning import CacheWarning
from thinwire.pipeline.drop_in.evidence import Origins
from thinwire.pipeline.drop_in.samples import needs_samples
from thinwire.pipeline.drop_in.stream import (
    EXACT,
    Arrival,
    Flag,
    Label,
    Stream,
    StreamEnd,
    StreamReceiver,
    StreamSender,
    read_place,
)
from thinwire.pipeline.drop_in.warnings import Warnings
from thinwire.pipeline.edge import Edge
from thinwire.pipeline.tensors import compute_on_host, is_compressible, is_mask, to_host
from thinwire.schemes import Scheme, scheme
from thinwire.store.references import ReferenceStore
from thinwire.utils.compatibility import Internal, internal
from thinwire.utils.errors import FrameError, SpecError

_LOG = logging.getLogger(__name__)
#: The defaults know nothing of the model, so they are cautious. With a bit less, the loss of the
#: small GPT strays four times as far from that of float32.
FORWARD = "delta(entropy:4,first=entropy:6,second=entropy:5,by=mean)"
BACKWARD = "tokenwise:6"
#: Far more than the tensors between a rank's stages and their neighbours.
_MAX_STREAMS = 1024
_LACKS_SAMPLES = (
    "%s sends activations as in a first visit and caches nothing, because it has not seen the "
    "model's input; in a loop of your own, call links.see(inputs) on the first stage for each "
    "micro-batch"
)
_LOOKS_LIKE_A_MASK = (
    "a tensor of shape %s is sent uncompressed whenever it has the values of an attention mask or "
    "of positions: very few different ones, very negative ones, or only whole numbers"
)


#: The direction in which an edge receives, by the one in which it sends.
_OPPOSITE = {
    Direction.FORWARD: Direction.BACKWARD,
    Direction.BACKWARD: Direction.FORWARD,
    Direction.CONTROL: Direction.CONTROL,
}
_REPORTED = {
    Direction.FORWARD: "forward_bytes",
    Direction.BACKWARD: "backward_bytes",
    Direction.CONTROL: "exact_bytes",
}


class _EdgeName(NamedTuple):
    peer: int
    number: int
    sends: Direction


class LinkCoder:
    """The edges of a rank. Each is created with its first message.

    ``layout`` describes where the model is cut, since a saved state suits no other cuts.
    ``overhead`` is the number of bytes that the transport adds to a message.
    """

    def __init__(
        self, forward: str, backward: str, ram: int, seed: int, layout: str = "", overhead: int = 0
    ) -> None:
        self.forward_scheme: Internal[Scheme] = scheme(str(forward))
        backward_scheme = scheme(str(backward))
        _check_schemes(self.forward_scheme, backward_scheme)
        check_seed(seed)
        if type(ram) is not int or ram < 0:
            raise ValueError(f"ram={ram!r} is not a number of bytes, such as 2**30")
        self._schemes = {
            Direction.FORWARD: self.forward_scheme,
            Direction.BACKWARD: backward_scheme,
            Direction.CONTROL: EXACT,
        }
        self._ram = ram
        self._seed = seed
        self._layout = layout
        self._overhead = overhead
        self._edges: dict[_EdgeName, Edge[StreamSender, StreamReceiver]] = {}
        self.origins: Internal[Origins] = Origins()
        self._cache_warning = CacheWarning()
        self.warnings: Internal[Warnings] = Warnings()

    @internal
    def encode(self, x: Tensor, peer: int, label: Label) -> bytes:
        """Return the frame of a tensor. One that does not suit its stream is sent exactly."""
        with compute_on_host():
            x = to_host(x)
            label = self._complete_label(x, label)
            sender = self._get_edge(peer, label.stream.edge, label.stream.direction).outgoing
            data = sender.build_frame(x, label)
        self._check_streams()
        if Flag.TRAINING in label.flags and label.stream.direction == Direction.FORWARD:
            self._check_cache(sender, label.stream.number)
        return data

    def _complete_label(self, x: Tensor, label: Label) -> Label:
        """Add what follows from the tensor's values, and from the scheme."""
        is_forward = label.stream.direction == Direction.FORWARD
        is_exact = label.stream.is_exact or not is_compressible(x)
        if is_forward and not is_exact and is_mask(x):
            self.warnings.log_once(_LOOKS_LIKE_A_MASK, list(x.shape))
            is_exact = True
        if is_exact:  # These leave no trace in the state, as they also cross in evaluation.
            if is_forward and label.stream.number == 0:  # It still begins its micro-batch.
                label = label._replace(flags=label.flags | Flag.FIRST)
            return label._replace(stream=Stream(Direction.CONTROL, label.stream.edge))
        if not label.is_training:
            return label
        flags = label.flags | Flag.AWAITS_GRADIENT if is_forward else label.flags
        if is_forward and label.samples is None and needs_samples(self.forward_scheme):
            self.warnings.log_once(_LACKS_SAMPLES, self.forward_scheme)
            return label._replace(flags=flags)
        return label._replace(flags=flags | Flag.TRAINING)

    @internal
    def decode(self, place: Place, sections: list[Section], peer: int, into: Tensor) -> Arrival:
        """Write the tensor of a frame ``into`` another.

        Raises ValueError if the frame is invalid, or does not fit ``into``.
        """
        stream, _ = read_place(place)
        if stream.direction not in _OPPOSITE:
            raise FrameError(f"a frame for {place} belongs to no link")
        receiver = self._get_edge(peer, stream.edge, _OPPOSITE[stream.direction]).incoming
        with compute_on_host():
            arrival = receiver.read_frame(place, sections, into)
        self._check_streams()
        self.origins.add(into, peer, arrival)
        return arrival

    def _get_edge(
        self, peer: int, number: int, sends: Direction
    ) -> Edge[StreamSender, StreamReceiver]:
        name = _EdgeName(peer, number, sends)
        if name not in self._edges:
            receives = _OPPOSITE[sends]
            settings = self._overhead, self._seed, self._ram
            self._edges[name] = Edge(
                StreamSender(self._schemes[sends], number, sends, *settings),
                StreamReceiver(self._schemes[receives], number, receives, *settings),
            )
        return self._edges[name]

    def _iter_links(self) -> Iterator[tuple[int, StreamEnd]]:
        """Yield the ends of all directed links, each with its peer."""
        for name, edge in list(self._edges.items()):
            for link in edge.links:
                yield name.peer, link

    def _list_stores(self, before_edge: float = float("inf")) -> list[ReferenceStore]:
        links = [link for _, link in self._iter_links() if link.edge < before_edge]
        stores = [state.store for link in links for state in link.states.values()]
        return [store for store in stores if store is not None]

    def _check_streams(self) -> None:
        if sum(len(link.progress) or 1 for _, link in self._iter_links()) > _MAX_STREAMS:
            raise ValueError(
                f"more than {_MAX_STREAMS} different tensors cross the links of this rank; call "
                "see() for each micro-batch on the first stage"
            )

    def _check_cache(self, sender: StreamSender, number: int) -> None:
        store = sender.states[number].store
        if store is None:
            return
        # If an earlier link's cache is as large, its sender warns for all ranks.
        if all(other.nbytes < store.nbytes for other in self._list_stores(sender.edge)):
            self._cache_warning.check(sender.scheme, [store])

    def report(self) -> dict[str, int]:
        """Return what this rank has sent since the links were created, evaluation included.

        Returns:
            A dictionary with ``sent_bytes`` for all messages and their headers, and
            ``uncompressed_bytes`` for the same tensors as PyTorch would send them. Of the bytes
            sent, ``forward_bytes`` are activations, ``backward_bytes`` their gradients, and
            ``exact_bytes`` all other tensors, which arrive unchanged. ``rows`` is the number of
            rows that were sent in training by a scheme with a cache, and ``revisits`` the number
            of those that were found in it. ``cache_bytes`` is the present size of this rank's
            caches.
        """
        totals: collections.Counter[str] = collections.Counter()
        for name, edge in list(self._edges.items()):
            totals.update(edge.outgoing.totals)
            totals[_REPORTED[name.sends]] += edge.outgoing.totals["sent_bytes"]
        totals["cache_bytes"] = sum(store.nbytes for store in self._list_stores())
        keys = "sent_bytes", "uncompressed_bytes", *_REPORTED.values(), "cache_bytes"
        return {key: totals[key] for key in (*keys, "rows", "revisits")}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's caches and counts of messages. Call it between two steps.

        Returns:
            A dictionary whose only key names the global rank, so that the states of all ranks can
            be in one checkpoint of ``torch.distributed.checkpoint``. ``torch.save`` accepts it too.
        """
        with compute_on_host():
            ends = tuple(
                (
                    *(link.role == "sender", peer, int(link.direction), link.edge, number),
                    link.save_stream(number),
                )
                for peer, link in self._iter_links()
                for number in link.progress
            )
        # A checkpoint treats a tuple as one value. Tensors would have to have their sizes already
        # before they are loaded.
        return {_name_rank(): (str(self.forward_scheme), self._ram, self._layout, ends)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore this rank's state. All ranks must load theirs, from the same checkpoint.

        If the state was saved with another forward scheme, a larger ``ram``, or other stages or
        ranks, a warning says so, and all samples begin with a first visit.

        Args:
            state: The result of ``state_dict`` on the same rank.

        Raises:
            ValueError: If ``state`` is not such a result. Nothing has changed.
        """
        streams = []
        try:
            forward, ram, layout, saved_ends = state[_name_rank()]
            if (scheme(forward), layout) != (self.forward_scheme, self._layout) or ram > self._ram:
                _LOG.warning(
                    "the links begin with empty caches, since their state was saved with "
                    "forward=%r and ram=%d, for %s",
                    *(forward, ram, layout),
                )
                saved_ends = ()
            for is_sender, peer, direction, edge, number, tensors in saved_ends:
                sends = Direction(direction) if is_sender else _OPPOSITE[direction]
                ends = self._get_edge(peer, edge, sends)
                link = ends.outgoing if is_sender else ends.incoming
                with compute_on_host():
                    streams.append((link, number, link.read_stream(tensors)))
        except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
            raise ValueError(
                f"this is not a state of the links of {_name_rank()}: {error!r}"
            ) from error
        for _, other in self._iter_links():
            other.progress.clear()
            other.states.clear()
        for link, number, saved in streams:
            link.add_stream(number, *saved)


def _name_rank() -> str:
    return f"rank{dist.get_rank() if dist.is_initialized() else 0}"


def _check_schemes(forward: Scheme, backward: Scheme) -> None:
    """Raise SpecError for a scheme that needs to know more of a step than its single messages."""
    if forward.shared_mask is not None:
        raise SpecError(f"forward {forward}: mask=shared is for gradients")
    if forward.by_activations:
        raise SpecError(f"forward {forward}: by=activation is for gradients")
    unknown = sorted(forward.required_context - {"token"})
    if unknown:
        raise SpecError(
            f"forward {forward} needs each step's {unknown[0]}, which these links don't see; use "
            "tw.Pipeline, or a scheme such as delta(int4)"
        )
    if forward.keyed is not None and forward.keyed.by == "slot":
        raise SpecError(
            f"forward {forward} needs each row's slot in the batch, which these links don't see; "
            "use tw.Pipeline, or leave key=slot out"
        )
    if backward.stateless() != backward:
        raise SpecError(
            f"backward {backward} depends on other messages, and these links code each gradient "
            "by itself; use tw.Pipeline, or a codec such as int8"
        )
