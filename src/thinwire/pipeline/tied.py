"""Sum the gradients of parameters that several ranks own, so that their copies stay equal.

They use an exchange of gradients: the sum is the owners' mean times their number, which all decode
from the same bytes. With ``raw`` they are added uncompressed, in the order of the owners.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.codecs.base import saturated
from thinwire.counters import LinkCounters
from thinwire.data_parallel.averager import coding_device
from thinwire.data_parallel.exchanges import Averaging, Call, Exchange, Member, Outcome, Peers
from thinwire.data_parallel.exchanges.peers import ROUNDS
from thinwire.data_parallel.exchanges.requantized import EXACT
from thinwire.frame import Kind, Section
from thinwire.pipeline.assembly import Tie
from thinwire.pipeline.control import Control
from thinwire.pipeline.link import EdgeEnd
from thinwire.utils import devices

_LOG = logging.getLogger(__name__)
_CHANNELS = 16  # behind those of control messages, and before those of links


class TiedGradients:
    """Sums the gradients of this rank's ``ties`` over their owners, by means of ``exchange``."""

    def __init__(
        self, ties: Sequence[Tie], control: Control, exchange: Exchange, seed: int = 0
    ) -> None:
        self.ties, self._control, self._seed = ties, control, seed
        self._peers: dict[tuple[int, ...], Peers] = {}
        for tie in ties:
            if tuple(tie.owners) not in self._peers:
                self._peers[tuple(tie.owners)] = Peers(
                    control.transport,
                    [control.addresses[owner] for owner in tie.owners],
                    what="tied gradients",
                    channel=_CHANNELS + (1 + ROUNDS) * tie.slot,
                    run=control.run,
                )
        self.use(exchange)

    def warn(self, ends: Sequence[EdgeEnd], microbatches: int) -> None:
        """Warn if these gradients are most of the traffic of their first owner; ``ends``: those of
        its links."""
        owned = [tie for tie in self.ties if tie.owners[0] == self._control.rank]
        sent = 2 * sum(self.exchange.nbytes(tie.parameter.shape) for tie in owned)
        others = microbatches * sum(
            link.get_scheme(boundary.index).row_nbytes(math.prod(boundary.shape), boundary.dtype)
            for end in ends
            for link in end.links
            for boundary in link.boundaries
            if boundary.coded
        )
        if 0 < others < sent:
            _LOG.warning(
                "the gradient of %s, which several ranks share, takes %.3g MB a step, all else on "
                "their links %.3g: with the first stage and the last on one rank, as the schedule "
                "V1F1B has them, nothing of it is sent",
                ", ".join(tie.name for tie in owned),
                sent / 1e6,
                others / 1e6,
            )

    def use(self, exchange: Exchange) -> None:
        """Change the exchange, and drop the error feedback of the last one."""
        self.exchange = exchange
        overhead = self._control.transport.bytes_a_message
        self.counters = LinkCounters(-1, "tied", str(exchange), overhead=overhead)
        self._averagings: dict[int, Averaging] = {}
        self._devices = {
            tie.slot: coding_device(exchange, tie.parameter.device, tie.parameter.numel())
            for tie in self.ties
        }
        for tie in self.ties:
            peers, like = self._peers[tuple(tie.owners)], tie.parameter
            peers.counters = self.counters
            if exchange != EXACT:
                dtype = torch.promote_types(like.dtype, torch.float32)
                member = Member(tie.name, tie.slot, tuple(like.shape))
                device = self._devices[tie.slot]
                self._averagings[tie.slot] = exchange.averaging([member], dtype, device, peers)

    @torch.no_grad()
    def sum(self, step: int) -> None:
        """Replace each gradient by its sum over the owners, or by NaN if one is not finite
        (collective).

        Error feedback waits for ``settle``.
        """
        for peers in self._peers.values():
            peers.step, peers.deadline = step, self._control.deadline
        for tie in self.ties:
            parameter, peers = tie.parameter, self._peers[tuple(tie.owners)]
            grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            grad = grad.to_dense() if grad.is_sparse else grad.contiguous()
            grad, averaging = grad.to(self._devices[tie.slot]), self._averagings.get(tie.slot)
            if averaging is None:
                parameter.grad = devices.upload(_sum_grads(grad, peers, tie.slot), parameter.device)
                continue
            seed_text = f"{self._seed}:{step}:{tie.name}:{peers.rank}".encode()
            seed = int.from_bytes(hashlib.blake2b(seed_text, digest_size=8).digest(), "little") >> 1
            mean = _mean(averaging, grad.view(-1), Call(tie.slot, seed, step))
            if mean is None:
                parameter.grad = torch.full_like(grad, torch.nan, device=parameter.device)
            else:
                total = saturated(mean.mul_(peers.size), grad.dtype)
                parameter.grad = devices.upload(total.view(grad.shape), parameter.device)

    def settle(self, counts: bool) -> None:
        """Commit the error feedback if the step ``counts``, else discard it."""
        for averaging in self._averagings.values():
            if counts:
                averaging.commit()
            else:
                averaging.discard()

    def state(self) -> dict[str, Tensor]:
        """Return this rank's error feedback, by plain names."""
        return {
            name: x
            for averaging in self._averagings.values()
            for name, x in averaging.state().items()
        }

    def load(self, state: Mapping[str, Tensor]) -> None:
        """Restore the result of ``state``; raises ValueError if it is of other parameters."""
        for averaging in self._averagings.values():
            averaging.load(state)

    def abort(self, kind: str, why: str) -> None:
        """Tell the other owners that this rank aborts, with the name and text of its error."""
        for peers in self._peers.values():
            peers.abort(kind, why)


def _sum_grads(grad: Tensor, peers: Peers, bucket: int) -> Tensor:
    """Return the sum of the owners' uncompressed gradients, in the order of the owners."""
    round_ = peers.round(1, bucket, [grad.nbytes] * peers.size)
    payload = grad.view(-1).view(torch.uint8).cpu()
    section = Section(Kind.VALUE, "raw", grad.dtype, tuple(grad.shape), payload)
    for other in peers.others:
        round_.send(other, [section], grad.numel())
    total: Tensor | None = None
    for source in range(peers.size):
        summand = grad
        if source != peers.rank:
            (received,) = round_.receive(source)
            if received.shape != section.shape or received.dtype != grad.dtype:
                raise round_.refuse(
                    source, f"{received.dtype} {received.shape}, not {grad.dtype} {section.shape}"
                )
            summand = received.payload.view(grad.dtype).view(grad.shape).to(grad.device)
        total = summand.clone() if total is None else total + summand
    round_.close()
    assert total is not None
    return total


def _mean(averaging: Averaging, grad: Tensor, call: Call) -> Tensor | None:
    """Return the owners' mean of a 1-D gradient; None if one is not finite."""
    steps = averaging.average([grad], call)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        outcome: Outcome = end.value
    return None if outcome.means is None else outcome.means[0]
