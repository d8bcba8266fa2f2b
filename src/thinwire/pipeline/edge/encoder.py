"""The sending end of a directed link, which turns tensors into sections, also in a thread."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire.codecs import Codec
from thinwire.codecs.valid import valid_values
from thinwire.counters import LinkCounters
from thinwire.frame import Direction, Section
from thinwire.pipeline.edge.coder import Coder
from thinwire.pipeline.edge.returned import fault_of_sections
from thinwire.schemes import Scheme, Sender, Value, Visit
from thinwire.schemes.rows import to_rows
from thinwire.schemes.value import ValueSender
from thinwire.utils import devices

#: So many activations of a link may await their gradients. Those of a frozen stage never get any.
MAX_UNANSWERED = 1024
Tensors = Sequence[Tensor | None]


def count_max_bytes(scheme: Scheme, shape: Sequence[int], dtype: torch.dtype) -> int:
    """Return the size of an ``out`` that holds a scheme's payloads for a tensor of [rows, ...]."""
    return scheme.told_nbytes(shape) + shape[0] * scheme.row_nbytes(math.prod(shape[1:]), dtype)


class Encoded(NamedTuple):
    """The sections of a tensor, and the scheme's end that has made them."""

    sections: list[Section]
    state: Sender


class _GradientCodec(NamedTuple):
    """The codec for the gradient of an activation of ``shape``, which knows its attention sinks."""

    shape: torch.Size
    codec: Codec


class Encoder(Coder):
    """The sending end of one directed link."""

    role = "sender"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.counters = LinkCounters(
            self.edge, self.direction.name.lower(), str(self.scheme), overhead=self.overhead
        )
        #: The exception that the sender thread has raised while encoding.
        self.thread_error: Exception | None = None
        self._deferred: DeferredMessage | None = None
        #: By the index of the tensor and the micro-batch.
        self._gradient_codecs: dict[tuple[int, int], _GradientCodec] = {}

    def observe(self, index: int, microbatch: int, x: Tensor, visit: Visit) -> None:
        """Take note of a tensor that has arrived in training, on the other link of the edge."""
        if self.direction == Direction.FORWARD:
            if self.plans_steps:  # Otherwise the step of the activation has ended.
                self.states[index].observe_gradient(microbatch, x)
            return
        scheme = self.get_scheme(index)
        if not (isinstance(scheme, Value) and scheme.codec.weighs_sinks and visit.values):
            return
        values = valid_values(to_rows(x), list(visit.lengths) if visit.padded else None)
        # The codec has a weight for each token, so the activation itself need not be kept.
        codec = scheme.codec.for_shape(x.shape).for_activations(values)
        self._gradient_codecs[index, microbatch] = _GradientCodec(x.shape, codec)
        for oldest in list(self._gradient_codecs)[:-MAX_UNANSWERED]:
            self._gradient_codecs.pop(oldest, None)  # Another thread may have taken it.

    def encode(
        self,
        x: Tensor,
        index: int,
        microbatch: int,
        visit: Visit,
        evaluation: Scheme | None = None,
        out: Tensor | None = None,
        max_bytes: int | None = None,
        measures: bool = False,
    ) -> Encoded:
        """Encode the tensor ``index`` of a micro-batch, which has its rows first.

        With ``measures``, the state keeps in ``sent`` the values that the receiver will decode.

        Raises:
            NonFiniteError: If the scheme can't encode a value. No state has changed.
            ValueError: If the scheme returns invalid sections, or more than ``max_bytes``.
        """
        weighted = self._gradient_codecs.pop((index, microbatch), None)
        with self.use_state(index, microbatch, visit, evaluation) as (state, number):
            if measures:
                state.measuring = True
            if isinstance(state, ValueSender):
                fits = weighted is not None and weighted.shape == x.shape
                state.weighted_codec = weighted.codec if weighted and fits else None
            sections: list[Section] = state.encode(x, number, visit, out)
        if state.activations is not None:  # The next message reuses these pages of memory.
            state.activations.release_transmitted(microbatch)
        fault = fault_of_sections(sections, x.shape, max_bytes)
        if fault is not None:
            raise ValueError(f"{self.describe_message(index, microbatch)}: {fault}")
        return Encoded(sections, state)

    def describe_message(self, index: int, microbatch: int) -> str:
        """Return the name of a message in an error of its scheme."""
        return f"scheme {self.get_scheme(index)} on edge {self.edge}"

    def defer(
        self,
        tensors: Tensors,
        encode: Callable[[Tensors], Any],
        report: Callable[[Exception], Any],
    ) -> DeferredMessage:
        """Start to copy tensors to the host, and return a message for the sender thread to encode.

        ``encode`` makes the message of the copies, and ``report`` one that tells of an error.
        """
        self._deferred = DeferredMessage(self, tensors, encode, report)
        return self._deferred

    def wait_for_encoding(self) -> None:
        """Wait until all deferred messages are encoded, and raise the error of that thread."""
        if self._deferred is not None:
            self._deferred.encoded.wait()
            self._deferred = None
        if self.thread_error is not None:
            raise self.thread_error


class DeferredMessage:
    """A micro-batch that is being copied to the host, to be encoded by the sender thread.

    It gives the transport both the message and the event to wait for.
    """

    def __init__(
        self,
        link: Encoder,
        tensors: Tensors,
        encode: Callable[[Tensors], Any],
        report: Callable[[Exception], Any],
    ) -> None:
        self._link = link
        self._encode = encode
        self._report = report
        self._tensors, self._copied = devices.download(tensors)
        self._is_inference = torch.is_inference_mode_enabled()
        self.encoded = threading.Event()

    def synchronize(self) -> None:
        """Do nothing: ``encode`` waits for the copy, so that it can report a failed one."""

    def encode(self) -> Any:
        """Encode the message or, after an error, build the frame that reports it."""
        link = self._link
        tensors = self._tensors
        self._tensors = []
        try:
            if link.thread_error is None:
                if self._copied is not None:
                    self._copied.synchronize()
                with torch.inference_mode(self._is_inference), torch.no_grad():
                    return self._encode(tensors)
        except Exception as error:  # noqa: BLE001  raised again in the thread that trains
            link.thread_error = error
        finally:
            self.encoded.set()
        assert link.thread_error is not None
        return self._report(link.thread_error)
