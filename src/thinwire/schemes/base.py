"""The interface of schemes: which part of a tensor goes through a codec, and the state that this
needs.

A scheme is a frozen configuration; ``sender()`` and ``receiver()`` create the state of both ends
for one tensor of one directed link. Both ends call ``begin_step`` with the same visits, then
``encode`` or ``decode`` once for each micro-batch, in any order.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

import torch
import xxhash
from torch import Tensor

from thinwire.codecs import Codec, codec
from thinwire.codecs.base import check_finite
from thinwire.codecs.topk import TopK
from thinwire.frame import Kind, Section
from thinwire.native.delta_reference import StorageFormat
from thinwire.schemes.prediction import Expectations
from thinwire.store.references import ReferenceStore
from thinwire.utils.errors import FrameError, SpecError
from thinwire.utils.internal import Internal, internal
from thinwire.utils.spec import Named

NO_CONTEXT: Mapping[str, Tensor] = MappingProxyType({})


class Visit(NamedTuple):
    """The description of a micro-batch's rows that both ends of a link have before sending.

    Attributes:
        keys: The sample id of each row, or None.
        lengths: The number of values that are sent of each row.
        seeds: The seeds for stochastic rounding, int64 [rows].
        padded: Whether rows may have padding beyond their ``lengths``.
        context: These rows of the tensors that were passed to ``Pipeline.step`` as ``context``.
        scale: The factor by which the step multiplies the values, as a mean loss does to gradients.
    """

    keys: tuple[int, ...] | None
    lengths: tuple[int, ...]
    seeds: Tensor
    padded: bool
    context: Mapping[str, Tensor] = NO_CONTEXT
    scale: float = 1.0

    @property
    def values(self) -> int:
        """The number of values of the micro-batch that are sent, which excludes padding."""
        return sum(self.lengths)

    @property
    def keys_digest(self) -> int:
        """A 64-bit hash of the sample ids, in order."""
        return keys_digest(self.keys or ())

    @property
    def valid(self) -> tuple[int, ...] | None:
        """The ``lengths`` argument for a codec, which is None if the rows have no padding."""
        return self.lengths if self.padded else None


RAW = codec("raw")
_CACHED_SHAPES = 32


def limit_cache(cache: dict[Any, Any]) -> None:
    """Empty a cache by shape once it is large; texts of uneven lengths keep bringing new shapes."""
    if len(cache) > _CACHED_SHAPES:
        cache.clear()


def check_standalone(name: str, *codecs: Codec) -> None:
    """Raise SpecError if payloads of one of ``codecs`` cannot be decoded without another link's
    frames."""
    for coder in codecs:
        if not coder.alone:
            raise SpecError(f"{name} cannot take {coder}, which needs another link's frames")


def keys_digest(keys: Sequence[int]) -> int:
    """Return a 64-bit hash of sample ids, in order."""
    return xxhash.xxh3_64_intdigest(struct.pack(f"<{len(keys)}q", *keys))


@dataclasses.dataclass(slots=True, eq=False)
class Form:
    """The kind, shape, dtype and payload size of a tensor that is sent as a single section.

    Both ends know it before the message.
    """

    kind: Kind
    shape: tuple[int, ...]
    dtype: torch.dtype
    nbytes: int

    @property
    def values(self) -> int:
        """The number of values that are sent."""
        return math.prod(self.shape)

    @property
    def width(self) -> int:
        """The number of values in each row."""
        return math.prod(self.shape[1:])

    def fits(self, x: Tensor) -> bool:
        """Return whether ``x`` has this shape and dtype, and is contiguous on the CPU."""
        return x.shape == self.shape and x.dtype == self.dtype and x.is_cpu and x.is_contiguous()


class FastMessage(ABC):
    """The fast path for a micro-batch's tensor that is sent as a single section, at one end of a
    link.

    It is prepared for all micro-batches when the step begins. Sending a message is then one kernel
    call with known addresses, which matters because the model's computation has evicted everything
    else from the caches. A message that cannot take this path goes through the end's ``encode`` or
    ``decode``.
    """

    def __init__(self, form: Form, entry: bytes) -> None:
        #: ``entry``: the section's entry in the frame's table.
        self.form, self.entry = form, entry

    @abstractmethod
    def encode(self, x: int, payload: Any) -> bool:
        """Encode ``x``; False, with all state unchanged, if it cannot take the fast path."""

    @abstractmethod
    def decode(self, payload: Any, y: int) -> bool:
        """Decode into ``y``; False, with all state unchanged, if the payload is invalid."""


class End(ABC):  # noqa: B024  its two roles are abstract
    """Base class of ``Sender`` and ``Receiver``: the state of one tensor at one end of a link.

    By default, an end has no state.
    """

    #: The references of samples that both ends hold, if any.
    store: ReferenceStore | None = None
    #: By micro-batch, which values a message has transmitted, bool [rows, n]: masks for the link in
    #: the other direction. None if that link does not use them.
    supports: dict[int, Tensor] | None = None
    #: The state that both ends have learned for predicting the tensor, if any.
    learned: Expectations | None = None
    #: This rank's end of the forward link for the same tensor, if this scheme uses activations.
    activations: End | None = None
    #: Whether this end needs ``activations`` if its scheme uses them.
    reads_activations: bool = True
    #: Whether ``transmitted`` will be called.
    keeps: bool = False

    def begin_step(  # noqa: B027  stateless by default
        self, visits: Sequence[Visit], dense: bool = False
    ) -> None:
        """Start a training step.

        Args:
            visits: The visit of each micro-batch of the step. They are equal at both ends.
            dense: Whether all values of the step are sent uncompressed. They must then leave the
                state that lossless codecs would have left.
        """

    def end_step(self) -> None:  # noqa: B027  as above
        """Commit the state changes of a step that all ranks have completed.

        If this method is not called, the next ``begin_step`` discards the changes.
        """

    def inherit_state(self, other: End) -> None:  # noqa: B027  as above
        """Take over the per-sample state of ``other``, whose scheme stores the same state."""

    def prepare_fast_path(
        self, microbatch: int, visit: Visit, shape: tuple[int, ...], dtype: torch.dtype
    ) -> FastMessage | None:
        """Prepare the fast path for one micro-batch of the step, on the CPU.

        Args:
            microbatch: The index of the micro-batch.
            visit: The visit of the micro-batch.
            shape: The shape of the tensor.
            dtype: The dtype of the tensor.

        Returns:
            The prepared message, or None if there is no fast path, which is the default.
        """
        return None

    def note_support(self, coder: Codec, section: Section, microbatch: int, visit: Visit) -> None:
        """Record which positions the sparse ``section`` has sent, for a backward link that shares
        this mask.
        """
        if self.supports is not None:
            rows = len(visit.lengths)
            self.supports[microbatch] = coder.transmitted(
                section.payload, section.shape, section.dtype, rows, visit.valid
            )

    def transmitted(self, microbatch: int, width: int) -> Tensor | None:
        """Return the values of a micro-batch that was sent in this step, as both ends hold them.

        Args:
            microbatch: The index of the micro-batch.
            width: The number of values in each row.

        Returns:
            A float32 tensor of shape [rows, width], or None if the ends do not hold all values.
        """
        return None

    def transmitted_rows(
        self, microbatch: int, width: int
    ) -> tuple[Sequence[Tensor], StorageFormat] | None:
        """Return the result of ``transmitted`` as separate rows on the CPU.

        Returns:
            One tensor for each row and their storage format, or None if they are not available.
        """
        values = self.transmitted(microbatch, width)
        if values is None or values.shape[1] != width:
            return None
        return values.contiguous().unbind(), torch.float32

    @internal  # noqa: B027  as above
    def release_transmitted(self, microbatch: int) -> None:
        """Free what is kept for ``transmitted``, since the micro-batch's gradient is encoded."""

    @internal  # noqa: B027  as above
    def observe_gradient(self, microbatch: int, gradient: Tensor) -> None:
        """Learn from the gradient that has come back for a tensor that this end has sent."""

    @internal
    def make_observer(self, microbatch: int) -> Callable[[Tensor], Any] | None:
        """Return a function that measures a sent tensor's gradient, if this end learns from it.

        It replaces ``observe_gradient`` where the gradient comes back after the step has ended.
        """
        return None

    @internal  # noqa: B027  as above
    def learn_observations(self, observations: Sequence[Any]) -> None:
        """Learn from results of the functions of ``make_observer``, between two steps."""

    def remembers(self, microbatch: int) -> bool:
        """Return whether both ends hold a reference for each row of a micro-batch of the step."""
        return False

    def repair(self, keys: Sequence[int]) -> None:  # noqa: B027  as above
        """Drop the references of the samples ``keys``, because they differ between the two ends.

        The next visit of these samples starts without a reference.
        """

    def digest(self) -> int:
        """Return a hash of the shared state, which must be equal at both ends."""
        return 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state, as plain tensors."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:  # noqa: B027  as above
        """Restore a state that ``state_dict`` has returned."""


