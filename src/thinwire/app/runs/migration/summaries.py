"""Completes the summaries, scores and measurements of earlier releases, as they are read."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Sequence
from typing import Any

#: The kinds of traffic in 69e97e5 by the directions of their counters, in the order of a report.
_KINDS = {
    "forward": "activations",
    "backward": "gradients",
    "exchange": "between replicas",
    "evaluation": "validation",
    "control": "control messages",
}


def complete_summary(summary: Any) -> Any:
    """Return the content of a ``summary.json`` in today's form. Raises ValueError."""
    if not isinstance(summary, dict):  # The callers name such a file in their own words.
        return summary
    try:
        for step in (add_traffic, add_prefix_saving, add_side_values, add_validation):
            summary = step(summary)
        summary = count_copies_as_sent(summary)
    except (LookupError, TypeError):
        raise ValueError("the summary is damaged") from None
    return summary


def add_traffic(summary: dict[str, Any]) -> dict[str, Any]:
    """Add the total ``traffic``, for which 69e97e5 has only the counters.

    These know neither the transport's own bytes, nor by how much an evaluation was compressed.
    """
    if "traffic" in summary or "control" not in summary:
        return summary
    sent = dict.fromkeys(_KINDS, 0)
    uncompressed = dict.fromkeys(_KINDS, 0)
    for counters in (*summary["links"], *summary["exchanges"], *summary["control"]):
        direction = counters["direction"]
        sent[direction] += counters["payload_bytes"] + counters["header_bytes"]
        uncompressed[direction] += counters["raw_bytes"]
        if counters["edge"] >= 0:
            sent["evaluation"] += counters["evaluation_bytes"]
            uncompressed["evaluation"] += counters["evaluation_bytes"]
        else:
            sent[direction] += counters["evaluation_bytes"]
    kinds = [
        {"kind": kind, "sent_bytes": sent[name], "uncompressed_bytes": uncompressed[name]}
        for name, kind in _KINDS.items()
        if sent[name]
    ]
    totals = {"sent_bytes": sum(sent.values()), "uncompressed_bytes": sum(uncompressed.values())}
    return summary | {"traffic": totals | {"kinds": kinds}}


def count_copies_as_sent(summary: dict[str, Any]) -> dict[str, Any]:
    """Undo that the releases up to 530b505b counted a copy's skipped blocks as compressed."""
    if not summary.get("traffic"):
        return summary
    traffic = copy.deepcopy(summary["traffic"])
    for row in traffic["kinds"]:
        if row["kind"] == "checkpoint copies":
            traffic["uncompressed_bytes"] -= row["uncompressed_bytes"] - row["sent_bytes"]
            row["uncompressed_bytes"] = row["sent_bytes"]
    return summary | {"traffic": traffic}


def add_prefix_saving(summary: dict[str, Any]) -> dict[str, Any]:
    """Add that no prefix was shared, which the releases up to a89ab461 could not do."""
    if "prefix_saving" in summary or "links" not in summary:
        return summary
    return summary | {"prefix_saving": 0.0}


def add_side_values(summary: dict[str, Any]) -> dict[str, Any]:
    """Add that no link has carried tensors beside its activation, which early ones could not."""
    if "links" not in summary:
        return summary
    return summary | {"links": [{"side_values": 0, **link} for link in summary["links"]]}


def add_validation(summary: dict[str, Any]) -> dict[str, Any]:
    """Add how the releases up to 3d215059 validated: with compression, and then without."""
    if "validation" in summary or not any(name.startswith("val_") for name in summary):
        return summary
    return summary | {"validation": {"passes": 2, "links": "uncompressed"}}


def add_validation_digests(summaries: Sequence[dict[str, Any]]) -> None:
    """Give compared runs the digest of their validation tokens, in place.

    The releases up to 2b6fd98b have recorded only the digest of all data. Such a run takes the
    digest of a later one with the same data. Otherwise that of all data stands for it.
    """
    sections = [summary["data"] for summary in summaries if "data" in summary]
    recorded = [data for data in sections if "validation_digest" in data]
    for data in sections:
        digest = data.get("sha256")
        twins = (twin["validation_digest"] for twin in recorded if twin.get("sha256") == digest)
        data.setdefault("validation_digest", next(twins, digest))


def add_score_digest(score: Any) -> dict[str, Any]:
    """Give a score an empty digest if it is not to be ranked. Raises TypeError.

    2b6fd98b has recorded no tokens. The releases up to 530b505b have generated a chat's first
    answer, whether the loss counted it or not.
    """
    fields = {"digest": "", **score}
    if "exact match" in str(fields.get("variant")) and "chats" not in fields:
        fields["digest"] = ""
    return fields


def add_pings(report: dict[str, Any]) -> dict[str, Any]:
    """Add the ``pings`` to a report of ``doctor`` from a release up to 3d215059.

    It has only the latencies of its timed links. All other pairs get the highest of these.
    """
    if "pings" in report:
        return report
    latency = max((link["latency"] for link in report["links"]), default=0.0)
    pairs = itertools.combinations(range(len(report["ranks"])), 2)
    return report | {"pings": [{"from": a, "to": b, "latency": latency} for a, b in pairs]}
