"""The compressed all-reduce between the replicas of an FSDP2 group (hybrid sharding, HSDP)."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from thinwire.data_parallel.averager import assign_state, work_dtype
from thinwire.data_parallel.exchanges import Peers, Requantized
from thinwire.data_parallel.exchanges.base import Averaging, Call, Member


class ReplicaMean:
    """Averages this rank's shards of group ``number`` over ``peers``, which hold the same ones.

    Shards go by the indices of their parameters in the group.
    """

    def __init__(self, peers: Peers, number: int, exchange: Requantized) -> None:
        self.peers = peers
        self._number = number
        self._exchange = exchange
        self._averaging = self._make_averaging({}, torch.empty(0))
        self._unassigned: dict[str, Tensor] = {}  # residuals of shards that have no gradient now

    def average(self, shards: Mapping[int, Tensor], like: Tensor, seed: int) -> list[Tensor] | None:
        """Return the means of 1-D ``shards``, or None on all replicas if a value is not finite.

        ``like`` has the dtype and device of the shards, of which there may be none.
        """
        self._update_averaging({index: len(shard) for index, shard in shards.items()}, like)
        self.peers.begin_step()
        call = Call(self._number, seed, self.peers.step)
        steps = self._averaging.average(list(shards.values()), call)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                means: list[Tensor] | None = end.value.means
                return means

    def commit(self) -> None:
        self._averaging.commit()

    def discard(self) -> None:
        self._averaging.discard()

    def collect_state(self) -> dict[str, Tensor]:
        """Return copies of the residuals."""
        return {name: x.clone() for name, x in self._unassigned.items()} | self._averaging.state()

    def restored(self, state: Mapping[str, Tensor], sizes: Mapping[int, int]) -> ReplicaMean:
        """Return a copy with these residuals, for a group whose shards have these ``sizes``.

        Raises ValueError if they do not fit.
        """
        other = ReplicaMean(self.peers, self._number, self._exchange)
        other._unassigned = dict(state)
        sizes = {index: size for index, size in sizes.items() if f"worker.{index}" in state}
        other._update_averaging(sizes, next(iter(state.values()), torch.empty(0)))
        if other._unassigned:
            raise ValueError(
                f"the state has 'replicas.{self._number}.{min(other._unassigned)}', which "
                f"{self._exchange} does not use among {self.peers.size} replicas"
            )
        return other

    def _update_averaging(self, sizes: Mapping[int, int], like: Tensor) -> None:
        """Average shards of these ``sizes`` from now on. Each keeps its residual, if it has one."""
        previous = self._averaging
        has_shards = [member.number for member in previous.members] == list(sizes)
        is_in_place = (previous.dtype, previous.device) == (work_dtype(like.dtype), like.device)
        if has_shards and is_in_place:
            return
        self._averaging = self._make_averaging(sizes, like)
        self._unassigned = assign_state(self._unassigned | previous.state(), self._averaging)

    def _make_averaging(self, sizes: Mapping[int, int], like: Tensor) -> Averaging:
        members = [Member(str(index), index, (size,)) for index, size in sizes.items()]
        return self._exchange.averaging(members, work_dtype(like.dtype), like.device, self.peers)
