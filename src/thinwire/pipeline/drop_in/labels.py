"""What the links know of a message beside its values, and how a frame's header holds that."""

from __future__ import annotations

import dataclasses
import enum
import math
from typing import NamedTuple

import torch
from torch import Tensor

from thinwire.frame import Direction, Place
from thinwire.pipeline.drop_in.layout import Layout
from thinwire.pipeline.drop_in.samples import Samples

_FLAG_BITS = 8
_MAX_NUMBER = 1 << 24
MAX_COUNT = 1 << 32


class Flag(enum.IntFlag):
    """How a message was coded. A frame has these below its stream's number, as its micro-batch."""

    TRAINING = 1  # It changes the state of both ends.
    TRANSPOSED = 2  # The tensor had its positions first.
    UNFIT = 4  # The scheme could not encode its values, which are therefore exact.
    RETURNING = 8  # It is among the gradients of a schedule.
    FIRST = 16  # It is the first float tensor of its micro-batch.
    AWAITS_GRADIENT = 32
    ANNOUNCED = 64  # It has no values, since torch's own operations carry them.
    UNPADDED = 128  # The padding is set apart.


NO_FLAGS = Flag(0)


class Stream(NamedTuple):
    """The name of a stream, which carries one tensor of one edge in one direction.

    Tensors that are not compressed have the direction ``CONTROL``.
    """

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
    """A tensor that was received. An activation's gradient has its ``layout`` and ``microbatch``.

    ``microbatch`` counts the arrivals on the edge, and ``count`` the stream's earlier messages in
    training.
    """

    stream: Stream
    flags: Flag
    samples: Samples | None
    layout: Layout
    dtype: torch.dtype
    microbatch: int
    count: int

    @property
    def size(self) -> int:
        """The number of its values."""
        return math.prod(self.layout.shape)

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
        return x.numel() == self.size and x.dtype == self.dtype


class Label(NamedTuple):
    """What the links know of a tensor that is to be sent.

    ``answers`` is the activation whose gradient it is. If that ``is_guessed``, it may be another.
    A tensor that ``is_kept`` stays unchanged until it is encoded.
    """

    stream: Stream = UNCOMPRESSED
    samples: Samples | None = None
    is_training: bool = False
    flags: Flag = NO_FLAGS
    answers: Arrival | None = None
    is_guessed: bool = False
    is_kept: bool = False

    def add_flags(self, flags: Flag) -> Label:
        """Return a copy that also has these flags."""
        return self._replace(flags=self.flags | flags)


def name_carrying_stream(stream: Stream, flags: Flag) -> Stream:
    """Return the stream whose link carries a message, and counts its bytes and seconds."""
    return UNCOMPRESSED if Flag.ANNOUNCED in flags else stream


def make_place(stream: Stream, flags: Flag, run: int = 0, count: int = 0) -> Place:
    """Return the place of a stream's frame."""
    microbatch = (stream.number % _MAX_NUMBER) << _FLAG_BITS | flags
    return Place(run, count % MAX_COUNT, microbatch, stream.edge, stream.direction)


def read_place(place: Place) -> tuple[Stream, Flag]:
    """Return the stream and the flags of a frame."""
    number, flags = divmod(place.microbatch, 1 << _FLAG_BITS)
    return Stream(place.direction, place.edge, number), Flag(flags)


def name_message(number: int, count: int) -> int:
    """Return the name by which a gradient's frame refers to its activation. It is never 0."""
    return (number % _MAX_NUMBER + 1) * MAX_COUNT + count % MAX_COUNT
