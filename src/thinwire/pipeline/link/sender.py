"""The sending end of a link, which encodes tensors, frames and sends them, and counts their bytes.

The tensors of an accelerator are copied to the host once. The transport's sender thread waits for
the copy and encodes it, while the stage goes on computing. It also encodes the large messages of a
stage on the CPU.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import operator
import time
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire import frame, native
from thinwire.codecs.base import check_finite
from thinwire.counters import Tally, add_gains
from thinwire.frame import Direction, Kind, Place, Section
from thinwire.network import Message, TransportError
from thinwire.network.transport import Content, Parts
from thinwire.pipeline.edge import Encoder
from thinwire.pipeline.link.boundary import Boundary, StepPlan
from thinwire.pipeline.link.fidelity import Fidelity
from thinwire.pipeline.link.link_state import LinkEnd
from thinwire.pipeline.link.probing import DIFFERENCE
from thinwire.pipeline.tensors import has_masked_ends, has_masked_values, is_mask
from thinwire.schemes import FastMessage, Scheme, Value, Visit
from thinwire.schemes.base import RAW
from thinwire.schemes.mask import MaskEnd
from thinwire.utils import devices
from thinwire.utils.errors import NonFiniteError, get_reason

_LOG = logging.getLogger(__name__)
#: The scheme whose codec does not check that values are finite.
_EXACT = Value(RAW)


class _Draft:
    """The buffer of a ``FastMessage``, which is complete except for its payload and checksum."""

    __slots__ = ("fast_message", "hashed", "message", "payload", "tallies", "values")

    def __init__(
        self,
        fast_message: FastMessage,
        message: Message,
        head_nbytes: int,
        tallies: tuple[Tally, ...],
    ) -> None:
        self.fast_message, self.message, self.tallies = fast_message, message, tallies
        self.values = fast_message.form.values
        self.hashed = message.view[message.start : message.end - frame.CHECKSUM_BYTES]
        self.payload = native.address(self.hashed, head_nbytes)


class LinkSender(LinkEnd, Encoder):
    """The sending end of one directed link."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.counters.value_bytes = _mean_value_bytes(list(filter(self.travels, self.boundaries)))
        self._unsent: set[int] = set()
        self._has_warned = False
        self._drafts: dict[int, _Draft] = {}
        #: Where the first non-finite gradient of this step occurred.
        self.nonfinite_at = ""
        #: Whether an activation that can't be coded is replaced by zeros, instead of an error.
        self.zeroes_nonfinite = False
        #: The micro-batches of this step with a tensor that could not be coded.
        self.nonfinite: set[int] = set()
        #: The coding error of the last training step, if it was measured.
        self.fidelity: Fidelity | None = None

    def begin_step(self, plan: StepPlan) -> None:
        start = time.thread_time()
        self._drafts.clear()
        if plan.train:
            self.fidelity = Fidelity() if plan.measure else None
        for state in self.states.values():
            state.measuring = plan.measure or plan.probe is not None
        super().begin_step(plan)
        self.nonfinite_at = ""
        self.nonfinite = set()
        count = 0 if self.is_unused else len(plan.microbatches)
        self._unsent = set(range(count)) - self.skipped_microbatches
        self.timers.encode_s += time.thread_time() - start

    def add_cpu_time(self, seconds: float) -> None:
        self.timers.encode_s += seconds

    def send(self, microbatch: int, tensors: Sequence[Tensor | None]) -> None:
        """Encode and send one micro-batch's tensors; returns without waiting for the link."""
        if self.is_unused:
            return
        if microbatch in self.skipped_microbatches:
            self._count_skipped(microbatch)
            return
        if len(tensors) != len(self.boundaries):
            raise ValueError(
                f"{self.names.here}: {len(tensors)} boundary tensors, "
                f"{len(self.boundaries)} were declared in output_args"
            )
        message: Any
        needs_copy = self.device.type == "cpu" and not all(x is None or x.is_cpu for x in tensors)
        if not (needs_copy or self.has_large_messages):
            self.wait_for_encoding()
            message, ready = self.encode_message(microbatch, tensors)
        else:
            ready = self.defer(
                tensors,
                lambda copies: self.encode_message(microbatch, copies)[0],
                functools.partial(self._report_error, microbatch),
            )
            message = ready.encode
            if self.transport.in_process:  # its receiver is next in this thread anyway
                message, ready = ready.encode(), None
        try:
            self.transport.send(self.peer, self.get_channel(microbatch), message, ready)
        except TransportError as error:
            raise self.error(microbatch, "to", error) from error
        self._unsent.discard(microbatch)

    def _report_error(self, microbatch: int, error: Exception) -> Parts:
        return self.build_abort_frame(microbatch, *get_reason(error, self.transport.address))

    def describe_message(self, index: int, microbatch: int) -> str:
        return (
            f"{self.names.here}: scheme {self.active_scheme(self.boundaries[index])}, "
            f"{self.tensor_kind} of micro-batch {microbatch}, step {self.plan.step}"
        )

    def encode_message(self, microbatch: int, tensors: Sequence[Tensor | None]) -> tuple[Any, Any]:
        """Return a micro-batch's message, and the device event after which it is complete."""
        with self.codec_lock:
            start = time.thread_time()
            fast = self._encode_fast(microbatch, tensors[0])
            result = self._encode_general(microbatch, tensors) if fast is None else (fast, None)
            self.timers.encode_s += time.thread_time() - start
        return result

    def _count_skipped(self, microbatch: int) -> None:
        """Count a micro-batch that is not sent, as the receiver has its values."""
        self.counters.rested += 1
        for boundary in self.boundaries:
            visit = self.visit(boundary, microbatch, self.plan.max_shape(boundary, microbatch))
            self.counters.rested_values += sum(visit.lengths)

    def prepare_message(self, microbatch: int, fast_message: FastMessage, head: bytes) -> None:
        size = len(head) + fast_message.form.nbytes
        message = self.transport.room(size + frame.CHECKSUM_BYTES)
        message.start = self.transport.headroom
        message.end = message.start + size + frame.CHECKSUM_BYTES
        message.view[message.start : message.start + len(head)] = head
        tallies = self.counters.tallies(fast_message.form.kind)
        self._drafts[microbatch] = _Draft(fast_message, message, len(head), tallies)

    def _encode_fast(self, microbatch: int, x: Tensor | None) -> Message | None:
        """Encode a message on the fast path; None if it has to take the general one."""
        draft = self._drafts.pop(microbatch, None)
        if draft is None or x is None:
            return None
        form, message = draft.fast_message.form, draft.message
        if not (form.fits(x) and draft.fast_message.encode(x.data_ptr(), draft.payload)):
            return None
        end = message.end
        message.view[end - frame.CHECKSUM_BYTES : end] = frame.checksum(draft.hashed)
        for tally in draft.tallies:
            tally.add(form.nbytes, end - message.start, draft.values)
        return message

    def _encode_general(self, microbatch: int, tensors: Sequence[Tensor | None]) -> tuple[Any, Any]:
        """Encode a message on the general path."""
        message, out, offset = None, None, 0
        if self.device.type == "cpu":
            rows = self.plan.microbatches[microbatch].rows
            message = self.transport.room(self.max_bytes(microbatch))
            offset = self.transport.headroom + self.head_bytes(rows)
            out = message.buffer[offset : -frame.CHECKSUM_BYTES]
        sections: list[Section] = []
        values: list[int] = []
        for boundary, tensor in zip(self.boundaries, tensors, strict=True):
            if self.travels(boundary):
                for section in self._encode_tensor(boundary, tensor, microbatch, out):
                    sections.append(section)
                    values.append(self._count_values(section, boundary, microbatch))
                    if self.plan.train and boundary.layout and boundary.layout.scheme:
                        self.counters.side_values += values[-1]
                    out = None if out is None else out[section.payload.numel() :]
        place = self.get_place(microbatch)
        ready: Any = None
        content: Any = message
        if message is not None and _is_packed_in_place(sections, message, offset):
            message.start = frame.seal(place, sections, message.view, offset)
            message.end = offset + sum([s.payload.numel() for s in sections]) + frame.CHECKSUM_BYTES
            total = message.end - message.start
        else:
            content, ready = _copy_to_host(place, sections)
            total = frame.nbytes(sections)
        self.counters.count(sections, total, values, self.plan.train)
        return content, ready

    def _encode_tensor(
        self, boundary: Boundary, x: Tensor | None, microbatch: int, out: Tensor | None
    ) -> list[Section]:
        if x is None:
            return [Section(Kind.ABSENT, tensor=boundary.index)]
        self._check_declared_shape(boundary.declared or boundary, x, microbatch)
        if boundary.declared is not None:
            sections = self._encode_rearranged(boundary, x.detach(), microbatch, out)
        elif not boundary.coded:
            payload = RAW.encode(x, out=out)
            sections = [Section(Kind.VALUE, "raw", x.dtype, tuple(x.shape), payload)]
        elif self.may_hold_mask(boundary) and (has_masked_values(x) or has_masked_ends(x)):
            one_row = Visit(None, (x.numel(),), torch.zeros(1).long(), padded=False)
            sections = _EXACT.sender().encode(x.detach()[None, None], 0, one_row, out)
        else:
            try:
                sections = self._compress_tensor(boundary, x.detach(), microbatch, out)
            except NonFiniteError as error:
                where = (
                    f"{self.names.here}: {self.tensor_kind} of micro-batch {microbatch}, "
                    f"boundary tensor {boundary.index}, step {self.plan.step}: {error}"
                )
                self.nonfinite.add(microbatch)
                if self.place.direction == Direction.BACKWARD:
                    self.nonfinite_at = self.nonfinite_at or where
                    sections = [Section(Kind.NONFINITE, "", x.dtype, tuple(x.shape))]
                elif self.zeroes_nonfinite:
                    # An ordinary message keeps both ends in step, also in the masks and values
                    # that the backward link takes from this one. The pipeline drops the step.
                    sections = self._compress_tensor(boundary, torch.zeros_like(x), microbatch, out)
                else:
                    raise NonFiniteError(where) from None
        for section in sections:
            section.tensor = boundary.index
        return sections

    def _encode_rearranged(
        self, boundary: Boundary, x: Tensor, microbatch: int, out: Tensor | None
    ) -> list[Section]:
        """Encode a tensor with its rows first if it can be, and otherwise without any state."""
        max_shape = self.plan.max_shape(boundary, microbatch)
        arranged = boundary.put_rows_first(x, max_shape)
        seed = self.visit(boundary, microbatch, max_shape).seeds[:1]
        one_row = Visit(None, (x.numel(),), seed, padded=False)
        # Its layout was only guessed. It may be a learned bias with a mask, which must stay exact.
        if self.place.direction == Direction.FORWARD and is_mask(x):
            return self._encode_unarranged(_EXACT, x, one_row, out)
        with contextlib.suppress(NonFiniteError):
            if arranged is not None and self._can_use_scheme(boundary, arranged, microbatch):
                return self._compress_tensor(boundary, arranged, microbatch, out)
            return self._encode_unarranged(self.choose_fallback(), x, one_row, out)
        return self._encode_unarranged(_EXACT, x, one_row, out)

    def _can_use_scheme(self, boundary: Boundary, x: Tensor, microbatch: int) -> bool:
        """Return whether the scheme has the mask or the context that it needs for ``x``."""
        state = self.states[boundary.index]
        if isinstance(state, MaskEnd):
            return microbatch in state.masks
        context = self.plan.microbatches[microbatch].context
        try:
            if state.learned is not None and context:
                state.learned.check_context(context, x.shape)
        except ValueError:
            return False
        return True

    def _encode_unarranged(
        self, scheme: Scheme, x: Tensor, visit: Visit, out: Tensor | None
    ) -> list[Section]:
        sections = scheme.sender().encode(x[None, None], 0, visit, out)
        is_unexpected = self.plan.train and not self.plan.dense and scheme != self.scheme
        if is_unexpected and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "%s: %ss that look like masks, are not finite, or don't fit the micro-batch are "
                "not sent as %s; the first one has the shape %s, and is sent as %s",
                *(self.names.here, self.tensor_kind, self.scheme, list(x.shape), scheme),
            )
        return sections

    def _check_declared_shape(self, boundary: Boundary, x: Tensor, microbatch: int) -> None:
        """Raise ValueError for a tensor beyond its declared size: gloo would abort the receiver."""
        rows = self.plan.microbatches[microbatch].rows
        limit = self.plan.max_shape(boundary, microbatch)
        same_kind = x.dtype.is_floating_point == boundary.dtype.is_floating_point
        fits = len(x.shape) == len(limit) and all(map(operator.le, x.shape, limit))
        # a coded tensor must have all features; rows and positions may be fewer than declared
        feature_dim = 2 if len(limit) > 2 else 1
        has_all_features = not boundary.coded or tuple(x.shape[feature_dim:]) == limit[feature_dim:]
        has_wrong_rows = boundary.batched and x.shape[:1] != (rows,)
        if not (fits and same_kind and has_all_features) or has_wrong_rows:
            raise ValueError(
                f"{self.names.here}: boundary tensor {boundary.index} of micro-batch {microbatch} "
                f"is {x.dtype} of shape {tuple(x.shape)}; {boundary.dtype} of at most {limit} was "
                "declared in output_args and input_args"
            )

    def _compress_tensor(
        self, boundary: Boundary, x: Tensor, microbatch: int, out: Tensor | None
    ) -> list[Section]:
        visit = self.visit(boundary, microbatch, tuple(x.shape))
        scheme = self.active_scheme(boundary)
        if scheme == _EXACT and self.plan.train:
            check_finite(x, scheme, visit.valid)
        probe = self.probe
        place = self.locate_tensor(boundary)
        earlier = probe.find_earlier(place, microbatch) if probe else None
        if earlier is not None:
            difference = x.float() - earlier.to(x.device)
            return DIFFERENCE.sender().encode(difference, microbatch, visit, out)
        if self.scaled_by is not None:
            x = x.to(torch.float32) / self.scaled_by
        sections, state = self.encode(
            x,
            boundary.index,
            microbatch,
            visit,
            self.get_evaluation_scheme(boundary),
            out,
            self.payload_limit(boundary, self.plan.max_shape(boundary, microbatch)),
            measures=probe is not None,
        )
        # If nothing is kept, the second pass sends exact values.
        if probe is not None and scheme != _EXACT and state.sent is not None:
            kept = state.sent.reshape(x.shape) if probe.of_links else x
            probe.keep_activation(place, microbatch, kept)
        if self.plan.measure and self.fidelity is not None and state.sent is not None:
            start = time.thread_time()
            self.fidelity.add(x, state.sent, visit.valid)
            for gained in (self.fidelity.gained, self.counters.gained):
                add_gains(gained, state.gained)
            self.timers.encode_s -= time.thread_time() - start  # measuring is not part of encoding
        if state.measuring:
            state.gained.clear()
            state.sent = None
        return sections

    def _count_values(self, section: Section, boundary: Boundary, microbatch: int) -> int:
        """Return the number of tensor values in a section, without padding and residuals."""
        if section.kind in (Kind.RESIDUAL, Kind.ABSENT):
            return 0
        if not boundary.coded or boundary.is_unarranged(section.shape):
            return math.prod(section.shape)
        visit = self.visit(boundary, microbatch, section.shape)
        rows = section.rows
        return visit.values if rows is None else sum([visit.lengths[r] for r in rows])

    def abort(self, kind: str, reason: str) -> None:
        """Send an abort frame in place of every message that the receiver still expects."""
        for microbatch in sorted(self._unsent):
            parts = self.build_abort_frame(microbatch, kind, reason)
            self.transport.send(self.peer, self.get_channel(microbatch), parts)
        self._unsent.clear()

    def build_abort_frame(self, microbatch: int, kind: str, reason: str) -> Parts:
        """Return the frame that takes the place of a micro-batch's message after an error."""
        return frame.build(self.get_place(microbatch), [frame.abort_section(kind, reason)])


def _mean_value_bytes(boundaries: Sequence[Boundary]) -> float:
    """Return the average bytes of an uncompressed value over all tensors that are sent."""
    values = sum(math.prod(b.shape) for b in boundaries)
    return sum(math.prod(b.shape) * b.dtype.itemsize for b in boundaries) / max(values, 1)


def _is_packed_in_place(sections: list[Section], message: Message, offset: int) -> bool:
    """Return whether all payloads lie end to end in the message from ``offset`` on."""
    pointer = message.buffer.data_ptr() + offset
    for section in sections:
        size = section.payload.numel()
        if size and section.payload.data_ptr() != pointer:
            return False
        pointer += size
    return True


def _copy_to_host(place: Place, sections: list[Section]) -> tuple[Content, torch.Event | None]:
    """Start copying the payloads to the host; return the message and the copy's event."""
    payloads, copied = devices.download([section.payload for section in sections])
    for section, payload in zip(sections, payloads, strict=True):
        assert payload is not None
        section.payload = payload
    return lambda: frame.build(place, sections), copied
