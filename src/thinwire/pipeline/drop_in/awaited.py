"""Recognize the gradients of received tensors among those that a hand-written loop sends.

Its size does not make a tensor a gradient, since targets and predictions may have the same. So a
hook on each received tensor notes a checksum of the gradient that autograd computes for it.
"""

from __future__ import annotations

import collections
import dataclasses
import weakref

import torch
from torch import Tensor
from torch.utils.hooks import unserializable_hook
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.frame import Direction
from thinwire.pipeline.drop_in.evidence import compute_checksum, iter_live_tensors
from thinwire.pipeline.drop_in.labels import Arrival, Flag
from thinwire.pipeline.edge.encoder import MAX_UNANSWERED
from thinwire.pipeline.tensors import is_compressible


@dataclasses.dataclass(eq=False)
class _Awaited:
    """A received tensor whose gradient has not left. ``checksum`` is set in the backward pass."""

    arrival: Arrival
    into: weakref.ref[Tensor]
    checksum: Tensor | None = None

    def has_checksum(self, checksum: int) -> bool:
        """Return whether autograd has computed a gradient with this checksum."""
        return self.checksum is not None and int(self.checksum) == checksum

    def has_gradient(self, x: Tensor) -> bool:
        """Return whether ``x`` is a view of the tensor's ``grad``."""
        into = self.into()
        gradient = into.grad if into is not None and into.is_leaf else None
        return gradient is not None and gradient.untyped_storage() is x.untyped_storage()


class _Hook:
    """Notes the gradient of a tensor, which may receive one message after another."""

    def __init__(self, into: Tensor) -> None:
        self.awaited: _Awaited | None = None
        # The caller sets ``requires_grad`` later, if at all. The hook then remains.
        requires_grad = into.requires_grad
        into.requires_grad_()
        into.register_hook(unserializable_hook(self))
        into.requires_grad_(requires_grad)

    def __call__(self, gradient: Tensor | None) -> None:
        if self.awaited is not None and type(gradient) is Tensor and not gradient.is_sparse:
            self.awaited.checksum = compute_checksum(gradient)


class AwaitedGradients:
    """The gradients that a rank owes to its peers. Claiming one returns its tensor's arrival."""

    def __init__(self) -> None:
        self._hooks = WeakIdKeyDictionary()
        self._has_seen_autograd = False
        #: By peer, the first activation that was answered by a tensor of unknown origin.
        self._first_unexplained: dict[int, _Awaited] = {}
        #: By peer and by whether they have arrived exactly, the oldest first. Most of those that
        #: have will never get a gradient, and must not displace the activations.
        self._awaited: dict[tuple[int, bool], collections.deque[_Awaited]]
        self._awaited = collections.defaultdict(lambda: collections.deque(maxlen=MAX_UNANSWERED))

    def add(self, into: Tensor, peer: int, arrival: Arrival) -> None:
        """Take note of a tensor that was received."""
        if arrival.stream.direction == Direction.BACKWARD or not is_compressible(into):
            return
        if into.is_inference() or torch.is_inference_mode_enabled():
            return
        if into not in self._hooks:
            self._hooks[into] = _Hook(into)
        awaited = _Awaited(arrival, weakref.ref(into))
        self._hooks[into].awaited = awaited
        self._awaited[peer, arrival.stream.is_exact].append(awaited)

    def claim(self, x: Tensor, peer: int) -> Arrival | None:
        """Claim the gradient that ``x`` is, also as a flattened or converted copy."""
        both = [*self._awaited[peer, False], *self._awaited[peer, True]]
        computed = [one for one in both if one.checksum is not None]
        self._has_seen_autograd |= bool(computed)
        fitting = [one for one in computed if one.arrival.size == x.numel()]
        if not (fitting and is_compressible(x)):
            return None
        # A buffer that is used again may have accumulated, so its last message counts.
        found = next((one for one in reversed(fitting) if one.has_gradient(x)), None)
        if found is None:
            checksum = int(compute_checksum(x))
            found = next((one for one in fitting if one.has_checksum(checksum)), None)
        if found is None:  # A conversion changes the checksum.
            found = next((one for one in fitting if _is_converted(one, x)), None)
        return self._remove(found, peer)

    def claim_unhooked(self, x: Tensor, peer: int) -> Arrival | None:
        """Claim a gradient that was not computed for the received tensor itself."""
        activations = self._list_activations(x, peer)
        unreached = [one for one in activations if not _requires_grad(one)]
        self._has_seen_autograd |= len(unreached) < len(activations)
        if not (unreached and is_compressible(x)):
            return None
        first = self._first_unexplained.get(peer, unreached[-1])
        if first is not unreached[-1] and not self._has_seen_autograd:
            # This stage answers again without autograd, so it computes its gradients by hand.
            if first in unreached:
                self._remove(first, peer)
            return self.claim_oldest(x, peer)
        if _is_any_gradient(x):  # The caller has copied the received tensor.
            self._has_seen_autograd = True
            return self._remove(unreached[0], peer)
        self._first_unexplained.setdefault(peer, unreached[0])
        return None

    def claim_oldest(self, x: Tensor, peer: int) -> Arrival | None:
        """Claim the oldest activation that fits ``x``, which the caller has named a gradient."""
        return self._remove(next(iter(self._list_activations(x, peer)), None), peer)

    def _list_activations(self, x: Tensor, peer: int) -> list[_Awaited]:
        fitting = [one for one in self._awaited[peer, False] if one.arrival.fits(x)]
        return [one for one in fitting if Flag.AWAITS_GRADIENT in one.arrival.flags]

    def _remove(self, awaited: _Awaited | None, peer: int) -> Arrival | None:
        if awaited is None:
            return None
        self._awaited[peer, awaited.arrival.stream.is_exact].remove(awaited)
        return awaited.arrival


def _is_any_gradient(x: Tensor) -> bool:
    """Return whether ``x`` has the values of some tensor's ``grad``."""
    gradients = [other.grad for other in iter_live_tensors(x) if other.is_leaf]
    return any(gradient is not None and _has_values_of(x, gradient) for gradient in gradients)


def _has_values_of(x: Tensor, gradient: Tensor) -> bool:
    is_dense = not gradient.is_sparse
    return is_dense and int(compute_checksum(gradient.to(x.dtype))) == int(compute_checksum(x))


def _requires_grad(awaited: _Awaited) -> bool:
    into = awaited.into()
    return into is not None and into.requires_grad


def _is_converted(awaited: _Awaited, x: Tensor) -> bool:
    """Return whether ``x`` is the ``grad`` of a received tensor, in another dtype."""
    into = awaited.into()
    if into is None or not into.is_leaf or into.grad is None or into.dtype == x.dtype:
        return False
    return _has_values_of(x, into.grad)
