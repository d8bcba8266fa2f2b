"""Tensor parallelism of a run: the ranks of a stage each hold a shard of its matrices.

Each of these ranks has its own pipeline and replicas. Checkpoints hold whole matrices, so that
their readers need not know about shards.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

import thinwire as tw
from thinwire.app.config.config import Config
from thinwire.app.config.quantities import get_min_bytes
from thinwire.app.planning.resolve.traffic import tensor_parallel_codecs
from thinwire.app.runs.checkpoint.weights import Entry
from thinwire.app.tasks.base import ShardedLayer
from thinwire.data_parallel.averager import sum_squares
from thinwire.data_parallel.synchronize import broadcast
from thinwire.model_parallel.collective import RAW, Collective
from thinwire.model_parallel.tensor import FORWARD, TensorGroup

Entries = Mapping[str, Entry]


class TensorParallelShards:
    """Splits ``layers`` into shards among the ranks of ``transport`` (collective)."""

    def __init__(
        self, config: Config, layers: Sequence[ShardedLayer], transport: tw.Transport
    ) -> None:
        self.collective = Collective(
            min_bytes=get_min_bytes(config),
            deadline=config.pipeline.first_deadline,
            transport=transport,
        )
        self._codecs = tensor_parallel_codecs(config)
        self._seed = config.train.seed
        self._group = TensorGroup(self.collective, RAW, RAW)
        self._sliced: dict[Tensor, ShardedLayer] = {}
        for sliced in layers:
            layer = sliced.layer
            for parameter in [layer.weight] if sliced.dim else layer.parameters():
                parameter.data = self._local_shard(parameter.data, sliced)
                self._sliced[parameter] = sliced
            multiply = self._group.by_rows if sliced.dim else self._group.by_columns
            layer.forward = functools.partial(multiply, weight=layer.weight, bias=layer.bias)  # type: ignore[method-assign]

    def begin_pass(self, step: int | None, codec: bool) -> None:
        """Prepare a step, or with None an evaluation, with the codecs or without."""
        self._group.forward, self._group.backward = self._codecs if codec else (RAW, RAW)
        self._group.kind = "validation" if step is None else FORWARD
        self.collective.reseed(self._seed, step or 0)
        self.collective.timers.take()

    def holds(self, parameter: nn.Parameter) -> bool:
        """Return whether this rank has only a shard of ``parameter``."""
        return parameter in self._sliced

    def agree(self, stop: bool) -> tuple[float, bool]:
        """Return the squared norm of the sharded gradients, and whether any shard asks to stop."""
        grads = [p.grad for p in self._sliced if p.grad is not None]
        square = sum(sum_squares(g) for g in grads)
        self.collective.peers.counters = self.collective.counter("control", RAW)
        squares, stops = zip(*self.collective.peers.tell([square, stop])(), strict=True)
        return math.fsum(squares), any(stops)

    def broadcast_unsharded(self, tensors: Mapping[str, Tensor]) -> None:
        """Give all shards the first one's values of the tensors that are not sharded (collective).

        They drift apart if an exchange codes them together with sharded ones, or if only some
        shards have received the last message of a lost replica.
        """
        self.collective.peers.counters = self.collective.counter("control", RAW)
        unsharded = {name: x for name, x in tensors.items() if x not in self._sliced}
        broadcast(self.collective.peers, unsharded)

    def abort(self, kind: str, why: str) -> None:
        self.collective.peers.abort(kind, why)

    def gather_entries(self, entries: Entries, tensors: Mapping[str, Tensor]) -> dict[str, Entry]:
        """Return the entries of ``tensors`` with the shards of all ranks joined (collective)."""
        return self._map_sharded(self._gather_shards, entries, tensors)

    def shard_entries(self, entries: Entries, tensors: Mapping[str, Tensor]) -> dict[str, Entry]:
        """Return this rank's shards of entries that were gathered from any number of ranks."""
        return self._map_sharded(self._local_shard, entries, tensors)

    def save_counters(self) -> list[dict[str, Any]]:
        """Return the counters as JSON values."""
        return [counters.state() for counters in self.collective.counters.values()]

    def load_counters(self, state: Sequence[Mapping[str, Any]]) -> None:
        """Resume counting from ``state``."""
        for saved in state:
            self.collective.counter(saved["direction"], saved["codec"]).add(saved)

    def _map_sharded(
        self,
        transform: Callable[[Tensor, ShardedLayer], Tensor],
        entries: Entries,
        tensors: Mapping[str, Tensor],
    ) -> dict[str, Entry]:
        changed = dict(entries)
        for name, tensor in tensors.items():
            sliced = self._sliced.get(tensor)
            if sliced is not None:
                value = entries[name].value
                state = dict(entries[name].state)
                for key, x in sorted(state.items()):
                    if isinstance(x, Tensor) and x.shape == value.shape:
                        state[key] = transform(x, sliced)
                changed[name] = Entry(transform(value, sliced), state)
        return changed

    def _local_shard(self, x: Tensor, sliced: ShardedLayer) -> Tensor:
        rank = self.collective.rank
        ranks = self.collective.size
        return torch.cat(x.chunk(sliced.fused * ranks, sliced.dim)[rank::ranks], sliced.dim)

    def _gather_shards(self, x: Tensor, sliced: ShardedLayer) -> Tensor:
        shards = self.collective.all_gather(x.cpu(), RAW, "checkpoints")
        by_part = zip(*(shard.chunk(sliced.fused, sliced.dim) for shard in shards), strict=True)
        return torch.cat([piece for pieces in by_part for piece in pieces], sliced.dim)
