"""The traffic of a run: counters by link, and the total bytes by purpose."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from thinwire import ranks

if TYPE_CHECKING:
    from thinwire.app.train.build import Run
Reports = list[dict[str, Any]]

EVALUATION = "validation"
_CONTROL = "control messages"
#: The kind of traffic for each direction of a counter; other directions keep their name.
_KINDS = {
    "forward": "activations",
    "backward": "gradients",
    "exchange": "between replicas",
    "rows": "tied rows",
    "tied": "tied gradients",
    "control": _CONTROL,
}


@dataclass(frozen=True)
class Traffic:
    """The counters of a run as plain numbers, each as ``LinkCounters.report`` returns it.

    ``links`` has one for each link, ``control`` those of control messages, and ``exchanges`` each
    rank's traffic to other replicas. ``others`` covers uncompressed edges that torch handles, and
    all other messages of a pipeline.
    """

    links: Reports
    control: Reports
    exchanges: Reports
    others: Reports

    @property
    def tensor_parallel(self) -> Reports:
        """The traffic of each rank for tensor parallelism."""
        return [report for report in self.others if report["direction"].startswith("tensor")]

    @property
    def total(self) -> dict[str, Any]:
        """The bytes of all counters, in total and by kind."""
        return sum_traffic([*self.links, *self.others, *self.exchanges, *self.control])


def sum_traffic(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Sum the bytes of counters, including headers and the transport's overhead.

    Returns ``sent_bytes``, and ``uncompressed_bytes``, which torch would have sent for the same
    values. ``kinds`` has both for each kind of traffic.
    """
    sums: dict[str, dict[str, Any]] = {}
    for kind, sent, uncompressed in _iter_byte_counts(reports):
        entry = sums.setdefault(kind, {"kind": kind, "sent_bytes": 0, "uncompressed_bytes": 0})
        entry["sent_bytes"] += sent
        entry["uncompressed_bytes"] += uncompressed
    last = {EVALUATION: 1, _CONTROL: 2}
    kinds = [sums[k] for k in sorted(sums, key=lambda k: last.get(k, 0)) if sums[k]["sent_bytes"]]
    return {
        "sent_bytes": sum(entry["sent_bytes"] for entry in kinds),
        "uncompressed_bytes": sum(entry["uncompressed_bytes"] for entry in kinds),
        "kinds": kinds,
    }


def _iter_byte_counts(reports: Iterable[Mapping[str, Any]]) -> Iterable[tuple[str, int, int]]:
    """Yield the kind of traffic, the sent bytes and the uncompressed bytes of each counter."""
    for report in reports:
        kind = _KINDS.get(report["direction"], report["direction"])
        yield kind, report["sent_bytes"], report["uncompressed_bytes"]
        yield (
            EVALUATION if report["edge"] >= 0 else kind,
            report["evaluation_sent_bytes"],
            report["evaluation_uncompressed_bytes"],
        )


def gather_traffic(run: Run, all_pipelines: bool = False) -> Traffic:
    """Gather the traffic of this pipeline, or of ``all_pipelines`` (collective in those)."""
    place = run.place
    reports = run.pipeline.link_reports()
    for report in reports:
        report["replica"] = place.replica
    exchange = run.replicas.traffic_report()
    if exchange is None and run.tensor_shards is None:
        return _group_reports(reports, [])
    origin = {"rank": place.rank, "replica": place.replica}
    if exchange is not None:
        exchange |= origin | {"stages": [stage.stage_index for stage in run.stages]}
    sums = [] if run.tensor_shards is None else run.tensor_shards.collective.report().values()
    # All ranks of a pipeline have the same reports of its links, so only the first sends them.
    link_reports = reports if place.pipeline_rank == 0 else []
    local_reports = [exchange, link_reports + [report | origin for report in sums]]
    gathered = ranks.gather_json(local_reports, None if all_pipelines else run.groups.pipeline)
    return _group_reports(
        [report for _, links in gathered for report in links],
        [report for report, _ in gathered if report],
    )


def gather_reference_reports(run: Run) -> Reports:
    """Report the cached references at all link ends of all replicas (collective)."""
    stores = run.pipeline.reference_reports()
    for store in stores:
        store["rank"] = run.place.pipeline_ranks[store["rank"]]
    if run.config.pipelines == 1:
        return stores
    gathered = ranks.gather_json(stores if run.place.pipeline_rank == 0 else [])
    return [store for reports in gathered for store in reports]


def _group_reports(reports: Reports, exchanges: Reports) -> Traffic:
    links = [report for report in reports if report["edge"] >= 0 and report["codec"] != "off"]
    control = [report for report in reports if report["direction"] == "control"]
    others = [report for report in reports if report not in links and report not in control]
    return Traffic(links, control, exchanges, others)
