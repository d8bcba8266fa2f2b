"""Decide which of the tensors between two stages are compressed, and bring them to the host."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from thinwire.data_parallel.synchronize import local

_DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64)
#: A smaller tensor, such as a loss, would lose precision and save nothing.
_MIN_VALUES = 64
#: A mask has two values, and a sum of masks a few more.
_MAX_MASK_VALUES = 4
_SAMPLED = 512


def is_compressible(x: Tensor) -> bool:
    """Return whether ``x`` has the dtype and the size of an activation or of its gradient."""
    return x.dtype in _DTYPES and x.numel() >= _MIN_VALUES


def is_mask(x: Tensor) -> bool:
    """Return whether a sample of ``x`` has as few different values as an attention mask.

    Quantizing a mask of 0 and -1e9 would ruin the model. It can't be told by ``requires_grad``,
    which traced stages and DeepSpeed set on every float tensor that they receive.
    """
    values = local(x.detach()).flatten()
    stride = len(values) // _SAMPLED | 1  # An even one would often stay in a single channel.
    sample = torch.cat([values[:_SAMPLED], values[::stride]])
    return len(to_host(sample).unique()) <= _MAX_MASK_VALUES


class ActivationFinder:
    """Finds the activations among the outputs of one stage."""

    def __init__(self) -> None:
        self._trained: set[int] = set()

    def find_indices(self, outputs: Sequence[Tensor]) -> set[int]:
        """Return the indices of the outputs that require a gradient, or did so in training.

        If there are none, as in a frozen stage, the largest float tensor is the activation.
        """
        floats = [index for index, x in enumerate(outputs) if is_compressible(x)]
        for index in set(floats) - self._trained:
            if outputs[index].requires_grad and not is_mask(outputs[index]):
                self._trained.add(index)
        if self._trained:
            return self._trained.intersection(floats)
        if len(floats) > 1:
            floats = [index for index in floats if not is_mask(outputs[index])]
        floats.sort(key=lambda index: -outputs[index].numel())
        return set(floats[:1])


def to_host(x: Tensor) -> Tensor:
    """Return the values of ``x`` as a plain tensor on the CPU, without a copy if possible."""
    x = x.detach()
    if type(x) is not Tensor:  # Tensor parallelism returns a wrapper while its collective runs.
        return torch.empty(x.shape, dtype=x.dtype, device="cpu").copy_(x)
    return x.cpu()


@contextlib.contextmanager
def compute_on_host() -> Iterator[None]:
    """Undo the caller's autocast and default device, so that both ends compute the same bits."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(torch.no_grad())
        stack.enter_context(torch.autocast("cpu", enabled=False))
        if torch.get_default_device().type != "cpu":  # This mode slows down every operation.
            stack.enter_context(torch.device("cpu"))
        yield
