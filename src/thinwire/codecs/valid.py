"""The valid values of rows of unequal lengths, end to end, for codecs that code them as one."""

from __future__ import annotations

import torch
from torch import Tensor


def valid_values(x2: Tensor, sizes: list[int] | None) -> Tensor:
    """Return the first ``sizes[i]`` (None: all) values of each row, 1-D and dense on the CPU."""
    x2 = x2.cpu().resolve_conj()
    if sizes is not None:
        return torch.cat([row[:size] for row, size in zip(x2, sizes, strict=True)])
    # a single value counts as contiguous whatever its stride, but cannot be viewed as bytes then
    return x2.contiguous().as_strided((x2.numel(),), (1,))


def fill_valid(y2: Tensor, sizes: list[int] | None, values: Tensor) -> None:
    """Spread what ``valid_values`` gave over the rows of ``y2``, with zeros beyond their sizes."""
    if sizes is None:
        y2.copy_(values.view(y2.shape))
        return
    y2.zero_()
    for row, part in zip(y2, values.split(sizes), strict=True):
        row[: len(part)] = part
