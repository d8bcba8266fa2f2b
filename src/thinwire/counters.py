"""Counters of the messages, bytes and values that have crossed a link, and of the time spent."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from thinwire.frame import Kind, Section


@dataclasses.dataclass(slots=True)
class Tally:
    """A sum over messages. Bytes are those handed to the transport; ``raw_bytes`` would be fp32."""

    messages: int = 0
    payload_bytes: int = 0
    header_bytes: int = 0
    values: int = 0

    @property
    def bytes(self) -> int:
        """Payloads, headers and checksums."""
        return self.payload_bytes + self.header_bytes

    @property
    def raw_bytes(self) -> int:
        """Bytes of the same values in float32."""
        return 4 * self.values

    @property
    def bits_per_value(self) -> float | None:
        """Bits for each value, headers included; None before the first value."""
        return 8 * self.bytes / self.values if self.values else None

    def add(self, payload: int, total: int, values: int, messages: int = 1) -> None:
        """Count one message of ``total`` bytes, or one section's share of it."""
        self.messages += messages
        self.payload_bytes += payload
        self.header_bytes += total - payload
        self.values += values

    def add_all(self, other: Mapping[str, int]) -> None:
        """Add the counts of another tally, given as a dictionary of its fields."""
        for name, value in other.items():
            setattr(self, name, getattr(self, name) + value)


#: Maps the name of a kind to the energy to encode without prediction, and with it.
Gained = dict[str, list[float]]


def add_gains(gained: Gained, found: Iterable[tuple[Kind, float, float]]) -> None:
    """Add the measured prediction gains ``found`` to ``gained``."""
    for kind, plain, left in found:
        sums = gained.setdefault(kind.name.lower(), [0.0, 0.0])
        sums[0] += plain
        sums[1] += left


def gain_db(gained: Gained) -> dict[str, float]:
    """Return the prediction gain of each kind in dB; 6 dB save one bit per value."""
    sums = {kind: (plain, left) for kind, (plain, left) in gained.items() if plain and left}
    return {kind: 10 * math.log10(plain / left) for kind, (plain, left) in sums.items()}


#: The first visits of a sample, which are not typical of a long run.
_EARLY = (Kind.FIRST, Kind.SECOND, Kind.DENSE)
_LATER = (Kind.CHANGE, Kind.SECOND, Kind.RESEED, Kind.SAME)
SUMS = ("training", "steady", "evaluation")  # fields of LinkCounters


