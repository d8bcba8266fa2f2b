"""The result of a check of ``thinwire selftest --device``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class Finding(NamedTuple):
    """The result of one check, with its measurements in words, and some as JSON values."""

    name: str
    ok: bool
    text: str
    figures: Mapping[str, object] | None = None


def difference(found: Sequence[Tensor], expected: Sequence[Tensor]) -> float:
    """Return the largest error of some tensors, each as a share of the expected one's norm.

    An error that is not finite counts as 1, since JSON has no such numbers.
    """
    pairs = zip(found, expected, strict=True)
    errors = [(x.float() - y.float()).norm() / y.float().norm() for x, y in pairs]
    return float(torch.stack(errors).nan_to_num(nan=1.0, posinf=1.0).max())
