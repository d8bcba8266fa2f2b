"""``sparseloco``: a sixteenth of what replicas have learned by themselves, in two bits a value.

SparseLoCo, Sarfi et al. 2025:

e <- decay e + what was learned; the largest values of each chunk are sent, and taken out of e. Each
value is averaged over the replicas that have sent it, so that one which few send still moves by its
size. Of vectors, such as biases and norms, every sign is sent: in float32 they would be a third of
a small model's message.

The paper has decay 0.95 and a plain outer step. Runs of some dozen rounds then end about 0.05 above
DiLoCo; with a shorter memory and some outer momentum they end beside it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import torch

from thinwire.codecs import codec
from thinwire.codecs.sparsity import canonical
from thinwire.data_parallel.exchanges.base import Exchange, Member
from thinwire.data_parallel.exchanges.mixed import MixedAveraging
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.sparse import Sparse, SparseAveraging
from thinwire.errors import SpecError
from thinwire.spec import register

_CHUNK = 4096


@register("exchange", "sparseloco")
@dataclasses.dataclass(frozen=True)
class SparseLoCo(Exchange):
    """``share``: of the values that are sent, and in what, as ``0.0625/sign2``; ``decay``: of what
    is left of the others."""

    share: str = dataclasses.field(default="0.0625/sign2", metadata={"positional": "0.0625/sign2"})
    decay: float = 0.8

    outer = 1.4, 0.5  # with this momentum, a step above 1.5 diverges where local steps converge

    def __post_init__(self) -> None:
        if not 0 < self.decay <= 1:
            raise SpecError(f"sparseloco: decay={self.decay} is not above 0 and at most 1")
        share = canonical("sparseloco", self.share if "/" in self.share else f"{self.share}/sign2")
        object.__setattr__(self, "share", share)

    @property
    def sparse(self) -> DecayingSparse:
        """The exchange of matrices."""
        return DecayingSparse(codec(f"topk:{self.share}"), "fp32", self.decay, _CHUNK)

    @property
    def dense(self) -> DecayingSparse:
        """The exchange of vectors."""
        return DecayingSparse(codec("sign"), "fp32", self.decay)

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> MixedAveraging:
        choice = [int(len(member.shape) < 2) for member in members]
        return MixedAveraging([self.sparse, self.dense], choice, members, dtype, device, peers)

    def nbytes(self, shape: Sequence[int]) -> int:
        return (self.dense if len(shape) < 2 else self.sparse).nbytes(shape)


@dataclasses.dataclass(frozen=True)
class DecayingSparse(Sparse):
    """A sparse all-gather whose residuals decay, and whose means are those of the senders."""

    decay: float = 1.0
    chunk: int = 1

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> SparseAveraging:
        return SparseAveraging(
            self, members, dtype, device, peers, self.chunk, decay=self.decay, by_senders=True
        )
