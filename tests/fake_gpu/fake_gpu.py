"""A strict ``cuda`` or ``mps`` device for a CPU-only torch on Linux; see docs/developers/tests.md.

The CPU's kernels compute the values, and the rules are those of the real device:

* Tensors of two devices cannot be mixed, and host code cannot read device memory.
* A non-blocking copy is complete only after a wait.
* Memory runs out, and attention takes that of a fused kernel.
* A timed product takes as long as on a card of the device's name and compute capability.
* Half precision is multiplied in float32 and rounded, and MPS has no float64.

As a script this compiles the C++ part, which otherwise happens on first use.
"""

import collections
import contextlib
import copy
import ctypes
import dataclasses
import fcntl
import hashlib
import importlib.metadata
import os
import re
import subprocess
import sys
import types
import warnings
from pathlib import Path

HERE = Path(__file__).resolve().parent
_Observer = ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_char_p, ctypes.c_int64)
_installed = types.SimpleNamespace()


def compiled():
    """Return the library for these sources and this torch, after compiling it if necessary."""
    torch = importlib.metadata.distribution("torch")
    root = torch.locate_file("torch")
    digest = hashlib.sha256(f"{root} {torch.version}".encode())
    for source in sorted([*HERE.glob("*.h"), *HERE.glob("*.cpp")]):
        digest.update(source.read_bytes())
    library = HERE.parents[1] / "build" / "fake-gpu" / f"{digest.hexdigest()[:16]}.so"
    library.parent.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            draft = library.with_suffix(".draft")
            command = [os.environ.get("CXX", "c++"), "-std=c++20", "-O1", "-shared", "-fPIC"]
            command += ["-isystem", root / "include", HERE / "device.cpp", "-o", draft]
            command += [f"-L{root}/lib", f"-Wl,-rpath,{root}/lib", "-lc10", "-ltorch_cpu"]
            subprocess.run(command, check=True)
            draft.replace(library)
    return library


def install(kind, count, memory):
    """Register the device. This must precede the import of torch, which looks for it only once."""
    assert kind in ("cuda", "mps"), f"FAKE_GPU is {kind}, not cuda or mps"
    assert "torch" not in sys.modules
    _installed.library = library = ctypes.CDLL(compiled())
    count = 1 if kind == "mps" else count
    library.fake_register(kind == "mps", count, ctypes.c_int64(memory))
    _installed.properties = types.SimpleNamespace(total_memory=memory)
    _installed.cards = {}  # those that differ from ``properties``, by index
    import torch

    generator = torch.Generator()
    library.fake_use_generator(ctypes.c_void_p(generator._cdata))
    if kind == "mps":
        _bind_mps(torch, generator)
    else:
        _bind_cuda(torch, generator, count)
        _bind_rates(torch)
    _bind_storage(torch, kind)
    _installed.kernels = torch.library.Library("aten", "IMPL")
    for key in (kind.upper(), f"Autograd{kind.upper()}"):
        _installed.kernels.impl("scaled_dot_product_attention", _attention, key)
    if kind == "cuda":
        with warnings.catch_warnings(action="ignore"):  # that it replaces the CPU's kernel
            _installed.kernels.impl("histc", _histogram, "CUDA")
        _installed.kernels.impl("addmm.dtype_out", _add_wide_product, "CUDA")


def set_memory(memory):
    """Give each device so many bytes, as a fork does that stands for another machine."""
    for card in (_installed.properties, *_installed.cards.values()):
        card.total_memory = memory
    _installed.library.fake_set_capacity(ctypes.c_int64(memory))


def set_card(name, capability, index=None):
    """Give one device, or all of them, the name and the compute capability of a real card."""
    card = _installed.properties
    if index is not None:
        card = _installed.cards[index] = copy.copy(card)
    card.name = name
    card.major, card.minor = map(int, capability.split("."))


