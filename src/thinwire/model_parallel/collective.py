"""Compressed all-to-all, all-gather and all-reduce of tensors whose sizes only their senders know.

A rank decodes its own part like those of the others. So all ranks compute with the same bits, and a
value does not depend on where it was made.
"""

from __future__ import annotations

import json
import math
import os
import time
import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire import frame
from thinwire.codecs import Codec, codec
from thinwire.codecs.sparsity import RAW as RAW
from thinwire.counters import LinkCounters, Timers
from thinwire.data_parallel.averager import make_seed, work_dtype
from thinwire.data_parallel.exchanges.peers import Round
from thinwire.data_parallel.reducer import make_peers
from thinwire.frame import Kind, Section
from thinwire.network import MemoryTransport, Transport
from thinwire.utils.devices import refuse_graph_capture
from thinwire.utils.errors import LinkError, NonFiniteError, SpecError

#: The bytes of a message that is expected without notice, at first, and of the largest one.
_FIRST_ROOM, _LARGEST = 1 << 18, 1 << 32
_SHARED: weakref.WeakKeyDictionary[Any, Collective] = weakref.WeakKeyDictionary()


class Arrived(NamedTuple):
    """The tensors from each rank, and whether any rank wants gradients for its sent tensors."""

    tensors: list[list[Tensor]]
    needs_grad: bool


def stateless(spec: str | Codec) -> Codec:
    """Return the codec of a collective; raises SpecError if it works only on a pipeline's links."""
    chosen = spec if isinstance(spec, Codec) else codec(spec)
    if not chosen.alone:
        raise SpecError(f"{chosen} is for a pipeline's links; give a codec such as 'int8'")
    return chosen


