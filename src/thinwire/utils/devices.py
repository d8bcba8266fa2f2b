"""Accelerators: choose one, copy tensors to and from it, and read its memory, clock and generator.

Everything that depends on the kind of a device is here, and uses ``torch.accelerator``.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import logging
import os
import platform
import sys
import time
import warnings
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.utils import nvidia
from thinwire.utils._torch_internals import set_allocator_settings
from thinwire.utils.ram import available_memory
from thinwire.utils.units import bytes_text

_LOG = logging.getLogger(__name__)
CPU = torch.device("cpu")
#: Backends whose events any thread may wait for. Timed events of MPS can block or fail.
_WITH_EVENTS = ("cuda", "xpu")
#: Without timed events, the first two steps and then one in so many wait for the device.
_TIMED_EVERY = 10
#: MPS reads the source of an upload when the copy runs, so sources are kept until the next wait.
_uploading: list[Tensor] = []
_MOST_UPLOADS = 256
_ALLOCATOR_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")
#: The share of the free memory that tensors may take on Windows. Kernels are loaded into the rest.
_WITHOUT_SPILLING = 0.96
#: The devices whose drivers have refused expandable segments.
_not_expandable: set[torch.device] = set()
#: The variable through which a command tells its workers which devices have failed their trial.
_LEFT_OUT = "THINWIRE_LEFT_OUT"
#: A Mac's allocator may use so many times the free RAM, since macOS compresses idle programs.
_WITH_COMPRESSION = 1.5
#: A Mac's cache is emptied when it has grown by this factor, or after so many steps.
_CACHE_GROWTH = 1.5
_CACHE_STEPS = 100


class MissingDeviceError(ValueError):
    """This machine has no such accelerator, or its driver does not find it at present."""


def kind_of(name: str) -> str:
    """Return the device type that a name such as ``cuda:1`` or ``auto`` means on this machine."""
    if name != "auto":
        return name.partition(":")[0]
    kind = (torch.accelerator.current_accelerator(check_available=True) or CPU).type
    return "cpu" if list_left_out() and not _list_usable(kind) else kind


def list_left_out() -> list[str]:
    """Return the names of the devices that have failed their trial."""
    return os.environ.get(_LEFT_OUT, "").split()


def leave_out(device: torch.device) -> None:
    """Keep this process, and those that it starts from now on, from choosing ``device``."""
    os.environ[_LEFT_OUT] = " ".join([*list_left_out(), str(device)])


def _list_usable(kind: str) -> list[torch.device]:
    left_out = list_left_out()
    if left_out:  # Each process would repeat, at length, what the command's note has said of them.
        warnings.filterwarnings("ignore", category=UserWarning, module=r"torch\.cuda$")
    found = [torch.device(kind, index) for index in range(torch.accelerator.device_count())]
    return [device for device in found if str(device) not in left_out]


def choose_all(name: str) -> list[torch.device]:
    """Return the device that is named, or all usable ones of its kind. Raises ValueError."""
    first = choose(name)
    return [first] if first.type == "cpu" or ":" in name else _list_usable(first.type)


def has_own_memory(name: str) -> bool:
    """Return whether the device of this name has memory beside the RAM, which Apple's shares."""
    return kind_of(name) not in ("cpu", "mps")


def choose(name: str, local_rank: int = 0) -> torch.device:
    """Return the device of a process, without initializing it.

    Args:
        name: ``cpu``, ``auto``, or a type of accelerator with an optional index, as in ``cuda:1``.
        local_rank: Without an index, the processes of a machine take its devices in turn.

    Raises:
        ValueError: If this machine has no such device.
    """
    kind, colon, index = (kind_of(name), *name.partition(":")[1:])
    if name in ("cpu", "auto") and kind == "cpu":
        return CPU
    if kind in ("", "cpu", "auto", "gpu") or (colon and not index.isdecimal()):
        raise ValueError("write auto, cpu, cuda, cuda:N, mps or xpu")
    if name in list_left_out():
        raise ValueError("it has failed its trial")
    if kind != (found := kind_of("auto")):
        if kind == "cuda" and not list_left_out() and nvidia.why_unseen():
            raise MissingDeviceError(nvidia.why_unseen())
        missing = f"this torch ({torch.__version__}) finds no {kind.upper()} device"
        raise MissingDeviceError(f"{missing}; use --device {found}")
    count = torch.accelerator.device_count()
    if index and int(index) >= count:
        existing = f"{kind}:0" + (f" to {kind}:{count - 1}" if count > 1 else "")
        raise MissingDeviceError(f"this machine has only {existing}")
    if index:
        return torch.device(kind, int(index))
    usable = _list_usable(kind)
    return usable[local_rank % len(usable)]


