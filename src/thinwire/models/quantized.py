"""Frozen linear layers as integers of 8, 6 or 5 bits, in QLoRA's NF4 (arXiv 2305.14314) or MXFP4.

A weight is wide only while it is multiplied, in the backward pass too. A CPU widens as many rows at
a time as its cache holds, and an accelerator widens the whole matrix. In generation, a CUDA device
and a CPU with AVX2 multiply a few tokens with the codes directly.

The buffers tell their format; ``native/nibbles.py`` has the layout of five and six bits.
"""

from __future__ import annotations

import collections
import functools
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from thinwire.models import weight_kernels
from thinwire.models._transformers_internals import is_transposed
from thinwire.models.bound_layers import bind_linear, get_bound
from thinwire.models.kernel_choice import bind_codes, is_direct, widen
from thinwire.models.weight_encoding import encode
from thinwire.models.widening import (
    Levels,
    Parts,
    autocast_input,
    empty_parts,
    find_form,
    get_group,
    read_scales,
)
from thinwire.native import nibbles
from thinwire.utils.weight_formats import FORMATS

#: How many values share a scale, by format.
GROUPS = {name: form.group for name, form in FORMATS.items()}
_WIDENED = 1 << 22  # values at a time


@functools.cache
def _make_pairs(levels: Levels, device: torch.device) -> Tensor:
    """Return the two levels of each byte as one int64, which is looked up twice as fast."""
    return torch.cartesian_prod(levels(), levels()).view(torch.int64).flatten().to(device)


def get_scratch(device: torch.device) -> Tensor:
    """Return the buffer in which all layers widen their rows; new pages would take longer."""
    return _make_scratch(device, threading.get_ident())


@functools.lru_cache(maxsize=8)
@torch.inference_mode(False)
def _make_scratch(device: torch.device, thread: int) -> Tensor:
    return torch.empty(_WIDENED, dtype=torch.float32, device=device)


class QuantizedLinear(nn.Module):
    """A layer after ``quantize``.

    It has ``codes`` [outputs, groups, …] with their ``scales``. The ``outliers`` are all values of
    a few ``columns``, in bfloat16. The codes of those columns stand for zero.
    """

    codes: Tensor
    scales: Tensor
    columns: Tensor
    outliers: Tensor
    bias: Tensor | None
    in_features: int

    @property
    def weight(self) -> Tensor:
        """All values in float32, for models that read them."""
        return torch.cat([rows.clone() for rows in self.rows()])

    def rows(self) -> Iterator[Tensor]:
        """Yield the weight in float32, some rows at a time, each valid until the next."""
        count = max(1, _WIDENED // (self.in_features + GROUPS["int8"]))
        group = get_group(self.codes)
        if self.codes.is_cpu:
            room = get_scratch(self.codes.device)
        else:  # An accelerator allocates fast, and would miss the buffer's memory for good.
            room = self.scales.new_empty(group * self.scales[:count].numel(), dtype=torch.float32)
        for first in range(0, len(self.codes), count):
            codes, scales, exact = (
                x[first : first + count] for x in (self.codes, self.scales, self.outliers)
            )
            wide, scales = room[: group * scales.numel()].view(-1, group), scales.view(-1, 1)
            _widen_groups(codes.flatten(0, 1), scales, wide)
            wide = wide.view(len(codes), -1).index_copy_(1, self.columns, exact.float())
            yield wide[:, : self.in_features]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, x: Tensor, addend: Tensor | None = None) -> Tensor:
        """Apply the layer.

        The product is added to ``addend`` [rows, outputs] before it is rounded. That tensor may be
        overwritten.
        """
        if addend is None and (bound := get_bound(self, x, bind_linear)):
            return bound(x)
        if x.is_cpu:
            return multiply_rows(x, self, addend)
        x = autocast_input(x)
        parts = self._get_parts()
        if is_direct(x, find_form(parts)):
            y = weight_kernels.multiply(x, parts, addend)
        else:
            y = _WholeProduct.apply(x, self, addend)  # type: ignore[no-untyped-call]
        return y if self.bias is None else y + self.bias.to(y.dtype)

    def bind_product(self, rows: Tensor) -> weight_kernels.AddProduct | None:
        """Return the product with the codes for inputs like ``rows``, if that is the fastest."""
        return bind_codes(self._get_parts(), rows)

    def _get_parts(self) -> Parts:
        return Parts(self.codes, self.scales, self.columns, self.outliers)

    def _widen(self, dtype: torch.dtype) -> Tensor:
        return widen(self._get_parts(), dtype)[:, : self.in_features]


def _widen_groups(codes: Tensor, scales: Tensor, out: Tensor) -> None:
    """Write the values of ``codes`` [groups, bytes] and ``scales`` [groups, 1] as float32."""
    if codes.dtype == torch.int8:
        out.copy_(codes).mul_(scales.float())
    elif nibbles.has_planes(codes):
        nibbles.widen_planes(codes, scales, out)
    else:
        levels, scales = read_scales(scales)
        nibbles.widen(codes, scales, _make_pairs(levels, codes.device), out)


