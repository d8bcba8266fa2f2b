"""torch's process groups over sealed links, as far as pipelines and small agreements need them.

A collective sends each rank's whole tensor to every other one, which suits no gradients.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.network.gloo import GlooTransport
from thinwire.network.sealed.node import Node
from thinwire.network.sealed.transport import SealedTransport
from thinwire.network.transport import Transport, TransportError

_BACKEND = "sealed"
_COLLECTIVE = 1 << 32  # a channel beyond all tags
_REDUCTIONS = {"SUM": torch.sum, "AVG": torch.mean, "MAX": torch.amax, "MIN": torch.amin}
_REDUCTIONS |= {"PRODUCT": torch.prod}


def init_process_group(node: Node, names: Sequence[str], deadline: float) -> None:
    """Make the nodes with these ``names`` the ranks of torch's default group; once in a process."""
    groups: list[SealedGroup] = []  # torch may hold only their C++ halves

    def create(options: Any, _: Any) -> SealedGroup:
        members = [names[rank] for rank in options.global_ranks_in_group] or names
        groups.append(
            SealedGroup(SealedTransport(node, members, "torch"), options.group_id, deadline)
        )
        return groups[-1]

    dist.Backend.register_backend(_BACKEND, create, extended_api=True, devices=["cpu", "cuda"])
    # torch demands a store, which these groups never use; for Windows it has no HashStore
    store = getattr(dist, "HashStore", dist.Store)()  # type: ignore[attr-defined]  # not exported
    dist.init_process_group(
        _BACKEND, store=store, rank=names.index(node.card.name), world_size=len(names)
    )


def transport_of(ranks: list[int] | None = None, deadline: float = 300.0) -> Transport:
    """Return a new transport among ranks of the default group: sealed if that is, else gloo's."""
    if not isinstance(world := dist.group.WORLD, SealedGroup):
        return GlooTransport(None, ranks, deadline)
    node, names = world.transport.node, world.transport.names
    return SealedTransport(node, names if ranks is None else [names[rank] for rank in ranks])


class _Work(dist.Work):
    def __init__(self, finish: Callable[[], None] | None = None) -> None:
        super().__init__()
        self._finish = finish

    def wait(self, timeout: timedelta | None = None) -> bool:
        finish, self._finish = self._finish, None
        if finish is not None:
            finish()
        return True


class SealedGroup(dist.ProcessGroup):
    """The ranks of a transport; each wait lasts ``deadline`` seconds at most."""

    def __init__(self, transport: SealedTransport, name: str, deadline: float) -> None:
        super().__init__(transport.address, transport.size)  # type: ignore[call-arg]
        self.transport, self._name, self._deadline = transport, name, deadline
        self._others = [rank for rank in range(transport.size) if rank != transport.address]

    def getBackendName(self) -> str:
        return _BACKEND

    @property
    def group_name(self) -> Any:
        return self._name

    def send(self, tensors: list[Tensor], dstRank: int, tag: int) -> dist.Work:
        values = tensors[0].detach().cpu().contiguous().view(-1).view(torch.uint8)
        self.transport.send(dstRank, tag, [values.numpy().data])
        return _Work()

    def recv(self, tensors: list[Tensor], srcRank: int, tag: int) -> dist.Work:
        handle = self.transport.post_receive(srcRank, tag, tensors[0].nbytes)
        return _Work(functools.partial(self._fill, tensors[0], handle))

    def _fill(self, x: Tensor, handle: Any) -> None:
        data = self.transport.wait(handle, self._deadline)
        if len(data) != x.nbytes:
            raise TransportError(f"{len(data)} bytes came from {handle.source}, not {x.nbytes}")
        if data:
            x.data.copy_(torch.frombuffer(data, dtype=x.dtype).view(x.shape))

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        for other in self._others:
            self.send(inputs, other, _COLLECTIVE)
        outputs[0][self.transport.address].data.copy_(inputs[0].data)
        for other in self._others:
            self.recv([outputs[0][other]], other, _COLLECTIVE).wait()
        return _Work()

    def allreduce(self, tensors: Any, opts: Any) -> dist.Work:  # type: ignore[override]
        every = tensors[0].new_empty(self.transport.size, *tensors[0].shape)
        self.allgather([every], tensors)
        tensors[0].data.copy_(_REDUCTIONS[opts.reduceOp.op.name](every, 0))  # type: ignore[operator]
        return _Work()

    def broadcast(self, tensors: Any, opts: Any) -> dist.Work:  # type: ignore[override]
        if opts.rootRank != self.transport.address:
            return self.recv(tensors, opts.rootRank, _COLLECTIVE)
        for other in self._others:
            self.send(tensors, other, _COLLECTIVE)
        return _Work()

    def barrier(self, opts: Any = None) -> dist.Work:
        return self.allgather([torch.zeros(self.transport.size, 1)], [torch.zeros(1)])
