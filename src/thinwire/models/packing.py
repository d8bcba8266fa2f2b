"""Keeps the texts of a packed row from seeing each other.

``lengths`` is int64 [rows, texts] here: the tokens of each text of a row, filled up with zeros.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.utils import devices

#: The models whose masks follow ``position_ids``, each tested by the parity suite. Others carry
#: the state of recurrent layers over the end of a text, or ignore positions in their masks.
_MASKED_BY_POSITIONS = frozenset(
    (
        *("llama", "mistral", "qwen2", "qwen3", "smollm3", "phi", "phi3", "olmo2", "gpt2"),
        *("gpt_neox", "gemma2", "gemma3_text", "granite", "glm4", "mixtral", "qwen2_moe"),
        *("qwen3_moe", "olmoe", "granitemoe", "deepseek_v3", "gemma3", "gemma4", "mistral3"),
    )
)

#: Rows are padded to one width as long as that makes at most so many positions for each token.
MAX_PADDING = 1.08


def masks_by_positions(model: Any) -> bool:
    """Return whether a model keeps texts apart if its ``position_ids`` restart with each."""
    config = getattr(model, "config", None)
    return getattr(config, "model_type", None) in _MASKED_BY_POSITIONS


def position_ids(x: Tensor, lengths: Tensor) -> Tensor:
    """Return the positions of ``x`` [rows, positions, …], which restart with each text."""
    rows = torch.zeros(x.shape[:2], dtype=torch.int64)
    for row, sizes in zip(rows, lengths.tolist(), strict=True):
        row[: sum(sizes)] = torch.cat([torch.arange(size) for size in sizes])
    return devices.upload(rows, x.device)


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
        outputs.append(as_tuple(run(tuple(part), text_lengths)))
    padded = []
    for pieces in zip(*outputs, strict=True):
        joined = torch.cat(pieces, dim=1)[0]
        whole = joined.new_zeros(rows * width, *joined.shape[1:]).index_copy_(0, valid, joined)
        # Schedules detach what a stage returns, and torch detaches no view.
        padded.append(whole.unflatten(0, (rows, width)).clone())
    return padded[0] if len(padded) == 1 else tuple(padded)


def as_tuple(output: Any) -> tuple[Tensor, ...]:
    """Return the output of a module as a tuple, even if it is a single tensor."""
    return output if isinstance(output, tuple) else (output,)
