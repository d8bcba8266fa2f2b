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
from thinwire.utils.devices import refuse_graph_capture


def all_to_all(
    tensors: Sequence[Tensor] | Tensor,
    sizes: Sequence[int] | Sequence[Sequence[int]] | None = None,
    group: dist.ProcessGroup | Collective | None = None,
    forward: str | Codec = "bound:0.01",
    backward: str | Codec = "raw",
) -> Any:
    """Send a compressed tensor to each rank, and receive one from each rank.

    The operation is differentiable, and autograd treats the codec as the identity. Both the call
    and its backward pass are collective.

    Args:
        tensors: One tensor for each rank, where ``tensors[r]`` is sent to rank r. The tensors may
            have any shape, and may be empty. A single tensor is instead split along dimension 0.
        sizes: For a list of tensors, the number of rows or the shape that is expected from each
            rank; if None, nothing is checked. For a single tensor, the number of rows to send to
            each rank; if None, the tensor is split evenly.
        group: A process group or a :class:`Collective`. If None, the default process group is
            used.
        forward: The codec of the tensors. The error of a ``bound`` codec is relative to the range
            of all tensors that a rank sends.
        backward: The codec of the gradients.

    Returns:
        The list of tensors received from each rank, in rank order. If ``tensors`` is a single
        tensor, they are concatenated along dimension 0.

    Raises:
        ValueError: On all ranks, if the ``tensors`` or ``sizes`` of any rank do not fit the group.
            It is raised on this rank only if a received tensor does not match ``sizes``.
        SpecError: If a codec is invalid or works only on the links of a pipeline.

    Example::

        tensors = [torch.randn(4, 8, requires_grad=True) for _ in range(world_size)]
        received = tw.all_to_all(tensors, forward="int8")
        torch.cat(received).sum().backward()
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
        refuse_graph_capture()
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
        return _group(tied, list(map(len, received)))


class _WayBack(torch.autograd.Function):
    """Connects the received tensors to the sent ones in the autograd graph."""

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
        sections = _group([collective.encode(grad, route.backward) for grad in grads], ctx.counts)
        arrived = itertools.chain(*collective.swap(sections, route.backward, "backward").tensors)
        pairs = zip(arrived, ctx.devices, strict=True)
        return None, None, None, *(grad.to(device) / route.divisor for grad, device in pairs)


def _group(items: Sequence[Any], counts: Sequence[int]) -> list[list[Any]]:
    rest = iter(items)
    return [list(itertools.islice(rest, count)) for count in counts]