def indexed(device: torch.device) -> torch.device:
    """Return ``device`` as its tensors name it: ``cuda`` becomes the current CUDA device."""
    if device.type in ("cpu", "meta"):
        return device
    return torch.empty(0, device=device).device


def activate(device: torch.device) -> torch.device:
    """Make ``device`` the current one of this thread, configure it for a run, and return it."""
    if device.type != "cpu":
        torch.accelerator.set_device_index(device)
    if device.type == "cuda":
        _configure_allocator(device)
        # cuDNN's attention builds a plan for each new width, and micro-batches have their own.
        torch.backends.cuda.enable_cudnn_sdp(False)
    elif device.type == "mps":
        _forbid_swapping()
    return device


def describe(device: torch.device) -> str:
    """Return a device with its product name, if torch knows it: ``cuda:0 (NVIDIA L4)``."""
    name = _look_up_name(device)
    return f"{device} ({name})" if name else str(device)


def _look_up_name(device: torch.device) -> str:
    """Return the product name that torch has for a device, or else ""."""
    get_name = getattr(torch.get_device_module(device), "get_device_name", None)
    return "" if get_name is None else str(get_name(device))


def product_name(device: torch.device) -> str:
    """Return the name under which a GPU or the CPU is sold, as far as it is known."""
    if name := _look_up_name(device):
        return name
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            key, _, value = line.partition(":")
            if key.strip() == "model name":
                return value.strip()
    return platform.processor() or platform.machine()


def describe_card(device: torch.device) -> str:
    """Return an accelerator's name and memory, as in ``NVIDIA L4 with 24 GB``."""
    nbytes = capacity(device)
    # A driver takes a little more or less of the memory from one release to the next.
    return product_name(device) + (f" with {bytes_text(float(f'{nbytes:.2g}'))}" if nbytes else "")


def has_bf16(device: torch.device) -> bool:
    """Return whether ``device`` is an accelerator that multiplies bfloat16 without emulation."""
    if device.type == "cuda":
        card = torch.cuda.get_device_properties(device)
        if not torch.version.hip:
            return bool(card.major >= 8)
        # AMD has it from RDNA 3 on, and in the Instinct cards, some of which count as 9.0.
        is_instinct = getattr(card, "gcnArchName", "").startswith(("gfx908", "gfx90a"))
        return is_instinct or card.major >= 11 or (card.major == 9 and card.minor >= 4)
    if device.type == "mps":
        return torch.backends.mps.is_macos_or_newer(14, 0)
    return device.type == "xpu" and torch.xpu.is_bf16_supported(including_emulation=False)


def find_fault(name: str) -> str:
    """Try a copy, and a small forward and backward pass, on the device ``name``.

    Returns:
        What is wrong, in one line; empty if the results are those of the CPU.
    """

    def gradient(x: Tensor) -> Tensor:
        x = x.clone().requires_grad_()
        (x @ x.T).softmax(-1).square().sum().backward()
        assert x.grad is not None
        return x.grad.cpu()

    x = torch.arange(64 * 64).remainder(101).view(64, 64) / 200 - 0.25
    device = choose(name)
    try:
        there = upload(x, activate(device))
        (back,), copied = download([there])
        if copied is not None:
            copied.synchronize()
        if back is None or not torch.equal(back, x):
            return "a tensor comes back from it changed"
        error = (gradient(there) - gradient(x)).norm() / gradient(x).norm()
    except (RuntimeError, ValueError) as failure:
        advice = nvidia.why_unsupported(device.index) if device.type == "cuda" else ""
        # CUDA's errors continue with hints for debugging.
        return advice or str(failure).strip().partition("\n")[0] or repr(failure)
    return (
        "" if error < 0.01 else f"its gradients differ from the CPU's by {error:.2g} of their norm"
    )


