"""``ParameterAverager``: an averager that follows which parameters of a model are trained.

Frozen parameters take no bytes and no memory, until they are unfrozen. They are then appended, so
that the others keep their numbers, on which the layout of their residuals depends. A parameter
that is frozen again keeps its place and its residual.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from thinwire.data_parallel.averager import BUCKET, Averager, Divide
from thinwire.data_parallel.exchanges import Adaptive, Exchange, Peers
from thinwire.data_parallel.model import Model, is_trained
from thinwire.data_parallel.placements import is_copied
from thinwire.utils.errors import SpecError

#: The entry of a state that has the ``positions``.
POSITIONS = "trained"


class ParameterAverager(Averager):
    """Averages a tensor for each parameter of ``model`` that is trained, or once was.

    The other arguments are those of ``Averager``.

    Attributes:
        positions: For each of the averager's tensors, the place of its parameter in the model.
        parameters: These parameters.
        names: Their names.
    """

    def __init__(
        self,
        model: Model,
        peers: Peers,
        exchange: Exchange,
        seed: int = 0,
        bucket: int = BUCKET,
        settings: Mapping[str, Any] | None = None,
        divide: Divide | None = None,
    ) -> None:
        self.model = model
        _refuse_copies(exchange, model)
        _compare_shards(peers, model)
        self._may_grow = False
        positions = [n for n, (_, p) in enumerate(model.parameters) if p.requires_grad]
        tensors = self._select(positions)
        settings = {**(settings or {}), "use of frozen parameters": self._may_grow}
        super().__init__(tensors, peers, exchange, seed, bucket, settings, divide)
        self.form()
        #: The positions, and the generation of the group, for which the ranks were last compared.
        self._agreed = self.positions, peers.generation

    def _select(self, positions: Sequence[int]) -> list[tuple[str, nn.Parameter]]:
        """Note which parameters are averaged, and return them with their names."""
        named = [self.model.parameters[position] for position in positions]
        self.positions = list(positions)
        self.names = [name for name, _ in named]
        self.parameters = [parameter for _, parameter in named]
        self._left_out = sorted(set(range(len(self.model.parameters))) - set(positions))
        self._may_grow |= bool(self._left_out)
        return named

    def find_unfrozen(self) -> list[int]:
        """Return the positions of the parameters that are trained now, but not averaged."""
        return [n for n in self._left_out if is_trained(self.model.parameters[n][1])]

    def add_unfrozen(self) -> None:
        """Average the parameters that have been unfrozen too, from the next step on."""
        unfrozen = self.find_unfrozen()
        if unfrozen:
            self.set_positions(self.positions + unfrozen)

    def set_positions(self, positions: Sequence[int]) -> None:
        """Average these parameters from the next step on. They keep the state that they have."""
        self.set_tensors(self._select(positions))
        self.form()

    def compare_tensors(self) -> Callable[[], None]:
        if not self._may_grow:
            return super().compare_tensors()
        digest = xxhash.xxh3_64_hexdigest(str(self.positions).encode())
        replies = self.peers.tell(digest)
        if self._agreed == (self.positions, self.peers.generation):
            # A rank with other tensors finds that out before it sends any, so this one can go on.
            return lambda: self._check_digests(replies())
        self._check_digests(replies())
        return super().compare_tensors()

    def _check_digests(self, digests: Sequence[str]) -> None:
        if len(set(digests)) > 1:
            new = [position for position in self.positions if position not in self._agreed[0]]
            subject = repr(self.model.get_name(new[0])) if new else "a parameter"
            raise ValueError(
                f"{subject} has been unfrozen, but the ranks do not train the same parameters; "
                "unfreeze them on all ranks between the same two exchanges"
            )
        self._agreed = self.positions, self.peers.generation

    def state_dict(self) -> dict[str, Tensor]:
        return super().state_dict() | {POSITIONS: torch.tensor(self.positions, dtype=torch.int64)}

    def fill(self, state: Mapping[str, Tensor], fits_ranks: bool) -> None:
        self.drop_state()
        self.set_tensors(self._select(self._read_positions(state)))
        super().fill({name: x for name, x in state.items() if name != POSITIONS}, fits_ranks)

    def _read_positions(self, state: Mapping[str, Tensor]) -> list[int]:
        saved = state.get(POSITIONS)
        if saved is None:  # Earlier releases have averaged the parameters with which they began.
            return self.positions
        if not isinstance(saved, Tensor) or saved.dtype != torch.int64 or saved.dim() != 1:
            raise ValueError(f"{POSITIONS!r} of the state is no list of parameters")
        positions: list[int] = saved.tolist()
        count = len(self.model.parameters)
        if len(set(positions) & set(range(count))) < len(positions):
            raise ValueError(f"the state is of other parameters than these {count}")
        return positions


def has_residuals(state: Mapping[str, Tensor]) -> bool:
    """Return whether an averager's ``state`` has tensors of its exchange, which differ by rank."""
    return bool(state.keys() - {"steps", "spec", POSITIONS})


def _compare_shards(peers: Peers, model: Model) -> None:
    """Raise ValueError on all ranks unless they hold the same shards (collective)."""
    first, *others = peers.gather(model.shards)
    for rank, shards in enumerate(others, 1):
        if shards != first:
            raise ValueError(
                f"rank 0 of the group holds {first} of the model, and rank {rank} {shards}; pass "
                'the ranks that hold the same shards, as in mesh["replicate"].get_group()'
            )


def _refuse_copies(exchange: Exchange, model: Model) -> None:
    """Raise SpecError if the ranks of one replica could move their copies of a tensor apart."""
    if not isinstance(exchange, Adaptive):
        return
    for position, (_, parameter) in enumerate(model.parameters):
        if is_copied(parameter, model.mesh):
            raise SpecError(
                f"{exchange} chooses for each shard by itself, but several ranks of a replica "
                f"hold {model.get_name(position)!r}, whose copies would drift apart; use "
                f"{exchange.uniform}"
            )
