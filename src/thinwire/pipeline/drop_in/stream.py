"""The ends of the streams of a directed link, which turn single tensors into frames and back.

The caller's loop does not say where its steps begin, so each message is a step of the scheme.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import itertools
import math
import struct
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor

from thinwire import frame
from thinwire.codecs import codec
from thinwire.codecs.valid import valid_values
from thinwire.counters import Timers
from thinwire.frame import Direction, Kind, Place, Section
from thinwire.pipeline.drop_in.budget import FEW_VALUES
from thinwire.pipeline.drop_in.buffers import Buffers
from thinwire.pipeline.drop_in.labels import (
    MAX_COUNT,
    Arrival,
    Flag,
    Label,
    make_place,
    name_message,
    read_place,
)
from thinwire.pipeline.drop_in.layout import Layout, find_layout, read_layout
from thinwire.pipeline.drop_in.lessons import MAX_LESSONS, Lesson
from thinwire.pipeline.drop_in.samples import Samples, read_samples, to_sections
from thinwire.pipeline.drop_in.worker import is_slow
from thinwire.pipeline.edge import Coder, Decoder, Encoder
from thinwire.pipeline.edge.encoder import count_max_bytes
from thinwire.pipeline.link.fidelity import Fidelity
from thinwire.schemes import Scheme, Value, Visit
from thinwire.schemes.rows import to_rows
from thinwire.store.references import ROW_OVERHEAD
from thinwire.utils.errors import FrameError, NonFiniteError

#: The scheme of all that must arrive unchanged. Masks can be larger than the activations.
EXACT = Value(codec("raw:zstd"))
#: The error of a link is measured in one of so many messages, on about so many values.
_MEASURED_EVERY = 64
_MEASURED_VALUES = 1 << 16
#: No larger tensor is decoded before the one to receive it is known.
MAX_UNASKED_VALUES = 1 << 30


class Settings(NamedTuple):
    """What all links of a rank share. ``overhead`` is what the transport adds to a message."""

    overhead: int
    seed: int
    ram: int
    buffers: Buffers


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


class Decoded(NamedTuple):
    """A tensor that is ready for its receiver.

    Attributes:
        values: Its values in one of the ``Buffers``, or None if they are in their place already.
        lesson: What the sender of its activation learns from a gradient.
    """

    arrival: Arrival
    values: Tensor | None = None
    lesson: Lesson | None = None


class StreamEnd(Coder):
    """One end of the streams of a directed link. Each begins with its first message in training.

    Small messages take the scheme ``fine``. Its ends have the negative indices, and share the state
    of the others.
    """

    def __init__(
        self, scheme: Scheme, fine: Scheme, edge: int, direction: Direction, settings: Settings
    ) -> None:
        super().__init__(scheme, edge, direction, settings.overhead, Timers())
        self._fine = fine
        self._settings = settings
        #: By the number of the stream.
        self.progress: dict[int, Progress] = {}

    def get_index(self, number: int, visit: Visit | None = None) -> int:
        """Return the index of a stream's end for a message. Gradients are stateless, and share."""
        index = number if self.direction == Direction.FORWARD else 0
        is_small = visit is not None and visit.values <= FEW_VALUES
        return ~index if is_small and self._fine != self.scheme else index

    def get_scheme(self, index: int) -> Scheme:
        return self._fine if index < 0 else self.scheme

    def begin_message(self, number: int, flags: Flag) -> Progress:
        """Return the progress of a stream. An evaluation leaves no trace of a new one."""
        if Flag.TRAINING in flags and number not in self.progress:
            self.add_stream(number, Progress(), self._make_bounded_state(self.scheme))
        return self.progress.get(number, Progress())

    def add_stream(self, number: int, progress: Progress, state: Any) -> None:
        """Begin a stream, or replace it."""
        index = self.get_index(number)
        self.states[index] = state
        if self._fine != self.scheme:
            self.states[~index] = self.make_state(self._fine)
            self.states[~index].inherit_state(state)
        self.progress[number] = progress

    def _make_bounded_state(self, scheme: Scheme) -> Any:
        state = self.make_state(scheme)
        if state.store is not None:
            state.store.row_overhead = ROW_OVERHEAD
            state.store.set_capacity(self._settings.ram)
        return state

    def make_visit(self, number: int, count: int, layout: Layout, samples: Samples | None) -> Visit:
        """Return the visit of a stream's message, after ``count`` earlier ones in training."""
        lengths = layout.list_lengths()
        # The seeds don't depend on the rank, so tensor-parallel copies of a tensor stay equal.
        name = struct.pack("<4Q", self.direction, self.edge, number, count)
        first_seed = xxhash.xxh3_64_intdigest(name, self._settings.seed) >> 2
        seeds = torch.arange(len(lengths)) + first_seed
        visit = Visit(None, lengths, seeds, padded=layout.padding is not None)
        if samples is None or self.direction != Direction.FORWARD:
            return visit
        context = layout.get_context(samples) if self.scheme.required_context else {}
        return visit._replace(keys=layout.get_keys(samples), context=context)

    def get_evaluation_scheme(self, flags: Flag, visit: Visit) -> Scheme | None:
        """Return the scheme of a message that must change no state, and None for others."""
        if Flag.TRAINING in flags:
            return None
        scheme = self.get_scheme(self.get_index(0, visit)).evaluated()
        return scheme if scheme.required_context.issubset(visit.context) else self._fine.stateless()

    def save_stream(self, number: int) -> dict[str, Tensor]:
        """Return a copy of a stream's state."""
        tensors = self.states[self.get_index(number)].state_dict()
        copies = {name: x.clone() for name, x in tensors.items()}
        return {"": torch.tensor(self.progress[number].count), **copies}

    def read_stream(self, saved: Mapping[str, Tensor], scheme: Scheme) -> tuple[Progress, Any]:
        """Return the arguments of ``add_stream`` for what an end of ``scheme`` has saved."""
        state = self._make_bounded_state(scheme)
        state.load_state_dict({name: x.cpu() for name, x in saved.items() if name})
        if scheme != self.scheme:
            earlier = state
            state = self.make_state(self.scheme)
            state.inherit_state(earlier)
        return Progress(int(saved[""]), state.digest() % (1 << 64)), state


