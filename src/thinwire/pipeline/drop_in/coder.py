"""Turn the tensors of all streams of a rank into frames and back, count them, and save them."""

from __future__ import annotations

import collections
import logging
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor

from thinwire import frame
from thinwire.counters import LinkCounters
from thinwire.data_parallel.reducer import check_seed
from thinwire.frame import Direction
from thinwire.pipeline.cache_warning import CacheWarning
from thinwire.pipeline.drop_in.samples import Samples, needs_samples
from thinwire.pipeline.drop_in.stream import (
    EXACT,
    UNCOMPRESSED,
    Flag,
    Stream,
    StreamEnd,
    read_place,
)
from thinwire.pipeline.tensors import compute_on_host, is_compressible, is_mask, to_host
from thinwire.schemes import Scheme, Value, scheme
from thinwire.store.references import ROW_OVERHEAD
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
    "a tensor of shape %s is sent uncompressed whenever it has the values of an attention mask: "
    "very few different ones, or very negative ones"
)


class _EndName(NamedTuple):
    is_sender: bool
    peer: int
    stream: Stream


class LinkCoder:
    """The ends of all streams of a rank. Each is created with its first message.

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
        self._ends: dict[_EndName, StreamEnd] = {}
        self._counters: dict[tuple[Direction, int, int], LinkCounters] = {}
        self._visits: collections.Counter[str] = collections.Counter()
        self._cache_warning = CacheWarning()
        self._warnings: set[str] = set()

    @internal
    def encode(
        self, x: Tensor, peer: int, stream: Stream, samples: Samples | None, is_training: bool
    ) -> bytes:
        """Return the frame of a tensor. One that does not suit ``stream`` is sent exactly."""
        with compute_on_host():
            x = to_host(x)
            if not is_compressible(x):
                stream = UNCOMPRESSED
            if stream.direction == Direction.FORWARD and is_mask(x):
                self.warn_once(_LOOKS_LIKE_A_MASK, list(x.shape))
                stream = UNCOMPRESSED
            lacks_samples = samples is None and needs_samples(self.forward_scheme)
            if stream.direction == Direction.FORWARD and is_training and lacks_samples:
                self.warn_once(_LACKS_SAMPLES, self.forward_scheme)
                is_training = False
            # Exact tensors leave no trace in the state, as they also cross in evaluation.
            flags = Flag.TRAINING if is_training and stream != UNCOMPRESSED else Flag(0)
            end = self._get_end(_EndName(True, peer, stream), flags)
            place, sections = end.encode(x, samples, flags)
        data = b"".join(frame.build(place, sections))
        self._count(end, x, len(data), is_training)
        if is_training and end.state.store is not None:
            self._count_visits(end, samples, sections[0].shape[0])
        return data

    @internal
    def decode(self, data: frame.Buffer, peer: int, into: Tensor) -> tuple[Stream, Samples | None]:
        """Write the tensor of a frame ``into`` another, and return its stream and its samples.

        Raises:
            ValueError: If the frame is invalid, or does not fit ``into``.
            PeerAborted: If it says that the sender has failed.
        """
        with compute_on_host():
            place, sections = frame.parse(data)
            frame.raise_abort(sections)
            stream, flags = read_place(place)
            if stream.direction not in self._schemes:
                raise FrameError(f"a frame for {place} belongs to no link")
            end = self._get_end(_EndName(False, peer, stream), flags)
            return stream, end.decode(place, sections, into)

    def _get_end(self, name: _EndName, flags: Flag) -> StreamEnd:
        end = self._ends.get(name) or self._make_end(name)
        if Flag.TRAINING in flags:
            self._ends[name] = end
        if len(self._ends) > _MAX_STREAMS:
            raise ValueError(
                f"more than {_MAX_STREAMS} different tensors cross the links of this rank; call "
                "see() for each micro-batch on the first stage"
            )
        return end

    def _make_end(self, name: _EndName) -> StreamEnd:
        chosen = self._schemes[name.stream.direction]
        state = chosen.sender() if name.is_sender else chosen.receiver()
        if state.store is not None:
            state.store.row_overhead = ROW_OVERHEAD
            state.store.set_capacity(self._ram)
        return StreamEnd(name.stream, chosen, self._seed, state)

    @internal
    def warn_once(self, message: str, *args: object) -> None:
        """Log a warning, unless these links have logged one with this ``message`` before."""
        if message not in self._warnings:
            self._warnings.add(message)
            _LOG.warning(message, *args)

    def _count(self, end: StreamEnd, x: Tensor, nbytes: int, is_training: bool) -> None:
        direction, edge, _ = end.stream
        key = direction, edge, x.itemsize
        if key not in self._counters:
            self._counters[key] = LinkCounters(
                edge,
                direction.name.lower(),
                str(end.scheme),
                overhead=self._overhead,
                value_bytes=x.itemsize,
            )
        counters = self._counters[key]
        tally = counters.training if is_training else counters.evaluation
        tally.add(nbytes, nbytes, x.numel())

    def _count_visits(self, end: StreamEnd, samples: Samples | None, rows: int) -> None:
        assert samples is not None
        # A sample that occurs twice in a message is sent as a value the second time.
        versions = end.state.store.versions(list(set(samples.get_keys(rows))))
        self._visits["rows"] += rows
        self._visits["revisits"] += sum(version > 1 for version in versions)
        # If an earlier link's cache is as large, its sender warns for all ranks.
        earlier = [e.state.store for e in self._ends.values() if e.stream.edge < end.stream.edge]
        if not any(store and store.nbytes >= end.state.store.nbytes for store in earlier):
            self._cache_warning.check(end.scheme, [end.state.store])

    def report(self) -> dict[str, int]:
        """Return what this rank has sent since the links were created, evaluation included.

        Returns:
            A dictionary with ``sent_bytes`` for all messages and their headers, and
            ``uncompressed_bytes`` for the same tensors as PyTorch would send them. Of the bytes
            sent, ``forward_bytes`` are activations and ``backward_bytes`` their gradients. ``rows``
            is the number of rows that were sent in training by a scheme with a cache, and
            ``revisits`` the number of those that were found in it. ``cache_bytes`` is the present
            size of this rank's caches.
        """
        totals = dict.fromkeys(["sent", "uncompressed", "forward", "backward"], 0)
        for counters in self._counters.values():
            link = counters.report()
            sent = link["sent_bytes"] + link["evaluation_sent_bytes"]
            totals["sent"] += sent
            totals["uncompressed"] += link["uncompressed_bytes"]
            totals["uncompressed"] += link["evaluation_uncompressed_bytes"]
            if counters.direction in totals:
                totals[counters.direction] += sent
        stores = [end.state.store for end in self._ends.values()]
        totals["cache"] = sum(store.nbytes for store in stores if store is not None)
        report = {f"{name}_bytes": nbytes for name, nbytes in totals.items()}
        return report | {name: self._visits[name] for name in ("rows", "revisits")}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's caches and counts of messages. Call it between two steps.

        Returns:
            A dictionary whose only key names the global rank, so that the states of all ranks can
            be in one checkpoint of ``torch.distributed.checkpoint``. ``torch.save`` accepts it too.
        """
        with compute_on_host():
            ends = tuple(
                (name.is_sender, name.peer, *map(int, name.stream), end.state_dict())
                for name, end in self._ends.items()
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
        ends = {}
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
                name = _EndName(is_sender, peer, Stream(Direction(direction), edge, number))
                with compute_on_host():
                    ends[name] = self._make_end(name)
                    ends[name].load_state_dict({key: x.cpu() for key, x in tensors.items()})
        except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
            raise ValueError(
                f"this is not a state of the links of {_name_rank()}: {error!r}"
            ) from error
        self._ends = ends


def _name_rank() -> str:
    return f"rank{dist.get_rank() if dist.is_initialized() else 0}"


def _check_schemes(forward: Scheme, backward: Scheme) -> None:
    """Raise SpecError for a scheme that needs to know more of a step than its single messages."""
    if forward.shared_mask is not None:
        raise SpecError(f"forward {forward}: mask=shared is for gradients")
    if forward.by_activations and not isinstance(forward, Value):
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