@dataclasses.dataclass
class LinkCounters:
    """The traffic counters of one directed link.

    ``training`` and ``evaluation`` count all messages. ``steady`` counts training without the first
    and second visits that are encoded in their own way, and ``kinds`` counts training by section
    kind. ``rested`` is the number of training micro-batches that were skipped because the receiver
    had cached them, and ``rested_values`` is the number of their values. ``gained`` holds the
    prediction gains of the measured steps. ``overhead`` is the number of bytes that the transport
    adds to each message, in both directions. ``value_bytes`` is the average size of a value as
    PyTorch would send it. ``side_values`` are the training values of tensors with a scheme of their
    own, which are never cached.
    """

    edge: int
    direction: str
    codec: str
    training: Tally = dataclasses.field(default_factory=Tally)
    steady: Tally = dataclasses.field(default_factory=Tally)
    evaluation: Tally = dataclasses.field(default_factory=Tally)
    kinds: list[Tally] = dataclasses.field(default_factory=lambda: [Tally() for _ in Kind])
    rested: int = 0
    rested_values: int = 0
    gained: Gained = dataclasses.field(default_factory=dict)
    overhead: int = 0
    value_bytes: float = 4.0
    side_values: int = 0

    def __post_init__(self) -> None:
        collected = _collected  # Another thread may end the collection meanwhile.
        if collected is not None:
            collected.append(self)

    def count(self, sections: list[Section], total: int, values: list[int], train: bool) -> None:
        """Count one message: its sections, all its bytes, and the values in each section."""
        sizes = [s.payload.numel() for s in sections]
        payload = sum(sizes)
        if not train:
            self.evaluation.add(payload, total, sum(values))
            return
        for tally in self._whole(any(s.kind in _EARLY for s in sections)):
            tally.add(payload, total, sum(values))
        # each section bears the message's headers in equal parts
        share = (total - payload) // max(len(sections), 1)
        for section, size, n in zip(sections, sizes, values, strict=True):
            self.kinds[section.kind].add(size, size + share, n)

    def tallies(self, kind: Kind) -> tuple[Tally, ...]:
        """Return the tallies that count a training message with a single section of ``kind``."""
        return (*self._whole(kind in _EARLY), self.kinds[kind])

    def stand_for(self, values: int) -> None:
        """Count ``values`` more values that the messages of a step represent without sending
        them."""
        for tally in self._whole(False):
            tally.values += values

    def _whole(self, early: bool) -> tuple[Tally, ...]:
        """Return the tallies that count a whole training message."""
        return (self.training,) if early else (self.training, self.steady)

    def state(self) -> dict[str, Any]:
        """Return all counts as JSON values, for ``add``."""
        return {
            "edge": self.edge,
            "direction": self.direction,
            "codec": self.codec,
            "rested": self.rested,
            "rested_values": self.rested_values,
            "side_values": self.side_values,
            "gained": self.gained,
            **{name: dataclasses.asdict(getattr(self, name)) for name in SUMS},
            "kinds": {kind.name.lower(): dataclasses.asdict(self.kinds[kind]) for kind in Kind},
        }

    def add(self, state: Mapping[str, Any]) -> None:
        """Add the counts of a saved ``state``."""
        state = upgrade_counts(state)
        self.rested += state["rested"]
        self.rested_values += state["rested_values"]
        self.side_values += state["side_values"]
        for name, sums in state["gained"].items():
            gains = self.gained.setdefault(name, [0.0, 0.0])
            self.gained[name] = [a + b for a, b in zip(gains, sums, strict=True)]
        for name in SUMS:
            getattr(self, name).add_all(state[name])
        for kind in Kind:
            self.kinds[kind].add_all(state["kinds"].get(kind.name.lower(), {}))

    @property
    def hit_rate(self) -> float | None:
        """The fraction of values whose sample was cached, including those of skipped micro-batches,
        or None before the first value."""
        repeated = sum(self.kinds[kind].values for kind in _LATER) + self.rested_values
        visited = self.training.values - self.side_values + self.rested_values
        return repeated / visited if visited else None

    def _sent(self, tally: Tally) -> int:
        """Return the bytes that a tally has put on the link, including the transport overhead."""
        return tally.bytes + self.overhead * tally.messages

    def _count_raw_bytes(self, values: int) -> int:
        """Return the bytes that PyTorch would send for this number of values."""
        return round(self.value_bytes * values)

    def report(self) -> dict[str, Any]:
        """Return the counts as plain numbers.

        A run adds the keys from ``replica`` on where they apply, and an exchange adds its own.

        Keys:
            edge: The number of the stage before the link.
            direction: ``forward`` carries activations, and ``backward`` their gradients. ``rows``
                carries the used rows of a tied embedding, and ``tied`` the gradients of shared
                parameters.
            codec: The link's scheme, in its canonical spelling.
            messages, rested: The number of training messages that were sent, and of those that were
                not sent because a frozen stage was skipped.
            payload_bytes, header_bytes: The bytes of codes and scales, and those of frame headers
                and checksums.
            values, raw_bytes: The number of values, and their bytes in float32.
            side_values: The values of a further tensor that has its own scheme, such as the
                difference of ``--dpo``. The bits per value average both tensors.
            bits_per_value, steady_bits_per_value: The bits per value with headers over the whole
                run, and the same without first visits, or null.
            hit_rate: The share of values, apart from ``side_values``, whose sample was cached.
            gain_db: The decibels that prediction has saved, for each kind of section.
            sent_bytes, uncompressed_bytes: The bytes with the transport's overhead, and those that
                torch would have sent.
            kinds: The messages, bytes and values of each kind of section in the wire format.
            evaluation_messages, evaluation_bytes: The traffic of evaluation, which the keys above
                exclude.
            evaluation_sent_bytes, evaluation_uncompressed_bytes: The same for ``sent_bytes`` and
                ``uncompressed_bytes``.
            replica, rank, stages: The sender's replica. An exchange also has its rank and that
                rank's stages.
            exchange, shares, reason: The spec of an exchange. An adaptive one also has the shares
                that it has chosen, and its reason.
        """
        t = self.training
        return {
            "edge": self.edge,
            "direction": self.direction,
            "codec": self.codec,
            "messages": t.messages,
            "rested": self.rested,
            "payload_bytes": t.payload_bytes,
            "header_bytes": t.header_bytes,
            "raw_bytes": t.raw_bytes,
            "values": t.values,
            "side_values": self.side_values,
            "bits_per_value": t.bits_per_value,
            "steady_bits_per_value": self.steady.bits_per_value,
            "hit_rate": self.hit_rate,
            "gain_db": gain_db(self.gained),
            "evaluation_messages": self.evaluation.messages,
            "evaluation_bytes": self.evaluation.bytes,
            "sent_bytes": self._sent(t),
            "uncompressed_bytes": self._count_raw_bytes(t.values + self.rested_values),
            "evaluation_sent_bytes": self._sent(self.evaluation),
            "evaluation_uncompressed_bytes": self._count_raw_bytes(self.evaluation.values),
            "kinds": {
                kind.name.lower(): dataclasses.asdict(self.kinds[kind])
                for kind in sorted(Kind, key=lambda kind: kind.name)
                if self.kinds[kind].messages
            },
        }