def _tflops(card, dtype):
    """Return a card's rate in a dtype, roughly as published, by its current name and capability."""
    import torch

    if torch.version.hip:
        has_matrix_cores = card.major >= 11 or "Instinct" in card.name
        rates = (20, 60, 60) if has_matrix_cores else (20, 35, 10)
    elif card.major >= 8:
        rates = 20, 60, 60
    elif re.search(r"GTX 16|MX ?[45]50|T(400|500|550|600|1000|1200|2000)\b", card.name):
        rates = 5, 1, 3  # Turing without tensor cores
    elif card.major == 7:
        rates = 8, 40, 5
    else:
        rates = (9, 9, 5) if (card.major, card.minor) == (6, 0) else (9, 0.14, 5)
    return dict(zip((torch.float32, torch.float16, torch.bfloat16), rates, strict=True))[dtype]


def _bind_rates(torch):
    """Let ``torch.mm`` of a matrix with itself take as long as on the card.

    Only ``torch.cuda.Event`` sees that time, so the load of the host has no part in it.
    """
    multiply = torch.mm
    clock = types.SimpleNamespace(ms=0.0)

    def mm(a, b, *args, **options):
        if not a.is_cuda or args or options or a.requires_grad or b.requires_grad or a is not b:
            return multiply(a, b, *args, **options)
        card = torch.cuda.get_device_properties(a.device)
        clock.ms += 2e-9 * len(a) ** 3 / _tflops(card, a.dtype)
        return multiply(a, b) if a.view(torch.uint8).max() else a.clone()

    class Event(torch.Event):
        def record(self, *stream):
            self.ms = clock.ms
            super().record(*stream)

        def elapsed_time(self, end):
            return end.ms - self.ms or super().elapsed_time(end)

    torch.mm = mm
    torch.cuda.Event = Event


def is_used():
    """Return whether a process has used the device, after which its forks can't."""
    return bool(_installed.library.fake_owner())


def _bind_mps(torch, generator):
    """Supply what the Python extension of a build with MPS has."""
    vars(torch._C).update(
        _has_mps=True,
        _mps_is_available=lambda: True,
        _mps_is_on_macos_or_newer=lambda *version: True,
        _mps_is_in_bad_fork=lambda: False,
        _mps_get_default_generator=lambda: generator,
        _mps_deviceSynchronize=torch.accelerator.synchronize,
        _mps_emptyCache=lambda: None,
        _mps_setMemoryFraction=lambda fraction: None,
        _mps_currentAllocatedMemory=torch.accelerator.memory_allocated,
        _mps_driverAllocatedMemory=torch.accelerator.memory_reserved,
        _mps_recommendedMaxMemory=lambda: _installed.properties.total_memory,
    )


def _bind_cuda(torch, generator, count):
    """Supply what the Python extension of a build with CUDA has, by ``torch.accelerator``."""
    accelerator = torch.accelerator
    properties = _installed.properties
    vars(properties).update(name="Simulated GPU", major=8, minor=0)
    properties.memory_clock_rate, properties.memory_bus_width = 1_215_000, 5120  # kHz and bits
    vars(torch._C).update(
        _cuda_getDeviceCount=lambda: count,
        _cuda_getDevice=accelerator.current_device_index,
        _cuda_setDevice=accelerator.set_device_index,
        _cuda_synchronize=accelerator.synchronize,
        _cuda_getCurrentRawStream=lambda index: 0,
    )

    def get_properties(device=None):
        return _installed.cards.get(torch.cuda._get_device_index(device, optional=True), properties)

    torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
    vars(torch.cuda).update(
        _initialized=True,
        _device_count_nvml=lambda: count,
        _exchange_device=torch._C._accelerator_exchangeDevice,
        _maybe_exchange_device=torch._C._accelerator_maybeExchangeDevice,
        default_generators=(generator,) * count,
        get_device_properties=get_properties,
        is_bf16_supported=lambda including_emulation=True: True,
        Stream=type("Stream", (torch.Stream,), {}),
        stream=lambda stream: contextlib.nullcontext(),
        current_stream=accelerator.current_stream,
        empty_cache=accelerator.empty_cache,
        mem_get_info=accelerator.get_memory_info,
        memory_stats=lambda device=None: accelerator.memory_stats(device),
    )
    for peak in ("", "max_"):
        for name in (f"{peak}memory_allocated", f"{peak}memory_reserved"):
            setattr(torch.cuda, name, getattr(accelerator, name))
    torch.cuda.reset_peak_memory_stats = accelerator.reset_peak_memory_stats


