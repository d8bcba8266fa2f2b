"""The interface of exchanges: how a bucket of tensors is averaged over the ranks of a group.

An exchange is a frozen configuration; ``averaging`` creates one rank's state for a fixed bucket of
tensors. ``average`` is a generator that runs one step: it yields after sending and before waiting,
so that a caller can overlap several buckets, each a round behind the next. ``commit`` applies the
state changes of the step, ``discard`` drops them.

The result is the mean, bit-identical on all ranks: whatever all ranks need, the sender too decodes
from the bytes that it has sent. An exchange between neighbours, such as gossip, sets ``agrees =
False``: each rank then gets a mean of its own.
"""

from __future__ import annotations

import dataclasses
import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Generator, Mapping, Sequence
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.data_parallel.exchanges.coding import coded, decoded, summed, with_presence
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.utils.errors import SpecError
from thinwire.utils.internal import internal
from thinwire.utils.spec import Named

__all__ = [
    "RESIDUALS",
    "Averaging",
    "Call",
    "Coded",
    "Exchange",
    "Member",
    "Outcome",
    "Residual",
    "Steps",
    "coded",
    "decoded",
    "summed",
    "with_presence",
]

Steps = Generator[None, None, "Outcome"]


class Member(NamedTuple):
    """A tensor of a bucket: its name, its number among all tensors that are averaged, and its
    shape."""

    name: str
    number: int
    shape: tuple[int, ...]

    @property
    def numel(self) -> int:
        return torch.Size(self.shape).numel()


class Call(NamedTuple):
    """One step of a bucket: the bucket's number, this rank's random seed, and the step's number,
    from 1."""

    bucket: int
    seed: int
    step: int


class Outcome(NamedTuple):
    """The result of a step: the means, or None if a rank's values were not finite; and which
    tensors any rank had."""

    means: list[Tensor] | None
    present: list[bool]


#: What replicas average: gradients, before the optimizer's step; parameters, after it; or the
#: progress that each has made in several local steps.
Averaged = Literal["gradients", "parameters", "progress"]


@dataclasses.dataclass(frozen=True)
class Exchange(Named):
    """A frozen configuration that creates the state of a bucket.

    Class attributes tell a run how to use it. ``averages``: what it averages, and hence when.
    ``agrees``: whether all ranks have the same result. ``has_momentum``: whether it applies
    momentum itself, so that the optimizer must have none. ``outer``: learning rate and momentum of
    the outer step of local training.
    """

    averages: ClassVar[Averaged] = "gradients"
    agrees: ClassVar[bool] = True
    has_momentum: ClassVar[bool] = False
    outer: ClassVar[tuple[float, float]] = 0.7, 0.9  # DiLoCo's

    @abstractmethod
    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> Averaging:
        """Create one rank's state for a bucket of ``members``, which are averaged in ``dtype``."""

    def check_ranks(self, ranks: int) -> None:
        """Raise SpecError where it does not fit so many ranks."""

    def among(self, ranks: int) -> Exchange:
        """Return the exchange to use while so many replicas are present."""
        return self

    def cut_off(self, ranks: int, lost: Collection[int]) -> set[int]:
        """Return the ranks that have no way to the first remaining one without the ``lost`` ones.

        Raises SpecError for an exchange that needs all ranks.
        """
        raise SpecError(f"{self} needs all replicas; gossip, choco and powergossip don't")

    def nbytes(self, shape: Sequence[int]) -> int:
        """Estimate the bytes that each of two ranks sends for a float32 tensor."""
        return 4 * math.prod(shape)

    def variants(self) -> Sequence[Exchange]:
        """Return this exchange at other bit widths, ranks or shares, among which ``lgreco``
        chooses.

        The list includes this exchange, and is ordered from the most bytes to the fewest.
        """
        return [self]

    def error(self, x: Tensor) -> float:
        """Return the norm of the error that compressing the tensor ``x`` would cause."""
        return 0.0

    @property
    def reason(self) -> str:
        """The rule by which an adaptive exchange chooses its compression, for a run's summary.

        It is empty for an exchange that does not adapt.
        """
        return ""

    def shares(self, buckets: Sequence[Averaging]) -> dict[str, float]:
        """Return the fraction of all values that each inner exchange averages now, by its spec.

        The result is empty if all tensors use the same exchange.
        """
        return {}

    def end_step(self, buckets: Sequence[Averaging], peers: Peers) -> None:
        """Make decisions that concern all buckets, such as choosing each tensor's compression.

        All ranks call this after each step that was not skipped for non-finite values, with the
        state of their ``buckets``, so it may communicate over ``peers``. The default does nothing.
        """