class StreamSender(StreamEnd, Encoder):
    """The sending end of the streams of a directed link."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        #: The counts for ``Links.report``, and the relative error that was measured last.
        self.totals: collections.Counter[str] = collections.Counter()
        self.error: float | None = None
        #: By the names of their activations, the lessons whose gradients have not come back.
        self.lessons: dict[int, Lesson] = {}

    def observe(self, index: int, microbatch: int, x: Tensor, visit: Visit) -> None:
        super().observe(self.get_index(index, visit), microbatch, x, visit)

    def build_frame(self, x: Tensor, label: Label) -> bytes:
        """Return the frame for ``x``, which is on the CPU."""
        number = label.stream.number
        answers = label.answers
        samples = None if label.stream.is_exact else label.samples
        layout = find_layout(x, samples, self.scheme) if answers is None else answers.layout
        progress = self.begin_message(number, label.flags)
        visit = self.make_visit(number, progress.count, layout, label.samples)

        with (
            self._settings.buffers.borrow(layout.coded_shape, x.dtype) as buffer,
            self._borrow_payload(buffer, label, visit) as out,
        ):
            sections, flags = self._encode_rows(layout.arrange(x, buffer), label, visit, out)
            flags |= Flag.TRANSPOSED * layout.is_transposed | Flag.UNPADDED * visit.padded
            run = progress.origin  # A gradient has no state, and names its activation instead.
            if answers is not None and Flag.TRAINING in answers.flags:
                run = name_message(answers.stream.number, answers.count)
            place = make_place(label.stream, flags, run, progress.count)
            sections = sections + to_sections(label.samples, layout.padding)
            data = b"".join(frame.build(place, sections))

        self._count_bytes(x, len(data), label.is_training)
        if Flag.TRAINING in flags:
            self._count_visits(number, layout, visit)
            self._await_gradient(number, progress.count, visit, label.samples)
            progress.count += 1
        return data

    def _borrow_payload(
        self, like: Tensor, label: Label, visit: Visit
    ) -> contextlib.AbstractContextManager[Tensor | None]:
        """Lend memory for the payloads of rows ``like`` these, if they are large and compressed."""
        if label.stream.is_exact or not is_slow(like):
            return contextlib.nullcontext()
        scheme = self.get_evaluation_scheme(label.flags, visit)
        scheme = scheme or self.get_scheme(self.get_index(label.stream.number, visit))
        nbytes = count_max_bytes(scheme, like.shape, torch.promote_types(like.dtype, torch.float32))
        return self._settings.buffers.borrow((nbytes,), torch.uint8)

    def _encode_rows(
        self, x: Tensor, label: Label, visit: Visit, out: Tensor | None
    ) -> tuple[list[Section], Flag]:
        index = self.get_index(label.stream.number, visit)
        microbatch = 0 if label.answers is None else label.answers.microbatch
        evaluation = self.get_evaluation_scheme(label.flags, visit)
        is_due = self.error is None or self.counters.training.messages % _MEASURED_EVERY == 0
        measures = is_due and label.is_training and not label.stream.is_exact
        try:
            sections, state = self.encode(
                x, index, microbatch, visit, evaluation, out, measures=measures
            )
        except NonFiniteError:  # The caller's loss scaler has to see these values.
            return EXACT.sender().encode(x, 0, visit), label.flags | Flag.UNFIT
        if state.measuring:
            self.error = None if state.sent is None else _measure_error(x, state.sent, visit)
            state.measuring = False
            state.sent = None
            state.gained.clear()
        return sections, label.flags

    def build_announcement(self, x: Tensor, label: Label) -> bytes:
        """Return the frame that tells of a tensor whose values torch carries."""
        absent = Section(Kind.ABSENT, dtype=x.dtype, shape=(1, x.numel()))
        place = make_place(label.stream, label.flags)
        data = b"".join(frame.build(place, [absent, *to_sections(label.samples, None)]))
        # A script that divides one by the other must also work on a rank without slow links.
        for key in ("sent_bytes", "uncompressed_bytes"):
            self.totals[key] += len(data) + self.overhead
        return data

    def _await_gradient(
        self, number: int, count: int, visit: Visit, samples: Samples | None
    ) -> None:
        observe = self.states[self.get_index(number, visit)].make_observer(0)
        if observe is not None:
            state = self.states[self.get_index(number)]
            self.lessons[name_message(number, count)] = Lesson(state, count, samples, observe)
            for name in list(self.lessons)[:-MAX_LESSONS]:
                self.lessons.pop(name, None)  # Another thread may have taken it.

    def _count_bytes(self, x: Tensor, nbytes: int, is_training: bool) -> None:
        counters = self.counters
        tally = counters.training if is_training else counters.evaluation
        tally.add(nbytes, nbytes, x.numel())
        self.totals["sent_bytes"] += nbytes + self.overhead
        self.totals["uncompressed_bytes"] += x.nbytes
        values = counters.training.values + counters.evaluation.values
        counters.value_bytes = self.totals["uncompressed_bytes"] / max(values, 1)

    def _count_visits(self, number: int, layout: Layout, visit: Visit) -> None:
        store = self.states[self.get_index(number)].store
        if store is not None and visit.keys is not None:
            # A sample that occurs twice in a message is sent as a value the second time.
            versions = store.versions(list(set(visit.keys)))
            self.totals["rows"] += layout.shape[0]
            self.totals["revisits"] += sum(version > 1 for version in versions)


def _measure_error(x: Tensor, y: Tensor, visit: Visit) -> float:
    """Return the norm of ``y - x`` over that of ``x``, on a sample of the values that are sent."""
    lengths = list(visit.lengths) if visit.padded else None
    stride = visit.values // _MEASURED_VALUES | 1  # An even one would often skip most channels.
    exact, decoded = (valid_values(to_rows(one), lengths)[None, ::stride] for one in (x, y))
    fidelity = Fidelity()
    fidelity.add(exact, decoded, None)
    return fidelity.report()["relative_error"] or 0.0  # Zeros have none.


class StreamReceiver(StreamEnd, Decoder):
    """The receiving end of the streams of a directed link."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._microbatches = itertools.count(1)
        #: ``StreamSender.lessons`` of the other link of the edge.
        self.lessons: dict[int, Lesson] = {}

    def read_frame(self, place: Place, sections: list[Section], into: Tensor | None) -> Decoded:
        """Decode a frame, if possible ``into`` its receiver's tensor. Raises ValueError."""
        values = [section for section in sections if not section.tensor]
        arrival = self._read_arrival(place, sections, values)
        check_size(arrival, into)
        if Flag.ANNOUNCED in arrival.flags:
            return Decoded(arrival)
        layout = arrival.layout
        buffers = self._settings.buffers
        is_direct = type(into) is Tensor and into.is_cpu and into.is_contiguous()
        # As with torch's receive, autograd sees no change.
        result = into.data if into is not None and is_direct else None
        result = buffers.take(layout.shape, arrival.dtype) if result is None else result
        with buffers.borrow(layout.coded_shape, arrival.dtype) as buffer:
            is_arranged = layout.is_transposed or layout.padding is not None
            out = buffer if is_arranged else result.view(layout.shape)
            y, visit = self._decode_rows(place, values, arrival, out)
            if is_arranged or y.data_ptr() != out.data_ptr():
                layout.restore(y.to(out.dtype), result)
            lesson = self._observe(place, arrival, y, visit)
        return Decoded(arrival, None if is_direct else result, lesson)

    def _read_arrival(
        self, place: Place, sections: list[Section], values: list[Section]
    ) -> Arrival:
        stream, flags = read_place(place)
        if not values or len(values[0].shape) < 2 or values[0].kind == Kind.CONTROL:
            raise FrameError("the frame has no tensor")
        samples, padding = read_samples(sections)
        padding = padding if Flag.UNPADDED in flags else None
        layout = read_layout(values[0].shape, Flag.TRANSPOSED in flags, padding)
        microbatch = next(self._microbatches)
        return Arrival(stream, flags, samples, layout, values[0].dtype, microbatch, place.step)

    def _decode_rows(
        self, place: Place, values: list[Section], arrival: Arrival, out: Tensor
    ) -> tuple[Tensor, Visit]:
        number = arrival.stream.number
        flags = arrival.flags
        progress = self.begin_message(number, flags)
        is_of_origin = place.run == progress.origin or self.direction == Direction.BACKWARD
        if not is_of_origin or place.step != progress.count % MAX_COUNT:
            raise FrameError(
                "the two ends of the link have different states; load the state of the links on "
                "all ranks, from one checkpoint"
            )
        visit = self.make_visit(number, progress.count, arrival.layout, arrival.samples)
        index = self.get_index(number, visit)
        evaluation = self.get_evaluation_scheme(flags, visit)
        if Flag.UNFIT in flags:
            with self.use_state(index, 0, visit, evaluation):  # The sender has taken a step too.
                y = EXACT.receiver().decode(values, 0, visit)
        else:
            y = self.decode(values, index, 0, visit, evaluation, out)
        if Flag.TRAINING in flags:
            progress.count += 1
        return y, visit

    def _observe(self, place: Place, arrival: Arrival, y: Tensor, visit: Visit) -> Lesson | None:
        """Show a tensor to the other link of the edge, which answers it or was answered by it."""
        if Flag.UNFIT in arrival.flags:
            return None
        if Flag.AWAITS_GRADIENT in arrival.flags:
            self.listener(0, arrival.microbatch, y, visit)
        lesson = self.lessons.pop(place.run, None)
        if lesson is not None:
            lesson.observation = lesson.observe(y)
        return lesson


def check_size(arrival: Arrival, into: Tensor | None) -> None:
    """Raise FrameError unless a tensor fills ``into``, or is plausible if that is unknown."""
    if into is None:
        if math.prod(arrival.layout.coded_shape) > MAX_UNASKED_VALUES:
            raise FrameError(f"it has {arrival.size} values, which nobody has asked for")
    elif not arrival.fits(into):
        raise FrameError(
            f"it has {arrival.size} values of {arrival.dtype}, and the tensor to receive them is "
            f"{into.dtype} of shape {tuple(into.shape)}"
        )
