"""The common part of both ends of a planned link: the plan of a step, and the sizes of frames."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire import frame
from thinwire.counters import Timers
from thinwire.frame import Direction, Place
from thinwire.network import Transport
from thinwire.pipeline.edge import Coder
from thinwire.pipeline.edge.encoder import count_max_bytes
from thinwire.pipeline.link.boundary import Boundary, StepPlan
from thinwire.pipeline.link.probing import ProbePass, TensorPlace
from thinwire.schemes import FastMessage, Receiver, Scheme, Sender, Value, Visit
from thinwire.schemes.base import RAW, limit_cache
from thinwire.schemes.delta import FIRST_VISIT
from thinwire.store.references import DIGEST_BUCKETS, ReferenceStore
from thinwire.utils.errors import LinkError

#: Every posted receive must have room for a frame that says why the sender aborts.
_MIN_RECEIVE = 4096
#: Added to the channel of a message for which a standing receive may have no room.
_OVERSIZED = 1 << 29
#: So many values take about a millisecond to code, ten times as long as a change of threads.
_LARGE_MESSAGE = 1 << 18


@dataclasses.dataclass(frozen=True)
class Names:
    """The names of this end and the other in error messages."""

    here: str
    there: str


class LinkEnd(Coder, ABC):
    """The common part of both ends of a directed link.

    ``device``: where it codes and keeps its state, which need not be where the stage computes.
    """

    plans_steps = True

    def __init__(
        self,
        transport: Transport,
        peer: int,
        place: Place,
        channel: int,
        scheme: Scheme,
        boundaries: Sequence[Boundary],
        timers: Timers,
        names: Names,
        device: torch.device,
    ) -> None:
        super().__init__(scheme, place.edge, place.direction, transport.bytes_a_message, timers)
        self.transport = transport
        self.peer = peer
        self.place = place
        self.channel = channel
        self.boundaries = list(boundaries)
        self.names = names
        self.device = device
        self.plan = StepPlan(0, False, ())
        #: Micro-batches of the step that are not sent, as the receiver still has their values.
        self.skipped_microbatches: frozenset[int] = frozenset()
        #: Whether the step's messages are worth coding in threads even for a stage on the CPU.
        self.has_large_messages = False
        #: Whether the context of an evaluation has all tensors that the scheme needs.
        self._has_context = False
        self._visits: dict[tuple[int, int, tuple[int, ...]], Visit] = {}
        self._max_sizes: dict[tuple[Any, ...], int] = {}
        self.tensor_kind = "activation" if place.direction == Direction.FORWARD else "gradient"
        for boundary in self.boundaries:
            if boundary.coded and self.travels(boundary):
                self.states[boundary.index] = self.make_state(self.get_scheme(boundary.index))

    @functools.cached_property
    def _own_schemes(self) -> dict[int, Scheme]:
        """The schemes of the tensors that do not take the link's, by their index."""
        schemes = {b.index: b.own_scheme(self.scheme) for b in self.boundaries}
        return {index: scheme for index, scheme in schemes.items() if scheme is not None}

    def get_scheme(self, index: int) -> Scheme:
        return self._own_schemes.get(index, self.scheme)

    @functools.cached_property
    def stores(self) -> dict[int, ReferenceStore]:
        """The stored references, by index of the boundary tensor."""
        stores = {index: state.store for index, state in self.states.items()}
        return {index: store for index, store in stores.items() if store is not None}

    @property
    def reference_bytes(self) -> int:
        """The bytes of a sample's references at the declared maximum; 0 if references belong to
        slots of the batch, which are few."""
        if not self.scheme.needs_keys:
            return 0
        sizes = {b.index: math.prod(b.shape[1:]) for b in self.boundaries}
        return sum(store.ref_format.nbytes(sizes[index]) for index, store in self.stores.items())

    def list_keys_in_buckets(self, buckets: Iterable[int]) -> list[int]:
        """Return the samples that belong to these buckets of the stores' digests."""
        unlike = set(buckets)
        keys = {key for store in self.stores.values() for key in store.lengths}
        return [key for key in sorted(keys) if key % DIGEST_BUCKETS in unlike]

    def repair(self, keys: Sequence[int]) -> None:
        """Drop the references of ``keys``, as the other end does too, so that their next visit
        sends them again."""
        for index in self.stores:
            self.states[index].repair(keys)

    def get_place(self, microbatch: int) -> Place:
        p = self.place
        return Place(p.run, self.plan.step, microbatch, p.edge, p.direction)

    @property
    def probe(self) -> ProbePass | None:
        """The pass of a probe that this step is, on a link that carries activations."""
        return self.plan.probe if self.place.direction == Direction.FORWARD else None

    def may_hold_mask(self, boundary: Boundary) -> bool:
        """Return whether a tensor is compressed on a guess, and could be a bias with a mask."""
        is_guessed = boundary.coded and boundary.layout is None and len(self.boundaries) > 1
        return is_guessed and self.place.direction == Direction.FORWARD

    def locate_tensor(self, boundary: Boundary) -> TensorPlace:
        """Return the place under which a probe keeps a tensor of this end."""
        return self.role, self.place.edge, boundary.index

    def travels(self, boundary: Boundary) -> bool:
        """Return whether a tensor is sent on this link: gradients only if it requires one."""
        return self.place.direction == Direction.FORWARD or boundary.requires_grad

    @functools.cached_property
    def is_unused(self) -> bool:
        """Whether this link carries no tensor, so that there are no messages."""
        return not any(map(self.travels, self.boundaries))

    def begin_step(self, plan: StepPlan) -> None:
        """Set the step's plan; in training, pass the visits to the schemes' states."""
        self.plan = plan
        self._visits.clear()
        limit_cache(self._max_sizes)
        self.skipped_microbatches = frozenset()
        self.has_large_messages = self._are_messages_large()
        if not plan.train:
            required = self._evaluated.required_context
            self._has_context = all(required <= set(m.context) for m in plan.microbatches)
            return
        for boundary in self.boundaries:
            if boundary.index in self.states:
                state = self.states[boundary.index]
                shapes = [plan.max_shape(boundary, k) for k in range(len(plan.microbatches))]
                visits = [self.visit(boundary, k, shape) for k, shape in enumerate(shapes)]
                state.begin_step(visits, plan.dense)
                # The rows of a folded tensor may mix samples, so they can't replace a stage.
                if len(self.boundaries) == 1 and not boundary.is_folded:
                    self.skipped_microbatches = self._find_skipped(state)
                    is_plain = self.scaled_by is None and boundary.declared is None
                    if self.device.type == "cpu" and is_plain:
                        self._prepare_fast_paths(state, visits, shapes, boundary.dtype)

    def _are_messages_large(self) -> bool:
        """Return whether threads can code the step's messages, and their mean size is worth it."""
        if self.device.type != "cpu" or not self.transport.waits_in_threads:
            return False
        numbers = range(len(self.plan.microbatches))
        shapes = [self.plan.max_shape(b, k) for b in self.boundaries if b.coded for k in numbers]
        return sum(map(math.prod, shapes)) >= _LARGE_MESSAGE * len(numbers)

    def end_step(self) -> None:
        """Commit the step, which all ranks have completed."""
        start = time.thread_time()
        for state in self.states.values():
            state.end_step()
        self.add_cpu_time(time.thread_time() - start)

    def forget_derived(self) -> None:
        self._max_sizes.clear()
        for derived in ("_keeps_no_scale", "by_slot", "_evaluated", "_own_schemes"):
            self.__dict__.pop(derived, None)

    @abstractmethod
    def add_cpu_time(self, seconds: float) -> None:
        """Count CPU time of encoding or decoding."""

    def _find_skipped(self, state: Sender | Receiver) -> frozenset[int]:
        """Return the micro-batches that need not be sent: constant stages would compute stored
        values again."""
        if self.place.direction == Direction.BACKWARD or self.place.edge >= self.plan.frozen_stages:
            return frozenset()
        microbatches = enumerate(self.plan.microbatches)
        return frozenset(k for k, mb in microbatches if mb.known and state.remembers(k))

    def _prepare_fast_paths(
        self,
        state: Sender | Receiver,
        visits: list[Visit],
        shapes: list[tuple[int, ...]],
        dtype: torch.dtype,
    ) -> None:
        """Prepare the fast path for those messages of the step that have one."""
        for k, (visit, shape) in enumerate(zip(visits, shapes, strict=True)):
            if k in self.skipped_microbatches:
                continue
            fast_message = state.prepare_fast_path(k, visit, shape, dtype)
            if fast_message is not None:
                head = frame.head(
                    self.get_place(k), 1, fast_message.entry, fast_message.form.nbytes
                )
                self.prepare_message(k, fast_message, head)

    @abstractmethod
    def prepare_message(self, microbatch: int, fast_message: FastMessage, head: bytes) -> None:
        """Prepare a micro-batch's message, which begins with ``head``."""

    def check_context(self, context: Mapping[str, Tensor], rows: int, seq_len: int | None) -> None:
        """Raise ValueError if the scheme cannot use the context of a micro-batch of ``rows``
        rows."""
        for boundary in self.boundaries:
            state = self.states.get(boundary.index)
            # A rearranged tensor that does not fit the context is sent without predictions.
            if state is not None and state.learned is not None and boundary.declared is None:
                state.learned.check_context(context, boundary.shape_for(rows, seq_len))

    @property
    def scaled_by(self) -> float | None:
        """The loss scale by which values are divided before coding and multiplied after it.

        None if the scheme keeps nothing from one step to another, for which the scale might change.
        """
        return None if self._keeps_no_scale else self.plan.loss_scale

    @functools.cached_property
    def _keeps_no_scale(self) -> bool:
        """Whether no state depends on the loss scale: for activations, and for stateless
        schemes."""
        return self.place.direction == Direction.FORWARD or self.scheme.stateless() == self.scheme

    def visit(self, boundary: Boundary, microbatch: int, shape: tuple[int, ...]) -> Visit:
        """Return the visit of a coded tensor of this shape."""
        key = (boundary.index, microbatch, shape)
        if key not in self._visits:
            self._visits[key] = self._make_visit(boundary, microbatch, shape)
        return self._visits[key]

    def _make_visit(self, boundary: Boundary, microbatch: int, shape: tuple[int, ...]) -> Visit:
        mb = self.plan.microbatches[microbatch]
        width = math.prod(shape[1:])
        lengths, padded = (width,) * mb.rows, False
        # Zeros must not replace valid tokens. The order of folded ones is unknown, and a rearranged
        # tensor may have the positions of another input than the one that has these lengths.
        is_unsure = boundary.is_folded or (boundary.declared and self.plan.positions_of)
        if mb.lengths and boundary.sequence and not is_unsure and min(mb.lengths) < shape[1]:
            lengths = tuple([min(n, shape[1]) * (width // shape[1]) for n in mb.lengths])
            padded = True
        seeds = _no_seeds(mb.rows)
        if self.get_scheme(boundary.index).stochastic:
            keys: Sequence[Any] = mb.keys or [f"{microbatch}.{row}" for row in range(mb.rows)]
            drawn = [_seed(self.plan, self.place, boundary.index, key) for key in keys]
            seeds = torch.tensor(drawn, dtype=torch.int64)
        return Visit(
            self._keys(microbatch), lengths, seeds, padded, mb.context, self._get_scale(shape)
        )

    def _get_scale(self, shape: tuple[int, ...]) -> float:
        """Return the factor that the step applies to values: gradients are those of a mean over
        positions."""
        plan = self.plan
        if self.place.direction == Direction.FORWARD:
            return 1.0
        has_positions = plan.microbatches[0].lengths is None and len(shape) == 3
        positions = plan.positions * (shape[1] if has_positions else 1)
        return 1.0 / max(positions, 1)

    def _keys(self, microbatch: int) -> tuple[int, ...] | None:
        """Return the keys of the rows of a micro-batch: sample ids, or slots in the batch."""
        microbatches = self.plan.microbatches
        if not self.by_slot:
            return microbatches[microbatch].keys
        first = sum(mb.rows for mb in microbatches[:microbatch])
        return tuple(range(first, first + microbatches[microbatch].rows))

    @functools.cached_property
    def by_slot(self) -> bool:
        """Whether rows are identified by their slots in the batch."""
        keyed = self.scheme.keyed
        return keyed is not None and keyed.by == "slot"

    @property
    def has_shared_references(self) -> bool:
        """Whether both ends have the same references."""
        return self.scheme.keyed is not None and self.scheme.keyed.shared

    def own_keys(self, sample_ids: Sequence[int]) -> Sequence[int]:
        """Return this link's keys for a batch of these samples."""
        return range(len(sample_ids)) if self.by_slot else sample_ids

    def active_scheme(self, boundary: Boundary) -> Scheme:
        """Return a tensor's scheme in this step: stateless in evaluation, raw if exact values are
        requested."""
        if not (self.plan.train or self.plan.compresses):
            return Value(RAW)
        if self.plan.train or boundary.index in self._own_schemes:
            return self.get_scheme(boundary.index)
        return self._evaluated if self._has_context else self.scheme.stateless()

    def choose_fallback(self) -> Scheme:
        """Return this step's stateless scheme for a tensor that can't be given its rows first."""
        if self.plan.dense or not (self.plan.train or self.plan.compresses):
            return Value(RAW)
        if self.scheme.has_first or isinstance(self.scheme, Value):
            return self.scheme.stateless()
        return Value(FIRST_VISIT)  # The scheme's own codec is too coarse without its state.

    @functools.cached_property
    def _evaluated(self) -> Scheme:
        return self.scheme.evaluated()

    def get_evaluation_scheme(self, boundary: Boundary) -> Scheme | None:
        """Return a tensor's scheme if this step is an evaluation, and otherwise None."""
        return None if self.plan.train else self.active_scheme(boundary)

    def max_bytes(self, microbatch: int) -> int:
        """Return the maximum size of a micro-batch's message."""
        plan = self.plan
        rows = plan.microbatches[microbatch].rows
        widths = plan.input_widths(microbatch)
        key = (rows, widths, plan.train, plan.compresses, plan.dense, self._has_context)
        if key not in self._max_sizes:
            self._max_sizes[key] = self._max_bytes(microbatch)
        return self._max_sizes[key]

    @functools.cached_property
    def capacity(self) -> int:
        """The size of a receive that is posted before its step is known: that of the largest
        micro-batch in the widest dtype. Pages that no message reaches take no memory."""
        tensors = [b for b in self.boundaries if self.travels(b)]
        rows = max((b.shape[0] for b in tensors if b.batched), default=1)
        payloads = sum(_count_raw_bytes(b, b.shape) for b in tensors)
        return max(self.head_bytes(rows) + payloads + frame.CHECKSUM_BYTES, _MIN_RECEIVE)

    def get_channel(self, microbatch: int) -> int:
        """Return the channel of a micro-batch's message in this step."""
        is_oversized = self.max_bytes(microbatch) > self.capacity
        channel = self.channel + microbatch
        return channel + _OVERSIZED if is_oversized else channel

    def _max_bytes(self, microbatch: int) -> int:
        rows = self.plan.microbatches[microbatch].rows
        total = self.head_bytes(rows) + frame.CHECKSUM_BYTES
        for boundary in filter(self.travels, self.boundaries):
            limit = self.payload_limit(boundary, self.plan.max_shape(boundary, microbatch))
            if boundary.declared is not None:  # It may also come unarranged, at its declared size.
                shape = boundary.declared.shape
                fallback = self.choose_fallback().row_nbytes(math.prod(shape), torch.float32)
                limit = max(limit, fallback, self.payload_limit(boundary.declared, shape))
            elif self.may_hold_mask(boundary):
                limit = max(limit, _count_raw_bytes(boundary, boundary.shape))
            total += limit
        return max(total, _MIN_RECEIVE)

    def payload_limit(self, boundary: Boundary, shape: tuple[int, ...]) -> int:
        """Return the maximum size of the payloads of a tensor of this shape."""
        scheme = self.active_scheme(boundary)
        if boundary.coded and scheme != Value(RAW) and not self.plan.dense:
            return count_max_bytes(scheme, shape, torch.float32)
        return _count_raw_bytes(boundary, shape)

    def head_bytes(self, rows: int) -> int:
        """Return the maximum size of a message before its payloads."""
        tensors = sum(map(self.travels, self.boundaries))
        return frame.head_nbytes(tensors, rows)

    def error(self, microbatch: int, direction: str, why: object) -> LinkError:
        return LinkError(
            f"{self.names.here}: no {self.tensor_kind} of micro-batch {microbatch} in step "
            f"{self.plan.step} {direction} {self.names.there}: {why}"
        )


def _count_raw_bytes(boundary: Boundary, shape: tuple[int, ...]) -> int:
    # The other end may use a wider dtype than this one.
    return math.prod(shape) * max(8, boundary.dtype.itemsize)


@functools.lru_cache(maxsize=64)
def _no_seeds(rows: int) -> Tensor:
    return torch.zeros(rows, dtype=torch.int64)


def _seed(plan: StepPlan, place: Place, tensor: int, key: int | str) -> int:
    """Return a 64-bit seed for rounding one row: a hash of everything that identifies it."""
    text = f"{plan.seed}:{plan.step}:{place.edge}:{int(place.direction)}:{tensor}:{key}".encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "little", signed=True)