class Collective:
    """Runs compressed all-to-all, all-gather and all-reduce operations in a process group.

    Pass an instance as ``group`` to :func:`all_to_all` or :class:`ShardedEmbedding`, or as
    ``collective`` to a tensor-parallel style. All ranks must create it, and must then make the same
    calls in the same order.

    Tensors that a codec cannot encode are sent uncompressed. These include integers, and the
    overflowing gradients that a loss scaler looks for. A message can hold at most 4 GiB.

    Args:
        group: The process group. If None, the default process group is used.
        min_bytes: Tensors smaller than this many bytes are sent uncompressed.
        deadline: The timeout in seconds for each message.
        transport: A transport whose endpoints are the ranks. If None, a gloo group is created; in
            a process that is not distributed, this rank is the only one.

    Attributes:
        rank: The rank of this process within the group.
        size: The number of ranks in the group.

    Example::

        collective = tw.Collective(min_bytes=1024)
        total = collective.all_reduce(torch.randn(64, 128), tw.codec("int8"), "sums")
        sent_bytes = collective.report()["sums"]["sent_bytes"]
    """

    def __init__(
        self,
        group: dist.ProcessGroup | None = None,
        *,
        min_bytes: int = 0,
        deadline: float = 300.0,
        transport: Transport | None = None,
    ) -> None:
        if transport is None and not dist.is_initialized() and "WORLD_SIZE" not in os.environ:
            transport = MemoryTransport(1)
        self.peers = make_peers(group, transport, deadline, "tensors")
        self.rank, self.size, self.min_bytes = self.peers.rank, self.peers.size, min_bytes
        self.counters: dict[str, LinkCounters] = {}
        self.timers = Timers()
        self._room_to, self._room_from = [_FIRST_ROOM] * self.size, [_FIRST_ROOM] * self.size
        self.reseed(0)

    @staticmethod
    def of(group: dist.ProcessGroup | Collective | None = None) -> Collective:
        """Return the instance that all calls with ``group`` share.

        The first call for a process group creates the instance, and is therefore collective.

        Args:
            group: A process group, or None for the default one. A ``Collective`` is returned
                unchanged.

        Returns:
            The shared instance. If ``group`` is None in a process that is not distributed, each
            call returns a new instance with a single rank.
        """
        if isinstance(group, Collective):
            return group
        key = dist.group.WORLD if group is None else group
        if key is None:
            return Collective()
        if key not in _SHARED:
            _SHARED[key] = Collective(group)
        return _SHARED[key]

    def __deepcopy__(self, memo: Any) -> Collective:
        """Copies of a model, as for a moving average, share the link."""
        return self

    def reseed(self, *numbers: int) -> None:
        """Reset the seed of stochastic rounding, so that it does not depend on earlier calls.

        Args:
            *numbers: Integers, such as the step number, from which this rank derives its seed.
        """
        self._seed, self._encoded = make_seed(self.rank, *numbers), 0

    def encode(self, x: Tensor, coder: Codec) -> Section:
        """Encode a tensor for :meth:`swap`.

        Args:
            x: The tensor. It stays uncompressed if it is smaller than ``min_bytes`` or if the codec
                cannot encode it.
            coder: The codec.

        Returns:
            A section whose payload is on the CPU.
        """
        refuse_graph_capture()
        began, seed = time.thread_time(), make_seed(self._seed, self._encoded) >> 1
        self._encoded += 1
        if x.nbytes < self.min_bytes or not (x.is_floating_point() or coder.name == "raw"):
            coder = RAW
        seeds = seed + torch.arange(len(x)) if coder.stochastic and x.dim() > 1 else seed
        try:
            payload = coder.encode(x, seed=seeds)
        except NonFiniteError:
            coder, payload = RAW, RAW.encode(x)
        self.timers.encode_s += time.thread_time() - began
        return Section(Kind.VALUE, str(coder), x.dtype, tuple(x.shape), payload.cpu())

    def swap(
        self,
        sections: Sequence[Sequence[Section]],
        coder: Codec,
        kind: str,
        needs_grad: bool = False,
        fault: str = "",
        shape: Sequence[int] | None = None,
    ) -> Arrived:
        """Send ``sections[r]`` to each rank r, and decode what all ranks have sent to this one.

        Args:
            sections: For each rank, including this one, the results of :meth:`encode` to send.
            coder: The codec with which the sections were encoded.
            kind: The name of this traffic in :meth:`report`.
            needs_grad: Whether this rank needs gradients for the tensors that it sends.
            fault: An error message to raise on all ranks, or an empty string if there is no error.
            shape: If given, a shape that must be equal on all ranks.

        Returns:
            A named tuple. ``tensors[r]`` is the list of CPU tensors from rank r, and ``needs_grad``
            is True if any rank needs gradients.

        Raises:
            ValueError: On all ranks, if any rank passes a ``fault``, or if ``kind``, ``coder`` or
                ``shape`` differs between ranks. The ranks may continue with the next call.
        """
        refuse_graph_capture()
        self.peers.counters = self.counter(kind, coder)
        coding = str(coder) if shape is None else f"{coder} of shape {tuple(shape)}"
        note = _json_section([kind, coding, needs_grad, fault[:1000]])
        with self.peers.shared():
            began = time.perf_counter()
            messages, rounds = self._carry([[*message, note] for message in sections])
            self.timers.wait_s += time.perf_counter() - began
            notes = [_read_json(message, list, rank) for rank, message in enumerate(messages)]
            fault = _first_fault(notes)
            tensors = [] if fault else self._decode(messages, coder, rounds[0])
            for finished in rounds:
                finished.close()
            self.peers.begin_step()
        if fault:
            raise ValueError(fault)
        return Arrived(tensors, any(note[2] for note in notes))

    def refuse(self, fault: str, coder: Codec, kind: str) -> None:
        """Raise an error on all ranks, instead of the :meth:`swap` that the other ranks call.

        Args:
            fault: The error message. It must not be empty.
            coder: The codec of the call that this one replaces.
            kind: The traffic name of the call that this one replaces.

        Raises:
            ValueError: On all ranks, with ``fault`` in its message.
        """
        self.swap([[]] * self.size, coder, kind, fault=fault)

    def all_gather(self, x: Tensor, coder: Codec, kind: str) -> list[Tensor]:
        """Gather a tensor from every rank. Autograd does not record this operation.

        Args:
            x: This rank's tensor. Its shape may differ between ranks.
            coder: The codec, which must be the same on all ranks.
            kind: The name of this traffic in :meth:`report`.

        Returns:
            The decoded tensors of all ranks, including this one, in rank order and on the device
            of ``x``.
        """
        arrived = self.swap([[self.encode(x, coder)]] * self.size, coder, kind)
        return [part.to(x.device) for (part,) in arrived.tensors]

    def all_reduce(self, x: Tensor, coder: Codec, kind: str) -> Tensor:
        """Sum a tensor over the ranks. Autograd does not record this operation.

        Two ranks send each other their whole tensors, so values are encoded once. With more ranks,
        values are encoded twice: for a reduce-scatter, and then for an all-gather.

        Args:
            x: This rank's tensor. It is not modified.
            coder: The codec, which must be the same on all ranks.
            kind: The name of this traffic in :meth:`report`.

        Returns:
            The sum, with the shape, dtype and device of ``x``.

        Raises:
            ValueError: On all ranks, if the shape, ``coder`` or ``kind`` differs between ranks.
        """
        rows = x.flatten(0, -2) if x.dim() > 1 else x.reshape(1, -1)
        if self.size <= 2:
            parts = [[self.encode(rows, coder)]] * self.size
        else:
            parts = [[self.encode(part, coder)] for part in rows.tensor_split(self.size)]
        total = _sum([part for (part,) in self.swap(parts, coder, kind, shape=x.shape).tensors])
        if self.size > 2:
            total = torch.cat(self.all_gather(total, coder, kind))
        return total.view(x.shape).to(x.device)

    def counter(self, kind: str, coder: Codec | str) -> LinkCounters:
        """Return the counters of a kind of traffic."""
        if kind not in self.counters:
            overhead = self.peers.transport.bytes_a_message
            self.counters[kind] = LinkCounters(-1, kind, str(coder), overhead=overhead)
        return self.counters[kind]

    def report(self) -> dict[str, dict[str, Any]]:
        """Return this rank's traffic statistics as plain numbers, for each kind of traffic."""
        return {kind: counters.report() for kind, counters in self.counters.items()}

    def close(self) -> None:
        """Release the transport."""
        self.peers.close()

    def _carry(self, messages: list[list[Section]]) -> tuple[list[list[Section]], list[Round]]:
        """Send each rank its message, and return the messages of all ranks and the rounds that hold
        them.

        A receive has to be posted with its size. A message that exceeds the receiver's buffer is
        announced first, and both ends use a larger buffer from then on, so that most calls take a
        single round.
        """
        others = self.peers.others
        sizes = {rank: frame.nbytes(messages[rank]) for rank in others}
        large = [rank for rank in others if sizes[rank] > self._room_to[rank]]
        first = self.peers.round(1, 0, list(self._room_from))
        for rank in others:
            message = [_json_section(sizes[rank])] if rank in large else messages[rank]
            first.send(rank, message, _values_in(message))
        arrived = dict(first.arrivals()) | {self.rank: messages[self.rank]}
        notices = {rank: _read_json(arrived[rank], int | list, rank) for rank in others}
        announced = {rank: size for rank, size in notices.items() if isinstance(size, int)}
        for rank, size in announced.items():
            if not 0 < size <= _LARGEST:
                raise first.refuse(rank, f"{size} bytes in one message; at most 4 GiB are taken")
            self._room_from[rank] = size + size // 2
        second = self.peers.round(2, 0, announced)
        for rank in large:
            self._room_to[rank] = sizes[rank] + sizes[rank] // 2
            second.send(rank, messages[rank], _values_in(messages[rank]))
        arrived |= second.arrivals()
        return [arrived[rank] for rank in range(self.size)], [first, second]

    def _decode(
        self, messages: list[list[Section]], coder: Codec, carried: Round
    ) -> list[list[Tensor]]:
        began, coders = time.thread_time(), {str(RAW): RAW, str(coder): coder}
        tensors = []
        for rank, (*sections, _) in enumerate(messages):
            if sum(math.prod(s.shape) * s.dtype.itemsize for s in sections) > _LARGEST:
                raise carried.refuse(rank, "more than 4 GiB of tensors in one message")
            try:
                tensors.append(
                    [coders[s.codec].decode(s.payload, s.shape, s.dtype) for s in sections]
                )
            except (KeyError, ValueError) as error:
                raise carried.refuse(rank, f"not coded in {coder}: {error}") from error
        self.timers.decode_s += time.thread_time() - began
        return tensors


