"""Memory for large messages that is used again, since new pages cost as much time as coding."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

#: The allocator keeps smaller blocks itself.
_MIN_BYTES = 1 << 20
_MAX_FREE = 8


class Buffers:
    """The free buffers of a rank, for all of its threads."""

    def __init__(self) -> None:
        self._free: list[torch.UntypedStorage] = []
        self._lock = threading.Lock()

    def take(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return a contiguous tensor on the CPU, with any values."""
        nbytes = math.prod(shape) * dtype.itemsize
        with self._lock, torch.inference_mode(mode=False):  # It may serve training later.
            sizes = [storage.nbytes() for storage in self._free]
            size = min((size for size in sizes if size >= nbytes >= _MIN_BYTES), default=None)
            if size is None:
                return torch.empty(shape, dtype=dtype, device="cpu")
            whole = torch.empty(0, dtype=torch.uint8, device="cpu")
            whole.set_(self._free.pop(sizes.index(size)))
            return whole[:nbytes].view(dtype).view(shape)

    @contextlib.contextmanager
    def borrow(self, shape: Sequence[int], dtype: torch.dtype) -> Iterator[Tensor]:
        """Take a tensor for the time of the block."""
        x = self.take(shape, dtype)
        yield x
        self.release(x)

    def release(self, x: Tensor) -> None:
        """Take back a result of ``take``. The largest buffers are kept."""
        storage = x.untyped_storage()
        if storage.nbytes() >= _MIN_BYTES:
            with self._lock:
                self._free = sorted([*self._free, storage], key=len)[-_MAX_FREE:]
