"""Exchanges: compressed collectives and their state, one file each."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from thinwire.data_parallel.exchanges.adaptive import Adaptive
from thinwire.data_parallel.exchanges.base import Averaging, Call, Exchange, Member, Outcome, Steps
from thinwire.data_parallel.exchanges.coding import coded, decoded, summed, with_presence
from thinwire.data_parallel.exchanges.dgc import DGC
from thinwire.data_parallel.exchanges.gossip import Gossip
from thinwire.data_parallel.exchanges.liec import Liec
from thinwire.data_parallel.exchanges.local import Local
from thinwire.data_parallel.exchanges.lowrank import PowerSGD
from thinwire.data_parallel.exchanges.named import exchange
from thinwire.data_parallel.exchanges.peers import Peers
from thinwire.data_parallel.exchanges.powergossip import PowerGossip
from thinwire.data_parallel.exchanges.requantized import Requantized
from thinwire.data_parallel.exchanges.sparse import Sparse
from thinwire.data_parallel.exchanges.sparseloco import SparseLoCo
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import Named, register

__all__ = [
    "DGC",
    "Adaptive",
    "Averaging",
    "Call",
    "Exchange",
    "Gossip",
    "Liec",
    "Local",
    "Member",
    "Outcome",
    "Peers",
    "PowerGossip",
    "PowerSGD",
    "Requantized",
    "Sparse",
    "SparseLoCo",
    "Steps",
    "coded",
    "decoded",
    "exchange",
    "exchange_of_gradients",
    "register_exchange",
    "summed",
    "with_presence",
]

T = TypeVar("T", bound=Exchange)


def exchange_of_gradients(spec: str | Named) -> Exchange:
    """Return the exchange that ``spec`` names; raises SpecError unless it averages gradients, and
    nothing else."""
    value = exchange(spec)
    if isinstance(value, Liec):
        raise SpecError(f"{value} averages models too: use thinwire.data_parallel.LiecReducer")
    if value.averages != "gradients":
        raise SpecError(
            f"{value} averages {value.averages}, not gradients; thinwire train takes it by "
            "--gradients"
        )
    return value


def register_exchange(name: str, **preset: Any) -> Callable[[type[T]], type[T]]:
    """Return a class decorator that registers a custom exchange for use in spec strings.

    The class must be a frozen dataclass that derives from ``thinwire.exchange.Exchange`` and
    implements ``averaging``. Its fields become the options of the spec string. See
    examples/plugins/ring.py for a complete exchange.

    Args:
        name: The name in spec strings, of the form ``[a-z][a-z0-9_-]*``.
        **preset: Field values that the name fixes. These fields are not options.

    Returns:
        A decorator that registers the class and returns it unchanged.

    Raises:
        ValueError: If the name is invalid, reserved or taken by another class, or if the class
            does not meet the requirements above.

    Example::

        @tw.register_exchange("ring")
        @dataclasses.dataclass(frozen=True)
        class Ring(thinwire.exchange.Exchange):
            codec: tw.Codec

            def averaging(self, members, dtype, device, peers):
                # Neighbours is your subclass of thinwire.exchange.Averaging.
                return Neighbours(self.codec, members, dtype, device, peers)

        exchange = tw.parse("ring(int8)")
    """
    add = register("exchange", name, **preset)

    def add_exchange(cls: type[T]) -> type[T]:
        if not issubclass(cls, Exchange):
            raise ValueError(f"{cls.__name__} is not derived from thinwire.exchange.Exchange")
        return add(cls)

    return add_exchange
