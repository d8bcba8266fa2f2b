"""Find out whether a tensor is an activation, that is, whether weights have gone into its values.

Autograd knows that in training. For a frozen stage and for an evaluation, a trial follows the
operations of one forward pass.
"""

from __future__ import annotations

import collections
import enum
import gc
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from thinwire.data_parallel.placements import local
from thinwire.pipeline.drop_in.labels import Arrival
from thinwire.pipeline.drop_in.layout import looks_like_mask
from thinwire.pipeline.drop_in.samples import Samples
from thinwire.pipeline.edge.encoder import MAX_UNANSWERED
from thinwire.pipeline.tensors import is_compressible, is_mask
from thinwire.utils._torch_internals import TorchDispatchMode, list_tensors

#: By the bytes of a float, the dtypes of its bits and of their sum, which may wrap around.
_INTEGERS = {2: (torch.int16, torch.int32), 4: (torch.int32, torch.int64), 8: (torch.int64,) * 2}
#: A sum first converts all of its values, which takes ten times as long outside the CPU's cache.
_SUMMED = 1 << 18


class Weights(enum.IntEnum):
    """The weights that have gone into a tensor's values."""

    NONE = 0
    FROZEN = 1
    TRAINED = 2


class Origins:
    """Remembers with which message a tensor was last filled, and recognizes views of it."""

    def __init__(self) -> None:
        self._by_storage = WeakIdKeyDictionary()
        #: The size and the checksum of the latest float tensors that have arrived exactly.
        self._exact: collections.deque[tuple[int, int]] = collections.deque(maxlen=MAX_UNANSWERED)

    def add(self, x: Tensor, peer: int, arrival: Arrival) -> None:
        """Take note that ``x`` was received from a peer."""
        self._by_storage.setdefault(x.untyped_storage(), {})[x.storage_offset()] = peer, arrival
        if arrival.stream.is_exact and is_compressible(x):
            self._exact.append((x.numel(), int(compute_checksum(x))))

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

    def _is_source(self, leaf: Tensor) -> bool:
        """Return whether a leaf of autograd is more than an exact arrival, or a copy of one."""
        if isinstance(leaf, nn.Parameter):
            return True
        if self.is_exact(leaf):
            return False
        checksums = {checksum for size, checksum in self._exact if size == leaf.numel()}
        if not (checksums and is_compressible(leaf)):
            return True
        return int(compute_checksum(leaf)) not in checksums

    def is_learned(self, x: Tensor) -> bool:
        """Return whether ``x`` requires a gradient for more than tensors that have arrived exactly.

        Traced stages and DeepSpeed make all float tensors that they receive require one.
        """
        # Reentrant checkpointing gives a gradient to all that passes through it.
        if not x.requires_grad or self.is_exact(x):
            return False
        if x.grad_fn is None:
            return self._is_source(x)
        stack = [x.grad_fn]
        seen = set(stack)
        while stack:
            node = stack.pop()
            leaf = getattr(node, "variable", None)
            if isinstance(leaf, Tensor) and self._is_source(leaf):
                return True
            earlier = {other for other, _ in node.next_functions if other is not None} - seen
            seen |= earlier
            stack += earlier
        return False


def compute_checksum(x: Tensor) -> Tensor:
    """Return a sum over the bits of a float tensor, which is the same for any order of values."""
    values = local(x.detach()).reshape(-1)
    parts = values.split(_SUMMED) if values.is_cpu else [values]
    bits, total = _INTEGERS[x.itemsize]
    # Adding zero removes the sign of a zero, as accumulating a gradient does.
    return torch.stack([(part + 0).view(bits).sum(dtype=total) for part in parts]).sum(dtype=total)


def iter_live_tensors(like: Tensor) -> Iterator[Tensor]:
    """Yield the process's float tensors of this size. That takes tens of milliseconds."""
    for x in gc.get_referrers(Tensor):
        if type(x) is not Tensor or x.layout != torch.strided or x.is_meta or x.is_nested:
            continue
        # FSDP frees the storage of weights while views of them exist.
        if x.numel() == like.numel() and is_compressible(x) and x.untyped_storage().nbytes():
            yield x


def find_original(x: Tensor) -> Tensor | None:
    """Return the result of a forward pass from which ``x`` was detached or copied, if any.

    A detached tensor has no way back to its original, but the caller must keep that for the
    backward pass.
    """
    results = [other for other in iter_live_tensors(x) if other.grad_fn is not None]
    for other in results:
        is_shared = other.untyped_storage() is x.untyped_storage()
        if is_shared and other.storage_offset() == x.storage_offset():
            return other
    checksum = int(compute_checksum(x))
    for other in results:
        if int(compute_checksum(other.detach().to(x.dtype))) == checksum:
            return other
    return None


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

    def add(self, tensors: Iterable[Tensor], weights: Weights = Weights.TRAINED) -> None:
        """Count these tensors as activations."""
        for x in tensors:
            self._reached[x] = weights

    def get_weights(self, x: Tensor) -> Weights:
        """Return which weights have gone into the values of ``x``."""
        if isinstance(x, nn.Parameter):
            return Weights.TRAINED if x.requires_grad else Weights.FROZEN
        weights: Weights = self._reached.get(x, Weights.NONE)
        return weights

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        # Some operations take no more than the shape or the dtype of an argument.
        name = func.__name__.partition(".")[0]
        sources = list_tensors((args, kwargs))
        if name.startswith("new_") or name.endswith("_like"):
            sources = []
        elif name == "to" or name.endswith("_as"):
            sources = sources[:1]
        weights = max(map(self.get_weights, sources), default=Weights.NONE)
        if weights != Weights.NONE:
            self.add((x for x in list_tensors(result) if x.is_floating_point()), weights)
        return result

    def find_indices(self, outputs: Sequence[Tensor], candidates: set[int]) -> set[int]:
        """Return those of the ``candidates`` among the outputs that are activations."""
        weights = {index: self.get_weights(outputs[index]) for index in candidates}
        trained = {index for index in candidates if weights[index] == Weights.TRAINED}
        # A fixed table may be stored as a frozen parameter too, so only the largest one counts.
        sizes = {i: outputs[i].numel() for i in candidates if weights[i] == Weights.FROZEN}
        largest = {index for index, size in sizes.items() if size == max(sizes.values())}
        return trained or (largest if len(largest) == 1 else set())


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
            unmasked = {index for index in candidates if not is_mask(outputs[index])}
            found = _drop_masks(flow.find_indices(outputs, unmasked), outputs, samples)
        if found or flow is not None:
            self._known[len(outputs)] = found or known
        self._is_in_doubt = len(outputs) not in self._known
        return found or _drop_masks(known & candidates, outputs, samples)


def _drop_masks(indices: set[int], outputs: Sequence[Tensor], samples: Samples | None) -> set[int]:
    """Return those of the ``indices`` whose outputs don't look like masks."""
    sizes = {index: outputs[index].numel() for index in indices if not is_mask(outputs[index])}
    kept = set()
    for index, size in sizes.items():
        is_second = sum(other >= size for other in sizes.values()) > 1
        if not looks_like_mask(outputs[index], samples, is_second):
            kept.add(index)
    return kept
