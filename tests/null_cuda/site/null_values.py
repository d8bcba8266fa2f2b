"""Gives values to the tensors that steer a run, since the runtime runs no kernel.

The CPU computes small tensors of integers and booleans, and writes them into the device's memory.
Floats have no values. A few of them read as 0.001, which passes for a loss and for a rounding
error, and many read as noise, which spreads tokens over experts and gives codecs their work.
"""

import ctypes
import functools

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

STEERING_DTYPES = (torch.bool, torch.int32, torch.int64)
MAX_OUTPUTS = 1 << 17  # Larger tensors of integers are masks, or the codes of weights.
MAX_INPUTS = 1 << 21
FEW_FLOATS = 2000
NOISE = torch.randn(65521, generator=torch.Generator().manual_seed(0))  # A prime, so rows differ.


def view_on_host(x):
    """Return a tensor of the CPU that shares the memory of a device's tensor."""
    if not x.numel():
        return torch.empty(x.shape, dtype=x.dtype)
    storage = x.untyped_storage()
    memory = (ctypes.c_byte * storage.nbytes()).from_address(storage.data_ptr())
    flat = torch.frombuffer(memory, dtype=x.dtype, count=len(memory) // x.itemsize)
    return flat.as_strided(x.shape, x.stride(), x.storage_offset())


def list_tensors(value):
    if isinstance(value, list | tuple):
        return [x for part in value for x in list_tensors(part)]
    return [value] if isinstance(value, Tensor) else []


@functools.cache
def classify(operator):
    """Return how an operator depends on values."""
    name = operator._opname
    if "attention" in name:
        return "attends"
    if operator.is_view or "empty" in name or name in ("_unsafe_view", "set_", "resize_"):
        return "ignores"
    if name in ("index", "index_put", "index_put_", "_index_put_impl_"):
        return "indexes"
    if {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & {*operator.tags}:
        return "reads"
    return "computes"


def find_kind(operator, args):
    """Return how a call depends on values; the size of what a mask selects has to be read."""
    kind = classify(operator)
    if kind == "indexes" and any(x.dtype == torch.bool for x in list_tensors(args[1])):
        return "reads"
    return kind


class Values(TorchDispatchMode):
    """The mode in which a process uses the device; ``has_floats`` computes those too.

    Attributes:
        attention: The names of the fused attention operators that have run on the device.
    """

    def __init__(self, has_floats):
        super().__init__()
        self.has_floats = has_floats
        self.attention = set()

    @classmethod
    def _should_skip_dynamo(cls):
        return False  # Hiding each call from the compiler would take longer than the call.

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        kind = find_kind(operator, args)
        if kind == "reads" and args[0].is_cuda:
            return self.replace_operator(operator, args, kwargs)
        result = operator(*args, **kwargs)
        if kind == "attends" and args[0].is_cuda:
            self.attention.add(operator._opname)
        elif kind != "ignores":
            self.fill_outputs(operator, args, kwargs, list_tensors(result))
        return result

    def read(self, value):
        """Return an argument of an operator as the CPU takes it."""
        if isinstance(value, list | tuple):
            return [*map(self.read, value)]
        if isinstance(value, torch.device):
            return torch.device("cpu")
        if not (isinstance(value, Tensor) and value.is_cuda):
            return value
        if self.has_floats or not value.is_floating_point():
            return view_on_host(value)
        if value.numel() < FEW_FLOATS:
            return torch.full(value.shape, 0.001, dtype=value.dtype)
        noise = NOISE.to(value.dtype).repeat(value.numel() // len(NOISE) + 1)
        return noise[: value.numel()].view(value.shape)

    def run_on_host(self, operator, args, kwargs):
        return operator(*self.read(args), **{name: self.read(x) for name, x in kwargs.items()})

    def write(self, x, values):
        is_kept = self.has_floats or not x.is_floating_point()
        if is_kept and x.data_ptr() != values.data_ptr():
            view_on_host(x).copy_(values)
        return x

    def replace_operator(self, operator, args, kwargs):
        """Run an operator on the CPU alone, since its host code would read the device."""
        result = self.run_on_host(operator, args, kwargs)
        if operator._opname.endswith("_"):
            return args[0]
        outputs = [self.write(torch.empty_like(x, device="cuda"), x) for x in list_tensors(result)]
        if isinstance(result, Tensor):
            return outputs[0]
        return tuple(outputs) or result

    def fill_outputs(self, operator, args, kwargs, outputs):
        if not outputs:
            return
        last = outputs[-1]  # Indices follow their values.
        if last.is_cpu and operator._opname in ("copy_", "_to_copy"):
            source = list_tensors(args)[-1]
            if source.is_cuda:
                last.copy_(self.read(source))
        steers = last.dtype in STEERING_DTYPES and last.numel() <= MAX_OUTPUTS
        if not (last.is_cuda and (steers or self.has_floats)):
            return
        inputs = list_tensors(args)
        has_unknown = any(x.is_cuda and x.dtype == torch.uint8 for x in inputs)
        if operator._opname == "all" and inputs[0].numel() > MAX_OUTPUTS:
            view_on_host(last).fill_(True)  # This asks whether many values are finite.
        elif has_unknown or any(x.numel() > MAX_INPUTS for x in inputs):
            view_on_host(last).zero_()
        else:
            results = list_tensors(self.run_on_host(operator, args, kwargs))
            for x, values in zip(outputs, results, strict=True):
                self.write(x, values)
