"""The valid values of rows of unequal lengths, end to end, for codecs that code them as one."""

from __future__ import annotations

import torch
from torch import Tensor


def row_major(x2: Tensor) -> Tensor:
    """Return rows that can be viewed as bytes, even where a dimension of size 1 hides a stride
    from ``contiguous``."""
    return x2.contiguous().as_strided(x2.shape, (x2.shape[1], 1))


def valid_values(x2: Tensor, sizes: list[int] | None) -> Tensor:
    """Return the first ``sizes[i]`` (None: all) values of each row, 1-D and dense on the CPU."""
    x2 = x2.cpu().resolve_conj()
    if sizes is not None:
        return torch.cat([row[:size] for row, size in zip(x2, sizes, strict=True)])
    return row_major(x2).view(-1)


def fill_valid(y2: Tensor, sizes: list[int] | None, values: Tensor) -> None:
    """Write the result of ``valid_values`` to the rows of ``y2``, padded with zeros."""
    if sizes is None:
        y2.copy_(values.view(y2.shape))
        return
    y2.zero_()
    for row, part in zip(y2, values.split(sizes), strict=True):
        row[: len(part)] = part
