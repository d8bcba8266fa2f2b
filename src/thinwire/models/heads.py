"""Finds out whether the head of a language model can be computed apart from its last stage."""

from __future__ import annotations

import itertools
import math
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.pipeline.chunked_head import ChunkedHead
from thinwire.utils.training_modes import use_eval_mode

_POSITIONS = 3
_LOUD = 1000.0  # hidden states this large show any soft-capping


def build_head(stage: Any, config: Any) -> ChunkedHead:
    """Return the head of a last stage that has its weights.

    The configuration suggests how the model changes its head's output. One short forward pass
    shows which suggestion gives the model's logits.

    Raises:
        ValueError: The logits are not a scaled and soft-capped output of one layer.
    """
    layer = stage.get_output_embeddings() if hasattr(stage, "get_output_embeddings") else None
    if layer is not None and (probed := _probe(stage, layer)) is not None:
        hidden, logits = probed
        scale, caps = read_scale_and_caps(config)
        for cap in (None, *caps):
            head = ChunkedHead(layer, logits.shape[-1], scale, cap)
            with torch.no_grad():
                found = head.logits(hidden)
            close = 8 * torch.finfo(found.dtype).eps
            if found.shape == logits.shape and found.to(logits).allclose(logits, close, close):
                return head
    raise ValueError(f"the logits of {stage.whole_class.__name__} are not those of its head alone")


def read_scale_and_caps(config: Any) -> tuple[float, list[float]]:
    """Return the factor of the logits in a configuration, and the soft-cappings that it names."""
    text = config.get_text_config()
    factors = (getattr(text, name, None) or 1 for name in ("logit_scale", "lm_head_multiplier"))
    scale = math.prod(factors) / (getattr(text, "logits_scaling", None) or 1)
    caps = (getattr(text, name, None) for name in ("final_logit_softcapping", "logits_soft_cap"))
    return scale, [cap for cap in caps if cap]


def _probe(stage: Any, layer: nn.Module) -> tuple[Tensor, Tensor] | None:
    """Run the stage with large inputs to its head; return these and the logits."""
    device, given = next(stage.parameters()).device, []

    def replace(layer: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
        values = torch.randn(inputs[0].shape, generator=torch.Generator().manual_seed(0))
        given.append((_LOUD * values).to(inputs[0]))
        return given[-1]

    boundaries = stage.trace_boundaries([torch.empty(1, _POSITIONS, dtype=torch.int64)])
    # Tracing is slow, so it stops before this stage.
    entering = next(itertools.islice(boundaries, stage.stage_index, None))
    with use_eval_mode(stage), torch.no_grad(), layer.register_forward_pre_hook(replace):
        # A call of the stage itself would make torch.compile trace it for this shape.
        logits = stage.forward(*(torch.zeros_like(x, device=device) for x in entering))
    is_plain = len(given) == 1 and given[0].shape[:-1] == (1, _POSITIONS)
    return (given[0], logits) if is_plain else None