class Sender(End):
    """Base class of the sending end of one tensor on a link.

    ``Scheme.sender`` creates it. A training step calls ``begin_step``, then ``encode`` once for
    each micro-batch, in any order, and ``end_step`` if all ranks complete the step. A subclass must
    implement ``encode``. See ``Scheme`` for an example.
    """

    #: Whether ``encode`` must store in ``sent`` the tensor as the receiver will decode it.
    measuring: bool = False
    sent: Tensor | None = None

    @functools.cached_property
    def gained(self) -> list[tuple[Kind, float, float]]:
        """The measured gains of prediction.

        Each entry holds a kind of section, and the energy to encode without and with prediction.
        """
        return []

    def as_it_is(self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None) -> Section:
        """Encode a tensor without compression, for a dense step.

        The arguments are those of ``encode``.

        Returns:
            One section of kind ``Kind.DENSE``.

        Raises:
            NonFiniteError: If a value that is sent is not finite.
        """
        check_finite(x, RAW, visit.valid)
        payload = RAW.encode(x, len(visit.lengths), visit.valid, out=out)
        section = Section(Kind.DENSE, str(RAW), x.dtype, tuple(x.shape), payload)
        self.note_support(RAW, section, microbatch, visit)
        self.sent = x if self.measuring else None
        return section

    @abstractmethod
    def encode(
        self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None = None
    ) -> list[Section]:
        """Encode the tensor of one micro-batch.

        Args:
            x: The tensor, of shape [rows, ...].
            microbatch: The index of the micro-batch in the step.
            visit: The visit of the micro-batch.
            out: An optional 1-D uint8 buffer with room for the scheme's maximum size. If it is
                given, the payloads must be written to it end to end.

        Returns:
            The sections to send.

        Raises:
            NonFiniteError: If a value cannot be encoded. All state must be left unchanged.
        """


