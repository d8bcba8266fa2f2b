"""The framing of single messages. A stream carries one tensor of one edge in one direction.

The caller's loop does not say where its steps begin, so each message is a step of the scheme.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import itertools
import struct
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor

from thinwire import frame
from thinwire.codecs import codec
from thinwire.counters import Timers
from thinwire.frame import Direction, Kind, Place, Section
from thinwire.pipeline.drop_in import samples as rows
from thinwire.pipeline.drop_in.samples import Samples
from thinwire.pipeline.edge import Coder, Decoder, Encoder
from thinwire.schemes import Scheme, Value, Visit
from thinwire.schemes.prediction.expectations import form_of
from thinwire.store.references import ROW_OVERHEAD
from thinwire.utils.errors import FrameError, NonFiniteError

#: The scheme of all that must arrive unchanged. Masks can be larger than the activations.
EXACT = Value(codec("raw:zstd"))
_FLAG_BITS = 8
_MAX_NUMBER = 1 << 24
_MAX_COUNT = 1 << 32


class Flag(enum.IntFlag):
    """How a message was coded. A frame has these below its stream's number, as its micro-batch."""

    TRAINING = 1  # It changes the state of both ends.
    TRANSPOSED = 2  # The tensor had its positions first.
    UNFIT = 4  # The scheme could not encode its values, which are therefore exact.
    RETURNING = 8  # It is among the gradients of a schedule.
    FIRST = 16  # It is the first float tensor of its micro-batch.
    AWAITS_GRADIENT = 32


NO_FLAGS = Flag(0)


class Stream(NamedTuple):
    """The name of a stream. Tensors that are not compressed have the direction ``CONTROL``."""

    direction: Direction
    edge: int = 0
    number: int = 0

    @property
    def is_exact(self) -> bool:
        """Whether its tensors arrive unchanged."""
        return self.direction == Direction.CONTROL


UNCOMPRESSED = Stream(Direction.CONTROL)


@dataclasses.dataclass(frozen=True, eq=False)
class Arrival:
    """A tensor that was received. An activation's gradient has its ``shape`` and ``microbatch``.

    ``microbatch`` counts the arrivals on the edge.
    """

    stream: Stream
    flags: Flag
    samples: Samples | None
    shape: torch.Size
    dtype: torch.dtype
    microbatch: int

    @property
    def is_part_of_microbatch(self) -> bool:
        """Whether its stream and its samples tell a stage which micro-batch it has."""
        return self.stream.direction == Direction.FORWARD or Flag.FIRST in self.flags

    def label_gradient(self, number: int = 0) -> Label:
        """Return the label of its gradient, the ``number``-th that its stage sends back."""
        if self.stream.is_exact:
            return Label(is_training=True)
        stream = Stream(Direction.BACKWARD, self.stream.edge, number)
        return Label(stream, is_training=True, answers=self)

    def fits(self, x: Tensor) -> bool:
        """Return whether ``x`` could be this tensor's gradient, also if it is flattened."""
        return x.numel() == self.shape.numel() and x.dtype == self.dtype


class Label(NamedTuple):
    """What the links know of a tensor that is to be sent.

    ``answers`` is the activation whose gradient it is.
    """

    stream: Stream = UNCOMPRESSED
    samples: Samples | None = None
    is_training: bool = False
    flags: Flag = NO_FLAGS
    answers: Arrival | None = None


def read_place(place: Place) -> tuple[Stream, Flag]:
    """Return the stream and the flags of a frame."""
    number, flags = divmod(place.microbatch, 1 << _FLAG_BITS)
    return Stream(place.direction, place.edge, number), Flag(flags)


@dataclasses.dataclass
class Progress:
    """How far one end of a stream has come.

    Attributes:
        count: The number of training messages so far.
        origin: The digest of the state that was loaded. Each frame has it, so that ends from
            different checkpoints refuse each other.
    """

    count: int = 0
    origin: int = 0


