"""``sidco:0.001``: a sparse all-gather with residuals, in which every tensor has a threshold of its
own and adapts how it is found (SIDCo, Abdelmoniem et al. 2021).

Ranks need not agree on a threshold, nor on the number of its stages: what they send has other
positions on each anyway.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs.sidco import Adaption, Sidco
from thinwire.data_parallel.exchanges.base import Member
from thinwire.data_parallel.exchanges.coding import BlockCoding
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.sparse import Sparse, SparseAveraging
from thinwire.frame import Section


@dataclasses.dataclass(frozen=True)
class AdaptiveSparse(Sparse):
    """A sparse all-gather in ``codec``, a ``Sidco``."""

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> AdaptiveSparseAveraging:
        return AdaptiveSparseAveraging(self, members, dtype, device, peers)


class AdaptiveSparseAveraging(SparseAveraging):
    """One rank's residual of a bucket, and for each tensor how its threshold is found."""

    def __init__(
        self,
        exchange: AdaptiveSparse,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        super().__init__(exchange, members, dtype, device, peers, group=0)
        assert isinstance(self.codec, Sidco)
        self._sidco = self.codec
        (spans,) = self.layout.spans  # a row each, in this order
        self._names = [members[span.tensor].name for span in spans]
        self._adaptions = [Adaption(self._sidco.stages)] * len(spans)
        self._next: list[Adaption] | None = None

    def encode_values(self, coding: BlockCoding, values: Tensor, seed: int) -> list[Section] | None:
        sections: list[Section] = []
        adaptions: list[Adaption] = []
        for block in coding.blocks:
            rows = self._adaptions[len(adaptions) : len(adaptions) + block.rows]
            first = len(adaptions)  # no two rows are rounded alike
            encoded = BlockCoding(self._sidco.adapting(rows), [block]).encode(values, seed + first)
            if encoded is None:
                return None
            sections += encoded
            adaptions += rows
        self._next = adaptions
        return sections

    def commit(self) -> None:
        super().commit()
        if self._next is not None:
            self._adaptions, self._next = self._next, None

    def discard(self) -> None:
        super().discard()
        self._next = None

    def state(self) -> dict[str, Tensor]:
        adaptions = {
            f"adaption.{name}": torch.tensor(adaption, dtype=torch.float64)
            for name, adaption in zip(self._names, self._adaptions, strict=True)
        }
        return super().state() | adaptions

    def copy_checked_state(self, state: Mapping[str, Tensor]) -> None:
        super().copy_checked_state(state)
        self._adaptions = [Adaption(*state[f"adaption.{name}"].tolist()) for name in self._names]
