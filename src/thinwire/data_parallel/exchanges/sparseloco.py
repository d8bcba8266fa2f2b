"""``sparseloco``: a sixteenth of what replicas have learned by themselves, in two bits a value.

SparseLoCo, Sarfi et al. 2025:

e <- decay e + what was learned; the largest values of each chunk are sent, and taken out of e. Each
value is averaged over the replicas that have sent it, so that one which few send still moves by its
size. Of vectors, such as biases and norms, every sign is sent: in float32 they would be a third of
a small model's message.

Two replicas send each other all that they have chosen. From three on, each averages some of the
chunks and sends the same share of that mean on, so that a replica's bytes at most double.
Vectors are then sparse too, which halves the number of messages and loses nothing measurable.

The paper has decay 0.95 and a plain outer step. Runs of some dozen rounds then end about 0.05 above
DiLoCo; with a shorter memory and some outer momentum they end beside it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs import codec
from thinwire.codecs.sparsity import canonical
from thinwire.data_parallel.exchanges.base import Averaging, Coded, Exchange, Member
from thinwire.data_parallel.exchanges.mixed import MixedAveraging
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.requantized import RequantizedAveraging
from thinwire.data_parallel.exchanges.sparse import SparseAveraging
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import register

_CHUNK = 4096
#: The decay of what a rank leaves out of the mean that it sends on. This has waited in the workers'
#: residuals already; with their decay, eight replicas end 0.17 higher.
_SECOND_DECAY = 0.25


@register("exchange", "sparseloco")
@dataclasses.dataclass(frozen=True)
class SparseLoCo(Exchange):
    """SparseLoCo, which sends only the largest values of the progress of local steps.

    Attributes:
        share: The fraction of the values that is sent, and their codec, as in ``0.0625/sign2``.
        decay: The factor by which the values that were not sent shrink in each round.
    """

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
        """The inner top-k exchange, which matrices use, and from three replicas on all tensors."""
        return DecayingSparse(codec(f"topk:{self.share}"), "fp32", self.decay, _CHUNK)

    @property
    def dense(self) -> DecayingSparse:
        """The inner exchange in which two replicas send the signs of all values of 1-D tensors."""
        return DecayingSparse(codec("sign"), "fp32", self.decay)

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> MixedAveraging:
        choice = [int(len(member.shape) < 2 and peers.size <= 2) for member in members]
        return _Both([self.sparse, self.dense], choice, members, dtype, device, peers)

    def nbytes(self, shape: Sequence[int]) -> int:
        return (self.dense if len(shape) < 2 else self.sparse).nbytes(shape)


@dataclasses.dataclass(frozen=True)
class DecayingSparse(Coded):
    """A sparse exchange whose residuals decay, and whose means are those of the senders."""

    decay: float = 1.0
    chunk: int = 1

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> Averaging:
        arguments = self, members, dtype, device, peers
        if peers.size <= 2:
            return SparseAveraging(*arguments, self.chunk, decay=self.decay, by_senders=True)
        decay = self.decay, _SECOND_DECAY
        return RequantizedAveraging(*arguments, chunk=_CHUNK, decay=decay, by_senders=True)


class _Both(MixedAveraging):
    """The exchanges of matrices and of vectors."""

    def load(self, state: Mapping[str, Tensor]) -> None:
        super().load(self._upgrade_state(state))

    def _upgrade_state(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Fill in zeros for the residuals that the states of earlier releases lack.

        They have no server residuals, and of a matrix that ends within a chunk only that chunk.
        """
        own = self.state()
        filled = {
            name: torch.zeros_like(x) for name, x in own.items() if name.startswith("server.")
        }
        if filled.keys() & state.keys():
            filled = {}
        for name in own.keys() & state.keys():
            rest = own[name].numel() % _CHUNK
            if name.startswith("worker.") and rest and state[name].shape == (rest,):
                filled[name] = torch.nn.functional.pad(state[name], (len(own[name]) - rest, 0))
        return {**state, **filled}
