"""Tell what a tensor in a hand-written loop is: an activation, a gradient, or neither.

Nothing but a caller's word is certain here, so the rules ask for evidence. A tensor without any is
sent exactly, which costs bytes and never correctness.
"""

from __future__ import annotations

import collections
import dataclasses
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from thinwire.frame import Direction
from thinwire.pipeline.drop_in.awaited import AwaitedGradients
from thinwire.pipeline.drop_in.evidence import Origins, find_original
from thinwire.pipeline.drop_in.labels import Arrival, Flag, Label, Stream
from thinwire.pipeline.drop_in.layout import looks_like_mask
from thinwire.pipeline.drop_in.samples import Samples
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


@dataclasses.dataclass
class _Microbatch:
    """The micro-batch whose tensors are sent next.

    Attributes:
        source: The peer from which it has come as ``arrival``, or None on the first stage.
        floats: The number of its float tensors that were sent, apart from gradients.
        activations: The number of those that were activations.
        doubts: The slot and the width of up to two that were sent exactly for lack of evidence.
        is_training: Whether gradients were enabled when the last of them was sent.
        is_named: Whether anything tells where a micro-batch begins.
        is_seen: Whether the caller has named it. It then stays until one of its tensors is sent.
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
    is_seen: bool = False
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
        self.gradients = AwaitedGradients()
        #: The slot and the width of each activation for which autograd has given evidence.
        self._trained: set[tuple[_Slot, int]] = set()
        #: The same for a stage's only float tensor, and whether it was that in training.
        self._alone: dict[tuple[_Slot, int], bool] = {}
        #: The number of values of the latest tensors that have begun a micro-batch.
        self._input_sizes: collections.deque[int] = collections.deque(maxlen=MAX_UNANSWERED)
        #: The number of micro-batches that were received, and have not been sent on.
        self._unsent = 0
        #: The slots whose first tensor in training had no original.
        self._searched_in_vain: set[_Slot] = set()

    def begin_microbatch(self, samples: Samples | None) -> None:
        """Begin a micro-batch on the first stage."""
        self._end_microbatch()
        self._microbatch = _Microbatch(0, samples, is_seen=True)

    def resume_microbatch(self, peer: int, arrival: Arrival, is_seen: bool = True) -> None:
        """Continue with the micro-batch of a tensor that was received."""
        self._end_microbatch()
        edge = arrival.stream.edge + 1
        self._microbatch = _Microbatch(edge, arrival.samples, peer, arrival, is_seen=is_seen)

    def follow_arrival(self, peer: int, arrival: Arrival) -> None:
        """Continue with the micro-batch that a tensor begins, if it begins one."""
        before = self._microbatch
        if not arrival.is_part_of_microbatch or arrival.stream.number or arrival is before.arrival:
            return
        self._input_sizes.append(arrival.size)
        self._unsent += 1
        if before.is_seen and not before.floats:
            return
        self.resume_microbatch(peer, arrival, is_seen=False)
        if before.arrival is not None and before.arrival.stream == arrival.stream:
            self._microbatch.is_ahead = not before.activations

    def _end_microbatch(self) -> None:
        """Learn from a micro-batch in which no activation was found."""
        ended = self._microbatch
        if ended.activations or not ended.doubts:
            return
        if len(ended.doubts) == 1:
            (key,) = ended.doubts
            self._alone[key] = ended.is_training or self._alone.get(key, False)
        elif ended.is_training:  # An evaluation may just have come before the first step.
            self._warnings.log_once(_FOUND_NOTHING)

    def label(self, x: Tensor, peer: int, kind: TensorKind | None) -> Label:
        """Return how a tensor is to be sent to a peer."""
        # A loop may send from an autograd function, in which gradients are disabled.
        is_training = x.grad_fn is not None or torch.is_grad_enabled()
        if kind == "exact" or not (x.is_floating_point() and x.dim()):
            return Label(is_training=is_training)
        if kind == "activation":
            return self._label_activation(is_training)
        if kind == "gradient":
            arrival = self.gradients.claim(x, peer) or self.gradients.claim_oldest(x, peer)
            unpaired = Label(Stream(Direction.BACKWARD), is_training=True)
            return unpaired if arrival is None else arrival.label_gradient()
        if (arrival := self.gradients.claim(x, peer)) is not None:
            return arrival.label_gradient()
        microbatch = self._microbatch
        slot = _Slot(microbatch.edge, microbatch.floats, peer, x.dtype, x.dim())
        is_mask = looks_like_mask(x, microbatch.samples, is_second=microbatch.activations > 0)
        if not is_mask and self._is_activation(x, slot):
            return self._label_activation(is_training)
        if (arrival := self.gradients.claim_unhooked(x, peer)) is not None:
            return arrival.label_gradient()
        # A layer that starts at zero looks like a mask, and is the stage's result all the same.
        may_be_result = not is_mask or x.grad_fn is not None
        return self._label_doubt(x, slot, is_training, may_be_result)

    def _is_activation(self, x: Tensor, slot: _Slot) -> bool:
        if not is_compressible(x) or self._origins.is_exact(x):
            return False
        key = slot, _get_width(x)
        if x.requires_grad or torch.is_grad_enabled():
            original = x if x.requires_grad else self._find_original(x, slot)
            if original is not None and self._origins.is_learned(original):
                self._trained.add(key)
                return True
        elif key in self._trained and self._microbatch.is_named:
            return True
        # Training may put its targets in the place of an evaluation's only tensor.
        is_alone = key in self._alone and (self._alone[key] or not torch.is_grad_enabled())
        return is_alone and all(other.edge != slot.edge for other, _ in self._trained)

    def _find_original(self, x: Tensor, slot: _Slot) -> Tensor | None:
        """Return the tensor from which ``x`` was detached, if a search is worth its time."""
        microbatch = self._microbatch
        if slot.place >= _MAX_SEARCHED or slot in self._searched_in_vain:
            return None
        # Interleaved stages hand an activation back, but the last stage may return its logits.
        if microbatch.goes_back(slot.peer) and x.numel() not in self._input_sizes:
            return None
        original = find_original(x)
        # In an activation's slot, a gradient or a table may have come first this time.
        if original is None and (slot, _get_width(x)) not in self._trained:
            self._searched_in_vain.add(slot)
        return original

    def _label_activation(self, is_training: bool) -> Label:
        microbatch = self._microbatch
        stream = Stream(Direction.FORWARD, microbatch.edge, microbatch.activations)
        # A further activation may be that of a micro-batch which the caller has not named.
        is_in_doubt = microbatch.activations or (self._unsent > 1 and not microbatch.is_seen)
        samples = microbatch.samples
        if is_in_doubt and samples is not None:
            samples = samples.keep_padding()
        if microbatch.source is not None and not microbatch.activations:
            self._unsent = max(self._unsent - 1, 0)
        if microbatch.is_named:
            microbatch.floats += 1
            microbatch.activations += 1
        if microbatch.is_ahead and microbatch.samples is not None and is_training:
            self._warnings.log_once(_RECEIVED_AHEAD)
        return Label(stream, samples, is_training)

    def _label_doubt(self, x: Tensor, slot: _Slot, is_training: bool, may_be_result: bool) -> Label:
        """Return the label of a float tensor that is sent exactly, and keep count of those."""
        microbatch = self._microbatch
        if not microbatch.is_named:
            return Label(is_training=is_training)
        microbatch.floats += 1
        if microbatch.goes_back(slot.peer):  # It may be a result for the caller, such as logits.
            return Label(is_training=is_training)
        if may_be_result:
            microbatch.doubts = [*microbatch.doubts[:1], (slot, _get_width(x))]
            microbatch.is_training = is_training
        if slot.place:
            return Label(is_training=is_training)
        # The next stage needs to know of the micro-batch, even if nothing of it is compressed.
        stream = Stream(Direction.CONTROL, microbatch.edge)
        return Label(stream, microbatch.samples, is_training, Flag.FIRST)


def _get_width(x: Tensor) -> int:
    """Return the size that an activation keeps whatever its rows and positions, or else 0."""
    return x.shape[-1] if x.dim() > 1 else 0