def synchronize(device: torch.device) -> None:
    """Wait until the device has done all queued work."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
        _uploading.clear()


# Arithmetic.


@functools.cache
def has_float64(device: torch.device) -> bool:
    """Return whether the device computes in float64; Apple's GPUs and some of Intel's do not."""
    try:
        return float(torch.ones(2, dtype=torch.float64, device=device).sum()) == 2
    except (TypeError, RuntimeError):
        return False


def to_float64(x: Tensor) -> Tensor:
    """Return ``x`` in float64, on the host if its device lacks that dtype."""
    return (x if has_float64(x.device) else x.cpu()).double()


def squared_norms(tensors: Sequence[Tensor]) -> list[float]:
    """Return the sum of the squares of each tensor, with a single wait for their device.

    Sums are accumulated in float64 where the device has it, and in float32 elsewhere. The sum of a
    DTensor covers all its shards, so all ranks of its mesh must pass it in the same place.
    """
    norms = [
        torch.linalg.vector_norm(
            x.detach(), dtype=torch.float64 if has_float64(x.device) else torch.float32
        )
        for x in map(_to_local_shard, tensors)
    ]
    squares = [norm**2 for norm in numbers(norms)]
    _sum_over_shards(squares, tensors)
    return squares


def _to_local_shard(x: Any) -> Tensor:
    """Return this rank's shard of a DTensor's value, and any other tensor as it is."""
    if hasattr(x, "device_mesh"):
        # The import takes most of a second, and the owner of a DTensor has paid for it.
        from torch.distributed.tensor import Replicate

        # The norm of a sum does not follow from the norms of its terms.
        placements = [Replicate() if p.is_partial() else p for p in x.placements]
        x = x.detach().redistribute(placements=placements).to_local()
    return cast(Tensor, x)


def _sum_over_shards(values: list[float], tensors: Sequence[Any]) -> None:
    """Add to the value of each DTensor those of its other shards, but not of its replicas.

    This takes one all-reduce for each dimension of a mesh along which any tensor is sharded.
    """
    indices_by_group: dict[tuple[dist.ProcessGroup, str], list[int]] = {}
    for index, x in enumerate(tensors):
        for dim, placement in enumerate(getattr(x, "placements", ())):
            mesh = x.device_mesh
            if mesh.size(dim) > 1 and not (placement.is_replicate() or placement.is_partial()):
                key = mesh.get_group(dim), mesh.device_type
                indices_by_group.setdefault(key, []).append(index)
    for (group, device_type), indices in indices_by_group.items():
        # Offloaded gradients are on the host, where the group may have no backend.
        device = torch.device(device_type)
        dtype = torch.float64 if has_float64(device) else torch.float32
        sums = torch.tensor([values[index] for index in indices], dtype=dtype, device=device)
        dist.all_reduce(sums, group=group)
        for index, total in zip(indices, sums.tolist(), strict=True):
            values[index] = total


def numbers(scalars: Sequence[Tensor]) -> list[float]:
    """Return the values of tensors with one element each, with a single wait for their device."""
    if len({x.device for x in scalars}) != 1 or scalars[0].is_cpu:
        return [x.item() for x in scalars]
    values: list[float] = torch.stack([x.detach().reshape(()) for x in scalars]).tolist()
    _uploading.clear()
    return values


# Copies.


def refuse_graph_capture() -> None:
    """Raise ValueError if the current stream is being captured into a CUDA graph.

    torch forbids copies to the host during a capture, and a replay would send no messages.
    """
    # Nothing is captured before CUDA is initialized, and asking would create a context.
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
        raise ValueError(
            "thinwire communicates through the host, so its step cannot be captured in a CUDA "
            "graph; turn CUDA graphs off (in torchtitan, set training.disable_accelerator_graphs)"
        )


def download(tensors: Sequence[Tensor | None]) -> tuple[list[Tensor | None], torch.Event | None]:
    """Start to copy tensors to the host.

    Returns:
        The copies, and an event to wait for before reading them. It is None if they are complete.
    """
    device = next((x.device for x in tensors if x is not None and not x.is_cpu), CPU)
    is_deferred = device.type in _WITH_EVENTS
    copies = [None if x is None else x.detach().to(CPU, non_blocking=is_deferred) for x in tensors]
    if any(x is not None and not x.is_cpu and x.numel() for x in tensors):
        _uploading.clear()
    return copies, _record_event(device) if is_deferred else None


def _record_event(device: torch.device, timed: bool = False) -> torch.Event:
    event = torch.Event(device, enable_timing=timed)
    event.record(torch.accelerator.current_stream(device))  # which need not be the current device
    return event


def upload(x: Tensor, device: torch.device) -> Tensor:
    """Return ``x`` on ``device``, without waiting for queued work; do not change ``x`` later."""
    if not x.is_cpu or device.type in ("cpu", "meta"):
        return x.to(device)
    if device.type not in _WITH_EVENTS:
        if len(_uploading) >= _MOST_UPLOADS:
            synchronize(device)
        _uploading.append(x)
    return x.to(device, non_blocking=True)


def move_all(tensors: Sequence[Tensor | None], device: torch.device) -> Sequence[Tensor | None]:
    """Return 1-D tensors, all of one device, on ``device``; a single copy moves them all."""
    present = [x for x in tensors if x is not None]
    if not present or present[0].device == device:
        return tensors
    joined = present[0] if len(present) == 1 else torch.cat(present)
    parts = iter(joined.to(device).split([x.numel() for x in present]))
    return [None if x is None else next(parts) for x in tensors]


# Time.


class Stopwatch:
    """Measures how long a device works on what is launched inside ``running``.

    Events time the work without a wait. On a device without timed events, some steps wait for it
    and are measured by the clock, and the others count the mean of the last measured step.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._events: deque[tuple[torch.Event, torch.Event]] = deque()
        self._seconds = 0.0
        self._steps = 0
        self._waits = True
        self._measured: list[float] = []

    def begin_step(self, counts: bool = True) -> None:
        """Start a step; one that does not count, such as an evaluation, is never waited for."""
        self._waits = counts and (self._steps == 0 or self._steps % _TIMED_EVERY == 1)
        if counts:
            self._steps += 1
        if self._waits:
            self._measured = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Count the work that is launched inside the block."""
        device = self._device
        if _times_events(device):
            self._collect()
            start = _record_event(device, timed=True)
            yield
            self._events.append((start, _record_event(device, timed=True)))
            return
        began = time.perf_counter()
        yield
        if device.type == "cpu":
            self._seconds += time.perf_counter() - began
        elif self._waits:
            synchronize(device)
            self._measured.append(time.perf_counter() - began)
            self._seconds += self._measured[-1]
        else:
            self._seconds += sum(self._measured) / max(len(self._measured), 1)

    def take(self) -> float:
        """Return the seconds since the last call; unfinished work counts in the next one."""
        self._collect()
        seconds, self._seconds = self._seconds, 0.0
        return seconds

    def _collect(self) -> None:
        while self._events and self._events[0][1].query():
            start, end = self._events.popleft()
            self._seconds += start.elapsed_time(end) / 1e3


@functools.cache
def _times_events(device: torch.device) -> bool:
    if device.type not in _WITH_EVENTS:
        return False
    try:
        start, end = _record_event(device, timed=True), _record_event(device, timed=True)
        end.synchronize()
        start.elapsed_time(end)
    except RuntimeError:  # not every driver can
        return False
    return True


# Memory.


class Memory(NamedTuple):
    """Bytes of an accelerator: in this process's tensors now and at most, free, and in all."""

    used: int
    peak: int
    free: int
    total: int


