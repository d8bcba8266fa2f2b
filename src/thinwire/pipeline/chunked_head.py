"""The output layer of a language model and its cross-entropy, a chunk of positions at a time.

With a large vocabulary, the logits of a micro-batch and their gradients take more memory than the
rest of a stage. Here only the trained positions pass the head, and the gradient of each chunk is
computed while its logits exist, so nothing is computed twice.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

LOGITS_A_CHUNK = 1 << 25  # 134 MB in float32; 220 positions with Qwen's vocabulary


class _WithGradients(torch.autograd.Function):
    """Return a loss whose gradients with respect to ``inputs`` are known already."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, gradients: Sequence[Tensor], *inputs: Tensor) -> Tensor:
        ctx.save_for_backward(*gradients)
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, outer: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *(gradient * outer for gradient in ctx.saved_tensors)


class ChunkedHead:
    """The head of a last stage, which declares it in its attribute ``chunked_head``.

    A ``Pipeline`` with a ``TokenLoss`` then calls the stage with ``hidden=True``, and gives the
    hidden states that it returns to ``cross_entropy``.

    Args:
        layer: The output layer, which may be trained, tied or adapted.
        vocabulary: The number of its outputs.
        scale: The factor by which the model multiplies them.
        cap: The bound of the model's soft-capping, ``cap * tanh(logits / cap)``, if it has any.
    """

    def __init__(
        self, layer: nn.Module, vocabulary: int, scale: float = 1.0, cap: float | None = None
    ) -> None:
        self._layer, self._scale, self._cap = layer, scale, cap
        self._rows = max(1, LOGITS_A_CHUNK // vocabulary)
        self._autocast: torch.dtype | None = None

    def logits(self, hidden: Tensor) -> Tensor:
        """Return the model's logits for hidden states [..., width]."""
        autocast = self._autocast and torch.autocast(hidden.device.type, self._autocast)
        with autocast or contextlib.nullcontext():
            logits: Tensor = self._layer(hidden)
        if self._scale != 1:
            logits = logits * self._scale
        return logits if self._cap is None else torch.tanh(logits / self._cap) * self._cap

    @contextlib.contextmanager
    def bypassed(self) -> Iterator[list[Tensor]]:
        """Collect the layer's inputs in a forward pass, and give it an input without positions
        instead."""
        taken: list[Tensor] = []

        def take(layer: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
            taken.append(hidden := inputs[0])
            kind = hidden.device.type
            is_mixed = torch.is_autocast_enabled(kind)
            self._autocast = torch.get_autocast_dtype(kind) if is_mixed else None
            return hidden.detach()[:, :0]

        with self._layer.register_forward_pre_hook(take):
            yield taken

    def cross_entropy(self, hidden: Tensor, target: Tensor, ignore_index: int) -> Tensor:
        """Return the summed loss of ``hidden`` [rows, positions, width] for int64 ``target``."""
        (places,) = (target.flatten() != ignore_index).nonzero(as_tuple=True)
        hidden = hidden.flatten(0, -2).index_select(0, places)
        target = target.flatten().index_select(0, places)[:, None]
        learned = [p for p in self._layer.parameters() if p.requires_grad]
        losses, of_hidden, of_learned = [], [], list[Tensor]()
        for x, y in zip(hidden.detach().split(self._rows), target.split(self._rows), strict=True):
            loss, gradients = self._chunk(x.requires_grad_(), y, learned)
            losses.append(loss)
            of_hidden += gradients[:1]
            for total, gradient in zip(of_learned, gradients[1:], strict=False):
                total.add_(gradient)
            of_learned = of_learned or gradients[1:]
            del gradients  # those of a trained head are as large as its weights
        loss = torch.stack(losses).sum()
        if not torch.is_grad_enabled():
            return loss
        known = [torch.cat(of_hidden), *of_learned]
        attach: Callable[..., Tensor] = _WithGradients.apply
        return attach(loss, known, hidden, *learned)

    def _chunk(
        self, hidden: Tensor, target: Tensor, learned: Sequence[Tensor]
    ) -> tuple[Tensor, list[Tensor]]:
        """Return the loss of a chunk and, in training, its gradients: of ``hidden``, then of the
        parameters."""
        logits = self.logits(hidden)
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        values = logits.detach()  # the backward pass does not read them, so they are overwritten
        right = values.sub_(values.amax(1, keepdim=True)).gather(1, target)
        sums = values.exp_().sum(1, keepdim=True)
        loss = (sums.log() - right).sum()
        if not torch.is_grad_enabled():
            return loss, []
        values.div_(sums).scatter_add_(1, target, torch.full_like(sums, -1))
        return loss, [*torch.autograd.grad(logits, [hidden, *learned], values)]
