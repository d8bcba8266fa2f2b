"""A leaner forward pass for the linear LoRA layers of PEFT.

PEFT casts the input of each adapter to the dtype of its float32 matrices, and keeps that copy for
the backward pass. Here the small matrices are cast instead, and the product is scaled and added in
one operator. The parameters and their gradients stay in float32.
"""

from __future__ import annotations

from typing import Any, cast

from peft.tuners import lora
from torch import Tensor, nn
from torch.nn import functional


class Linear(lora.Linear):
    """PEFT's layer with one plain adapter; in any other state it runs PEFT's own forward pass."""

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        if self.disable_adapters or self.merged or args or kwargs:
            return super().forward(x, *args, **kwargs)
        (name,) = self.active_adapters
        rows = x.flatten(0, -2)
        result: Tensor = self.base_layer(rows)
        down = cast(Tensor, self.lora_A[name].weight).to(result.dtype)
        up = cast(Tensor, self.lora_B[name].weight).to(result.dtype)
        low = functional.linear(self.lora_dropout[name](rows).to(result.dtype), down)
        # A linear layer does not keep its result for the backward pass, so it can be overwritten.
        result.addmm_(low, up.T, alpha=self.scaling[name])
        return result.view(*x.shape[:-1], len(up))


def cast_small_matrices(model: nn.Module) -> None:
    """Give the linear LoRA layers of a model the lean forward pass, in place."""
    for module in model.modules():
        if type(module) is lora.Linear:
            module.__class__ = Linear
