"""A tied embedding that one rank owns, and of which the others borrow the rows that a step uses.

The owner has the last stage with the matrix, usually the head. It alone gets the gradient, and so
it alone needs optimizer state. The copy of a borrower is stale, except for these rows:

1. the first stage's rank names the distinct tokens of the step's inputs, each with the first and
   the last micro-batch that has it;
2. the owner sends each row once, for the first micro-batch that needs it;
3. a borrower returns the summed gradient of each row once, after the last one.

Both travel while the stages compute, except for the rows of the first micro-batch and the gradients
of the last one. docs/formats/wire-format.md describes the messages.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import math
import time
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire import frame
from thinwire.codecs import Codec
from thinwire.counters import LinkCounters, Timers
from thinwire.frame import Direction, Kind, Place, Section
from thinwire.network import Handle, TransportError
from thinwire.pipeline.assembly import CHANNELS_A_LINK, Tie
from thinwire.pipeline.control import Control
from thinwire.pipeline.link.boundary import StepPlan
from thinwire.pipeline.stage import PipelineStage
from thinwire.schemes.base import RAW
from thinwire.utils import devices
from thinwire.utils.background import Background
from thinwire.utils.errors import FrameError, LinkError, NonFiniteError, get_reason

# The rows and the gradients of a micro-batch have its number. These messages have the next ones.
_STEP_IDS = CHANNELS_A_LINK
_REQUEST = CHANNELS_A_LINK + 1
_ROWS, _GRADIENTS = range(2)
_FRAME_BYTES = 4096  # beside a payload; it is also enough for the reason why a rank aborts
_PATIENT_S = 1e6  # The user of a generator may pause between two requests.


def share_rows(
    tie: Tie | None,
    stages: Sequence[PipelineStage],
    control: Control,
    codecs: tuple[Codec, Codec],
    timers: Timers,
) -> TiedRows | None:
    """Return this rank's role for a tied embedding, or None if it has no ``tie`` (collective).

    ``codecs`` are those of rows and of their gradients. Raises ValueError on all ranks if the first
    stage lacks the embedding.
    """
    users = [s for s in stages if tie and any(p is tie.parameter for p in s.submod.parameters())]
    by_rank = control.gather_setup([stage.stage_index for stage in users])
    holders = {index: rank for rank, indices in enumerate(by_rank) for index in indices}
    if holders and 0 not in holders:
        raise ValueError("tied_rows names a parameter that the first stage does not have")
    if tie is None:
        return None
    owner = holders[max(holders)]
    messages = _Messages(control, stages[0].num_stages, timers)
    if control.rank == owner:
        borrowers = [rank for rank in tie.owners if rank != owner]
        return _Owner(tie, users, messages, holders[0], borrowers, codecs)
    return _Borrower(tie, users, messages, holders[0], [owner], codecs)


def list_constant_rows(module: nn.Module, table: Tensor) -> list[int]:
    """Return the rows that every step gets, since models put them in place of other tokens."""
    layers = (layer for layer in module.modules() if isinstance(layer, nn.Embedding))
    return [0, *(layer.padding_idx or 0 for layer in layers if layer.weight is table)]


class _Messages:
    """Numbered frames of one tensor each, between the ranks that hold the embedding."""

    def __init__(self, control: Control, num_stages: int, timers: Timers) -> None:
        self.control = control
        self.timers = timers
        self.step = 0
        # They take the place and the channels of an edge behind the last stage.
        self._edge = num_stages - 1
        self._channel = (1 + 2 * self._edge) * CHANNELS_A_LINK
        self._posted: dict[tuple[int, int], Handle] = {}

    def post(self, source: int, number: int, payload_bytes: int) -> None:
        """Post a receive, unless it is posted already."""
        if (source, number) in self._posted:
            return
        address = self.control.addresses[source]
        with self._add_context("from", source):
            self._posted[source, number] = self.control.transport.post_receive(
                address, self._channel + number, payload_bytes + _FRAME_BYTES
            )

    def send(
        self,
        target: int,
        number: int,
        x: Tensor,
        codec: Codec,
        counters: LinkCounters,
        is_training: bool,
        ready: torch.Event | None = None,
    ) -> None:
        """Send a tensor of the host. After a ``ready`` event, the sender thread encodes it."""
        place = self._place(number)

        def encode() -> list[memoryview]:
            section = Section(Kind.VALUE, str(codec), x.dtype, tuple(x.shape))
            try:
                section.payload = codec.encode(x)
            except NonFiniteError:  # The step's own checks find the NaN at the other end.
                section.kind = Kind.NONFINITE
            values = x.numel() if x.is_floating_point() else 0
            counters.count([section], frame.nbytes([section]), [values], is_training)
            return frame.build(place, [section])

        address = self.control.addresses[target]
        with self._add_context("to", target):
            self.control.transport.send(address, self._channel + number, encode, ready)

    def receive_rows(self, source: int, number: int, codec: Codec, like: Tensor) -> Tensor:
        """Return a tensor of the shape and dtype of ``like``, on the host."""
        with self._open_section(source, number, self.control.deadline) as section:
            expected = str(codec), like.dtype, tuple(like.shape)
            found = section.codec, section.dtype, section.shape
            if found != expected:
                raise FrameError(f"{found} arrived where {expected} was expected")
            if section.kind == Kind.NONFINITE:
                return torch.full(like.shape, math.nan, dtype=like.dtype)
            return codec.decode(section.payload, like.shape, like.dtype)

    def receive_ids(
        self, source: int, number: int, limits: Sequence[int], timeout: float
    ) -> Tensor:
        """Return int64 [len(limits), rows]: ascending ids, and further numbers of each of them.

        All values are below the limit of their line.
        """
        self.post(source, number, 4 * len(limits) * limits[0])
        with self._open_section(source, number, timeout) as section:
            shape = section.shape
            if section.dtype != torch.int32 or len(shape) != 2 or shape[0] != len(limits):
                raise FrameError(f"{section.dtype} of shape {shape} is no list of rows")
            if shape[1] > limits[0]:
                raise FrameError(f"{shape[1]} rows are named, of {limits[0]}")
            lines = RAW.decode(section.payload, shape, torch.int32).long()
            if (lines < 0).any() or (lines >= torch.tensor(limits)[:, None]).any():
                raise FrameError("a row or a micro-batch is named that does not exist")
            if (lines[0].diff() <= 0).any():
                raise FrameError("rows are named twice, or out of order")
        # A sender waits until it hears of a receive, so that of the next message is posted now.
        with contextlib.suppress(LinkError):  # The next wait tells why the other rank is gone.
            self.post(source, number, 4 * len(limits) * limits[0])
        return lines

    def abort(self, target: int, numbers: Sequence[int], kind: str, why: str) -> None:
        """Send the name and the text of an error in place of these messages."""
        parts = frame.build(self._place(0), [frame.abort_section(kind, why)])
        address = self.control.addresses[target]
        with contextlib.suppress(TransportError):  # A rank that is gone need not know.
            for number in numbers:
                self.control.transport.send(address, self._channel + number, parts)

    def _place(self, number: int) -> Place:
        return Place(self.control.run, self.step, number, self._edge, Direction.EXCHANGE)

    @contextlib.contextmanager
    def _open_section(self, source: int, number: int, timeout: float) -> Iterator[Section]:
        """Yield the section of a posted receive. Errors inside the block blame its sender."""
        transport = self.control.transport
        handle = self._posted.pop((source, number))
        with self._add_context("from", source):
            start = time.perf_counter()
            data = transport.wait(handle, timeout)
            if timeout != _PATIENT_S:
                self.timers.wait_s += time.perf_counter() - start
            place, sections = frame.parse(data)
            frame.raise_abort(sections)
            if place != self._place(number) or len(sections) != 1:
                raise FrameError(f"a frame for {place} arrived, not for {self._place(number)}")
            yield sections[0]
        transport.release(handle)

    @contextlib.contextmanager
    def _add_context(self, direction: str, other: int) -> Iterator[None]:
        try:
            yield
        except (TransportError, FrameError, ValueError) as error:
            where = f"rank {self.control.rank}: no rows of the tied embedding"
            raise LinkError(f"{where} {direction} rank {other}: {error}") from error


class TiedRows:
    """The role of a rank whose ``stages`` hold a tied embedding; the pipeline calls its hooks.

    ``root`` is the rank of the first stage. ``peers`` are the borrowers, or the owner.
    """

    #: The direction of its counters, and the index of the codec in which it sends.
    _direction: str
    _sends: int

    def __init__(
        self,
        tie: Tie,
        stages: Sequence[PipelineStage],
        messages: _Messages,
        root: int,
        peers: Sequence[int],
        codecs: tuple[Codec, Codec],
    ) -> None:
        self._tie = tie
        self._table = tie.parameter
        self._modules = [stage.submod for stage in stages]  # A cycle would keep the stages alive.
        self._messages = messages
        self._root = root
        self._peers = peers
        self._rank = messages.control.rank
        self._others = [rank for rank in tie.owners if rank != self._rank]
        self._constant_rows = list_constant_rows(stages[0].submod, self._table)
        self._plan = StepPlan(0, False, ())
        # For each micro-batch, the ids of the rows that it is the first and the last to use.
        self._first_used: Sequence[Tensor] = ()
        self._last_used: Sequence[Tensor] = ()
        self.use(codecs)
        for stage in stages:
            stage.tied_rows = self

    def use(self, codecs: tuple[Codec, Codec]) -> None:
        """Change the codecs of rows and of their gradients between two steps."""
        self.codecs = codecs
        overhead = self._messages.control.transport.bytes_a_message
        self.counters = LinkCounters(
            -1, self._direction, str(codecs[self._sends]), overhead=overhead
        )
        self.counters.value_bytes = self._table.itemsize

    def begin_step(self, plan: StepPlan, inputs: Sequence[Tensor], ahead: int) -> None:
        """Agree on the rows of a step. Only the first stage's rank has the ``inputs``.

        ``ahead`` is the most forward passes that a stage may run before its first backward pass.
        """
        self._plan = plan
        self._messages.step = plan.step
        count = len(plan.microbatches)
        if self._rank == self._root:
            uses = self._find_uses(inputs)
            for rank in self._others:
                self._send(rank, _STEP_IDS, uses.int(), RAW)
        else:
            limits = len(self._table), count, count
            timeout = self._messages.control.deadline
            uses = self._messages.receive_ids(self._root, _STEP_IDS, limits, timeout)
        ids = uses[0]
        self._first_used = self._group_ids(ids, uses[1])
        self._last_used = self._group_ids(ids, uses[2])

    def before_forward(self, microbatch: int) -> None:
        """Prepare the forward pass of one of the stages."""
        raise NotImplementedError

    def after_backward(self, microbatch: int) -> None:
        """Note that one of the stages has added a micro-batch's gradient to its weights."""

    def end_step(self) -> None:
        """End a training step, after which only the owner has a gradient."""
        raise NotImplementedError

    def generating(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the first stage may be called on any tokens, between two steps.

        It gets their exact rows on request. The owner and that stage's rank must both enter it.
        """
        raise NotImplementedError

    def abort(self, kind: str, why: str) -> None:
        """Tell the other holders that this rank aborts, with the name and text of its error."""
        # Before a step has begun here, the others can wait only for its first messages.
        numbers = [*range(max(len(self._plan.microbatches), 1)), _STEP_IDS, _REQUEST]
        for rank in self._others:
            self._messages.abort(rank, numbers, kind, why)

    def _find_uses(self, inputs: Sequence[Tensor]) -> Tensor:
        """Return int64 [3, rows]: a step's ids, and the first and last micro-batch of each."""
        sizes = [microbatch.rows for microbatch in self._plan.microbatches]
        tokens = [x.cpu().split(sizes) for x in inputs if not x.is_floating_point()]
        first = torch.full((len(self._table),), len(sizes))
        last = torch.full((len(self._table),), -1)
        for number in range(len(sizes)):
            ids = torch.cat(
                [torch.tensor(self._constant_rows), *(parts[number].flatten() for parts in tokens)]
            )
            ids = self._keep_valid(ids)
            first[ids] = first[ids].clamp(max=number)
            last[ids] = number
        (ids,) = (last >= 0).nonzero(as_tuple=True)
        return torch.stack([ids, first[ids], last[ids]])

    def _keep_valid(self, ids: Tensor) -> Tensor:
        """Drop the ids without a row, which the model replaces or refuses."""
        return ids[(ids >= 0) & (ids < len(self._table))]

    def _group_ids(self, ids: Tensor, numbers: Tensor) -> Sequence[Tensor]:
        """Return the ids of each micro-batch on the table's device, with a single upload."""
        sizes = numbers.bincount(minlength=len(self._plan.microbatches)).tolist()
        ordered = ids[numbers.argsort(stable=True)]
        groups: Sequence[Tensor] = devices.upload(ordered, self._table.device).split(sizes)
        return groups

    def _codec(self, content: int) -> Codec:
        return RAW if self._plan.dense or not self._plan.compresses else self.codecs[content]

    def _send(
        self, target: int, number: int, x: Tensor, codec: Codec, ready: torch.Event | None = None
    ) -> None:
        self._messages.send(target, number, x, codec, self.counters, self._plan.train, ready)

    def _post(self, source: int, number: int, ids: Tensor, codec: Codec) -> None:
        shape = len(ids), *self._table.shape[1:]
        self._messages.post(source, number, codec.max_nbytes(shape, self._table.dtype))

    def _receive(self, source: int, number: int, ids: Tensor, codec: Codec) -> Tensor:
        """Return the values for the rows ``ids``, on the table's device."""
        like = self._table.new_empty((len(ids), *self._table.shape[1:]), device="meta")
        rows = self._messages.receive_rows(source, number, codec, like)
        return devices.upload(rows, self._table.device)

    def _dense_gradient(self) -> Tensor:
        """Return the table's gradient, to which later passes add in place."""
        table = self._table
        if table.grad is None:
            table.grad = torch.zeros_like(table)
        elif table.grad.is_sparse:
            table.grad = table.grad.to_dense()
        return table.grad


class _Owner(TiedRows):
    """Sends rows, and adds their gradients to its own."""

    _direction = "rows"
    _sends = _ROWS

    def begin_step(self, plan: StepPlan, inputs: Sequence[Tensor], ahead: int) -> None:
        super().begin_step(plan, inputs, ahead)
        selected = self._table.detach().index_select(0, torch.cat([*self._first_used]))
        (rows,), self._copied = devices.download([selected])
        assert rows is not None
        groups = enumerate(rows.split([len(ids) for ids in self._first_used]))
        self._unsent = collections.deque((number, x) for number, x in groups if len(x))
        self._ahead = ahead
        for source, number, ids in self._iter_gradient_messages() if plan.train else ():
            self._post(source, number, ids, self._codec(_GRADIENTS))
        self._send_rows(before=ahead)

    def before_forward(self, microbatch: int) -> None:
        # All rows at once would hold up the first gradients of activations, on the same uplink.
        self._send_rows(before=microbatch + 1 + self._ahead)

    @torch.no_grad()
    def end_step(self) -> None:
        gradient = self._dense_gradient()
        for source, number, ids in self._iter_gradient_messages():
            gradient.index_add_(0, ids, self._receive(source, number, ids, self._codec(_GRADIENTS)))

    @contextlib.contextmanager
    def generating(self) -> Iterator[None]:
        self._plan = StepPlan(self._plan.step, False, ())
        # No step runs meanwhile, so that the thread has the transport to itself.
        server = Background(self._serve_requests)
        yield
        server.result()

    def _send_rows(self, before: int) -> None:
        while self._unsent and self._unsent[0][0] < before:
            number, rows = self._unsent.popleft()
            for rank in self._peers:
                self._send(rank, number, rows, self._codec(_ROWS), self._copied)

    def _iter_gradient_messages(self) -> Iterator[tuple[int, int, Tensor]]:
        for source in self._peers:
            for number, ids in enumerate(self._last_used):
                if len(ids):
                    yield source, number, ids

    def _serve_requests(self) -> None:
        """Send the rows for which the first stage's rank asks, until it asks for none."""
        limits = [len(self._table)]
        try:
            while True:
                (ids,) = self._messages.receive_ids(self._root, _REQUEST, limits, _PATIENT_S)
                if not len(ids):
                    return
                rows = self._table.detach().index_select(0, ids.to(self._table.device))
                self._send(self._root, _REQUEST, rows.cpu(), RAW)
        except Exception as error:
            self.abort(*get_reason(error, self._rank))
            raise


class _Borrower(TiedRows):
    """Writes received rows into its stale copy, and returns their gradients."""

    _direction = "tied"
    _sends = _GRADIENTS

    def begin_step(self, plan: StepPlan, inputs: Sequence[Tensor], ahead: int) -> None:
        super().begin_step(plan, inputs, ahead)
        self._table.grad = None
        self._received = 0  # micro-batches whose rows have come
        self._returned = 0  # micro-batches whose gradients have left
        self._backward_passes = collections.Counter[int]()
        for number, ids in enumerate(self._first_used):
            if len(ids):
                self._post(self._peers[0], number, ids, self._codec(_ROWS))

    def before_forward(self, microbatch: int) -> None:
        while self._received <= microbatch:
            ids = self._first_used[self._received]
            if len(ids):
                self._take_rows(self._received, ids, self._codec(_ROWS))
            self._received += 1

    def after_backward(self, microbatch: int) -> None:
        self._backward_passes[microbatch] += 1
        # A row's gradient is complete after all micro-batches up to its last one, in any order.
        while self._backward_passes[self._returned] == len(self._modules):
            ids = self._last_used[self._returned]
            if len(ids):
                (rows,), copied = devices.download([self._dense_gradient().index_select(0, ids)])
                assert rows is not None
                self._send(self._peers[0], self._returned, rows, self._codec(_GRADIENTS), copied)
            self._returned += 1

    @torch.no_grad()
    def end_step(self) -> None:
        rest = self._dense_gradient().index_fill_(0, torch.cat([*self._last_used]), 0)
        self._table.grad = None  # Optimizers skip such a parameter.
        if any(devices.numbers(rest.aminmax())):
            raise ValueError(
                f"rank {self._rank} has used rows of {self._tie.name} whose ids are not among the "
                "inputs; sum its whole gradient, as --plan.tied 'ef(int4:symmetric)' does"
            )

    @contextlib.contextmanager
    def generating(self) -> Iterator[None]:
        self._plan = StepPlan(self._plan.step, False, ())
        request_rows = functools.partial(self._request_rows, set())
        try:
            with self._modules[0].register_forward_pre_hook(request_rows):
                yield
        finally:
            with contextlib.suppress(LinkError):  # The owner's thread ends with its connection too.
                self._send(self._peers[0], _REQUEST, torch.empty(1, 0, dtype=torch.int32), RAW)

    def _request_rows(self, fresh: set[int], stage: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Fetch the rows of a call's tokens that are not yet among the ``fresh`` ones."""
        tokens = self._keep_valid(inputs[0].cpu()).tolist()
        missing = {*tokens, *self._constant_rows} - fresh
        if not missing:
            return
        fresh |= missing
        ids = torch.tensor(sorted(missing))
        self._post(self._peers[0], _REQUEST, ids, RAW)
        self._send(self._peers[0], _REQUEST, ids[None].int(), RAW)
        self._take_rows(_REQUEST, ids.to(self._table.device), RAW)

    def _take_rows(self, number: int, ids: Tensor, codec: Codec) -> None:
        # Other micro-batches are between their passes, and autograd must not take this for a
        # change of what they have used.
        self._table.data[ids] = self._receive(self._peers[0], number, ids, codec)
