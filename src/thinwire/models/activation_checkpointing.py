"""Chooses the blocks of a stage that use activation checkpointing, for each micro-batch."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks


class Checkpointing:
    """Keeps the activations of as many blocks as ``tokens`` tokens would have in all of them.

    Args:
        stage: A stage of a transformers model in which activation checkpointing is enabled.
        tokens: The size of the largest micro-batch that needs no checkpointing.
    """

    def __init__(self, stage: nn.Module, tokens: int) -> None:
        self._tokens = tokens
        blocks = [module for module in stage.modules() if _is_block(module)]
        # Frozen blocks at the beginning would keep activations that no estimate counts.
        learning = [b for b in blocks if any(p.requires_grad for p in b.parameters())]
        self._blocks: list[Any] = learning or blocks

    def choose(self, tokens: int) -> None:
        """Prepare the blocks for the forward pass of a micro-batch of so many tokens."""
        kept = len(self._blocks) * self._tokens // tokens
        # The last blocks are kept. They are freed by the time that the others are recomputed.
        for number, block in enumerate(reversed(self._blocks)):
            block.gradient_checkpointing = number >= kept


def hide_from_checkpointing() -> saved_tensors_hooks:
    """Return a context for work that a checkpointed block does only once, such as a trial.

    torch requires that the recomputation saves as many tensors as the first pass.
    """
    return saved_tensors_hooks(Tensor.detach, lambda x: x)


def _is_block(module: nn.Module) -> bool:
    """Return whether a module checkpoints itself; models around the blocks have the flag too."""
    flagged = [inner for inner in module.modules() if getattr(inner, "gradient_checkpointing", 0)]
    return flagged == [module]