class StreamEnd(Coder):
    """One end of the streams of a directed link. Each begins with its first message in training."""

    def __init__(
        self, scheme: Scheme, edge: int, direction: Direction, overhead: int, seed: int, ram: int
    ) -> None:
        super().__init__(scheme, edge, direction, overhead, Timers())
        self._seed = seed
        self._ram = ram
        #: By the number of the stream.
        self.progress: dict[int, Progress] = {}

    def get_index(self, number: int) -> int:
        """Return the index of a stream's state. Gradients are stateless, so they share one."""
        return number if self.direction == Direction.FORWARD else 0

    def begin_message(self, number: int, flags: Flag) -> Progress:
        """Return the progress of a stream. An evaluation leaves no trace of a new one."""
        if Flag.TRAINING in flags and number not in self.progress:
            self.add_stream(number, Progress(), self._make_bounded_state())
        return self.progress.get(number, Progress())

    def add_stream(self, number: int, progress: Progress, state: Any) -> None:
        """Begin a stream, or replace it."""
        self.progress[number] = progress
        self.states[self.get_index(number)] = state

    def _make_bounded_state(self) -> Any:
        state = self.make_state(self.scheme)
        if state.store is not None:
            state.store.row_overhead = ROW_OVERHEAD
            state.store.set_capacity(self._ram)
        return state

    def make_visit(
        self, number: int, count: int, shape: tuple[int, ...], samples: Samples | None
    ) -> Visit:
        """Return the visit of a stream's message, after ``count`` earlier ones in training."""
        height, positions, width = form_of(shape)
        # The seeds don't depend on the rank, so tensor-parallel copies of a tensor stay equal.
        name = struct.pack("<4Q", self.direction, self.edge, number, count)
        seeds = torch.arange(height) + (xxhash.xxh3_64_intdigest(name, self._seed) >> 2)
        lengths = (positions * width,) * height
        if samples is None:
            return Visit(None, lengths, seeds, padded=False)
        context = samples.get_context(height, positions)
        return Visit(samples.get_keys(height), lengths, seeds, padded=False, context=context)

    def get_evaluation_scheme(self, flags: Flag, visit: Visit) -> Scheme | None:
        """Return the scheme of a message that must change no state, and None for others."""
        if Flag.TRAINING in flags:
            return None
        scheme = self.scheme.evaluated()
        return (
            scheme if scheme.required_context.issubset(visit.context) else self.scheme.stateless()
        )

    def save_stream(self, number: int) -> dict[str, Tensor]:
        """Return a copy of a stream's state."""
        tensors = self.states[self.get_index(number)].state_dict()
        copies = {name: x.clone() for name, x in tensors.items()}
        return {"": torch.tensor(self.progress[number].count), **copies}

    def read_stream(self, saved: Mapping[str, Tensor]) -> tuple[Progress, Any]:
        """Return the arguments of ``add_stream`` for a result of ``save_stream``."""
        state = self._make_bounded_state()
        state.load_state_dict({name: x.cpu() for name, x in saved.items() if name})
        return Progress(int(saved[""]), state.digest() % (1 << 64)), state


