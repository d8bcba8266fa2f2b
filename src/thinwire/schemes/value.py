"""``value``: each tensor through a codec, without prediction. A codec's name alone means this
scheme."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.codecs.topk import TopK
from thinwire.frame import Kind, Section, entry
from thinwire.native import Bound
from thinwire.schemes.base import (
    RAW,
    End,
    FastMessage,
    Form,
    Receiver,
    Scheme,
    Sender,
    Visit,
    expect_sections,
    limit_cache,
)
from thinwire.schemes.rows import to_rows
from thinwire.utils.errors import FrameError


@dataclasses.dataclass(frozen=True)
class Value(Scheme):
    """A stateless scheme that sends each tensor through a codec, without prediction.

    ``tw.scheme`` returns it for the spec of a codec, and its string is that of the codec.

    Attributes:
        codec: The codec that encodes the values.

    Example::

        scheme = tw.Value(tw.codec("int8"))
        assert scheme == tw.scheme("int8")
    """

    codec: Codec

    def __str__(self) -> str:
        return str(self.codec)

    @property
    def stochastic(self) -> bool:
        return self.codec.stochastic

    @property
    def sparse(self) -> bool:
        return self.codec.sparse

    @property
    def provides_activations(self) -> bool:
        return True

    @property
    def support(self) -> TopK | None:
        return self.codec if isinstance(self.codec, TopK) else None

    def sender(self) -> Sender:
        return ValueSender(self.codec)

    def receiver(self) -> Receiver:
        return ValueReceiver(self.codec)

    def codec_at(self, visit: int) -> Codec:
        return self.codec

    def for_gradients(self) -> tuple[Codec, str]:
        return self.codec, ""

    def stateless(self) -> Scheme:
        return self

    def row_nbytes(self, n: int, dtype: torch.dtype) -> int:
        return self.codec.most_row_nbytes(n, dtype)


class _ValueEnd(End):
    def __init__(self, codec: Codec) -> None:
        self._codec, self._name = codec, str(codec)
        self._fast_messages: dict[tuple[Any, ...], _FastValue | None] = {}
        #: Whether values are sent uncompressed in this step.
        self.dense = False
        self.measuring = False
        self._transmitted: dict[int, Tensor] = {}

    def begin_step(self, visits: Sequence[Visit], dense: bool = False) -> None:
        self.dense = dense
        self._transmitted.clear()
        limit_cache(self._fast_messages)

    def transmitted(self, microbatch: int, width: int) -> Tensor | None:
        return self._transmitted.get(microbatch)

    def release_transmitted(self, microbatch: int) -> None:
        self._transmitted.pop(microbatch, None)

    def _keep(self, microbatch: int, y: Tensor) -> None:
        if self.keeps:
            self._transmitted[microbatch] = to_rows(y).to(torch.float32)

    def prepare_fast_path(
        self, microbatch: int, visit: Visit, shape: tuple[int, ...], dtype: torch.dtype
    ) -> FastMessage | None:
        if visit.padded or self.dense or self.measuring or self.keeps:
            return None
        key = (len(visit.lengths), shape, dtype)
        if key not in self._fast_messages:
            self._fast_messages[key] = self._fast_message(*key)
        return self._fast_messages[key]

    def _fast_message(
        self, rows: int, shape: tuple[int, ...], dtype: torch.dtype
    ) -> _FastValue | None:
        kernels = self._codec.bound(dtype, rows, math.prod(shape) // max(rows, 1))
        if kernels is None:
            return None
        form = Form(Kind.VALUE, shape, dtype, self._codec.max_nbytes(shape, dtype, rows))
        section = Section(Kind.VALUE, self._name, dtype, shape)
        return _FastValue(form, entry(section, form.nbytes), kernels)


class _FastValue(FastMessage):
    """The fast path, shared by all micro-batches of one form."""

    def __init__(self, form: Form, entry: bytes, kernels: Bound) -> None:
        super().__init__(form, entry)
        self._kernels = kernels

    def encode(self, x: int, payload: Any) -> bool:
        return self._kernels.encode(x, payload)

    def decode(self, payload: Any, y: int) -> bool:
        return self._kernels.decode(payload, y)


class ValueSender(_ValueEnd, Sender):
    """The stateless sending end."""

    #: The result of ``for_activations`` for the next gradient, if its link has one.
    weighted_codec: Codec | None = None

    def encode(
        self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None = None
    ) -> list[Section]:
        if self.dense:
            self._keep(microbatch, x)
            return [self.as_it_is(x, microbatch, visit, out)]
        coder = self.weighted_codec or self._codec.for_shape(x.shape)
        payload = coder.encode(x, len(visit.lengths), visit.valid, visit.seeds, out)
        section = Section(Kind.VALUE, self._name, x.dtype, tuple(x.shape), payload)
        self.note_support(self._codec, section, microbatch, visit)
        if self.measuring or self.keeps:
            y = self._codec.decode(payload, x.shape, x.dtype, len(visit.lengths), visit.valid)
            self.sent = y if self.measuring else None
            self._keep(microbatch, y)
        return [section]


class ValueReceiver(_ValueEnd, Receiver):
    """The stateless receiving end."""

    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        rows = len(visit.lengths)
        kind = Kind.DENSE if self.dense else Kind.VALUE
        shape = expect_sections(sections, (kind,), rows, "a value")
        (section,) = sections
        coder, name = (RAW, str(RAW)) if self.dense else (self._codec, self._name)
        if section.codec != name:
            raise FrameError(f"coded as {section.codec!r}, this end expects {coder}")
        y = coder.decode(section.payload, shape, section.dtype, rows, visit.valid, self.out)
        self.note_support(coder, section, microbatch, visit)
        self._keep(microbatch, y)
        return y