_collected: list[LinkCounters] | None = None


@contextlib.contextmanager
def collect_counters() -> Iterator[list[LinkCounters]]:
    """Yield a list that gains each ``LinkCounters`` that any thread creates within the block.

    The list belongs to the process, because a user's script creates pipelines and exchanges of its
    own, to which the launcher can't pass an argument. Blocks must not overlap.
    """
    global _collected  # noqa: PLW0603
    assert _collected is None
    _collected = []
    try:
        yield _collected
    finally:
        _collected = None


@dataclasses.dataclass
class Timers:
    """The seconds that one rank has spent since the last ``take``.

    ``encode_s`` and ``decode_s`` are CPU time of the training thread, without that of the
    transport. The other fields are wall-clock time.
    """

    compute_s: float = 0.0
    wait_s: float = 0.0
    encode_s: float = 0.0
    decode_s: float = 0.0

    def add(self, seconds: Mapping[str, float]) -> None:
        """Add the result of another ``take``."""
        for name, value in seconds.items():
            setattr(self, name, getattr(self, name) + value)

    def take(self) -> dict[str, float]:
        """Return the sums, and reset them to zero."""
        values = dataclasses.asdict(self)
        for name in values:
            setattr(self, name, 0.0)
        return values


def upgrade_counts(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a saved ``LinkCounters.state`` with the count that earlier releases did not keep."""
    return {"side_values": 0, **state}


def link_name(edge: int, direction: str) -> str:
    """Return the display name of a directed link, such as ``forward 0→1``."""
    first, second = (edge, edge + 1) if direction == "forward" else (edge + 1, edge)
    return f"{direction} {first}→{second}"


def sum_reports(reports: list[dict[str, Any]]) -> dict[str, Any]:
    """Combine the reports of several counters of the same kind of traffic."""
    total = dict(reports[0])
    for other in reports[1:]:
        for name in total.keys() & other.keys():
            if name.endswith("_bytes") or name in ("messages", "evaluation_messages", "values"):
                total[name] += other[name]
    sent, values = total["payload_bytes"] + total["header_bytes"], total["values"]
    bits = 8 * sent / values if values else None
    total["bits_per_value"] = total["steady_bits_per_value"] = bits
    total["hit_rate"] = None
    total["kinds"], total["gain_db"] = {}, {}
    return total
