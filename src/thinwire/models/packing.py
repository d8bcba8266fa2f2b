"""Runs a model on the tokens of padded rows alone, packed into few passes.

``lengths`` is int64 [rows, texts] here, with the texts of each row as ``iter_texts`` reads them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.pipeline.request import iter_texts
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
        inputs: Tensors of the shape [rows, positions, …]. All but the first may be on the host.
        lengths: The valid positions, [rows] or [rows, texts].
        tokens: Consecutive texts share a row up to this many tokens. Branches stay with their text.
    """
    rows, width = inputs[0].shape[:2]
    passes: list[list[int]] = []
    totals: list[int] = []
    places: list[Tensor] = []
    for row, sizes in enumerate(lengths.reshape(rows, -1).tolist()):
        trees = _split_into_trees(sizes) or [[1]]
        counts = [sum(size for _, size in iter_texts(tree)) for tree in trees]
        places.append(torch.arange(sum(counts)) + row * width)
        for tree, count in zip(trees, counts, strict=True):
            if not passes or totals[-1] + count > tokens:
                passes.append([])
                totals.append(0)
            passes[-1] += tree
            totals[-1] += count
    on_host = torch.cat(places)
    valid = devices.upload(on_host, inputs[0].device)
    selected = (x.flatten(0, 1).index_select(0, on_host if x.is_cpu else valid) for x in inputs)
    parts = [x[None].split(totals, dim=1) for x in selected]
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


def run_apart(
    run: Callable[[tuple[Tensor, ...]], Any], inputs: Sequence[Tensor], texts: Sequence[Tensor]
) -> tuple[Tensor, ...]:
    """Run each text of a full row on its own, given the places of its tokens, shared ones too."""
    outputs = []
    done = 0  # the positions of the row that have their outputs
    for places in texts:
        shared = int((places < done).sum())
        done += len(places) - shared
        indices = devices.upload(places, inputs[0].device)
        output = run(tuple(x.index_select(1, places if x.is_cpu else indices) for x in inputs))
        outputs.append([x[:, shared:] for x in to_tuple(output)])
    return tuple(torch.cat(pieces, dim=1) for pieces in zip(*outputs, strict=True))


def _split_into_trees(sizes: Sequence[int]) -> list[list[int]]:
    """Return the sizes of each text of a row together with those of its branches."""
    trees: list[list[int]] = []
    for shared, size in iter_texts(sizes):
        if shared:
            trees[-1] += [-shared, size]
        else:
            trees.append([size])
    return trees


def to_tuple(output: Any) -> tuple[Tensor, ...]:
    """Return the output of a module as a tuple, even if it is a single tensor."""
    return output if isinstance(output, tuple) else (output,)