class Receiver(End):
    """Base class of the receiving end of one tensor on a link.

    ``Scheme.receiver`` creates it. A training step calls ``begin_step``, then ``decode`` once for
    each micro-batch, in any order, and ``end_step`` if all ranks complete the step. A subclass must
    implement ``decode``. See ``Scheme`` for an example.
    """

    #: A contiguous CPU tensor of the next message's shape and dtype, which ``decode`` may fill and
    #: return, since new pages of memory cost much time.
    out: Internal[Tensor | None] = None

    @abstractmethod
    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        """Decode the tensor of one micro-batch.

        Args:
            sections: The sections that ``Sender.encode`` returned for this tensor.
            microbatch: The index of the micro-batch in the step.
            visit: The visit of the micro-batch.

        Returns:
            The decoded tensor, of shape [rows, ...].

        Raises:
            FrameError: If the sections are invalid.
        """

    def recall(self, visit: Visit, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        """Return the stored values of a micro-batch's rows, without changing the state.

        Args:
            visit: The visit of a micro-batch for which ``remembers`` returns True.
            shape: The shape of the result.
            dtype: The dtype of the result.
        """
        raise NotImplementedError


class Keyed(NamedTuple):
    """The state that a scheme keeps for rows from step to step.

    ``by``: rows are identified by sample id, or by their slot in the batch. ``shared``: both ends
    hold the same state; otherwise only the sender has any. ``kept``: the storage precision.
    """

    by: Literal["sample", "slot"]
    shared: bool
    kept: str


#: From this visit on, schemes send the same for all visits.
STEADY_VISIT = 2


@dataclasses.dataclass(frozen=True)
class Scheme(Named):
    """Base class of schemes, which decide what part of a tensor goes through a codec.

    A scheme is a frozen configuration. Its state is kept in the ``Sender`` and the ``Receiver``
    that it creates for each tensor of a link. A subclass implements ``sender``, ``receiver``,
    ``stateless`` and ``row_nbytes``, and is registered with ``register_scheme``.

    Example::

        scheme = tw.scheme("delta(int4)")
        sender, receiver = scheme.sender(), scheme.receiver()
        visit = tw.Visit(keys=(0, 1), lengths=(64, 64), seeds=torch.arange(2), padded=False)
        sender.begin_step([visit])
        receiver.begin_step([visit])
        y = receiver.decode(sender.encode(torch.randn(2, 64), 0, visit), 0, visit)
        sender.end_step()
        receiver.end_step()
    """

    @property
    def keyed(self) -> Keyed | None:
        """A description of the state that is kept for rows, or None if there is no such state."""
        return None

    @property
    def support(self) -> TopK | None:
        """The top-k codec of a forward scheme whose positions the gradients can reuse, or None."""
        return None

    @property
    def needs_keys(self) -> bool:
        """Whether rows are identified by sample id."""
        return self.keyed is not None and self.keyed.by == "sample"

    @property
    def required_context(self) -> frozenset[str]:
        """The names of the tensors in ``Visit.context`` that training needs, as a frozenset."""
        return frozenset()

    @property
    def by_activations(self) -> bool:
        """Whether this backward scheme predicts gradients from the activations sent forward."""
        return False

    @property
    def provides_activations(self) -> bool:
        """Whether both ends know the decoded activations, from which gradients can be predicted."""
        return False

    @property
    def recalls(self) -> bool:
        """Whether the receiver caches each sample's last activation, so frozen stages can be
        skipped.
        """
        return self.keyed is not None and self.needs_keys and self.keyed.shared

    @property
    def sparse(self) -> bool:
        """Whether the receiver computes on a tensor in which values were set to zero."""
        return False

    @property
    def stochastic(self) -> bool:
        """Whether one of its codecs uses noise, so that visits need seeds."""
        return False

    def follows(self, other: Scheme) -> bool:
        """Return whether a link can switch from ``other`` to this scheme and keep its state."""
        needs_context = self.required_context or other.required_context
        return self == other or (self.keyed == other.keyed and not needs_context)

    @abstractmethod
    def sender(self) -> Sender:
        """Create a new sending end."""

    @abstractmethod
    def receiver(self) -> Receiver:
        """Create a new receiving end."""

    @abstractmethod
    def stateless(self) -> Scheme:
        """Return the scheme for frames that must not change any state, as in evaluation."""

    def codec_at(self, visit: int) -> Codec | None:
        """Return the codec that encodes a sample's row at a given visit.

        Later visits may take fewer bytes than the first one.

        Args:
            visit: The number of earlier visits of the sample, so 0 for the first visit.

        Returns:
            The codec, or None if no single codec determines the size. ``row_nbytes`` then applies
            to all visits.
        """
        return None

    @property
    def has_first(self) -> bool:
        """Whether first visits have a codec of their own."""
        return self.codec_at(0) != self.codec_at(STEADY_VISIT)

    def with_first(self, codec: Codec) -> Scheme:
        """Return a copy of the scheme that uses ``codec`` for first visits.

        A scheme that does not offer this choice returns itself.
        """
        return self

    def nbytes_at(self, visit: int, n: int) -> int:
        """Return the payload size in bytes of a float32 row of ``n`` values at a given visit."""
        codec = self.codec_at(visit) if self.has_first else None
        if codec is None:
            return self.row_nbytes(n, torch.float32)
        return codec.row_nbytes(n, torch.float32)

    def for_gradients(self) -> tuple[Codec, str] | None:
        """Return the meaning of this scheme's spec string for gradients in data parallelism.

        Returns:
            A codec and the storage format of the error feedback, which is ``""`` if there is no
            error feedback. The result is None if the scheme is only for pipeline links.
        """
        return None

    @property
    def shared_mask(self) -> TopK | None:
        """The top-k codec of a backward scheme with ``mask=shared``, and None for other schemes.

        Such a scheme sends gradients only at the positions that the forward link has sent.
        """
        return None

    def evaluated(self) -> Scheme:
        """Return the scheme to use in evaluation when the step's context is available.

        Returns:
            A scheme that predicts from the tables that this one has learned, or ``stateless()`` if
            this one learns nothing.
        """
        return self.stateless()

    @abstractmethod
    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        """Return the maximum payload size in bytes of a row of up to ``n`` values of ``dtype``."""

    def told_nbytes(self, shape: Sequence[int]) -> int:
        """Return the most bytes of side information, such as predictors, for ``shape``."""
        return 0


def expect_sections(
    sections: list[Section], allowed: Sequence[Kind], rows: int, what: str
) -> tuple[int, ...]:
    """Check that the sections cover each of ``rows`` rows once, and return their common shape."""
    if not sections:
        raise FrameError(f"{what}: the frame has no section for it")
    shape = sections[0].shape
    covered: list[int] = []
    for section in sections:
        if section.kind not in allowed or section.shape != shape:
            raise FrameError(
                f"{what}: a {section.kind.name} section of shape {section.shape} does not fit"
            )
        if not shape or shape[0] != rows:
            raise FrameError(f"{what}: shape {shape}, {rows} rows were expected")
        covered += range(rows) if section.rows is None else section.rows
    if sorted(covered) != list(range(rows)):
        raise FrameError(f"{what}: its sections do not cover each of the {rows} rows once")
    return shape
