"""The sparse all-gather: every rank sends all others the few values that its codec keeps.

u <- tensor + residual; m <- codec.encode(u); residual <- u - decode(m); the mean is the sum of all
ranks' decode(m), in rank order, divided by their number. For codecs that keep few values, which
differ between ranks: Aji and Heafield 2017, "Sparse Communication for Distributed Gradient
Descent". Among n ranks, each sends (n - 1) times its coded bytes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs.finite import all_finite
from thinwire.data_parallel.exchanges.base import (
    RESIDUALS,
    Averaging,
    Call,
    Coded,
    Member,
    Outcome,
    Residual,
    Steps,
    summed,
    with_presence,
)
from thinwire.data_parallel.exchanges.coding import BlockCoding
from thinwire.data_parallel.exchanges.layout import BucketLayout
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.frame import Section


@dataclasses.dataclass(frozen=True)
class Sparse(Coded):
    """A sparse all-gather that uses ``codec``."""

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> SparseAveraging:
        return SparseAveraging(self, members, dtype, device, peers)


class SparseAveraging(Averaging):
    """One rank's residual for a bucket.

    ``group``: 1 if the codec selects among all values of the bucket, 0 if it selects per tensor,
    else the size of the chunks within which it selects. ``decay``: factor of the residual in each
    step. ``by_senders``: average a value over the ranks that have sent it, not over all.
    """

    def __init__(
        self,
        exchange: Coded,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
        group: int = 1,
        decay: float = 1.0,
        by_senders: bool = False,
    ) -> None:
        super().__init__(members, dtype, device, peers)
        self.codec = exchange.codec  # may change from step to step
        self.sent: list[Section] | None = None  # in the last step
        self._by_senders = by_senders
        sizes, numbers = [m.numel for m in members], [m.number for m in members]
        self.layout = BucketLayout(sizes, numbers, 1, group, chunked=group > 1)
        self._residual: Residual | None = None
        if exchange.residual:
            residual_dtype = RESIDUALS[exchange.residual] or dtype
            self._residual = Residual(self.layout.lengths, residual_dtype, device, decay)

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        peers = self.peers
        coding = BlockCoding(self.codec, self.layout.blocks[0])
        max_nbytes = coding.max_nbytes(self.dtype) + -(-len(tensors) // 8)
        gathering = peers.round(1, call.bucket, [max_nbytes] * peers.size)
        present = [tensor is not None for tensor in tensors]
        absent = [index for index, is_present in enumerate(present) if not is_present]
        (values,) = self.layout.gather(tensors, self.dtype, self.device)
        if self._residual is not None:
            self._residual.add_to([values])
            for where in self.layout.of(absent, 0):
                values[where] = 0
        sections = self.sent = coding.encode(values, call.seed)
        for other in peers.others:
            sent_values = coding.values if sections else 0
            gathering.send(other, with_presence(sections, present), sent_values)
        if sections is not None and self._residual is not None:
            self._residual.propose([coding.take_out(values, sections)])
            for where in self.layout.of(absent, 0):
                self._residual.retain(0, where)
        yield

        senders = torch.zeros_like(values) if self._by_senders else None
        total, present_anywhere = summed(coding, sections, present, values, gathering, senders)
        count = peers.size if senders is None else senders.clamp_(min=1)
        if total is None or not all_finite(total.div_(count)):
            return Outcome(None, present_anywhere)
        means = [torch.empty(m.numel, dtype=self.dtype, device=self.device) for m in self.members]
        self.layout.scatter([total], means)
        return Outcome(means, present_anywhere)

    def commit(self) -> None:
        if self._residual is not None:
            self._residual.commit()

    def discard(self) -> None:
        if self._residual is not None:
            self._residual.discard()

    def state(self) -> dict[str, Tensor]:
        if self._residual is None:
            return {}
        (buffer,) = self._residual.buffers
        whole = [buffer.new_empty(m.numel) for m in self.members]
        self.layout.scatter([buffer], whole)
        return {f"worker.{m.name}": x for m, x in zip(self.members, whole, strict=True)}

    def copy_checked_state(self, state: Mapping[str, Tensor]) -> None:
        if self._residual is not None:
            (old,) = self._residual.buffers
            whole = [state[f"worker.{m.name}"].to(old.device) for m in self.members]
            self._residual.buffers = self.layout.gather(whole, old.dtype, old.device)