class _WholeProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, layer: QuantizedLinear, addend: Tensor | None) -> Tensor:
        ctx.layer = layer
        weight = layer._widen(x.dtype)  # noqa: SLF001
        if addend is None:
            return functional.linear(x, weight)
        ctx.mark_dirty(addend)
        return addend.addmm_(x, weight.T)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        needs_x, _, needs_addend = ctx.needs_input_grad
        of_x = gradient @ ctx.layer._widen(gradient.dtype) if needs_x else None  # noqa: SLF001
        return of_x, None, gradient if needs_addend else None


def multiply_rows(x: Tensor, layer: Any, addend: Tensor | None = None) -> Tensor:
    """Apply a frozen linear layer whose method ``rows`` yields its weight, and add ``addend``."""
    y: Tensor = _Product.apply(x, layer, addend)  # type: ignore[no-untyped-call]
    return y if layer.bias is None else y + layer.bias.to(y.dtype)


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, layer: Any, addend: Tensor | None) -> Tensor:
        ctx.layer = layer
        parts = []
        first = 0
        for rows in layer.rows():
            bias = None if addend is None else addend[:, first : first + len(rows)]
            parts.append(functional.linear(x, rows.to(x.dtype), bias))
            first += len(rows)
        return parts[0] if len(parts) == 1 else torch.cat(parts, -1)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        needs_x, _, needs_addend = ctx.needs_input_grad
        of_addend = gradient if needs_addend else None
        if not needs_x:
            return None, None, of_addend
        # Parts in half precision would each be rounded. One product rounds only their sum.
        summed = torch.promote_types(gradient.dtype, torch.float32)
        total = None
        first = 0
        for rows in ctx.layer.rows():
            weight = rows.to(gradient.dtype)
            if len(rows) == gradient.shape[-1]:
                return gradient @ weight, None, of_addend
            with torch.autocast("cpu", enabled=False):
                part = gradient[..., first : first + len(rows)].to(summed) @ weight.to(summed)
            total = part if total is None else total.add_(part)
            first += len(rows)
        assert total is not None
        return total.to(gradient.dtype), None, of_addend


def quantize(
    layer: Any,
    weight: Tensor,
    form: str,
    device: torch.device | str = "cpu",
    parts: Mapping[str, Tensor] | None = None,
) -> None:
    """Turn a linear layer into a ``QuantizedLinear`` with this weight, in place.

    The codes are computed on the host, so that all devices get the same, and kept on ``device``.
    If ``parts`` has them already, only the shape of ``weight`` is used.

    Raises:
        ValueError: A value is not finite.
    """
    weight = weight.T if is_transposed(layer) else weight
    kept = parts or encode(weight, form)
    del layer.weight
    layer.__class__, (layer.out_features, layer.in_features) = QuantizedLinear, weight.shape
    for name, tensor in kept.items():
        layer.register_buffer(name, tensor.to(device, copy=bool(parts)), persistent=False)


def check_parts(parts: Mapping[str, Tensor], shape: Sequence[int], form: str) -> None:
    """Raise ValueError unless ``parts`` are valid buffers for matrices of ``shape``."""
    expected = empty_parts(shape, form)
    if parts.keys() != expected.keys():
        raise ValueError(f"it has the parts {sorted(parts)}, not {sorted(expected)}")
    for name, like in expected.items():
        x = parts[name]
        if (x.dtype, x.shape) != (like.dtype, like.shape):
            raise ValueError(
                f"its {name} are {x.dtype} {[*x.shape]}, not {like.dtype} {[*like.shape]}"
            )
        if x.is_floating_point() and not x.isfinite().all():
            raise ValueError(f"its {name} are not finite")
    columns = parts["columns"].sort().values
    if ((columns < 0) | (columns >= shape[-1])).any() or not columns.diff().all():
        raise ValueError(f"its columns are not distinct indices below {shape[-1]}")


def find_quantizable(model: nn.Module) -> set[str]:
    """Return the names of the weights of linear layers in blocks, but shared ones and adapters'."""
    owners = collections.Counter(p for _, p in model.named_parameters(remove_duplicate=False))
    return {
        f"{name}.weight"
        for name, layer in model.named_modules()
        if (type(layer) is nn.Linear or is_transposed(layer)) and owners[layer.weight] == 1
        if re.search(r"\.\d+\.", name) and not re.search("lora_|modules_to_save", name)
    }


def count_parameters(model: nn.Module) -> int:
    """Return how many parameters a model has, the quantized ones too."""
    layers = [layer for layer in model.modules() if isinstance(layer, QuantizedLinear)]
    return sum(p.numel() for p in model.parameters()) + sum(
        len(q.codes) * q.in_features for q in layers
    )
