"""The observed ids and values of a step, from which tables and maps learn."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


class Observations:
    """Positions whose values have one width, with ``count`` ids each; their memory is reused."""

    def __init__(self, count: int) -> None:
        self._ids: list[list[Tensor]] = [[] for _ in range(count)]
        self._parts: list[tuple[tuple[int, int], int, int]] = []  # place, first, behind the last
        self._memory = torch.empty(0, 0)
        self._used = 0

    def __len__(self) -> int:
        return self._used

    def clear(self) -> None:
        """Hold nothing."""
        for ids in self._ids:
            ids.clear()
        self._parts.clear()
        self._used = 0

    def allocate(self, n: int, width: int, device: torch.device) -> Tensor:
        """Return memory for the values of the next ``n`` positions, float32 [n, width]."""
        first, end = self._used, self._used + n
        memory = self._memory
        if end > memory.shape[0] or memory.shape[1] != width or memory.device != device:
            more = torch.empty(
                (max(2 * len(memory), end), width), dtype=torch.float32, device=device
            )
            if first:
                more[:first] = memory[:first]
            self._memory = more
        return self._memory[first:end]

    def add(self, place: tuple[int, int], ids: Sequence[Tensor], n: int) -> None:
        """Add ``n`` positions with ``ids`` [n] each, whose values are in the memory last allocated.

        ``place``: their micro-batch, and their order in it.
        """
        for column, new in zip(self._ids, ids, strict=True):
            column.append(new)
        first, self._used = self._used, self._used + n
        self._parts.append((place, first, self._used))

    def all(self) -> tuple[list[Tensor], Tensor]:
        """Return the ids of all positions, and their values float32 [n, width], which the caller
        may change.

        They are ordered by place, whatever the order of their arrival.
        """
        ids, values = [torch.cat(each) for each in self._ids], self._memory[: self._used]
        parts = sorted(self._parts)
        if parts == self._parts:
            return ids, values
        order = torch.cat([torch.arange(first, end) for _, first, end in parts]).to(values.device)
        return [each[order] for each in ids], values[order]