class StreamSender(StreamEnd, Encoder):
    """The sending end of the streams of a directed link."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        #: The counts for ``Links.report``.
        self.totals: collections.Counter[str] = collections.Counter()

    def build_frame(self, x: Tensor, label: Label) -> bytes:
        """Return the frame for ``x``, which is on the CPU."""
        number = label.stream.number
        flags = label.flags
        microbatch = 0
        # With tensor parallelism, a gradient may be sharded otherwise than its activation.
        if label.answers is not None and label.answers.fits(x):
            x = x.reshape(label.answers.shape)
            microbatch = label.answers.microbatch
        if rows.has_positions_first(x, label.samples):
            flags |= Flag.TRANSPOSED
        x = rows.put_rows_first(x, label.samples).contiguous()
        progress = self.begin_message(number, flags)
        visit = self.make_visit(number, progress.count, tuple(x.shape), label.samples)
        evaluation = self.get_evaluation_scheme(flags, visit)
        try:
            sections, _ = self.encode(x, self.get_index(number), microbatch, visit, evaluation)
        except NonFiniteError:  # The caller's loss scaler has to see these values.
            flags |= Flag.UNFIT
            sections = EXACT.sender().encode(x, 0, visit)
        place = Place(
            progress.origin,
            progress.count % _MAX_COUNT,
            (number % _MAX_NUMBER) << _FLAG_BITS | flags,
            self.edge,
            self.direction,
        )
        if label.samples is not None:
            sections = sections + label.samples.to_sections()
        data = b"".join(frame.build(place, sections))
        self._count_bytes(x, len(data), label.is_training)
        if Flag.TRAINING in flags:
            progress.count += 1
            self._count_visits(number, visit)
        return data

    def _count_bytes(self, x: Tensor, nbytes: int, is_training: bool) -> None:
        counters = self.counters
        tally = counters.training if is_training else counters.evaluation
        tally.add(nbytes, nbytes, x.numel())
        self.totals["sent_bytes"] += nbytes + self.overhead
        self.totals["uncompressed_bytes"] += x.nbytes
        values = counters.training.values + counters.evaluation.values
        counters.value_bytes = self.totals["uncompressed_bytes"] / max(values, 1)

    def _count_visits(self, number: int, visit: Visit) -> None:
        store = self.states[self.get_index(number)].store
        if store is not None and visit.keys is not None:
            # A sample that occurs twice in a message is sent as a value the second time.
            versions = store.versions(list(set(visit.keys)))
            self.totals["rows"] += len(visit.keys)
            self.totals["revisits"] += sum(version > 1 for version in versions)


class StreamReceiver(StreamEnd, Decoder):
    """The receiving end of the streams of a directed link."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._microbatches = itertools.count(1)

    def read_frame(self, place: Place, sections: list[Section], into: Tensor) -> Arrival:
        """Write the tensor of a frame ``into`` one of its size. Raises ValueError."""
        stream, flags = read_place(place)
        progress = self.begin_message(stream.number, flags)
        if (place.run, place.step) != (progress.origin, progress.count % _MAX_COUNT):
            raise FrameError(
                "the two ends of the link have different states; load the state of the links on "
                "all ranks, from one checkpoint"
            )
        samples = rows.read_samples(sections)
        values = [section for section in sections if not section.tensor]
        _check_size(values, into)
        index = self.get_index(stream.number)
        visit = self.make_visit(stream.number, progress.count, values[0].shape, samples)
        evaluation = self.get_evaluation_scheme(flags, visit)
        if Flag.UNFIT in flags:
            with self.use_state(index, 0, visit, evaluation):  # The sender has taken a step too.
                y = EXACT.receiver().decode(values, 0, visit)
        else:
            y = self.decode(values, index, 0, visit, evaluation)
        if Flag.TRAINING in flags:
            progress.count += 1
        if Flag.TRANSPOSED in flags:
            y = y.transpose(0, 1)
        # A flat buffer hides the tokens, among which the gradient's codec divides its bits.
        y = y.reshape(into.shape) if into.dim() > 1 else y.contiguous()
        into.data.copy_(y.view_as(into))  # As with torch's receive, autograd sees no change.
        arrival = Arrival(stream, flags, samples, y.shape, y.dtype, next(self._microbatches))
        if Flag.AWAITS_GRADIENT in flags and Flag.UNFIT not in flags:
            self.listener(0, arrival.microbatch, y, self.make_visit(0, 0, y.shape, None))
        return arrival


def _check_size(sections: list[Section], into: Tensor) -> None:
    """Raise FrameError unless the sections are those of a tensor that fills ``into``."""
    if not sections or len(sections[0].shape) < 2 or sections[0].kind == Kind.CONTROL:
        raise FrameError("the frame has no tensor")
    size = torch.Size(sections[0].shape).numel()
    if (size, sections[0].dtype) != (into.numel(), into.dtype):
        raise FrameError(
            f"it has {size} values of {sections[0].dtype}, and the tensor to receive them is "
            f"{into.dtype} of shape {tuple(into.shape)}"
        )
