"""Counts the work of a null card: bytes, products, launches, and the host's waits for it.

An operator or a kernel reads each input once and writes each output once, as if the card's cache
served all that it reads twice. The products of other packages' Triton kernels are not counted.
"""

import collections
import contextlib
import ctypes
import math
from unittest import mock

import torch
from bitsandbytes.backends.cuda import ops as bnb_ops
from null_values import find_kind, list_tensors, view_on_host
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry
from triton.compiler import CompiledKernel

from thinwire.models import kernel_choice

RUNTIME = ctypes.CDLL(None)
#: These read only as much of their first argument as they return.
GATHERS = ("embedding", "index_select", "index", "gather")
#: These write only as much of their first argument as they are given.
SCATTERS = ("index_copy_", "index_put_", "index_add_", "scatter_", "scatter_add_")
#: These do not read their first argument.
OVERWRITES = ("copy_", "fill_", "zero_", "zeros_like", "ones_like", "new_zeros", "new_ones")
PARTS = ("codes", "scales", "columns", "outliers")


def count_bytes(value):
    """Return the bytes of the tensors on the card; a broadcast dimension counts once."""
    return sum(
        x.itemsize * math.prod(n for n, step in zip(x.shape, x.stride(), strict=True) if step)
        for x in list_tensors(value)
        if x.is_cuda and x.numel()
    )


def count_traffic(operator, args, kwargs, result):
    """Return the bytes that an operator of torch reads and writes."""
    name = operator._opname
    first = count_bytes(args[:1])
    others = count_bytes([*args[1:], *(x for key, x in kwargs.items() if key != "out")])
    written = count_bytes(result)
    if result is None:  # An optimizer's operators change lists of tensors in place.
        written = first
    if name in GATHERS:
        first = min(first, written)
    elif name in SCATTERS:
        first = 0
        written = count_bytes(list_tensors(args)[-1])
    elif name in OVERWRITES:
        first = 0
    return first + others + written


def count_flops(operator, args, kwargs, result):
    """Return the multiplications and additions of an operator's matrix products."""
    name = operator._opname
    if name == "gemm_4bit":
        return 2 * result.numel() * args[0].shape[-1]
    packet = operator.overloadpacket
    if name in ("addmm_", "baddbmm_"):
        packet = getattr(torch.ops.aten, name.removesuffix("_"))
    formula = flop_registry.get(packet)
    return formula(*args, **kwargs, out_val=result) if formula else 0


class Counter(TorchDispatchMode):
    """Adds up the work on a card of the planner, whose data sheet gives each launch its time.

    Attributes:
        counts: ``bytes``, ``flops``, ``launches``, ``waits``, ``device_s``, and the embedded
            ``positions``. Of the bytes, ``widening`` has gone into matrices whose codes and 16-bit
            values have ``widened``.
        bytes_by_name: The bytes of each operator and kernel.
    """

    def __init__(self, card):
        super().__init__()
        self.card = card
        self.counts = collections.Counter()
        self.bytes_by_name = collections.Counter()

    @classmethod
    def _should_skip_dynamo(cls):
        return False

    @contextlib.contextmanager
    def counting(self):
        """Count what happens in this context."""
        wideners = {name: self.watch_widener(x) for name, x in kernel_choice._WIDENERS.items()}
        fallback = self.watch_fallback(bnb_ops._dequant_linear_fallback)
        # Each launch of Triton calls this, also one that is bound to its compiled kernel.
        describe_launch = self.watch_triton(CompiledKernel.launch_metadata)
        waits = RUNTIME.null_cuda_waits()
        with (
            mock.patch.dict(kernel_choice._WIDENERS, wideners),
            mock.patch.object(CompiledKernel, "launch_metadata", describe_launch),
            mock.patch.object(bnb_ops, "_dequant_linear_fallback", fallback),
            self,
        ):
            yield
        self.counts["waits"] += RUNTIME.null_cuda_waits() - waits

    def add(self, name, nbytes, flops=0, launches=1):
        seconds = max(nbytes / self.card.bandwidth / 1e9, flops / self.card.tflops / 1e12)
        self.counts.update(bytes=nbytes, flops=flops, launches=launches, device_s=seconds)
        self.bytes_by_name[name] += nbytes

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        launches = RUNTIME.null_cuda_launches()
        result = operator(*args, **kwargs)
        kind = find_kind(operator, args)
        nbytes = 0 if kind == "ignores" else count_traffic(operator, args, kwargs, result)
        if nbytes:
            # The runtime sees neither the kernels of cuBLAS nor copies.
            launches = max(1, RUNTIME.null_cuda_launches() - launches)
            flops = count_flops(operator, args, kwargs, result)
            self.add(operator._opname, nbytes, flops, launches)
            if operator._opname == "embedding":
                self.counts["positions"] += args[1].numel()
            if kind == "reads":  # The CPU has replaced it, so the runtime has seen no wait.
                self.counts["waits"] += 1
        return result

    def watch_triton(self, describe):
        def describe_and_count(compiled, grid, stream, *args):
            kernel = compiled.src.fn
            named = dict(zip(kernel.arg_names, args, strict=True))
            nbytes = count_bytes([*named.values()])
            if named.get("is_stack"):  # Only the chosen experts are read.
                chosen = view_on_host(named["chosen"]).unique()
                unread = 1 - len(chosen) / len(named["codes"])
                nbytes -= round(unread * count_bytes([named[part] for part in PARTS]))
            flops = 0
            if kernel.__name__ == "multiply_codes":
                flops = 2 * named["out"].numel() * named["x"].shape[-1]
            self.add(kernel.__name__, nbytes, flops)
            return describe(compiled, grid, stream, *args)

        return describe_and_count

    def watch_widener(self, widen):
        def widen_and_count(parts, dtype, chosen=None):
            before = self.counts["bytes"]
            wide = widen(parts, dtype, chosen)
            self.counts["widening"] += self.counts["bytes"] - before
            share = 1 if chosen is None else len(chosen) / len(parts.codes)
            self.counts["widened"] += share * count_bytes(parts) + 2 * wide.numel()
            return wide

        return widen_and_count

    def watch_fallback(self, multiply):
        def multiply_and_count(x, codes, shape, *args, **kwargs):
            # Inside its operator, bitsandbytes writes the wide matrix and reads it again.
            self.add("gemm_4bit", 2 * math.prod(shape) * x.itemsize)
            return multiply(x, codes, shape, *args, **kwargs)

        return multiply_and_count
