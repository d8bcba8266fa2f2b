"""``liec(sign,every=32)``: ranks apply at once what coding their gradients has lost (LIEC-SGD,
Cheng et al. 2024).

1. every rank codes its gradient, and keeps the error l for this step
2. s <- mean of the decoded gradients + server residual; all ranks get the coded s, V; server
   residual <- s - V
3. every rank's result is V + l

Over all steps the mean of the results is that of the gradients, less the server residual. Models
differ by their own errors, so ``thinwire.data_parallel.LiecReducer`` averages them every so many
steps.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.data_parallel.exchanges.base import Call, Exchange, Member, Residual, Steps
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.requantized import Requantized, RequantizedAveraging
from thinwire.frame import Section
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register


@register("exchange", "liec")
@dataclasses.dataclass(frozen=True)
class Liec(Exchange):
    """LIEC-SGD, in which each replica adds its own compression error to the averaged gradient.

    The models thus drift apart, and are averaged after ``every`` steps.
    """

    codec: Codec
    every: int = 32

    agrees = False

    def __post_init__(self) -> None:
        Requantized(self.codec)  # which refuses what codes no gradients
        if self.every < 1:
            raise SpecError(f"liec: every={self.every} is not a number of steps from 1 on")

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> LiecAveraging:
        return LiecAveraging(Requantized(self.codec), members, dtype, device, peers)

    def nbytes(self, shape: Sequence[int]) -> int:
        numel = math.prod(shape)
        return self.codec.row_nbytes(numel, torch.float32) + 4 * numel // self.every


class LiecAveraging(RequantizedAveraging):
    """One rank's server residual for a bucket."""

    def __init__(
        self,
        exchange: Requantized,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        super().__init__(exchange, members, dtype, device, peers)
        self.server_residual = Residual([self.layout.lengths[peers.rank]], dtype, device)
        self._errors: list[Tensor] = []

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        outcome = yield from super().average(tensors, call)
        errors, self._errors = self._errors, []
        if outcome.means is not None:
            own = [torch.empty_like(mean) for mean in outcome.means]
            self.layout.scatter(errors, own)
            for mean, error in zip(outcome.means, own, strict=True):
                mean.add_(error)
        return outcome

    def propose_residual(
        self,
        residual: Residual | None,
        parts: Sequence[Tensor],
        coded: Sequence[Sequence[Section]],
        ranks: Sequence[int],
        absent: Sequence[int],
    ) -> None:
        if residual is not None:
            super().propose_residual(residual, parts, coded, ranks, absent)
            return
        self._errors = [
            self.codings[rank].take_out(part, sections)
            for rank, part, sections in zip(ranks, parts, coded, strict=True)
        ]
