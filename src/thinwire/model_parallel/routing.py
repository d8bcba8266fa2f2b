"""``tw.all_to_all``: each rank sends a part to every rank, and gradients take the way back.

Coding counts as the identity in the backward pass (the straight-through estimator).
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable

from thinwire.codecs import Codec
from thinwire.codecs.bound import ErrorBound
from thinwire.model_parallel.collective import Collective, stateless


def all_to_all(
    tensors: Sequence[Tensor] | Tensor,
    sizes: Sequence[int] | Sequence[Sequence[int]] | None = None,
    group: dist.ProcessGroup | Collective | None = None,
    forward: str | Codec = "bound:0.01",
    backward: str | Codec = "raw",
) -> Any:
    """Send ``tensors[r]`` to each rank r of ``group``, and return the list of those from each rank.

    Parts may have any shape, or be empty; ``sizes``, if given, are the rows or shapes expected from
    each rank. A single tensor is cut into ``sizes[r]`` rows for rank r (None: evenly), and what
    arrives is concatenated. The range of ``bound`` is that of all parts of a sender.

    Collective, and so is the backward pass. Raises ValueError on all ranks if the parts of one do
    not fit the group.
    """
    route = Route(Collective.of(group), stateless(forward), stateless(backward))
    try:
        parts = _parts(tensors, sizes, route.collective.size)
    except ValueError as error:
        route.collective.refuse(f"all_to_all: {error}", route.forward, route.kind)
        raise
    arrived = [part for (part,) in route.send([parts], parts[0].device)]
    if isinstance(tensors, Tensor):
        return torch.cat(arrived)
    for rank, size in enumerate(() if sizes is None else sizes):
        shape = tuple(arrived[rank].shape)
        if shape != tuple(size) if isinstance(size, Sequence) else shape[:1] != (size,):
            raise ValueError(
                f"all_to_all: sizes expects {size} from rank {rank}, which sent {shape}"
            )
    return arrived


def _parts(tensors: Sequence[Tensor] | Tensor, sizes: Any, ranks: int) -> list[Tensor]:
    if isinstance(sizes, int) or (sizes is not None and len(sizes) != ranks):
        raise ValueError(f"sizes is {sizes}; give one for each of {ranks} ranks")
    if not isinstance(tensors, Tensor):
        if len(tensors) != ranks or not all(isinstance(part, Tensor) for part in tensors):
            raise ValueError(f"{ranks} ranks need a tensor each, which may be empty")
        return list(tensors)
    try:
        return list(tensors.tensor_split(ranks) if sizes is None else tensors.split(list(sizes)))
    except (RuntimeError, TypeError):
        raise ValueError(
            f"a tensor of {tuple(tensors.shape)} has no parts of {sizes} rows"
        ) from None


@dataclasses.dataclass(frozen=True)
class Route:
    """An all-to-all with its codecs. Gradients are divided by ``divisor`` when they arrive."""

    collective: Collective
    forward: Codec
    backward: Codec
    divisor: int = 1
    kind: str = "forward"

    def send(
        self,
        wholes: Sequence[Sequence[Tensor]],
        device: torch.device,
        factors: Sequence[float] | None = None,
    ) -> list[list[Tensor]]:
        """Send each rank its part of each of ``wholes``; returns the parts from each rank.

        ``factors`` widen the error bound of each whole.
        """
        collective, ranks = self.collective, range(self.collective.size)
        coders = [
            self.forward.over(parts, factor)
            if isinstance(self.forward, ErrorBound)
            else self.forward
            for parts, factor in zip(wholes, factors or itertools.repeat(1.0), strict=False)
        ]
        by_rank = [[parts[rank] for parts in wholes] for rank in ranks]
        sections = [list(map(collective.encode, parts, coders)) for parts in by_rank]
        sent = list(itertools.chain(*by_rank))
        needs_grad = torch.is_grad_enabled() and any(part.requires_grad for part in sent)
        arrived = collective.swap(sections, self.forward, self.kind, needs_grad)
        received = [[part.to(device) for part in parts] for parts in arrived.tensors]
        # a rank that has sent nothing that learns still owes the others their gradients
        anchor = torch.empty(0, requires_grad=arrived.needs_grad)
        tied = _WayBack.apply(self, received, anchor, *sent)  # type: ignore[no-untyped-call]
        return _grouped(tied, list(map(len, received)))


class _WayBack(torch.autograd.Function):
    """Ties what was received to what was sent."""

    @staticmethod
    def forward(
        ctx: Any, route: Route, received: list[list[Tensor]], anchor: Tensor, *sent: Tensor
    ) -> tuple[Tensor, ...]:
        ctx.route, ctx.counts = route, list(map(len, received))
        ctx.save_for_backward(anchor)
        ctx.devices = [part.device for part in sent]
        return tuple(itertools.chain(*received))

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        _ = ctx.saved_tensors  # under activation checkpointing, all ranks recompute here
        route, collective = ctx.route, ctx.route.collective
        sections = _grouped([collective.encode(grad, route.backward) for grad in grads], ctx.counts)
        arrived = itertools.chain(*collective.swap(sections, route.backward, "backward").tensors)
        pairs = zip(arrived, ctx.devices, strict=True)
        return None, None, None, *(grad.to(device) / route.divisor for grad, device in pairs)


def _grouped(items: Sequence[Any], counts: Sequence[int]) -> list[list[Any]]:
    rest = iter(items)
    return [list(itertools.islice(rest, count)) for count in counts]
