"""The bytes on all sockets of a run under ``thinwire start``, by their purpose."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from thinwire.app.launch.coordinator.records import Peer
from thinwire.app.launch.coordinator.roster import Roster

_ALL = "all"
_RESENT = "sent again"


class TrafficTotals:
    """Sums the counters of all machines and ranks, those that have left included.

    Args:
        earlier: The ``bytes_by_kind`` of the run before it was resumed.
    """

    def __init__(self, earlier: Mapping[str, list[int]]) -> None:
        # The key is not the name of the link: a rank that has just left may dial once more, and
        # the empty counters of that new record would replace all that the rank has sent.
        self._counts: dict[Peer | None, Mapping[str, list[int]]] = {None: earlier}

    def update_counts(self, roster: Roster) -> None:
        """Store the counters of all machines and ranks."""
        for machine in roster.records:
            if not roster.is_local(machine):
                self._store(machine, (0, 0), is_remote=True)
        for rank in roster.ranks:
            self._store(rank, rank.sent_to_ranks, rank.rank not in roster.config.get_ranks(0))

    def _store(self, peer: Peer, sent_to_ranks: tuple[int, int], is_remote: bool) -> None:
        sent, resent = sent_to_ranks
        if is_remote:  # Otherwise its link to the coordinator stays on this machine.
            sent += peer.link.sent_bytes + peer.link.received_bytes
            resent += peer.link.resent_bytes
        self._counts[peer] = {**peer.transferred, _RESENT: [resent, resent], _ALL: [sent, sent]}

    @property
    def bytes_by_kind(self) -> dict[str, list[int]]:
        """The bytes that were sent, and those before compression, by kind."""
        sums: dict[str, list[int]] = {}
        for counts in self._counts.values():
            for kind, (sent, uncompressed) in counts.items():
                total = sums.setdefault(kind, [0, 0])
                total[0] += sent
                total[1] += uncompressed
        return sums


def extend_traffic(
    traffic: Mapping[str, Any], sums: Mapping[str, list[int]], rest_label: str
) -> dict[str, Any]:
    """Return a summary's ``traffic`` with rows for files and resent bytes.

    The row ``rest_label`` has the bytes that no other row explains.
    """
    rows = [*traffic["kinds"], *_make_traffic_rows((k, sums[k]) for k in sorted(sums) if k != _ALL)]
    unexplained = sums.get(_ALL, [0])[0] - sum(row["sent_bytes"] for row in rows)
    rows += _make_traffic_rows([(rest_label, [unexplained, unexplained])])
    totals = {name: sum(row[name] for row in rows) for name in ("sent_bytes", "uncompressed_bytes")}
    return totals | {"kinds": rows}


def _make_traffic_rows(pairs: Iterable[tuple[str, list[int]]]) -> list[dict[str, Any]]:
    return [
        {"kind": kind, "sent_bytes": sent, "uncompressed_bytes": uncompressed}
        for kind, (sent, uncompressed) in pairs
        if sent > 0
    ]
