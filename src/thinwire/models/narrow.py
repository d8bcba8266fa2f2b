"""The frozen embeddings and head of a quantized model, stored in bfloat16.

Under the autocast of their own dtype they compute in it. Otherwise they compute in float32, or the
head in the dtype of autocast, for which it is converted a slice at a time. For the few tokens of
generation, a kernel converts it while it multiplies.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.models import weight_kernels
from thinwire.models.bound_layers import bind_linear, get_bound, hold_cast
from thinwire.models.kernel_choice import bind_bfloat16, is_direct
from thinwire.models.quantized import get_scratch, multiply_rows
from thinwire.models.shells import extend_class
from thinwire.models.tables import find_token_tables
from thinwire.models.widening import autocast_input
from thinwire.utils._torch_internals import own_parameters

VALUES_PER_SLICE = 1 << 25  # on an accelerator; a whole head would take gigabytes in float32
_ALIGNED_ROWS = 64  # the tiles of cuBLAS


def is_stored_in_bf16(hf_config: Any) -> bool:
    """Return whether a checkpoint's configuration says that its weights are in bfloat16."""
    return (hf_config.dtype or hf_config.get_text_config().dtype) is torch.bfloat16


def vocabulary_matrices(model: Any, with_all_tables: bool = False) -> set[str]:
    """Return the names of the frozen input embedding and head, and ``with_all_tables`` also those
    of the other frozen token tables."""
    tables = find_token_tables(model)
    if not tables:
        return set()
    head = model.get_output_embeddings()
    head = getattr(head, "base_layer", head)  # PEFT may have wrapped it.
    layers = [*(tables if with_all_tables else tables[:1]), head]
    weights = {layer.weight for layer in layers if _is_supported(layer)}
    owners = [*model.named_modules(remove_duplicate=False)]
    for _, layer in owners:
        if not _is_supported(layer):
            weights -= {*layer.parameters(recurse=False)}
    return {
        f"{name}.weight"
        for name, layer in owners
        if _is_supported(layer) and layer.weight in weights and not layer.weight.requires_grad
    }


def _is_supported(layer: nn.Module | None) -> bool:
    return isinstance(layer, nn.Embedding) or type(layer) in (nn.Linear, NarrowLinear)


def narrow(layer: nn.Module) -> None:
    """Let an embedding or a linear layer compute with a weight in bfloat16, in place."""
    if not isinstance(layer, nn.Embedding):
        layer.__class__ = NarrowLinear
    elif not isinstance(layer, _NarrowEmbedding):
        extend_class(layer, _NarrowEmbedding)


def _is_autocast_to(dtype: torch.dtype, x: Tensor) -> bool:
    kind = x.device.type
    is_mixed = not x.is_meta and torch.is_autocast_enabled(kind)
    return is_mixed and torch.get_autocast_dtype(kind) == dtype


class _NarrowEmbedding(nn.Module):
    """An embedding of any class whose weight is in bfloat16.

    A hook would not do, since a traced stage sends a module's output as it was before its hooks.
    """

    def forward(self, *args: Any, **named: Any) -> Tensor:
        output: Tensor = super().forward(*args, **named)
        return output if _is_autocast_to(output.dtype, output) else output.float()


class NarrowLinear(nn.Linear):
    """A frozen linear layer whose weight is in bfloat16 or float16."""

    def rows(self) -> Iterator[Tensor]:
        """Yield the weight in float32, some rows at a time, each valid until the next."""
        space = get_scratch(self.weight.device)
        for rows in self.weight.split(max(1, len(space) // self.in_features)):
            yield space[: rows.numel()].view_as(rows).copy_(rows)

    def bind_product(self, rows: Tensor) -> weight_kernels.AddProduct | None:
        """Return the product that widens while it multiplies, if that is the fastest."""
        return None if rows.dtype == self.weight.dtype else bind_bfloat16(self.weight, rows)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, x: Tensor) -> Tensor:
        if _is_autocast_to(self.weight.dtype, x):
            return functional.linear(x, self.weight, self.bias)
        if not x.numel():  # A chunked head gets no positions in the stage's forward pass.
            return x.float().reshape(*x.shape[:-1], self.out_features)  # This keeps the graph.
        x = x.float()
        if bound := get_bound(self, x, bind_linear):
            return bound(x)
        if x.is_cpu or x.is_meta:
            return multiply_rows(x, self)
        x = autocast_input(x)
        y = _multiply_narrow(x, self.weight)
        return y if self.bias is None else y + self.bias.to(y.dtype)


class WidenedLinear(nn.Linear):
    """A frozen linear layer of a block that computes in float32 with a weight of 16 bits."""

    @property
    def weight(self) -> Tensor:  # type: ignore[override]
        """The weight in float32, for models that read it, or cast their inputs to its dtype."""
        return self._stored.float()

    @property
    def _stored(self) -> Tensor:
        return cast(Tensor, own_parameters(self)["weight"])

    def bind_product(self, rows: Tensor) -> weight_kernels.AddProduct | None:
        """Return the product that widens while it multiplies, if that is the fastest."""
        return bind_bfloat16(self._stored, rows) if rows.dtype == torch.float32 else None

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, x: Tensor) -> Tensor:
        y = _multiply_narrow(x.float(), self._stored)
        return y if self.bias is None else y + self.bias


def _multiply_narrow(x: Tensor, weight: Tensor) -> Tensor:
    if weight.dtype == torch.bfloat16 and is_direct(x, "int8"):
        return weight_kernels.multiply(autocast_input(x), weight_kernels.wrap_unquantized(weight))
    return cast(Tensor, _SlicedProduct.apply(x, weight))  # type: ignore[no-untyped-call]


class _SlicedProduct(torch.autograd.Function):
    """Each pass slices its own outputs, so that no rounded parts are summed."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.weight = weight
        held = hold_cast(weight, x.dtype)
        return _multiply_slices(x, weight) if held is None else functional.linear(x, held)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return _multiply_slices(gradient, ctx.weight.T), None


def _multiply_slices(x: Tensor, weight: Tensor) -> Tensor:
    count = _ALIGNED_ROWS * max(1, VALUES_PER_SLICE // weight.shape[1] // _ALIGNED_ROWS)
    return torch.cat([functional.linear(x, rows.to(x.dtype)) for rows in weight.split(count)], -1)
