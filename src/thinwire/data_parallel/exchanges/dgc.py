"""``dgc:0.001``: deep gradient compression (Lin et al. 2018), with momentum inside the exchange.

u <- momentum u + g; v <- v + u; a sparse all-gather sends the largest values of v. Where a value
was sent, v keeps the coding error (usually zero), and u becomes 0 so that momentum does not send it
again ("momentum factor masking"). Vectors, such as biases, are averaged exactly, with the same
momentum. The optimizer must therefore have none: SGD(momentum=0).

During ``warmup`` steps the share falls from a quarter to its final value, in five stages of equal
ratios.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence

import torch
from torch import Tensor

from thinwire.codecs import sparsity
from thinwire.codecs.topk import TopK
from thinwire.data_parallel.exchanges.base import Averaging, Call, Exchange, Member, Outcome, Steps
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.requantized import EXACT, RequantizedAveraging
from thinwire.data_parallel.exchanges.sparse import Sparse, SparseAveraging
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

_FIRST_SHARE = 0.25
_STAGES = 5


@register("exchange", "dgc")
@dataclasses.dataclass(frozen=True)
class DGC(Exchange):
    """Deep Gradient Compression, which sends the largest values of each rank's own momentum.

    Attributes:
        share: The fraction of the values that is sent, as in the codec ``topk``.
        nesterov: Whether to use Nesterov momentum.
        mask: Whether to clear the momentum of the values that were sent.
    """

    has_momentum = True

    share: str = dataclasses.field(metadata={"positional": "0.001"})
    momentum: float = 0.9
    nesterov: bool = False
    mask: bool = True
    warmup: int = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "share", sparsity.canonical("dgc", self.share))
        if not 0 <= self.momentum < 1:
            raise SpecError(f"dgc: momentum={self.momentum} is not within 0 … 1, without 1")
        if self.warmup < 0:
            raise SpecError(f"dgc: warmup={self.warmup} is no number of steps")

    def codec_at(self, step: int) -> TopK:
        """Return the top-k codec of a step, counted from 1, whose share falls in the warm-up."""
        stage = (
            min(_STAGES * (step - 1) // self.warmup, _STAGES - 1) if self.warmup else _STAGES - 1
        )
        return _make_codec(self.share, stage)

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> DGCAveraging:
        return DGCAveraging(self, members, dtype, device, peers)


@functools.lru_cache(maxsize=64)
def _make_codec(share: str, stage: int) -> TopK:
    number, slash, values = share.partition("/")
    final = float(number)
    if stage == _STAGES - 1 or final >= _FIRST_SHARE:
        return TopK(share)
    current = _FIRST_SHARE * (final / _FIRST_SHARE) ** (stage / (_STAGES - 1))
    return TopK(f"{current:.9f}{slash}{values}")


class DGCAveraging(Averaging):
    """One rank's u and v for a bucket's matrices, and the momentum of its vectors, equal on all
    ranks."""

    def __init__(
        self,
        exchange: DGC,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
    ) -> None:
        super().__init__(members, dtype, device, peers)
        self._exchange = exchange
        self._sparse = [i for i, m in enumerate(members) if len(m.shape) > 1]
        self._dense = [i for i, m in enumerate(members) if len(m.shape) <= 1]
        matrices = [members[i] for i in self._sparse]
        vectors = [members[i] for i in self._dense]
        largest = Sparse(exchange.codec_at(1))
        self._gathering = SparseAveraging(largest, matrices, dtype, device, peers)
        # its rounds follow that of the sparse all-gather
        self._exact = RequantizedAveraging(EXACT, vectors, dtype, device, peers, first_round=2)
        self._u = [torch.zeros(m.numel, dtype=dtype, device=device) for m in members]
        self._v = [torch.zeros(m.numel, dtype=dtype, device=device) for m in matrices]
        self._next: tuple[list[Tensor], list[Tensor]] | None = None

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        u_next, v_next = list(self._u), list(self._v)
        sent: list[Tensor | None] = []
        for position, index in enumerate(self._sparse):
            tensor = tensors[index]
            if tensor is None:
                sent.append(None)
                continue
            u_next[index], change = self._momentum_step(self._u[index], tensor)
            v_next[position] = self._v[position] + change
            sent.append(v_next[position])
        self._gathering.codec = self._exchange.codec_at(call.step)
        sparse = yield from self._gathering.average(sent, call)
        if sparse.means is not None:
            self._mask(u_next, v_next, sent)
        exact = yield from self._exact.average([tensors[i] for i in self._dense], call)
        present = [False] * len(tensors)
        for index, is_present in zip(self._sparse, sparse.present, strict=True):
            present[index] = is_present
        for index, is_present in zip(self._dense, exact.present, strict=True):
            present[index] = is_present
        if sparse.means is None or exact.means is None:
            return Outcome(None, present)
        means: list[Tensor] = [u_next[0]] * len(tensors)
        for index, mean in zip(self._sparse, sparse.means, strict=True):
            means[index] = mean
        for index, mean in zip(self._dense, exact.means, strict=True):
            means[index] = mean
            if present[index]:
                u_next[index], means[index] = self._momentum_step(self._u[index], mean)
        # all ranks decide alike, since means and the momentum of vectors are the same on all
        if not all(bool(torch.isfinite(means[index]).all()) for index in self._dense):
            return Outcome(None, present)
        self._next = u_next, v_next
        return Outcome(means, present)

    def _momentum_step(self, u: Tensor, g: Tensor) -> tuple[Tensor, Tensor]:
        """Return u after the gradient ``g``, and the resulting change of the parameter."""
        g = g.to(u.dtype)
        if self._exchange.nesterov:
            u = (u + g).mul_(self._exchange.momentum)
            return u, u + g
        u = (u * self._exchange.momentum).add_(g)
        return u, u

    def _mask(self, u: list[Tensor], v: list[Tensor], sent: Sequence[Tensor | None]) -> None:
        """Subtract what was sent from ``v``, and clear it in ``u`` if masking is on."""
        gathering = self._gathering
        assert gathering.sent is not None
        (section,) = gathering.sent
        payload = section.payload.to(self.device)
        coder = gathering.codec
        kept = coder.transmitted(payload, section.shape, section.dtype, 1, None)[0]
        values = coder.decode(payload, section.shape, section.dtype)
        (spans,) = gathering.layout.spans
        for span in spans:
            if sent[span.tensor] is None:
                continue
            v[span.tensor] = v[span.tensor] - values[span.here]
            if self._exchange.mask:
                index = self._sparse[span.tensor]
                u[index] = u[index].masked_fill(kept[span.here].to(u[index].device), 0.0)

    def commit(self) -> None:
        if self._next is not None:
            self._u, self._v = self._next
            self._next = None

    def discard(self) -> None:
        self._next = None

    def state(self) -> dict[str, Tensor]:
        state = {f"u.{m.name}": u for m, u in zip(self.members, self._u, strict=True)}
        for index, v in zip(self._sparse, self._v, strict=True):
            state[f"v.{self.members[index].name}"] = v
        return state
