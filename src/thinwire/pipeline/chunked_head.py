"""The output layer of a language model and its log-probabilities, a chunk of positions at a time.

With a large vocabulary, the logits of a micro-batch and their gradients take more memory than the
rest of a stage. Here only the trained positions pass the head, and the gradient of each chunk is
computed while its logits exist, so nothing is computed twice.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from thinwire.utils.internal import Internal

LOGITS_A_CHUNK = 1 << 25  # 134 MB in float32; 220 positions with Qwen's vocabulary
_STATISTICS = 3  # the number of tensors in ``TokenScores.statistics``


class TokenScores(NamedTuple):
    """What a model says of each target. Each tensor is like the target, and 0 where it is ignored.

    Attributes:
        log_probs: The log-probability of the target. Only this has a gradient.
        statistics: If they were asked for, the entropy, the mean logit, and 1 if the target is the
            likeliest token.
    """

    log_probs: Tensor
    statistics: Sequence[Tensor] = ()


class _WithGradients(torch.autograd.Function):
    """Return a loss, or one for each row of an input, whose gradients are known already."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, gradients: Sequence[Tensor], *inputs: Tensor) -> Tensor:
        ctx.save_for_backward(*gradients)
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, outer: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *(gradient * outer for gradient in ctx.saved_tensors)


