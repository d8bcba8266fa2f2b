"""The algorithms of collectives over encrypted links, on flat contiguous tensors of the host.

A large all-reduce is a reduce-scatter and an all-gather in which all ranks talk to each other. Each
rank sends as many bytes as in a ring, but there are two rounds however many ranks there are. Values
are added in the order of gloo's ring, so the sums equal gloo's to the bit.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
import xxhash
from torch import Tensor

from thinwire.network.tls.transport import SealedTransport
from thinwire.network.transport import ConnectionLost, TransportError

_CHANNEL = 1 << 32  # beyond all tags
_PIECE, _AHEAD = 1 << 20, 32  # the bytes of a message, and the messages that are sent in advance
_SMALL = 1 << 15  # bytes, up to which one round is faster than fewer bytes
_BLOCK = 1 << 16  # bytes of a broadcast that are skipped if the receiver has them
_GLOO_SEGMENT = 1 << 20
Combine = Callable[[Tensor, Tensor], Tensor]


class Collectives:
    """Runs collectives among the endpoints of ``transport``. All call them in the same order.

    Args:
        transport: The transport, whose channel 2^32 is used.
        timeout: The timeout for each message, in seconds.
        absences: If given, the nodes with these names and those that are gone are left out. The
            first rank that is present stands in for them in ``gather`` and ``all_reduce``, and a
            broadcast from them changes nothing.
    """

    def __init__(
        self, transport: SealedTransport, timeout: float, absences: set[str] | None = None
    ) -> None:
        self._transport, self._timeout, self._absences = transport, timeout, absences
        self.rank, self.size = transport.address, transport.size
        self.others = [(self.rank + k) % self.size for k in range(1, self.size)]

    def exchange(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> None:
        """Send a tensor to some ranks, and fill one from some; this rank may be among both."""
        if lacking := self._fill(sends, receives):
            raise ConnectionLost(f"rank {min(lacking)} is absent")

    def gather(self, x: Tensor, outputs: Sequence[Tensor], targets: Sequence[int]) -> None:
        """Send ``x`` to ``targets``, whose ``outputs`` are filled with the values of all ranks."""
        lacking = self._fill(dict.fromkeys(targets, x), dict(enumerate(outputs)))
        for rank in lacking:
            first = min({*range(self.size)} - lacking)
            outputs[rank].copy_(outputs[first])

    def reduce_scatter(self, parts: Sequence[Tensor], out: Tensor, combine: Combine) -> None:
        """Combine the ``parts[r]`` of all ranks in the ``out`` of rank r."""
        own, sends = parts[self.rank], {rank: parts[rank] for rank in self.others}
        for start, pieces in self._pieces(sends, dict.fromkeys(self.others, own.nbytes)):
            if len(pieces) < len(self.others):
                raise ConnectionLost(f"rank {min({*self.others} - pieces.keys())} is absent")
            span = slice(start // own.itemsize, (start + _PIECE) // own.itemsize)
            if len(own[span]):
                values = {rank: piece.view(own.dtype) for rank, piece in pieces.items()}
                out[span] = self._combine(values | {self.rank: own[span]}, self.rank, combine)
        if not self.others:
            out.copy_(own)

    def all_reduce(self, x: Tensor, combine: Combine) -> None:
        """Replace ``x`` by the combination of its values on all ranks."""
        everyone, parts = range(self.size), self._parts(x)
        if x.nbytes > _SMALL and self._absences is None:
            self.reduce_scatter(parts, parts[self.rank], combine)
            self.gather(parts[self.rank], parts, everyone)
            return
        self.gather(x, copies := [torch.empty_like(x) for _ in everyone], everyone)
        of_ranks = [*map(self._parts, copies)]
        for owner, part in enumerate(parts):
            part.copy_(self._combine({r: of_ranks[r][owner] for r in everyone}, owner, combine))

    def broadcast(self, x: Tensor, root: int) -> None:
        """Copy the root's ``x`` to all ranks, except for the blocks that they have already.

        DDP begins by sending the whole model, which every machine has usually loaded by itself.
        """
        if x.nbytes <= _PIECE:
            is_root = self.rank == root
            self._fill(
                dict.fromkeys(self.others, x) if is_root else {}, {} if is_root else {root: x}
            )
            return
        blocks = view_bytes(x).split(_BLOCK)
        digests = bytearray().join(xxhash.xxh3_128_digest(b.numpy().data) for b in blocks)
        own = torch.frombuffer(digests, dtype=torch.int64)
        theirs = {r: torch.empty_like(own) for r in (self.others if self.rank == root else [root])}
        lacking = self._fill(dict.fromkeys(theirs, own), theirs)
        for rank in sorted(theirs.keys() - lacking):
            numbers = (theirs[rank] != own).view(-1, 2).any(1).nonzero()[:, 0]
            for some in numbers.split(_AHEAD * _PIECE // _BLOCK) if len(numbers) else ():
                differing = [blocks[number] for number in some.tolist()]
                packed = torch.cat(differing)
                if self.rank == root:
                    self._fill({rank: packed}, {})
                elif not self._fill({}, {root: packed}):
                    for block, values in zip(differing, packed.split(_BLOCK), strict=True):
                        block.copy_(values)

    def _parts(self, x: Tensor) -> list[Tensor]:
        """Split ``x`` into the parts whose sums gloo's ring completes on each rank."""
        of_rank = max(2, -(-x.nbytes // (_GLOO_SEGMENT * self.size)))
        length = of_rank * -(-len(x) // (of_rank * self.size))
        return [x[rank * length : (rank + 1) * length] for rank in range(self.size)]

    def _combine(self, values: Mapping[int, Tensor], owner: int, combine: Combine) -> Tensor:
        ring = ((owner - k) % self.size for k in range(1, self.size + 1))
        return functools.reduce(combine, (values[rank] for rank in ring))

    def _fill(self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]) -> set[int]:
        """Do the work of ``exchange``, and return the absent ranks among ``receives``."""
        if self.rank in receives:
            receives[self.rank].copy_(sends[self.rank])
        targets = {rank: view_bytes(x) for rank, x in receives.items() if rank != self.rank}
        lacking = {*targets}
        sizes = {rank: len(x) for rank, x in targets.items()}
        for start, pieces in self._pieces({r: sends[r] for r in self.others if r in sends}, sizes):
            for rank, piece in pieces.items():
                targets[rank][start : start + _PIECE] = piece
                lacking -= {rank} if len(piece) < _PIECE else set()
        return lacking

    def _pieces(
        self, sends: Mapping[int, Tensor], sizes: Mapping[int, int]
    ) -> Iterator[tuple[int, dict[int, Tensor]]]:
        """Send tensors, and yield the offset and the next piece of bytes from each present rank.

        The last piece of a tensor is short or empty, so that ranks notice if their sizes differ.
        """
        outgoing = {rank: view_bytes(x) for rank, x in sends.items()}
        most = max([0, *sizes.values(), *map(len, outgoing.values())])
        lead = min(_AHEAD, most // _PIECE) * _PIECE
        for start in range(-lead, most + 1, _PIECE):
            for rank, data in outgoing.items():
                if start + lead <= len(data):
                    self._send(rank, data[start + lead : start + lead + _PIECE])
            if start >= 0:
                due = {r: min(_PIECE, size - start) for r, size in sizes.items() if start <= size}
                pieces = {rank: self._receive(rank, nbytes) for rank, nbytes in due.items()}
                yield start, {rank: x for rank, x in pieces.items() if x is not None}
                self._transport.flush(self._timeout)

    def _is_left_out(self, rank: int) -> bool:
        return self._absences is not None and self._transport.names[rank] in self._absences

    def _send(self, rank: int, piece: Tensor) -> None:
        try:
            if not self._is_left_out(rank):
                self._transport.send_bytes(rank, _CHANNEL, piece.numpy().tobytes())
        except ConnectionLost:
            if self._absences is None:
                raise

    def _receive(self, rank: int, nbytes: int) -> Tensor | None:
        if self._is_left_out(rank):
            return None
        try:
            handle = self._transport.post_receive(rank, _CHANNEL, _PIECE)
            data = self._transport.wait(handle, self._timeout)
        except ConnectionLost:
            if self._absences is None:
                raise
            return None
        return from_bytes(data, nbytes, rank)


def view_bytes(x: Tensor) -> Tensor:
    """Return a view of a flat contiguous tensor as bytes."""
    return x.as_strided([len(x)], [1]).view(torch.uint8)


def from_bytes(data: memoryview, nbytes: int, source: int) -> Tensor:
    """Return a message as a tensor of bytes; raises TransportError unless it has ``nbytes``."""
    if len(data) != nbytes:
        raise TransportError(
            f"{len(data):,} bytes came from rank {source}, not {nbytes:,}; all ranks must call the "
            "same collectives, with tensors of the same size"
        )
    return torch.frombuffer(data, dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)
