"""The receiving end of a link: receive, check, decode.

A sender waits until it has heard of the receive, which takes a latency. So the receives of the
first ``window`` micro-batches are standing ones: each is posted again as soon as it has been used,
for whatever step comes next.

For a stage on an accelerator, the next message is decoded in a thread, so that the device does not
wait for the host. A stage on the CPU may share its core with that thread, and uses it only for
large messages.
"""

from __future__ import annotations

import contextlib
import math
import time
from concurrent import futures
from typing import Any

import torch
from torch import Tensor

from thinwire import frame, native
from thinwire.codecs.base import saturated
from thinwire.frame import Direction, Kind, Section
from thinwire.network import Handle, TransportError
from thinwire.pipeline.edge import Decoder
from thinwire.pipeline.link.boundary import Boundary, StepPlan
from thinwire.pipeline.link.link_state import LinkEnd
from thinwire.pipeline.link.probing import DIFFERENCE
from thinwire.schemes import FastMessage, Value, Visit
from thinwire.schemes.base import RAW
from thinwire.utils.errors import FrameError

#: The timeout of a link begins only when the stage needs a message, which a thread awaits earlier.
_LONGEST_PASS_S = 3600.0


class LinkReceiver(LinkEnd, Decoder):
    """The receiving end of one directed link."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.window = 1
        self.deadline = 60.0
        self._handles: dict[int, Handle] = {}
        self._standing: dict[int, Handle] = {}  # by channel
        self._next = 0
        self.decodes_ahead = False
        self._ahead: dict[int, futures.Future[list[Tensor | None]]] = {}
        self._prepared: dict[int, tuple[FastMessage, bytes, Tensor]] = {}

    def begin_step(self, plan: StepPlan) -> None:
        """Start a step like the sender, and post the first ``window`` receives."""
        start = time.thread_time()
        self._prepared.clear()
        super().begin_step(plan)
        self._handles, self._next = {}, 0
        self.timers.decode_s += time.thread_time() - start
        self.post(self.window - 1)

    def add_cpu_time(self, seconds: float) -> None:
        self.timers.decode_s += seconds

    def post(self, until: int) -> None:
        """Post the receives up to micro-batch ``until``."""
        while self._next <= until and self._next < len(self.plan.microbatches):
            if self.is_unused or self._next in self.skipped_microbatches:
                self._next += 1
                continue
            size, channel = self.max_bytes(self._next), self.get_channel(self._next)
            try:
                handle = self._standing.pop(channel, None)
                handle = handle or self.transport.post_receive(self.peer, channel, size)
            except TransportError as error:
                raise self.error(self._next, "from", error) from error
            self._handles[self._next] = handle
            self._next += 1

    def receive(self, microbatch: int, wanted: bool = True) -> list[Tensor | None]:
        """Return one micro-batch's tensors, in order of the boundary; None for an absent gradient.

        ``wanted``: whether the tensors will be used; if not, skipped micro-batches are None.

        Raises LinkError if they do not arrive in time or are invalid, and PeerAborted with the
        other stage's reason if it aborted.
        """
        if self._next < len(self.plan.microbatches):
            self.post(microbatch + self.window - 1)
        if self.is_unused:
            return [None] * len(self.boundaries)
        if microbatch in self.skipped_microbatches:
            (boundary,) = self.boundaries
            return [boundary.restore_layout(self._recall(boundary, microbatch)) if wanted else None]
        handle = self._handles.pop(microbatch)
        start = time.perf_counter()
        ahead = self._ahead.pop(microbatch, None)
        if ahead is None:
            data = self._wait_for(microbatch, handle, self.deadline)
            self.timers.wait_s += time.perf_counter() - start
            tensors = self._decode_message(microbatch, data)
        elif futures.wait([ahead], self.deadline).done:
            self.timers.wait_s += time.perf_counter() - start
            tensors = ahead.result()
        else:
            why = f"nothing arrived from {handle.source} within {self.deadline:g} s"
            raise self.error(microbatch, "from", why)
        self.transport.release(handle)  # decoded tensors do not refer to it
        if handle.channel < self.channel + self.window:
            self._post_ahead(handle.channel)
        # A schedule that goes backwards has taken that one already, so the order of decoding stays.
        if (self.decodes_ahead or self.has_large_messages) and microbatch + 1 in self._handles:
            self._decode_ahead(microbatch + 1)
        return tensors

    def _wait_for(self, microbatch: int, handle: Handle, timeout: float) -> memoryview:
        try:
            return self.transport.wait(handle, timeout)
        except TransportError as error:
            raise self.error(microbatch, "from", error) from error

    def _decode_message(self, microbatch: int, data: memoryview) -> list[Tensor | None]:
        start = time.thread_time()
        try:
            with self.codec_lock:
                tensors = self._fast_path(microbatch, data) or self._decode_all(microbatch, data)
                for boundary, x in zip(self.boundaries, tensors, strict=True):
                    if x is None or boundary.is_unarranged(x.shape):
                        continue
                    if self.plan.train and boundary.coded and boundary.requires_grad:
                        visit = self.visit(boundary, microbatch, tuple(x.shape))
                        self.listener(boundary.index, microbatch, x, visit)
                    if boundary.coded and self.probe is not None:
                        self.probe.keep_activation(self.locate_tensor(boundary), microbatch, x)
        except (FrameError, ValueError) as error:
            raise self.error(microbatch, "from", error) from error
        tensors = [b.restore_layout(x) for b, x in zip(self.boundaries, tensors, strict=True)]
        self.timers.decode_s += time.thread_time() - start
        return tensors

    def _decode_ahead(self, microbatch: int) -> None:
        """Wait for a message and decode it in a thread, while the stage computes."""
        handle = self._handles[microbatch]

        def decode() -> list[Tensor | None]:
            data = self._wait_for(microbatch, handle, self.deadline + _LONGEST_PASS_S)
            return self._decode_message(microbatch, data)

        self._ahead[microbatch] = self.decode_in_thread(decode)

    def _post_ahead(self, channel: int) -> None:
        with contextlib.suppress(TransportError):  # the next wait tells why the other rank is gone
            self._standing[channel] = self.transport.post_receive(self.peer, channel, self.capacity)

    def _recall(self, boundary: Boundary, microbatch: int) -> Tensor:
        """Return the stored values of a micro-batch that was not sent."""
        start = time.thread_time()
        shape = self.plan.max_shape(boundary, microbatch)
        visit = self.visit(boundary, microbatch, shape)
        with self.codec_lock:
            x: Tensor = self.states[boundary.index].recall(visit, shape, boundary.dtype)
        self.timers.decode_s += time.thread_time() - start
        return x.to(self.device)

    def prepare_message(self, microbatch: int, fast_message: FastMessage, head: bytes) -> None:
        # allocating all tensors at once is much cheaper than each one between two computations
        y = torch.empty(fast_message.form.shape, dtype=fast_message.form.dtype)
        self._prepared[microbatch] = fast_message, head, y

    def _fast_path(self, microbatch: int, data: memoryview) -> list[Tensor | None] | None:
        """Decode a message on the fast path; None if it has to take the general one."""
        if microbatch not in self._prepared:
            return None
        fast_message, head, y = self._prepared.pop(microbatch)
        if not frame.is_intact(data, head, fast_message.form.nbytes):
            return None
        return [y] if fast_message.decode(native.address(data, len(head)), y.data_ptr()) else None

    def _decode_all(self, microbatch: int, data: memoryview) -> list[Tensor | None]:
        _, sections = frame.parse(data, self.get_place(microbatch))
        frame.raise_abort(sections)
        by_tensor: dict[int, list[Section]] = {}
        for section in sections:
            section.payload = section.payload.to(self.device)
            by_tensor.setdefault(section.tensor, []).append(section)
        unknown = set(by_tensor) - {b.index for b in self.boundaries if self.travels(b)}
        if unknown:
            raise FrameError(f"boundary tensor {min(unknown)} is not expected here")
        return [
            self._decode(b, by_tensor.get(b.index, []), microbatch) if self.travels(b) else None
            for b in self.boundaries
        ]

    def _decode(
        self, boundary: Boundary, sections: list[Section], microbatch: int
    ) -> Tensor | None:
        if not sections:
            raise FrameError(f"boundary tensor {boundary.index} is missing")
        head = sections[0]
        if head.kind == Kind.ABSENT:
            return None
        shape = head.shape
        most = self.plan.max_shape(boundary, microbatch)
        if boundary.is_unarranged(shape):
            most = (1, 1, *(boundary.declared or boundary).shape)
        if len(shape) != len(most) or any(d > m for d, m in zip(shape, most, strict=True)):
            raise FrameError(
                f"boundary tensor {boundary.index} has shape {shape}; at most {most} was declared"
            )
        if head.kind == Kind.NONFINITE and self.place.direction == Direction.BACKWARD:
            return torch.full(shape, math.nan, dtype=boundary.dtype, device=self.device)
        if boundary.is_unarranged(shape):
            fallback = Value(RAW) if head.codec == str(RAW) else self.choose_fallback()
            one_row = Visit(None, (math.prod(shape),), torch.zeros(1).long(), padded=False)
            return fallback.receiver().decode(sections, 0, one_row).to(boundary.dtype)
        if not boundary.coded:
            if len(sections) != 1 or head.codec != "raw" or head.kind != Kind.VALUE:
                raise FrameError(f"boundary tensor {boundary.index} should travel as it is")
            return RAW.decode(head.payload, shape, head.dtype).to(boundary.dtype)
        visit = self.visit(boundary, microbatch, shape)
        probe = self.probe
        earlier = probe.find_earlier(self.locate_tensor(boundary), microbatch) if probe else None
        if earlier is not None and earlier.shape == shape and head.codec == str(DIFFERENCE):
            difference = DIFFERENCE.receiver().decode(sections, microbatch, visit)
            return (earlier.to(difference) + difference).to(boundary.dtype)
        evaluation = self.get_evaluation_scheme(boundary)
        y = self.decode(sections, boundary.index, microbatch, visit, evaluation)
        if self.scaled_by is not None:
            y = saturated(y.to(torch.float32) * self.scaled_by, boundary.dtype)
        return y.to(boundary.dtype)
