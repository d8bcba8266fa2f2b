"""What the stages of the models that are written here have in common."""

from __future__ import annotations

from torch import nn


class BuiltInStage(nn.Module):
    """A stage of a model."""

    def __init__(self, stage_index: int) -> None:
        super().__init__()
        self.stage_index = stage_index