def capacity(device: torch.device) -> int | None:
    """Return the bytes of an accelerator, without taking any of them for a context."""
    backend = torch.get_device_module(device)
    with contextlib.suppress(RuntimeError, AttributeError):
        if device.type == "mps":
            return int(backend.recommended_max_memory())
        return int(backend.get_device_properties(device).total_memory)
    return None


def memory(device: torch.device) -> Memory | None:
    """Return the memory of an accelerator; None if torch does not report it."""
    backend = torch.get_device_module(device)
    with contextlib.suppress(RuntimeError, AttributeError):  # as for the CPU
        if device.type == "mps":  # which shares the host's RAM, and records no peak
            used, total = backend.current_allocated_memory(), backend.recommended_max_memory()
            reserved = backend.driver_allocated_memory()
            free = max(total - used, 0)
            if (ram := available_memory()) is not None:
                free = min(free, ram + reserved - used)
            return Memory(used, reserved, free, total)
        used, (free, total) = backend.memory_allocated(device), backend.mem_get_info(device)
        cached = backend.memory_reserved(device) - used
        return Memory(used, backend.max_memory_allocated(device), free + cached, total)
    return None


def count_free_bytes(device: torch.device) -> int | None:
    """Return the free memory of an accelerator or of the host, or None if it is unknown."""
    own = memory(device)
    return available_memory() if own is None else own.free


def has_fixed_segments(device: torch.device) -> bool:
    """Return whether ``device`` is a CUDA device without expandable segments, once it is active.

    Tensors of changing sizes then leave gaps in its memory. This creates no context.
    """
    if device.type != "cuda":
        return False
    if _has_windows_driver() or _not_expandable:
        return True
    settings = _allocator_settings()
    if settings:
        return "expandable_segments:True" not in settings
    return bool(torch.version.hip)  # Only some releases of ROCm have them.


