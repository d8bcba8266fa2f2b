"""Keeps the texts of a packed row from seeing each other.

``lengths`` is int64 [rows, texts] here: the tokens of each text of a row, filled up with zeros.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire import devices

#: The models whose masks follow ``position_ids``, each tested by the parity suite. Others carry
#: the state of recurrent layers over the end of a text, or ignore positions in their masks.
_MASKED_BY_POSITIONS = frozenset(
    (
        *("llama", "mistral", "qwen2", "qwen3", "smollm3", "phi", "phi3", "olmo2", "gpt2"),
        *("gpt_neox", "gemma2", "gemma3_text", "granite", "glm4", "mixtral", "qwen2_moe"),
        *("qwen3_moe", "olmoe", "granitemoe", "deepseek_v3", "gemma3", "gemma4", "mistral3"),
    )
)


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


def text_by_text(
    run: Callable[[tuple[Tensor, ...]], Any], inputs: Sequence[Tensor], lengths: Tensor
) -> Any:
    """Call ``run`` on each text alone, and pack its outputs as ``inputs`` are packed.

    This works for any model. The outputs are zero at the padding.
    """
    width, rows = inputs[0].shape[1], []
    for sizes, *row in zip(lengths.tolist(), *(x.split(1) for x in inputs), strict=True):
        sizes = [size for size in sizes if size] or [1]
        padding = width - sum(sizes)
        texts = zip(*(x.split([*sizes, padding], dim=1) for x in row), strict=True)
        outputs = [as_tuple(run(text)) for text in itertools.islice(texts, len(sizes))]
        outputs.append(tuple(x.new_zeros(1, padding, *x.shape[2:]) for x in outputs[0]))
        rows.append([torch.cat(parts, dim=1) for parts in zip(*outputs, strict=True)])
    packed = rows[0] if len(rows) == 1 else [torch.cat(parts) for parts in zip(*rows, strict=True)]
    return packed[0] if len(packed) == 1 else tuple(packed)


def as_tuple(output: Any) -> tuple[Tensor, ...]:
    """Return the output of a module as a tuple, even if it is a single tensor."""
    return output if isinstance(output, tuple) else (output,)
