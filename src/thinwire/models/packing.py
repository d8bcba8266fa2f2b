"""Runs a model on the tokens of padded rows alone, packed into few passes.

``lengths`` is int64 [rows, texts] here: the tokens of each text of a row, filled up with zeros.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.utils import devices

#: Rows are padded to one width as long as that makes at most so many positions for each token.
MAX_PADDING = 1.08


def run_unpadded(
    run: Callable[[tuple[Tensor, ...], Tensor | None], Any],
    inputs: Sequence[Tensor],
    lengths: Tensor,
    tokens: int,
) -> Any:
    """Run a causal model on the valid positions alone, and lay its outputs out like ``inputs``.

    Args:
        run: Is called with single rows, and with their ``lengths`` if they have several texts.
        inputs: Tensors of the shape [rows, positions, …].
        lengths: The valid positions, [rows] or [rows, texts].
        tokens: Consecutive texts share a row up to this many tokens.
    """
    rows, width = inputs[0].shape[:2]
    by_row = lengths.reshape(rows, -1).tolist()
    passes: list[list[int]] = []
    places: list[Tensor] = []
    for row, sizes in enumerate(by_row):
        sizes = [size for size in sizes if size] or [1]
        places.append(torch.arange(sum(sizes)) + row * width)
        for size in sizes:
            if not passes or sum(passes[-1]) + size > tokens:
                passes.append([])
            passes[-1].append(size)
    valid = devices.upload(torch.cat(places), inputs[0].device)
    totals = [sum(sizes) for sizes in passes]
    parts = [x.flatten(0, 1).index_select(0, valid)[None].split(totals, dim=1) for x in inputs]
    outputs = []
    for sizes, *part in zip(passes, *parts, strict=True):
        text_lengths = torch.tensor([sizes]) if len(sizes) > 1 else None
        outputs.append(to_tuple(run(tuple(part), text_lengths)))
    padded = []
    for pieces in zip(*outputs, strict=True):
        flat = torch.cat(pieces, dim=1)[0]
        whole = flat.new_zeros(rows * width, *flat.shape[1:]).index_copy_(0, valid, flat)
        # Schedules detach what a stage returns, and torch detaches no view.
        padded.append(whole.unflatten(0, (rows, width)).clone())
    return padded[0] if len(padded) == 1 else tuple(padded)


def to_tuple(output: Any) -> tuple[Tensor, ...]:
    """Return the output of a module as a tuple, even if it is a single tensor."""
    return output if isinstance(output, tuple) else (output,)