def _allocator_settings() -> str:
    """Return the user's settings of the allocator, without spaces."""
    given = filter(None, map(os.environ.get, _ALLOCATOR_VARIABLES))
    return ",".join(given).replace(" ", "")


def _has_windows_driver() -> bool:
    """Return whether this is Windows, or Linux in WSL, which uses the same driver."""
    return sys.platform == "win32" or "microsoft" in platform.release().lower()


@functools.cache
def _configure_allocator(device: torch.device) -> None:
    settings = _allocator_settings()
    if _has_windows_driver():
        if "per_process_memory_fraction" not in settings:
            _forbid_spilling(device)
    elif not settings and not has_fixed_segments(device):
        _expand_segments(device)


def _forbid_spilling(device: torch.device) -> None:
    """Limit the allocator to the free memory, so that it empties its cache or fails there.

    The driver would otherwise continue in shared RAM, silently and many times slower.
    """
    found = memory(device)
    if found is not None:
        fraction = _WITHOUT_SPILLING * (found.used + found.free) / found.total
        torch.cuda.set_per_process_memory_fraction(fraction, indexed(device))


@functools.cache
def _forbid_swapping() -> None:
    """Limit a Mac's allocator by the free RAM, so that it empties its cache or fails there.

    By default it fails only at 1.7 times the recommended maximum, long after macOS began to swap.
    """
    found = memory(torch.device("mps"))
    if found is not None and "PYTORCH_MPS_HIGH_WATERMARK_RATIO" not in os.environ:
        fraction = _WITH_COMPRESSION * (found.used + found.free) / found.total
        with contextlib.suppress(AttributeError):  # of a build without this limit
            torch.mps.set_per_process_memory_fraction(min(fraction, 1.0))


class CacheTrimmer:
    """Keeps the cache of a Mac's GPU from growing; on other devices it does nothing.

    MPS keeps buffers and compiled graphs for each shape that it has seen, and micro-batches have
    widths of their own. The graphs are not counted as its memory, so they are dropped at intervals.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._steps = 0  # since the cache was emptied
        self._limit = 0.0

    def begin_step(self) -> None:
        """Empty the cache if it holds much more than the first step has left in it."""
        if self._device.type != "mps":
            return
        cached = torch.mps.driver_allocated_memory() - torch.mps.current_allocated_memory()
        if self._steps == 1:
            self._limit = _CACHE_GROWTH * cached
        if cached > self._limit or self._steps >= _CACHE_STEPS:
            torch.mps.empty_cache()
            self._steps = 0
        self._steps += 1


def _expand_segments(device: torch.device) -> None:
    """Let segments grow, since those of fixed sizes suit no later micro-batch of another width."""
    set_allocator_settings("expandable_segments:True")
    try:
        torch.empty(1, device=device)
    except torch.OutOfMemoryError:
        pass  # The run reports that, with what would help.
    except RuntimeError as error:  # Some virtual GPUs can't map memory.
        set_allocator_settings("expandable_segments:False")
        _not_expandable.add(device)
        reason = str(error).partition("\n")[0]
        _LOG.warning("note: %s has no expandable segments (%s)", device, reason)


def release_memory(device: torch.device) -> None:
    """Give the memory of dead tensors back, and let the peak of a new job in this process begin."""
    gc.collect()
    backend = torch.get_device_module(device)
    with contextlib.suppress(RuntimeError, AttributeError):  # as for the CPU, and the peak of MPS
        backend.empty_cache()
        backend.reset_peak_memory_stats(device)


# Random numbers.


def generator_states(device: torch.device) -> dict[str, Tensor]:
    """Return the states of the global generators of the CPU and of ``device``, as uint8."""
    states = {"rng.cpu": torch.get_rng_state()}
    if device.type != "cpu":
        states[f"rng.{device.type}"] = torch.get_device_module(device).get_rng_state(device)
    return states


def set_generator_states(states: Mapping[str, Tensor], device: torch.device) -> None:
    """Restore the result of ``generator_states``; a device that it lacks is left unchanged."""
    torch.set_rng_state(states["rng.cpu"])
    if device.type != "cpu" and (state := states.get(f"rng.{device.type}")) is not None:
        torch.get_device_module(device).set_rng_state(state, device)
