"""Tell by their values which tensors between two stages can be compressed, and fetch them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor

from thinwire.data_parallel.placements import local

_DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64)
#: A smaller tensor, such as a loss, would lose precision and save nothing.
_MIN_VALUES = 64
#: A mask has two values, and a sum of masks a few more.
_MAX_MASK_VALUES = 4
_SAMPLED = 512
#: Far larger floats are all whole numbers.
_MAX_POSITION = 2.0**21
#: The mildest value that models mask with is -10,000, to which a bias may be added.
_MASKED = -9000.0
#: The outliers of activations reach a million, and take a smaller share of the values than this.
_SURELY_MASKED = -1e8
_MASKED_SHARE = 1 / 32


def is_compressible(x: Tensor) -> bool:
    """Return whether ``x`` has the dtype and the size of an activation or of its gradient."""
    return x.dtype in _DTYPES and x.numel() >= _MIN_VALUES


def is_mask(x: Tensor) -> bool:
    """Return whether ``x`` has the values of an attention mask, or of a bias that includes one.

    Positions count too, since they are as useless when they are a little off.

    Quantizing a mask of 0 and -1e9 would ruin the model. It can't be told by ``requires_grad``,
    which T5's bias has, and which traced stages and DeepSpeed set on all that they receive.
    """
    x = local(x.detach())
    values = x.flatten()
    stride = len(values) // _SAMPLED | 1  # An even one would often stay in a single channel.
    sample = to_host(torch.cat([values[:_SAMPLED], values[::stride]]))
    are_whole = x.dtype in _DTYPES and torch.equal(sample, sample.round())
    if are_whole and float(sample.abs().max()) < _MAX_POSITION:
        return True
    return len(sample.unique()) <= _MAX_MASK_VALUES or has_masked_values(x)


def has_masked_values(x: Tensor) -> bool:
    """Return whether ``x`` is as negative as a mask makes it, in more places than outliers take."""
    masked = _find_masked(x)
    if masked is None:
        return False
    if int(masked.sum()) >= _MASKED_SHARE * x.numel() or bool((x <= _SURELY_MASKED).any()):
        return True
    # A mask hides a key from each query. An outlier is in a few tokens.
    has_keys = x.dim() > 3 or (x.dim() > 1 and x.shape[-2] == x.shape[-1])
    return has_keys and int(masked.sum((-2, -1)).max()) >= x.shape[-2]


def has_masked_ends(x: Tensor) -> bool:
    """Return whether a row of ``x`` [rows, ..., keys] has its first or last key masked.

    That finds a little padding in a bias of any shape, but also an outlier in such a channel.
    """
    masked = _find_masked(x[..., [0, -1]])
    return masked is not None and bool((masked.all(-2) if x.dim() > 2 else masked).any())


def _find_masked(x: Tensor) -> Tensor | None:
    """Return where ``x`` has the values of a mask, or None if it has none."""
    if x.dtype not in _DTYPES or not x.numel():
        return None
    # All values are read, since a sample could miss a few padded positions.
    lowest, highest = to_host(torch.stack(x.detach().aminmax())).tolist()
    return x <= _MASKED if lowest <= _MASKED and highest < -lowest / 8 else None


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
