"""The requantized all-reduce: compressed messages in both halves, reduce-scatter and all-gather.

1. u <- tensor + worker residual, cut into one part for each rank
2. every rank sends part r, coded, to rank r; worker residual <- u - decoded
3. rank r decodes all ranks' parts r, in rank order, and averages them in full precision
4. s <- mean + server residual; rank r sends s, coded, to all ranks; server residual <- s - decoded
5. every rank, r too, decodes those bytes: the mean is the same everywhere

Tang et al. 2021, "1-bit Adam", section 4.2 (compressed all-reduce with error feedback at both
ends). Without residuals any codec works, and ``raw`` gives the exact mean. Among n ranks, each
sends 2 (n - 1) / n times the coded bytes of the bucket, as in a ring.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs import codec
from thinwire.data_parallel.exchanges.base import (
    RESIDUALS,
    Averaging,
    Call,
    Coded,
    Member,
    Outcome,
    Residual,
    Steps,
)
from thinwire.data_parallel.exchanges.coding import (
    BlockCoding,
    laid_out,
    parse_first_message,
    summed,
    with_presence,
)
from thinwire.data_parallel.exchanges.layout import BucketLayout
from thinwire.data_parallel.exchanges.peers import Peers, Round
from thinwire.frame import Section


@dataclasses.dataclass(frozen=True)
class Requantized(Coded):
    """An all-reduce whose messages are compressed by ``codec``.

    Each rank decodes and averages one part of all ranks' tensors, and encodes that mean again to
    send it to all. ``residual`` is the dtype of the error feedback, ``fp32`` or ``bf16``, or empty
    for none.
    """

    def averaging(
        self, members: Sequence[Member], dtype: torch.dtype, device: torch.device, peers: Peers
    ) -> RequantizedAveraging:
        return RequantizedAveraging(self, members, dtype, device, peers)


#: Exact means, for what must not be compressed.
EXACT = Requantized(codec("raw"))


class RequantizedAveraging(Averaging):
    """One rank's residuals for a bucket: worker residuals for all of it, and the server residual
    for the part that this rank averages.

    ``chunk``: the size of the chunks within which the codec selects, if it does. ``decay``: the
    factors of the worker and the server residual in each step. ``by_senders``: average a value
    over the ranks that have sent it, not over all.
    """

    def __init__(
        self,
        exchange: Coded,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        peers: Peers,
        first_round: int = 1,
        chunk: int | None = None,
        decay: tuple[float, float] = (1.0, 1.0),
        by_senders: bool = False,
    ) -> None:
        super().__init__(members, dtype, device, peers)
        self._first, self._by_senders = first_round, by_senders
        sizes, numbers = [m.numel for m in members], [m.number for m in members]
        self.layout = laid_out(exchange.codec, sizes, numbers, peers.size)
        if chunk is not None:
            self.layout = BucketLayout(sizes, numbers, peers.size, chunk, chunked=True)
        lengths = self.layout.lengths
        self.codings = [BlockCoding(exchange.codec, blocks) for blocks in self.layout.blocks]
        self._worker: Residual | None = None
        self.server_residual: Residual | None = None
        if exchange.residual:
            residual_dtype = RESIDUALS[exchange.residual] or dtype
            self._worker = Residual(lengths, residual_dtype, device, decay[0])
            self.server_residual = Residual([lengths[peers.rank]], residual_dtype, device, decay[1])

    def average(self, tensors: Sequence[Tensor | None], call: Call) -> Steps:
        sizes = [coding.max_nbytes(self.dtype) for coding in self.codings]
        part_nbytes = sizes[self.peers.rank] + -(-len(tensors) // 8)
        scattering = self.peers.round(self._first, call.bucket, [part_nbytes] * self.peers.size)
        gathering = self.peers.round(self._first + 1, call.bucket, sizes)
        present = [tensor is not None for tensor in tensors]
        own_sections = self._send_parts(tensors, present, scattering, call)
        yield
        own_coding = self.codings[self.peers.rank]
        like = torch.empty(own_coding.length, dtype=self.dtype, device=self.device)
        senders = torch.zeros_like(like) if self._by_senders else None
        total, present_anywhere = summed(
            own_coding, own_sections, present, like, scattering, senders
        )
        if total is not None:
            total.div_(self.peers.size if senders is None else senders.clamp_(min=1))
        absent = [index for index, is_present in enumerate(present_anywhere) if not is_present]
        mean = None if total is None else self._encode_mean(total, absent, call.seed)
        for other in self.peers.others:
            gathering.send(other, with_presence(mean, ()), own_coding.values if mean else 0)
        yield
        return Outcome(self._receive_means(mean, like, gathering), present_anywhere)

    def _send_parts(
        self,
        tensors: Sequence[Tensor | None],
        present: Sequence[bool],
        scattering: Round,
        call: Call,
    ) -> list[Section] | None:
        """Send every other rank its part, coded, and return this rank's; None if a value cannot be
        coded."""
        parts = self.layout.gather(tensors, self.dtype, self.device)
        absent = [index for index, here in enumerate(present) if not here]
        ranks = range(self.peers.size)
        self._add(self._worker, parts, ranks, absent)
        pairs = zip(self.codings, parts, strict=True)
        coded = [sections for coding, part in pairs if (sections := coding.encode(part, call.seed))]
        finite = len(coded) == len(parts)
        for other in self.peers.others:
            sections, values = (coded[other], self.codings[other].values) if finite else (None, 0)
            scattering.send(other, with_presence(sections, present), values)
        if not finite:
            return None
        self.propose_residual(self._worker, parts, coded, ranks, absent)
        return coded[self.peers.rank]

    def _encode_mean(self, mean: Tensor, absent: Sequence[int], seed: int) -> list[Section] | None:
        """Encode the mean of this rank's part; None if it is not finite."""
        rank = self.peers.rank
        self._add(self.server_residual, [mean], [rank], absent)
        sections = self.codings[rank].encode(mean, seed ^ 1)
        if sections is not None:
            self.propose_residual(self.server_residual, [mean], [sections], [rank], absent)
        return sections

    def _add(
        self,
        residual: Residual | None,
        parts: Sequence[Tensor],
        ranks: Sequence[int],
        absent: Sequence[int],
    ) -> None:
        """Add the residual to the ``parts`` of ``ranks``, and clear those of ``absent`` tensors."""
        if residual is None:
            return
        residual.add_to(parts)
        for rank, part in zip(ranks, parts, strict=True):
            for where in self.layout.of(absent, rank):
                part[where] = 0

    def propose_residual(
        self,
        residual: Residual | None,
        parts: Sequence[Tensor],
        coded: Sequence[Sequence[Section]],
        ranks: Sequence[int],
        absent: Sequence[int],
    ) -> None:
        """Propose the coding error of ``parts``, which are overwritten, as the next residual."""
        if residual is None:
            return
        for rank, part, sections in zip(ranks, parts, coded, strict=True):
            self.codings[rank].take_out(part, sections)
        residual.propose(parts)
        for index, rank in enumerate(ranks):
            for where in self.layout.of(absent, rank):
                residual.retain(index, where)

    def _receive_means(
        self, mean: Sequence[Section] | None, like: Tensor, gathering: Round
    ) -> list[Tensor] | None:
        """Receive the means of all parts and return them by tensor; None if one is not finite."""
        finite, buffers = mean is not None, []
        for source, coding in enumerate(self.codings):
            sections = mean
            if source != self.peers.rank:
                message = parse_first_message(gathering.receive(source), 0, gathering, source)
                finite, sections = finite and message.finite, message.values
            if finite and sections is not None:
                buffers.append(coding.decode(sections, like, gathering, source))
        gathering.close()
        if not finite:
            return None
        means = [torch.empty(m.numel, dtype=self.dtype, device=self.device) for m in self.members]
        self.layout.scatter(buffers, means)
        return means

    def commit(self) -> None:
        for residual in (self._worker, self.server_residual):
            if residual is not None:
                residual.commit()

    def discard(self) -> None:
        for residual in (self._worker, self.server_residual):
            if residual is not None:
                residual.discard()

    def state(self) -> dict[str, Tensor]:
        if self.server_residual is None:
            return {}
        state = {}
        if self._worker is not None:
            whole = [self._worker.buffers[0].new_empty(m.numel) for m in self.members]
            self.layout.scatter(self._worker.buffers, whole)
            state = {f"worker.{m.name}": x for m, x in zip(self.members, whole, strict=True)}
        parts: dict[str, list[Tensor]] = {}
        for span in self.layout.spans[self.peers.rank]:
            name = f"server.{self.members[span.tensor].name}"
            parts.setdefault(name, []).append(self.server_residual.buffers[0][span.here])
        return state | {name: torch.cat(pieces) for name, pieces in parts.items()}

    def copy_checked_state(self, state: Mapping[str, Tensor]) -> None:
        if self.server_residual is None:
            return
        old = self.server_residual.buffers[0]
        if self._worker is not None:
            whole = [state[f"worker.{m.name}"].to(old.device) for m in self.members]
            self._worker.buffers = self.layout.gather(whole, old.dtype, old.device)
        offsets: dict[str, int] = {}
        for span in self.layout.spans[self.peers.rank]:
            name = f"server.{self.members[span.tensor].name}"
            start = offsets.get(name, 0)
            offsets[name] = start + span.stop - span.start
            old[span.here] = state[name][start : offsets[name]].to(old.device)
