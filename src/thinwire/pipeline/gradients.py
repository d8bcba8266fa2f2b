"""The gradients of a rank's parameters: accumulate, average over replicas, sum tied ones, clip.

torch adds a step's gradients to existing ones. Gradients that are scaled, averaged, or summed over
the owners of a tied parameter must not be processed twice: they are set aside before a step, and
added after it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from torch import Tensor, nn

from thinwire.pipeline.stage import PipelineStage
from thinwire.pipeline.tied import TiedGradients
from thinwire.utils import devices

#: Parameters with their gradients from earlier steps.
Earlier = list[tuple[nn.Parameter, Tensor | None]]


class Replicas(Protocol):
    """The interface for averaging gradients over replicas, as in ``tw.GradientReducer``."""

    @property
    def size(self) -> int:
        """The number of replicas."""

    def average(self, scale: float, told: Any) -> list[Any]:
        """Average all gradients in place; if one is not finite, some are NaN on all ranks.

        State changes wait for ``settle``. ``told`` is a JSON value to send to the other replicas,
        and the values of all replicas are returned.
        """

    def settle(self, counts: bool) -> None:
        """Commit the state changes if the step ``counts`` on all ranks of all replicas, else
        discard them."""

    def abort(self, kind: str, why: str) -> None:
        """Tell the other replicas that this one aborts, with the name and text of its error."""


class TensorShards(Protocol):
    """The ranks that hold the other tensor-parallel shards of this rank's matrices, each in a
    pipeline of its own."""

    def holds(self, parameter: nn.Parameter) -> bool:
        """Return whether a parameter is a shard; all other parameters are equal on these ranks."""

    def agree(self, stop: bool) -> tuple[float, bool]:
        """Return the sum of squares of all shards' gradients, and whether any rank is to stop."""

    def abort(self, kind: str, why: str) -> None:
        """Tell these ranks that this one aborts, with the name and text of its error."""


class Gradients:
    """The gradients of the local ``stages``; parameters in ``tied`` also belong to other ranks."""

    def __init__(
        self,
        stages: Sequence[PipelineStage],
        tied: TiedGradients,
        rank: int,
        replicas: Replicas | None = None,
        slices: TensorShards | None = None,
    ) -> None:
        self.tensor_shards = slices
        self._stages, self.tied, self._rank, self._replicas = stages, tied, rank, replicas

    def parameters(self) -> Iterator[nn.Parameter]:
        """Yield each parameter of this rank once, even if two of its stages share it."""
        parameters = {id(p): p for stage in self._stages for p in stage.submod.parameters()}
        yield from parameters.values()

    def stash_earlier(self, scaled: bool) -> Earlier:
        """Before a step, remove and return gradients of earlier steps that it must not process
        again."""
        all_parameters = scaled or self._replicas is not None
        parameters = (
            self.parameters() if all_parameters else (tie.parameter for tie in self.tied.ties)
        )
        earlier = [(parameter, parameter.grad) for parameter in parameters]
        for parameter, _ in earlier:
            parameter.grad = None
        return earlier

    def reduce(self, earlier: Earlier, scale: float, message: Any, step: int) -> list[Any]:
        """Average the gradients of ``step`` over replicas, divide them by ``scale``, and sum tied
        ones.

        The ``earlier`` gradients are added afterwards. Returns the ``message`` of every replica.
        Error feedback waits for ``commit_or_discard``.
        """
        replicas = [message]
        if self._replicas is not None:
            # before tied gradients are summed: each owner's mean has a coding error of its own
            replicas = self._replicas.average(scale, message)
        for parameter, _ in earlier:
            if parameter.grad is not None and scale != 1.0:
                parameter.grad.div_(scale)
        self.tied.sum(step)
        for parameter, before in earlier:
            if before is not None:
                parameter.grad = before if parameter.grad is None else before + parameter.grad
        return replicas

    def commit_or_discard(self, counts: bool) -> None:
        """Commit the error feedback if the step ``counts`` on all ranks, else discard it."""
        self.tied.settle(counts)
        if self._replicas is not None:
            self._replicas.settle(counts)

    def abort(self, kind: str, why: str) -> None:
        """Tell ranks that share gradients with this one that it aborts, with the name and text of
        its error."""
        self.tied.abort(kind, why)
        for others in (self._replicas, self.tensor_shards):
            if others is not None:
                others.abort(kind, why)

    def square_norm(self) -> float:
        """Return the sum of squares of this rank's gradients.

        A tied gradient counts at only one owner, and ``tensor_shards`` are left out. A DTensor
        counts as a whole, since the other ranks of its mesh are in other pipelines. If the
        gradients of replicas differ, the reducer supplies a common value, so that all clip equally.
        """
        shared: float | None = getattr(self._replicas, "square_norm", None)
        if shared is not None:
            return shared
        elsewhere = {id(t.parameter) for t in self.tied.ties if t.owners[0] != self._rank}
        if self.tensor_shards is not None:
            elsewhere |= set(map(id, filter(self.tensor_shards.holds, self.parameters())))
        own = [p.grad for p in self.parameters() if p.grad is not None and id(p) not in elsewhere]
        total = 0.0
        for square in devices.squared_norms(own):
            total += square  # in this order; sum() compensates from Python 3.12 on
        return total

    def clip(self, norm: float, most: float | None) -> None:
        """Scale all gradients down if their global ``norm`` is above ``most``."""
        if most is None or (scale := most / (norm + 1e-6)) >= 1.0:
            return
        for parameter in self.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(scale)
