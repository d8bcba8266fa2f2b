"""Tell what a tensor in a hand-written loop is: an activation, a gradient, or neither.

Nothing but a caller's word is certain here, so the rules ask for evidence. A tensor without any is
sent exactly, which costs bytes and never correctness.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.frame import Direction
from thinwire.pipeline.drop_in.evidence import Origins, find_original
from thinwire.pipeline.drop_in.samples import Samples, looks_like_mask
from thinwire.pipeline.drop_in.stream import Arrival, Flag, Label, Stream
from thinwire.pipeline.drop_in.warnings import Warnings
from thinwire.pipeline.edge.encoder import MAX_UNANSWERED
from thinwire.pipeline.tensors import is_compressible

TensorKind = Literal["activation", "gradient", "exact"]
_RECEIVED_AHEAD = (
    "this rank has received several micro-batches before it sends one on, so its activations may "
    "be coded against those of other samples, and lose precision; call links.see(received) before "
    "sending those of each"
)
_FOUND_NOTHING = (
    "no tensor of a micro-batch is known to be its activation, so all are sent uncompressed; if "
    'one is, send it with kind="activation"'
)
#: Only so many float tensors of a micro-batch are worth a search for their original.
_MAX_SEARCHED = 16


class _Slot(NamedTuple):
    """The place of a tensor among the float tensors that a stage sends for each micro-batch."""

    edge: int
    place: int
    peer: int
    dtype: torch.dtype
    dimensions: int


class _Evidence(enum.Enum):
    """Why the tensor in a slot has been an activation."""

    REQUIRES_GRAD = enum.auto()
    DETACHED = enum.auto()  # A tensor that requires a gradient has had the same values.
    ALONE = enum.auto()  # The stage has sent no other float tensor that could be its result.
    ALONE_IN_EVALUATION = enum.auto()  # Training may put its targets in that place.


@dataclasses.dataclass
class _Microbatch:
    """The micro-batch whose tensors are sent next.

    Attributes:
        source: The peer from which it has come as ``arrival``, or None on the first stage.
        floats: The number of its float tensors that were sent, apart from gradients.
        activations: The number of those that were activations.
        doubts: The slot and the width of each that was sent exactly for lack of evidence.
        is_training: Whether gradients were enabled when the last of them was sent.
        is_named: Whether anything tells where a micro-batch begins.
        is_ahead: Whether it was received while the one before it had not been sent on.
    """

    edge: int
    samples: Samples | None = None
    source: int | None = None
    arrival: Arrival | None = None
    floats: int = 0
    activations: int = 0
    doubts: list[tuple[_Slot, int]] = dataclasses.field(default_factory=list)
    is_training: bool = False
    is_named: bool = True
    is_ahead: bool = False

    def goes_back(self, peer: int) -> bool:
        """Return whether a peer has the stage before this one, or the first stage."""
        return self.source is not None and peer in (self.source, 0)


class Labeller:
    """Follows what a rank receives, and labels what it sends. A peer is named by its address."""

    def __init__(self, address: int, origins: Origins, warnings: Warnings) -> None:
        self._origins = origins
        self._warnings = warnings
        self._microbatch = _Microbatch(address, is_named=False)
        #: By the slot and the width of an activation.
        self._evidence: dict[tuple[_Slot, int], _Evidence] = {}
        #: The slots whose first tensor in training had no original.
        self._searched_in_vain: set[_Slot] = set()
        #: For each float tensor that still exists, the peer and the arrival that have filled it.
        self._received = WeakIdKeyDictionary()
        #: By peer, the activations whose gradients have not left, the oldest first.
        self._unanswered: dict[int, collections.deque[Arrival]] = collections.defaultdict(
            lambda: collections.deque(maxlen=MAX_UNANSWERED)
        )

    def begin_microbatch(self, samples: Samples | None) -> None:
        """Begin a micro-batch on the first stage."""
        self._end_microbatch()
        self._microbatch = _Microbatch(0, samples)

    def resume_microbatch(self, peer: int, arrival: Arrival) -> None:
        """Continue with the micro-batch of a tensor that was received."""
        self._end_microbatch()
        self._microbatch = _Microbatch(arrival.stream.edge + 1, arrival.samples, peer, arrival)

    def note_arrival(self, into: Tensor, peer: int, arrival: Arrival) -> None:
        """Take note of a tensor for whose receive the caller has waited."""
        if into.is_floating_point():
            self._received[into] = peer, arrival
        if Flag.AWAITS_GRADIENT in arrival.flags:
            self._unanswered[peer].append(arrival)
        if arrival.is_part_of_microbatch and arrival.stream.number == 0:
            before = self._microbatch
            self.resume_microbatch(peer, arrival)
            if before.arrival is not None and before.arrival.stream == arrival.stream:
                self._microbatch.is_ahead = not before.activations

    def _end_microbatch(self) -> None:
        """Learn from a micro-batch in which no activation was found."""
        ended = self._microbatch
        # What goes back may be a result for the caller, such as logits.
        if ended.activations or all(ended.goes_back(slot.peer) for slot, _ in ended.doubts):
            return
        if len(ended.doubts) == 1 and ended.is_training:
            self._evidence[ended.doubts[0]] = _Evidence.ALONE
        elif len(ended.doubts) == 1:
            self._evidence.setdefault(ended.doubts[0], _Evidence.ALONE_IN_EVALUATION)
        elif ended.is_training:  # An evaluation may just have come before the first step.
            self._warnings.log_once(_FOUND_NOTHING)

    def label(self, x: Tensor, peer: int, kind: TensorKind | None) -> Label:
        """Return how a tensor is to be sent to a peer."""
        # Megatron's evaluation returns leaves that require a gradient.
        is_training = x.grad_fn is not None or torch.is_grad_enabled()
        if kind == "exact" or not (x.is_floating_point() and x.dim()):
            return Label(is_training=is_training)
        owner = None if kind == "activation" else self._find_owner(x, peer)
        if kind == "gradient" or owner is not None:
            arrival = owner or self._find_unanswered(x, peer)
            if arrival is None or (kind == "gradient" and arrival.stream.is_exact):
                return Label(Stream(Direction.BACKWARD), is_training=True)
            return self._label_gradient(arrival, peer)
        microbatch = self._microbatch
        slot = _Slot(microbatch.edge, microbatch.floats, peer, x.dtype, x.dim())
        if kind == "activation":
            return self._label_activation(is_training)
        is_passed_on = self._origins.is_exact(x)
        unanswered = None if x.requires_grad or is_passed_on else self._find_unanswered(x, peer)
        is_mask = looks_like_mask(x, microbatch.samples, is_second=microbatch.activations > 0)
        if not (is_passed_on or is_mask) and self._is_activation(x, slot, unanswered):
            return self._label_activation(is_training)
        if unanswered is not None:
            return self._label_gradient(unanswered, peer)
        if not microbatch.is_named:
            return Label(is_training=is_training)
        # A layer that starts at zero looks like a mask, and is the stage's result all the same.
        if not is_mask or x.grad_fn is not None:
            microbatch.doubts = [*microbatch.doubts[:1], (slot, _get_width(x))]
            microbatch.is_training = is_training
        microbatch.floats += 1
        if slot.place:
            return Label(is_training=is_training)
        # The next stage needs to know of the micro-batch, even if nothing of it is compressed.
        stream = Stream(Direction.CONTROL, microbatch.edge)
        return Label(stream, microbatch.samples, is_training, Flag.FIRST)

    # Activations.

    def _is_activation(self, x: Tensor, slot: _Slot, unanswered: Arrival | None) -> bool:
        """Return whether ``x`` is one. ``unanswered`` is an activation that it would fit."""
        if not is_compressible(x):
            return False
        key = slot, _get_width(x)
        if x.requires_grad:
            is_learned = self._origins.is_learned(x)
            if is_learned:
                self._evidence[key] = _Evidence.REQUIRES_GRAD
            return is_learned
        microbatch = self._microbatch
        evidence = self._evidence.get(key) if microbatch.is_named else None
        if not torch.is_grad_enabled():
            return evidence is not None
        if unanswered is None and evidence in (_Evidence.DETACHED, _Evidence.ALONE):
            return True
        if slot.place >= _MAX_SEARCHED or slot in self._searched_in_vain:
            return False
        # Interleaved stages hand an activation back, but the last stage may return its logits.
        arrival = microbatch.arrival
        if arrival is not None and microbatch.goes_back(slot.peer) and not arrival.fits(x):
            return False
        original = find_original(x)
        if original is not None and self._origins.is_learned(original):
            self._evidence[key] = _Evidence.DETACHED
            return True
        if evidence != _Evidence.DETACHED:  # There, a gradient may come before the activation.
            self._searched_in_vain.add(slot)
        return False

    def _label_activation(self, is_training: bool) -> Label:
        microbatch = self._microbatch
        stream = Stream(Direction.FORWARD, microbatch.edge, microbatch.activations)
        if microbatch.is_named:
            microbatch.floats += 1
            microbatch.activations += 1
        if microbatch.is_ahead and microbatch.samples is not None and is_training:
            self._warnings.log_once(_RECEIVED_AHEAD)
        return Label(stream, microbatch.samples, is_training)

    # Gradients.

    def _find_owner(self, x: Tensor, peer: int) -> Arrival | None:
        """Return the arrival of the tensor from ``peer`` that has ``x`` as its ``grad``."""
        for into, (source, arrival) in self._received.items():
            gradient = into.grad if into.is_leaf else None
            is_shared = gradient is not None and gradient.untyped_storage() is x.untyped_storage()
            if is_shared and source == peer and arrival.fits(x):
                return arrival  # type: ignore[no-any-return]
        return None

    def _find_unanswered(self, x: Tensor, peer: int) -> Arrival | None:
        """Return the activation from ``peer`` whose gradient ``x`` most likely is, by its size."""
        current = self._microbatch.arrival
        if current and not current.stream.is_exact and Flag.AWAITS_GRADIENT not in current.flags:
            return None  # This is an evaluation.
        fitting = [arrival for arrival in self._unanswered[peer] if arrival.fits(x)]
        finished = {
            arrival
            for into, (_, arrival) in self._received.items()
            if into.is_leaf and into.grad is not None
        }
        return min(fitting, key=lambda arrival: arrival not in finished, default=None)

    def _label_gradient(self, arrival: Arrival, peer: int) -> Label:
        if arrival in self._unanswered[peer]:
            self._unanswered[peer].remove(arrival)
        return arrival.label_gradient()


def _get_width(x: Tensor) -> int:
    """Return the size that an activation keeps whatever its rows and positions, or else 0."""
    return x.shape[-1] if x.dim() > 1 else 0
