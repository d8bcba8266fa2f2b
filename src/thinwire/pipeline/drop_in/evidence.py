"""Find out whether a tensor is an activation, that is, whether weights have gone into its values.

Autograd knows that in training. For a frozen stage and for an evaluation, a trial follows the
operations of one forward pass.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.pipeline.drop_in.samples import Samples, looks_like_mask
from thinwire.pipeline.drop_in.stream import Arrival
from thinwire.pipeline.tensors import is_compressible, to_host
from thinwire.utils._torch_internals import TorchDispatchMode, list_tensors


class Origins:
    """Remembers with which message a tensor was last filled, and recognizes views of it."""

    def __init__(self) -> None:
        self._by_storage = WeakIdKeyDictionary()

    def add(self, x: Tensor, peer: int, arrival: Arrival) -> None:
        """Take note that ``x`` was received from a peer."""
        self._by_storage.setdefault(x.untyped_storage(), {})[x.storage_offset()] = peer, arrival

    def find(self, x: object) -> tuple[int, Arrival] | None:
        """Return the peer and the arrival of a tensor, or None if it was not received."""
        if not isinstance(x, Tensor) or x.is_sparse:
            return None
        by_offset: dict[int, tuple[int, Arrival]] = self._by_storage.get(x.untyped_storage(), {})
        return by_offset.get(int(x.storage_offset()))

    def is_exact(self, x: Tensor) -> bool:
        """Return whether a tensor has arrived uncompressed."""
        origin = self.find(x)
        return origin is not None and origin[1].stream.is_exact

    def is_learned(self, x: Tensor) -> bool:
        """Return whether ``x`` requires a gradient for more than tensors that have arrived exactly.

        Traced stages and DeepSpeed make all float tensors that they receive require one.
        """
        # Reentrant checkpointing gives a gradient to all that passes through it.
        if not x.requires_grad or self.is_exact(x):
            return False
        if x.grad_fn is None:
            return True
        stack = [x.grad_fn]
        seen = set(stack)
        while stack:
            node = stack.pop()
            leaf = getattr(node, "variable", None)
            if isinstance(leaf, Tensor) and not self.is_exact(leaf):
                return True
            earlier = {other for other, _ in node.next_functions if other is not None} - seen
            seen |= earlier
            stack += earlier
        return False


def find_original(x: Tensor) -> Tensor | None:
    """Return the result of a forward pass from which ``x`` was detached or copied, if any.

    A detached tensor has no way back to its original, but the caller must keep that for the
    backward pass. Searching all tensors takes tens of milliseconds, so remember the answer.
    """
    extremes = _find_extremes(x)
    for other in gc.get_referrers(Tensor):
        if type(other) is not Tensor or other.grad_fn is None or other.layout != x.layout:
            continue
        is_alike = other.is_floating_point() and other.numel() == x.numel()
        # FSDP frees the storage of weights while views of them exist.
        has_values = not other.is_meta and other.untyped_storage().nbytes() > 0
        # The extremes are the same in any order of the values.
        if is_alike and has_values and torch.equal(_find_extremes(other).to(x.dtype), extremes):
            return other
    return None


def _find_extremes(x: Tensor) -> Tensor:
    return to_host(torch.stack(x.detach().aminmax()))


class DataFlow(TorchDispatchMode):
    """Notes which tensors are computed from parameters or from ``activations`` inside the block."""

    supports_higher_order_operators = True

    def __init__(self, activations: Iterable[Tensor] = ()) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._reached = WeakIdKeyDictionary()
        self.add(activations)

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Let compiled code run as always. Its results may then be missed, and travel exactly."""
        return True

    def add(self, tensors: Iterable[Tensor]) -> None:
        """Count these tensors as activations."""
        for x in tensors:
            self._reached[x] = True

    def reaches(self, x: Tensor) -> bool:
        """Return whether weights have gone into the values of ``x``."""
        return isinstance(x, nn.Parameter) or x in self._reached

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.__name__.partition(".")[0]
        takes_only_shape = name.startswith("new_") or name.endswith("_like")
        if not takes_only_shape and any(map(self.reaches, list_tensors((args, kwargs)))):
            self.add(x for x in list_tensors(result) if x.is_floating_point())
        return result


class ActivationFinder:
    """Finds the activations among the outputs of one stage."""

    def __init__(self, origins: Origins) -> None:
        self._origins = origins
        #: By the number of outputs, the indices of the activations in training or in a trial.
        self._known: dict[int, set[int]] = {}
        self._is_in_doubt = False

    def needs_trial(self, expects_gradients: bool) -> bool:
        """Return whether the next forward pass is to run in a ``DataFlow``."""
        return self._is_in_doubt or not (self._known or expects_gradients)

    def find_indices(
        self, outputs: Sequence[Tensor], samples: Samples | None, flow: DataFlow | None
    ) -> set[int]:
        """Return the indices of the outputs that are to be compressed."""
        floats = [index for index, x in enumerate(outputs) if x.is_floating_point() and x.dim()]
        candidates = {index for index in floats if is_compressible(outputs[index])}
        if len(floats) <= 1:  # No other output could carry the stage's result.
            self._known[len(outputs)] = candidates
            return candidates
        known = self._known.get(len(outputs), set())
        learned = {index for index in candidates if self._origins.is_learned(outputs[index])}
        found = _drop_masks(learned, outputs, samples)
        if not found and flow is not None:
            reached = {index for index in candidates if flow.reaches(outputs[index])}
            reached = _drop_masks(reached, outputs, samples)
            # A smaller one may come from a fixed table that is stored as a parameter.
            largest = max((outputs[index].numel() for index in reached), default=0)
            found = {index for index in reached if outputs[index].numel() == largest}
        if found or flow is not None:
            self._known[len(outputs)] = found | known
        self._is_in_doubt = len(outputs) not in self._known
        return found or _drop_masks(known & candidates, outputs, samples)


def _drop_masks(indices: set[int], outputs: Sequence[Tensor], samples: Samples | None) -> set[int]:
    is_second = len(indices) > 1
    return {index for index in indices if not looks_like_mask(outputs[index], samples, is_second)}