class ChunkedHead:
    """The head of a last stage, which declares it in its attribute ``chunked_head``.

    A ``Pipeline`` with an ``Objective`` then calls the stage with ``hidden=True``, and the
    objective gives the hidden states to ``cross_entropy`` or ``score``.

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
        #: The number of positions in a chunk.
        self.rows: Internal[int] = max(1, LOGITS_A_CHUNK // vocabulary)
        #: Whether ``cross_entropy`` without gradients undoes the rounding of bfloat16 logits.
        self.evaluates_wide: Internal[bool] = False
        self._autocast: torch.dtype | None = None

    def logits(self, hidden: Tensor) -> Tensor:
        """Return the model's logits for hidden states [..., width]."""
        return self._compute_logits(hidden)

    def _compute_logits(self, hidden: Tensor, is_unrounded: bool = False) -> Tensor:
        autocast = self._autocast and torch.autocast(hidden.device.type, self._autocast)
        with autocast or contextlib.nullcontext():
            logits: Tensor = self._layer(hidden)
            if is_unrounded:
                logits = _undo_rounding(self._layer, hidden, logits)
        if self._scale != 1:
            logits = logits * self._scale
        return logits if self._cap is None else torch.tanh(logits / self._cap) * self._cap

    @contextlib.contextmanager
    def bypass(self) -> Iterator[list[Tensor]]:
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
        _, hidden, target = _select_targets(hidden, target, ignore_index)
        if not len(target):
            return self._make_zero_loss(hidden)
        learned = self._list_learned()
        is_unrounded = self.evaluates_wide and not torch.is_grad_enabled()
        losses, of_hidden, of_learned = [], [], list[Tensor]()
        for x, y in zip(hidden.detach().split(self.rows), target.split(self.rows), strict=True):
            x.requires_grad_()
            token_losses, gradients, _ = self._chunk(x, y, learned, is_unrounded=is_unrounded)
            losses.append(token_losses.sum())
            of_hidden += gradients[:1]
            for total, gradient in zip(of_learned, gradients[1:], strict=False):
                total.add_(gradient)
            of_learned = of_learned or gradients[1:]
            del gradients  # those of a trained head are as large as its weights
        loss = torch.stack(losses).sum()
        if not torch.is_grad_enabled():
            return loss
        known = [torch.cat(of_hidden), *of_learned]
        return _attach_gradients(loss, known, hidden, *learned)

    def score(
        self, hidden: Tensor, target: Tensor, ignore_index: int, with_statistics: bool = False
    ) -> TokenScores:
        """Return the scores of int64 ``target`` for ``hidden`` [rows, positions, width]."""
        places, hidden, wanted = _select_targets(hidden, target, ignore_index)

        def spread(chunks: Sequence[Tensor]) -> Tensor:
            values = torch.cat(list(chunks)).flatten()
            return values.new_zeros(target.numel()).index_copy(0, places, values).view_as(target)

        if not len(wanted):
            zeros = spread([self._make_zero_loss(hidden).expand(0)])
            return TokenScores(-zeros, [zeros.detach()] * _STATISTICS if with_statistics else [])
        is_trained = bool(self._list_learned())
        losses = []
        statistics = []
        for x, y in zip(hidden.split(self.rows), wanted.split(self.rows), strict=True):
            if is_trained and torch.is_grad_enabled():
                # The gradient of the head is a weighted sum over the tokens, and their weights are
                # known only later. So the backward pass computes the logits again.
                losses.append(checkpoint(self._compute_losses, x, y, use_reentrant=False))
                with torch.no_grad():
                    columns = self._chunk(x, y, (), True)[2] if with_statistics else []
            else:
                leaf = x.detach().requires_grad_()
                token_losses, gradients, columns = self._chunk(leaf, y, (), with_statistics)
                losses.append(_attach_gradients(token_losses, gradients, x))
            statistics.append(columns)
        return TokenScores(-spread(losses), [*map(spread, zip(*statistics, strict=True))])

    def _list_learned(self) -> list[Tensor]:
        return [p for p in self._layer.parameters() if p.requires_grad]

    def _make_zero_loss(self, hidden: Tensor) -> Tensor:
        """Return the loss of a micro-batch without targets, whose gradients are all zero.

        Earlier stages and other replicas wait for these gradients. The layer is not called, since
        its output for an empty input may have no graph.
        """
        zero = hidden.new_zeros((), dtype=torch.promote_types(hidden.dtype, torch.float32))
        if not torch.is_grad_enabled():
            return zero
        inputs = [hidden, *self._list_learned()]
        return _attach_gradients(zero, [*map(torch.zeros_like, inputs)], *inputs)

    def _compute_wide_logits(self, hidden: Tensor, is_unrounded: bool = False) -> Tensor:
        logits = self._compute_logits(hidden, is_unrounded)
        wide = torch.promote_types(logits.dtype, torch.float32)
        # Without a layer, the logits are the caller's, and must not be overwritten.
        return logits.to(wide, copy=logits is hidden)

    def _compute_losses(self, hidden: Tensor, target: Tensor) -> Tensor:
        return -self._compute_wide_logits(hidden).log_softmax(1).gather(1, target)

    def _chunk(
        self,
        hidden: Tensor,
        target: Tensor,
        learned: Sequence[Tensor],
        with_statistics: bool = False,
        is_unrounded: bool = False,
    ) -> tuple[Tensor, list[Tensor], list[Tensor]]:
        """Compute the losses of a chunk while its logits exist.

        Returns:
            The loss of each token, [tokens, 1]. In training, the gradients of their sum: for
            ``hidden``, and then for ``learned``. The ``statistics`` of ``TokenScores``.
        """
        logits = self._compute_wide_logits(hidden, is_unrounded)
        largest = logits.detach().amax(1, keepdim=True)
        # The backward pass does not read the logits, so they are overwritten.
        shifted = logits.detach().sub_(largest)
        right = shifted.gather(1, target)
        # The entropy needs both tensors. Without it, one chunk of memory is enough.
        exponentials = shifted.exp() if with_statistics else shifted.exp_()
        sums = exponentials.sum(1, keepdim=True)
        log_sums = sums.log()
        statistics = []
        if with_statistics:
            mean = shifted.mean(1, keepdim=True) + largest
            entropy = log_sums - shifted.mul_(exponentials).sum(1, keepdim=True) / sums
            statistics = [entropy, mean, (right == 0).to(mean.dtype)]
        losses = log_sums - right
        if not torch.is_grad_enabled():
            return losses, [], statistics
        of_logits = exponentials.div_(sums).scatter_add_(1, target, torch.full_like(sums, -1))
        return losses, [*torch.autograd.grad(logits, [hidden, *learned], of_logits)], statistics


_attach_gradients: Callable[..., Tensor] = _WithGradients.apply


def _undo_rounding(layer: nn.Module, hidden: Tensor, logits: Tensor) -> Tensor:
    """Return the ``logits`` of a plain layer in float32, if they were rounded to bfloat16.

    A logit of 20 is rounded to an eighth, which is half of the noise in the loss of such a model.
    """
    is_plain = type(layer) is nn.Linear and layer.bias is None
    if not (is_plain and logits.dtype == layer.weight.dtype == torch.bfloat16):
        return logits
    # A product is added up in float32, so this gives what its rounding has lost.
    lost = torch.addmm(logits, hidden, cast(Tensor, layer.weight).T, beta=-1)
    return logits.float().add_(lost)


def _select_targets(
    hidden: Tensor, target: Tensor, ignore_index: int
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the flat places of the valid targets, their hidden states, and them as a column."""
    (places,) = (target.flatten() != ignore_index).nonzero(as_tuple=True)
    hidden = hidden.flatten(0, -2).index_select(0, places)
    return places, hidden, target.flatten().index_select(0, places)[:, None]
