"""Estimates the temporary memory in which an accelerator widens the weights of a stage."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from thinwire.models.batched_experts import experts_at_once
from thinwire.models.experts import quantizable_experts
from thinwire.models.narrow import VALUES_PER_SLICE
from thinwire.models.quantized import empty_parts, quantizable


def widening_bytes(stage: Any, form: str, itemsize: int) -> int:
    """Return the peak bytes of widening in plain torch; bitsandbytes needs less.

    Args:
        stage: A stage that is not quantized yet, which may be on the meta device.
        form: "int8" or "nf4".
        itemsize: The bytes of a value in the dtype of the products.
    """
    peaks = [_of_matrices(stage.get_parameter(n).shape, form, itemsize) for n in quantizable(stage)]
    for name in quantizable_experts(stage):
        whole = stage.get_parameter(name).shape
        shape = (experts_at_once(whole), *whole[1:])
        gathered = sum(x.nbytes for x in empty_parts(shape, form).values())
        peaks.append(gathered + _of_matrices(shape, form, itemsize))
    # In bfloat16, which is the usual half precision, the head is multiplied as it is stored.
    head = getattr(stage.get_output_embeddings(), "weight", None)
    if head is not None and itemsize == 4:
        peaks.append(itemsize * min(head.numel(), VALUES_PER_SLICE))
    return max(peaks, default=0)


def _of_matrices(shape: Sequence[int], form: str, itemsize: int) -> int:
    # NF4 has an index of four bytes for two values. Both forms have copies of their scales.
    beside = 2 + 2 / 32 if form == "nf4" else 4 / 64
    return round(math.prod(shape) * (itemsize + beside))