#: The dtype of residuals, by its name in ``ef(…)``; None: that of the mean.
RESIDUALS: dict[str, torch.dtype | None] = {"fp32": None, "bf16": torch.bfloat16}


@dataclasses.dataclass(frozen=True)
class Coded(Exchange):
    """An exchange whose messages are all coded by ``codec``; ``residual`` names the dtype of the
    error feedback ("": none)."""

    codec: Codec
    residual: str = ""

    def __post_init__(self) -> None:
        if not self.codec.alone:
            raise SpecError(
                f"{self.codec} needs another link's frames to be decoded: not for gradients"
            )

    def nbytes(self, shape: Sequence[int]) -> int:
        return self.codec.row_nbytes(math.prod(shape), torch.float32)

    def variants(self) -> Sequence[Exchange]:
        return [dataclasses.replace(self, codec=codec) for codec in self.codec.variants()]

    def error(self, x: Tensor) -> float:
        row = x.reshape(1, -1)
        if not row.numel():
            return 0.0
        return float((row - self.codec.decode(self.codec.encode(row), row.shape, row.dtype)).norm())

    def __str__(self) -> str:
        specs = {"": str(self.codec), "fp32": f"ef({self.codec})"}
        return specs.get(self.residual, f"ef({self.codec},residual={self.residual})")


class Averaging(ABC):
    """One rank's state for a bucket of tensors.

    ``learning_rate``: that of the optimizer in this step, 0 if the caller has not told it.
    """

    learning_rate = 0.0

    def __init__(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> None:
        self.members, self.dtype, self.device = list(members), dtype, device
        self.peers = peers

    @abstractmethod
    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        """Average 1-D ``tensors`` of any float dtype, one for each member; None: absent here, so
        zero.

        The inputs are not changed. The means are 1-D and of ``dtype``.
        """

    def commit(self) -> None:  # noqa: B027  some have no state
        """Apply the state changes of the last step."""

    def discard(self) -> None:  # noqa: B027  as above
        """Drop the state changes of the last step."""

    def state(self) -> dict[str, Tensor]:
        """Return the state, without a copy, by kind and member name, such as
        ``worker.layer.weight``."""
        return {}

    def load(self, state: Mapping[str, Tensor]) -> None:
        """Copy the state of these members from ``state``.

        Raises ValueError, before anything is changed, if an entry is missing or has another shape.
        """
        for name, mine in self.state().items():
            if name not in state:
                raise ValueError(f"the state has no {name!r}")
            if state[name].shape != mine.shape:
                raise ValueError(
                    f"{name!r} is of shape {tuple(state[name].shape)}, not {tuple(mine.shape)}"
                )
            values = state[name].to(mine.dtype) if state[name].is_floating_point() else None
            if values is None or not bool(torch.isfinite(values).all()):
                raise ValueError(f"{name!r} holds values that are not finite numbers")
        self.copy_checked_state({name: state[name] for name in self.state()})

    @internal
    def copy_checked_state(self, state: Mapping[str, Tensor]) -> None:
        """Copy a checked ``state`` that has exactly the names and shapes of ``self.state()``."""
        for name, mine in self.state().items():
            mine.copy_(state[name])


class Residual:
    """Error feedback: what coding has lost, in one buffer of ``dtype`` for each of ``lengths``.

    It is multiplied by ``decay`` in each step.
    """

    def __init__(
        self, lengths: Sequence[int], dtype: torch.dtype, device: torch.device, decay: float = 1.0
    ) -> None:
        self._decay = decay
        self.buffers = [torch.zeros(n, dtype=dtype, device=device) for n in lengths]
        self._next: list[Tensor] | None = None

    def add_to(self, buffers: Sequence[Tensor]) -> None:
        """Add the residual to ``buffers``, which are about to be coded."""
        for buffer, residual in zip(buffers, self.buffers, strict=True):
            buffer.add_(residual)

    def propose(self, buffers: Sequence[Tensor]) -> None:
        """Set the residual that ``commit`` will apply; ``buffers`` may be kept without a copy."""
        dtype = self.buffers[0].dtype if self.buffers else torch.float32
        if self._decay != 1:
            buffers = [buffer * self._decay for buffer in buffers]
        self._next = [buffer.to(dtype) for buffer in buffers]

    def retain(self, index: int, where: slice) -> None:
        """Keep the old residual for these values in what was proposed, since they were not sent."""
        assert self._next is not None
        self._next[index][where] = self.buffers[index][where]

    def commit(self) -> None:
        if self._next is not None:
            self.buffers, self._next = self._next, None

    def discard(self) -> None:
        self._next = None