def _json_section(value: Any) -> Section:
    return frame.text_section(Kind.CONTROL, json.dumps(value, separators=(",", ":")))


def _read_json(message: Sequence[Section], expected: Any, rank: int) -> Any:
    """Return the note of a message, or the size that it announces."""
    try:
        value = json.loads(message[-1].payload.numpy().tobytes())
    except (IndexError, ValueError, RecursionError):
        value = None
    if not isinstance(value, expected) or (isinstance(value, list) and len(value) != 4):
        raise LinkError(f"rank {rank} sent a message without a valid note")
    return value


def _first_fault(notes: Sequence[Sequence[Any]]) -> str:
    """Return the error message of a call, which is the same on all ranks, or an empty string."""
    for rank, (kind, spec, _, fault) in enumerate(notes):
        if fault:
            return f"rank {rank}: {fault}"
        if [kind, spec] != notes[0][:2]:
            return (
                f"rank 0 sends {notes[0][0]} in {notes[0][1]}, rank {rank} {kind} in {spec}; all "
                "ranks make the same calls, backward() included"
            )
    return ""


def _values_in(message: Sequence[Section]) -> int:
    return sum(math.prod(section.shape) for section in message[:-1])


def _sum(parts: Sequence[Tensor]) -> Tensor:
    """Add in the order of the ranks, in float32 at least."""
    total = parts[0].to(work_dtype(parts[0].dtype))
    for part in parts[1:]:
        total += part
    return total.to(parts[0].dtype)