def _bind_storage(torch, kind):
    """Supply the methods of a storage that deepcopy and FSDP2 call, and that a CPU build lacks."""
    resize = torch.UntypedStorage.resize_

    def clone(storage):
        empty = torch.empty(storage.nbytes(), dtype=torch.uint8, device=storage.device)
        return empty.untyped_storage().copy_(storage)

    def resize_(storage, nbytes):
        if storage.device.type != kind:
            return resize(storage, nbytes)
        other = torch.empty(nbytes, dtype=torch.uint8, device=storage.device).untyped_storage()
        _installed.library.fake_move_storage(*(ctypes.c_void_p(s._cdata) for s in (storage, other)))
        return storage

    torch.UntypedStorage.clone, torch.UntypedStorage.resize_ = clone, resize_


def _histogram(x, bins=100, min=0, max=0):
    """Count whole numbers too, as CUDA's kernel does for a mixture of experts."""
    values = x.float().flatten()
    places = ((values - min) * bins / (max - min)).long().clamp(max=bins - 1)
    inside = ((values >= min) & (values <= max)).to(x.dtype)
    return x.new_zeros(bins).scatter_add_(0, places.clamp(min=0), inside)


def _add_wide_product(x, a, b, out_dtype, *, out, **factors):
    """Add a product of half precision to float32, which only CUDA can and TRL's loss needs."""
    return out.copy_(x.addmm(a.to(out_dtype), b.to(out_dtype), **factors))


def _attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, **options):
    """Choose the kernel as the CPU does, so that attention is fused and has the CPU's values."""
    import torch

    aten, given = torch.ops.aten, (query, key, value)
    choice = aten._fused_sdp_choice(*given, attn_mask, dropout_p, is_causal, **options)
    learns_mask = attn_mask is not None and attn_mask.requires_grad  # which the choice cannot see
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).where(attn_mask, -torch.inf)
    if learns_mask or choice == int(torch._C._SDPBackend.MATH):
        unfused = aten._scaled_dot_product_attention_math
        return unfused(*given, attn_mask, dropout_p, is_causal, **options)[0]
    fused = aten._scaled_dot_product_flash_attention_for_cpu
    return fused(*given, dropout_p, is_causal, attn_mask=attn_mask, scale=options.get("scale"))[0]


def occupy(device, seconds):
    """Queue work that keeps the device busy for this long, and return at once."""
    _installed.library.fake_occupy(device.index or 0, ctypes.c_double(seconds))


@dataclasses.dataclass
class Counts:
    """What the device was asked to do, by kind.

    The kinds are ``launch``, ``to_host``, ``to_device``, ``sync`` (the host waits for the stream)
    and ``event`` (it waits for an event). ``sites`` counts by kind, operator and line of thinwire.
    """

    calls: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    bytes: collections.Counter = dataclasses.field(default_factory=collections.Counter)
    sites: collections.Counter = dataclasses.field(default_factory=collections.Counter)


@contextlib.contextmanager
def counted():
    """Yield the ``Counts`` of all threads inside the block."""
    counts = Counts()

    @_Observer
    def observe(kind, operator, nbytes):
        kind, frame = kind.decode(), sys._getframe()
        while frame and not frame.f_globals.get("__name__", "").startswith("thinwire."):
            frame = frame.f_back
        line = frame and f"{frame.f_globals['__name__']}:{frame.f_lineno}"
        counts.calls[kind] += 1
        counts.bytes[kind] += nbytes
        counts.sites[kind, operator.decode(), line] += 1

    _installed.library.fake_observe(observe)
    try:
        yield counts
    finally:
        _installed.library.fake_observe(None)


if __name__ == "__main__":
    compiled()
