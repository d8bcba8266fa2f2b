"""The two ends of a stream, which carries one tensor of one edge in one direction.

The caller's loop does not say where its steps begin, so each message is a step of the scheme.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import struct
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor

from thinwire.codecs import codec
from thinwire.frame import Direction, Kind, Place, Section
from thinwire.pipeline.drop_in import samples as rows
from thinwire.pipeline.drop_in.samples import Samples
from thinwire.schemes import Scheme, Value, Visit
from thinwire.schemes.prediction import FrozenExpectations
from thinwire.schemes.prediction.expectations import form_of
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


class Stream(NamedTuple):
    """The name of a stream. Tensors that are not compressed have the direction ``CONTROL``."""

    direction: Direction
    edge: int = 0
    number: int = 0


UNCOMPRESSED = Stream(Direction.CONTROL)


def read_place(place: Place) -> tuple[Stream, Flag]:
    """Return the stream and the flags of a frame."""
    number, flags = divmod(place.microbatch, 1 << _FLAG_BITS)
    return Stream(place.direction, place.edge, number), Flag(flags)


@dataclasses.dataclass
class StreamEnd:
    """The sending or the receiving end of a stream.

    Attributes:
        state: The scheme's ``Sender`` or ``Receiver``.
        count: The number of training messages so far.
        origin: The digest of the state that was loaded. Each frame has it, so that ends from
            different checkpoints refuse each other.
    """

    stream: Stream
    scheme: Scheme
    seed: int
    state: Any
    count: int = 0
    origin: int = 0

    def encode(
        self, x: Tensor, samples: Samples | None, flags: Flag
    ) -> tuple[Place, list[Section]]:
        """Return the contents of the frame for ``x``, which is on the CPU."""
        if rows.has_positions_first(x, samples):
            flags |= Flag.TRANSPOSED
            x = x.transpose(0, 1)
        x = rows.divide_into_rows(x, samples).contiguous()
        count = self.count
        visit = self._make_visit(tuple(x.shape), samples)
        with self._take_step(visit, flags, "sender") as sender:
            try:
                sections = sender.encode(x, 0, visit)
            except NonFiniteError:  # The caller's loss scaler has to see these values.
                flags |= Flag.UNFIT
                sections = EXACT.sender().encode(x, 0, visit)
        direction, edge, number = self.stream
        microbatch = (number % _MAX_NUMBER) << _FLAG_BITS | flags
        place = Place(self.origin, count % _MAX_COUNT, microbatch, edge, direction)
        return place, sections + (samples.to_sections() if samples else [])

    def decode(self, place: Place, sections: list[Section], into: Tensor) -> Samples | None:
        """Write the tensor of a frame ``into`` one of its size, and return the frame's samples."""
        if (place.run, place.step) != (self.origin, self.count % _MAX_COUNT):
            raise FrameError(
                "the two ends of the link have different states; load the state of the links on "
                "all ranks, from one checkpoint"
            )
        flags = read_place(place)[1]
        samples = rows.read_samples(sections)
        values = [section for section in sections if not section.tensor]
        _check_size(values, into)
        visit = self._make_visit(values[0].shape, samples)
        with self._take_step(visit, flags, "receiver") as receiver:
            y = (EXACT.receiver() if Flag.UNFIT in flags else receiver).decode(values, 0, visit)
        if Flag.TRANSPOSED in flags:
            y = y.transpose(0, 1)
        into.data.copy_(y.reshape(into.shape))  # As with torch's receive, autograd sees no change.
        return samples

    def _make_visit(self, shape: tuple[int, ...], samples: Samples | None) -> Visit:
        count, positions, width = form_of(shape)
        # The seeds don't depend on the rank, so tensor-parallel copies of a tensor stay equal.
        name = struct.pack("<4Q", *self.stream, self.count)
        seeds = torch.arange(count) + (xxhash.xxh3_64_intdigest(name, self.seed) >> 2)
        lengths = (positions * width,) * count
        if samples is None:
            return Visit(None, lengths, seeds, padded=False)
        context = samples.get_context(count, positions)
        return Visit(samples.get_keys(count), lengths, seeds, padded=False, context=context)

    @contextlib.contextmanager
    def _take_step(self, visit: Visit, flags: Flag, role: str) -> Iterator[Any]:
        """Yield the scheme's end for one message. In evaluation it is a new one."""
        if Flag.TRAINING in flags:
            self.state.begin_step([visit])
            yield self.state
            self.state.end_step()
            self.count += 1
            return
        scheme = self.scheme.evaluated()
        if not scheme.required_context.issubset(visit.context):
            scheme = self.scheme.stateless()
        end = getattr(scheme, role)()
        if end.learned is not None and self.state.learned is not None:
            end.learned = FrozenExpectations(self.state.learned)
        end.begin_step([visit])
        yield end

    def state_dict(self) -> dict[str, Tensor]:
        """Return a copy of the state."""
        tensors = {name: x.clone() for name, x in self.state.state_dict().items()}
        return {"": torch.tensor(self.count), **tensors}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore the result of ``state_dict``."""
        self.count = int(state[""])
        self.state.load_state_dict({name: x for name, x in state.items() if name})
        self.origin = self.state.digest() % (1 << 64)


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
