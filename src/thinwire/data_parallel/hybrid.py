"""The compressed all-reduce between the replicas of an FSDP2 module (hybrid sharding, HSDP)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from thinwire.data_parallel.averager import work_dtype
from thinwire.data_parallel.exchanges import Peers, Requantized
from thinwire.data_parallel.exchanges.base import Averaging, Call, Member


class ReplicaMean:
    """Averages this rank's shards of module ``number`` over ``peers``, which hold the same ones.

    ``averaging`` has the residuals. It is None until the sizes of the gradients are known.
    """

    def __init__(self, peers: Peers, number: int, exchange: Requantized) -> None:
        self.peers = peers
        self._number = number
        self._exchange = exchange
        self.averaging: Averaging | None = None

    def average(self, shards: Sequence[Tensor], like: Tensor, seed: int) -> list[Tensor] | None:
        """Return the means of 1-D ``shards``, or None on all replicas if a value is not finite.

        ``like`` has the dtype and device of the shards, of which there may be none.
        """
        averaging = self._update_averaging([len(shard) for shard in shards], like)
        self.peers.begin_step()
        steps = averaging.average(shards, Call(self._number, seed, self.peers.step))
        while True:
            try:
                next(steps)
            except StopIteration as end:
                means: list[Tensor] | None = end.value.means
                return means

    def restore(self, state: Mapping[str, Tensor]) -> Averaging:
        """Return an averaging with these residuals; raises ValueError if they do not fit."""
        workers = [x for name, x in state.items() if name.startswith("worker.")]
        sizes = [state.get(f"worker.{i}", x).numel() for i, x in enumerate(workers)]
        averaging = self._make_averaging(sizes, next(iter(state.values())))
        if state.keys() != averaging.state().keys():
            raise ValueError(
                f"the residuals of 'replicas.{self._number}' do not fit {self._exchange} "
                f"among {self.peers.size} replicas"
            )
        averaging.load(state)
        return averaging

    def _update_averaging(self, sizes: list[int], like: Tensor) -> Averaging:
        """Return the averaging for shards of ``sizes``, and keep that of the most gradients."""
        previous = self.averaging or self._make_averaging([], like)
        previous_sizes = [member.numel for member in previous.members]
        is_in_place = (previous.dtype, previous.device) == (work_dtype(like.dtype), like.device)
        if sizes == previous_sizes and is_in_place:
            return previous
        averaging = self._make_averaging(sizes, like)
        if sizes == previous_sizes:  # The residuals were restored on another device.
            averaging.load(previous.state())
        # With fewer gradients, some parameters were not used, and the residuals wait for them.
        if (len(sizes), sum(sizes)) >= (len(previous_sizes), sum(previous_sizes)):
            self.averaging = averaging
        return averaging

    def _make_averaging(self, sizes: Sequence[int], like: Tensor) -> Averaging:
        members = [Member(str(index), index, (size,)) for index, size in enumerate(sizes)]
        return self._exchange.averaging(members, work_dtype(like.dtype), like.device, self.peers)
