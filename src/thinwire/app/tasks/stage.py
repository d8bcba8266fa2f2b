"""The base class of the stages of the built-in models."""

from __future__ import annotations

from torch import nn


class BuiltInStage(nn.Module):
    """A stage of a model."""

    def __init__(self, stage_index: int) -> None:
        super().__init__()
        self.stage_index = stage_index
