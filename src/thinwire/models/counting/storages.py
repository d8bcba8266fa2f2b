"""Counts the bytes of the tensors on the meta device, as the allocator of an accelerator would.

A model may branch on integers, or take sizes from them, as in the routing of experts. So small
tensors of integers and booleans get values, which the CPU computes from arbitrary floats.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.utils._torch_internals import TorchDispatchMode, tree_map, tree_map_only

_META = torch.device("meta")
_CPU = torch.device("cpu")
_MAX_VALUES = 1 << 20  # in a tensor that gets values; masks of long rows do without
_CODES = (torch.int8, torch.uint8)  # of quantized weights
_PRODUCTS = (torch.ops.aten.mm, torch.ops.aten.bmm)


class StorageCounter(TorchDispatchMode):
    """Counts the meta tensors that are created while it is active, for as long as they live.

    Args:
        counts_widening: Whether quantized weights count while they are widened.

    Attributes:
        live: The bytes that are in use.
        peak: The most bytes that have been in use since ``reset_peak``.
        operations: The number of operators that have run.
    """

    def __init__(self, counts_widening: bool = True) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.live = 0
        self.peak = 0
        self.operations = 0
        self._counts_widening = counts_widening
        self._generator = torch.Generator().manual_seed(0)  # All ranks must count the same.
        self._layouts: dict[Hashable, Any] = {}
        # These know a storage by its id, and forget it when it is freed.
        self._references: dict[int, Any] = {}
        self._values: dict[int, torch.UntypedStorage] = {}
        self._widened: set[int] = set()

    def reset_peak(self) -> None:
        self.peak = self.live

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.operations += 1
        kwargs = kwargs or {}
        inputs = [*_iter_tensors((args, [*kwargs.values()]))]
        if kwargs.get("device") != _META and not any(x.is_meta for x in inputs):
            return func(*args, **kwargs)
        if kwargs.get("device") == _CPU or torch.Tag.data_dependent_output in func.tags:
            return self._run_with_values(func, args, kwargs)
        output = self._run_without_values(func, args, kwargs, inputs)
        outputs = [x for x in _iter_tensors([output]) if x.is_meta]
        self._count(func, inputs, outputs)
        if not func.is_view and self._should_compute(inputs, outputs):
            with contextlib.suppress(RuntimeError, IndexError):  # The values then stay unknown.
                values = _iter_tensors([self._run_with_values(func, args, kwargs)])
                for x, value in zip(outputs, values, strict=True):
                    if not x.is_floating_point():
                        self._keep_values(x, value)
        return output

    def _run_without_values(
        self, func: Any, args: Any, kwargs: Any, inputs: Sequence[Tensor]
    ) -> Any:
        """Run an operator on the meta device.

        Most of these kernels are written in Python, and a recurrent layer repeats the same few
        thousands of times. So the layouts of their results are remembered.
        """
        if func.is_view:
            return func(*args, **kwargs)
        key = func, _describe(args), _describe([*kwargs.items()])
        if key in self._layouts:
            if self._layouts[key] is None:
                return args[0]
            shape, stride, dtype = self._layouts[key]
            return torch.empty_strided(shape, stride, dtype=dtype, device=_META)
        try:
            output = func(*args, **kwargs)
        except RuntimeError:
            if torch.Tag.dynamic_output_shape not in func.tags:
                return _run_in_bfloat16(func, args, kwargs, inputs)
            # The size of the result depends on values, so it can't be remembered.
            values = self._run_with_values(func, args, kwargs)
            return tree_map_only(Tensor, lambda x: x.to(_META), values)
        if not isinstance(output, Tensor):
            return output
        if args and output is args[0] and torch.Tag.inplace_view not in func.tags:
            self._layouts[key] = None
        elif _storage_id(output) not in map(_storage_id, inputs):
            self._layouts[key] = output.shape, output.stride(), output.dtype
        return output

    def _count(self, func: Any, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        """Add the new storages among ``outputs`` to the live bytes."""
        known = {*map(_storage_id, inputs)}
        is_widening = False
        if not self._counts_widening and func.overloadpacket not in _PRODUCTS:
            is_widening = any(x.dtype in _CODES for x in inputs) or bool(known & self._widened)
        for x in outputs:
            storage = x.untyped_storage()
            key = id(storage)
            if is_widening and func is torch.ops.aten.view.dtype:  # Codes are read as words too.
                self._widened.add(key)
            if key in known or key in self._references:
                continue
            nbytes = 0 if is_widening else storage.nbytes()
            if is_widening:
                self._widened.add(key)
            self._references[key] = weakref.ref(storage, functools.partial(self._free, key, nbytes))
            self.live += nbytes
        self.peak = max(self.peak, self.live)

    def _free(self, key: int, nbytes: int, reference: Any) -> None:
        self.live -= nbytes
        del self._references[key]
        self._values.pop(key, None)
        self._widened.discard(key)

    def _should_compute(self, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> bool:
        """Return whether an operator makes a few integers, and the integers it reads are known."""
        if all(x.is_floating_point() or x.is_complex() for x in outputs):
            return False
        if any(x.numel() > _MAX_VALUES for x in outputs):
            return False
        integers = (x for x in inputs if x.is_meta and not x.is_floating_point())
        return all(_storage_id(x) in self._values for x in integers)

    def _run_with_values(self, func: Any, args: Any, kwargs: Any) -> Any:
        def to_cpu(x: Any) -> Any:
            if isinstance(x, Tensor):
                return self.get_values(x)
            return _CPU if isinstance(x, torch.device) else x

        args, kwargs = tree_map(to_cpu, (args, kwargs))
        return func(*args, **kwargs)

    def get_values(self, x: Tensor) -> Tensor:
        """Return ``x`` on the CPU, with arbitrary values where its own are not known."""
        if not x.is_meta:
            return x
        storage = self._values.get(_storage_id(x))
        if storage is not None:
            view = torch.empty(0, dtype=x.dtype)
            return view.set_(storage, x.storage_offset(), x.shape, x.stride())
        if x.is_floating_point():
            return torch.rand(x.shape, generator=self._generator).to(x.dtype)
        return torch.full((), x.dtype == torch.bool, dtype=x.dtype).expand(x.shape)

    def _keep_values(self, x: Tensor, value: Tensor) -> None:
        key = _storage_id(x)
        if key not in self._references:  # Nobody would notice when it is freed.
            return
        if key not in self._values:
            nbytes = x.untyped_storage().nbytes()
            self._values[key] = torch.zeros(nbytes, dtype=torch.uint8).untyped_storage()
        self.get_values(x).copy_(value.clone())


def _run_in_bfloat16(func: Any, args: Any, kwargs: Any, inputs: Sequence[Tensor]) -> Any:
    """Run an operator whose meta kernel takes no other dtype, as that of grouped products."""

    def cast(dtype: torch.dtype, x: Tensor) -> Tensor:
        return x.to(dtype) if x.is_floating_point() else x

    args, kwargs = tree_map_only(Tensor, functools.partial(cast, torch.bfloat16), (args, kwargs))
    return tree_map_only(Tensor, functools.partial(cast, inputs[0].dtype), func(*args, **kwargs))


def _storage_id(x: Tensor) -> int:
    return id(x.untyped_storage())


def _iter_tensors(values: Sequence[Any]) -> Iterator[Tensor]:
    """Yield the tensors in nested sequences, several times as fast as ``tree_leaves`` would."""
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _iter_tensors(value)


def _describe(value: Any) -> tuple[Any, ...]:
    """Return everything about an operator's argument that the layout of its result depends on."""
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_describe, value))
    return type(value), value  # 1 and 1.0 are equal, but promote differently.
