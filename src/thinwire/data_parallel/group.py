"""``ReplicaGroup``: which replicas are present, and whether an exchange among them counts.

Gradient averaging, local steps and gossip run their exchanges through ``attempt``, and have no
membership of their own. After an exchange, a fault-tolerant group takes a vote in two rounds:

1. Each rank tells the others whether its exchange succeeded.
2. Each rank tells the others whose vote it has missed.

The exchange counts if it succeeded everywhere and nobody is missed. Otherwise the group begins a
new generation without the missed replicas, and repeats the exchange. The second round makes the
survivors agree even if a replica dies after it has reached only some of them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from thinwire.data_parallel.exchanges.peers import ROUNDS, Peers
from thinwire.network import Transport, TransportError
from thinwire.utils.errors import LinkError

T = TypeVar("T")
_TRIES = 3  # of an exchange that fails although no replica is lost


class ReplicaGroup(Peers):
    """The ranks that hold the same parameters, one from each replica that is present.

    Pass it as the ``group`` of ``GradientReducer``, ``LocalSteps`` or ``ParameterExchange``.
    Creating it is collective. If a replica is a pipeline, each of its ranks has its own group.

    Args:
        transport: A transport whose endpoints are the ranks.
        deadline: The timeout for each message, in seconds.
        is_tolerant: Whether to continue without a replica whose connection has ended.
        slots: The number of replicas that there can be. Default: the size of ``transport``.

    Attributes:
        members: The slots of the replicas that are present, in the order of their ranks.
        generation: A number that grows whenever the state of an exchange must start over.

    Example::

        group = ReplicaGroup(tw.GlooTransport(), is_tolerant=True)
        reducer = tw.GradientReducer(model, group)
    """

    def __init__(
        self,
        transport: Transport,
        deadline: float = 300.0,
        is_tolerant: bool = False,
        slots: int | None = None,
    ) -> None:
        super().__init__(transport, deadline=deadline)
        self.is_tolerant, self.slots = is_tolerant, slots or self.size
        self._is_attempting = False
        self._form(range(self.size), self.addresses, int(is_tolerant))

    @property
    def absent(self) -> list[int]:
        """The slots of the replicas that are not present."""
        return [slot for slot in range(self.slots) if slot not in self.members]

    def attempt(self, exchange: Callable[[], T]) -> T:
        """Call ``exchange`` until it has succeeded on all members, and return its result.

        This method is collective. An attempt inside another one is a part of it.

        Raises:
            LinkError: The others go on without this replica, or the exchange keeps failing.
        """
        if self._is_attempting or not self.is_tolerant:
            return exchange()
        failures = 0
        while True:
            results, error, size = [], LinkError("another replica's exchange failed"), self.size
            try:
                self._is_attempting = True
                with self.shared():
                    results.append(exchange())
            except (LinkError, TransportError) as failure:
                error = LinkError(str(failure))
            finally:
                self._is_attempting = False
            if self._commit(bool(results)):
                return results[0]
            if self.size == size:
                failures += 1
            if failures == _TRIES:
                raise error

    def reform(self, transport: Transport, members: Sequence[int], run: int) -> None:
        """Begin a generation of these ``members``, which are the endpoints of ``transport``.

        ``run`` is a number that all of them share, and that marks their frames.
        """
        self.transport, self.run = transport, run
        self.counters.overhead = transport.bytes_a_message
        self.generation += 1
        self._form(members, range(transport.size), 1)

    def _commit(self, has_succeeded: bool) -> bool:
        """Vote on an exchange, and begin a new generation unless it counts."""
        ballot = self._ballot
        ballot.deadline, ballot.counters = self.deadline, self.counters
        is_unanimous = all(ballot.tell(has_succeeded)())
        missed = {rank for ranks in ballot.tell(sorted(ballot.lost))() for rank in ranks}
        if is_unanimous and not missed:
            return True
        if self.rank in missed:
            raise LinkError("the other replicas have gone on without this one")
        self.transport.abandon()
        self.generation += 1
        rest = [rank for rank in range(self.size) if rank not in missed]
        members, addresses = [self.members[r] for r in rest], [self.addresses[r] for r in rest]
        # Messages of the failed exchange may still arrive, so its channels are not used again.
        self._form(members, addresses, self.channel // (1 + ROUNDS) + 1)
        return False

    def _form(self, members: Sequence[int], addresses: Sequence[int], block: int) -> None:
        """Exchange over the ``block``-th set of channels; the votes use the first one."""
        self.members, self.addresses = list(members), list(addresses)
        self.rank, self.size = self.addresses.index(self.transport.address), len(addresses)
        if block:
            self.channel = block * (1 + ROUNDS)
            self.step = 0
            self.num_agreements = 0
            self.is_aborted = False
        self._ballot = Peers(self.transport, addresses, self.deadline, "votes", run=self.run)
        self._ballot.keep_going = True
