"""The traffic of a run: counters by link, and the total bytes by purpose."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from thinwire import ranks

if TYPE_CHECKING:
    from thinwire.train.build import Run
Reports = list[dict[str, Any]]

EVALUATION, _CONTROL = "validation", "control messages"
#: By the direction of a counter, what it counts; other ones are called as they are.
_KINDS = {
    "forward": "activations",
    "backward": "gradients",
    "exchange": "between replicas",
    "tied": "tied gradients",
    "control": _CONTROL,
}


@dataclass(frozen=True)
class Traffic:
    """Counters as plain numbers: of each link, of control messages, and of what each rank has sent
    to other replicas; see docs/run-folder.md. ``others``: of edges that are left to torch, and
    whatever else a pipeline sends."""

    links: Reports
    control: Reports
    exchanges: Reports
    others: Reports

    @property
    def sums(self) -> Reports:
        """What each rank has sent for tensor parallelism."""
        return [report for report in self.others if report["direction"].startswith("tensor")]

    @property
    def total(self) -> dict[str, Any]:
        """All bytes of all counters, and what they were for."""
        return total_of([*self.links, *self.others, *self.exchanges, *self.control])


def total_of(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """All bytes that counters tell of, headers and the transport's own included: ``sent_bytes``,
    and ``uncompressed_bytes``, what torch would have sent of the same values; both also of each of
    the ``kinds`` of traffic."""
    sums: dict[str, list[int]] = {}
    for kind, sent, uncompressed in _parts(reports):
        totals = sums.setdefault(kind, [0, 0])
        totals[0] += sent
        totals[1] += uncompressed
    last = {EVALUATION: 1, _CONTROL: 2}
    kinds = [
        {"kind": kind, "sent_bytes": sums[kind][0], "uncompressed_bytes": sums[kind][1]}
        for kind in sorted(sums, key=lambda kind: last.get(kind, 0))
        if sums[kind][0]
    ]
    return {
        "sent_bytes": sum(entry["sent_bytes"] for entry in kinds),
        "uncompressed_bytes": sum(entry["uncompressed_bytes"] for entry in kinds),
        "kinds": kinds,
    }


def _parts(reports: Iterable[Mapping[str, Any]]) -> Iterable[tuple[str, int, int]]:
    """Of each counter the kind of its traffic, its bytes, and those that torch would send."""
    for report in reports:
        kind = _KINDS.get(report["direction"], report["direction"])
        # a summary of an earlier release knows neither the transport's own bytes, nor by how much
        # those of an evaluation were compressed
        plain = report["payload_bytes"] + report["header_bytes"]
        yield (
            kind,
            report.get("sent_bytes", plain),
            report.get("uncompressed_bytes", report["raw_bytes"]),
        )
        evaluated = report.get("evaluation_sent_bytes", report["evaluation_bytes"])
        yield (
            EVALUATION if report["edge"] >= 0 else kind,
            evaluated,
            report.get("evaluation_uncompressed_bytes", evaluated if report["edge"] >= 0 else 0),
        )


def traffic(run: Run, everywhere: bool = False) -> Traffic:
    """That of this pipeline, or of all (collective in it, or everywhere)."""
    place, reports = run.place, run.pipeline.link_reports()
    for report in reports:
        report["replica"] = place.replica
    exchange = run.replicas.report()
    if exchange is None and run.slices is None:
        return _split(reports, [])
    whose = {"rank": place.rank, "replica": place.replica}
    if exchange is not None:
        exchange |= whose | {"stages": [stage.stage_index for stage in run.stages]}
    sums = [] if run.slices is None else run.slices.collective.report().values()
    local_reports = [exchange, (reports if place.position == 0 else []) + [r | whose for r in sums]]
    reports_of_ranks = ranks.gather_json(local_reports, None if everywhere else run.groups.pipeline)
    return _split(
        [report for _, links in reports_of_ranks for report in links],
        [report for report, _ in reports_of_ranks if report],
    )


def references(run: Run) -> Reports:
    """What all ends of all replicas' links remember, and where (collective everywhere)."""
    stores = run.pipeline.reference_reports()
    for store in stores:
        store["rank"] = run.place.pipeline_ranks[store["rank"]]
    if run.config.pipelines == 1:
        return stores
    of_ranks = ranks.gather_json(stores if run.place.position == 0 else [])
    return [store for of_rank in of_ranks for store in of_rank]


def _split(reports: Reports, exchanges: Reports) -> Traffic:
    links = [report for report in reports if report["edge"] >= 0 and report["codec"] != "off"]
    control = [report for report in reports if report["direction"] == "control"]
    others = [report for report in reports if report not in links and report not in control]
    return Traffic(links, control, exchanges, others)
