"""Detailed reports of a run: messages and bits of each link, and the cost of coding."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table

from thinwire.app.planning.estimate.storage import describe_disk_writes
from thinwire.counters import link_name
from thinwire.utils.console.screen import new_table
from thinwire.utils.console.words import listed


def describe_details(summary: Mapping[str, Any]) -> list[str]:
    """Return the sentences that accompany the tables of a complete run."""
    links = summary["links"]
    lines = [
        describe_bits(summary),
        _describe_prefix_saving(summary),
        describe_prediction_gain(links),
        summary["bound"]["sentence"],
        describe_disk_writes(summary),
        describe_skipped_messages(links),
    ]
    if links:
        lines.append(describe_codec_cpu(summary["cpu"]))
    return [line for line in lines if line]


def describe_bits(summary: Mapping[str, Any]) -> str | None:
    """Describe the average bits over the whole run, and the share of visits to cached samples."""
    bits = {d: b for d, b in summary["bits_per_value"].items() if b is not None}
    if not bits:
        return None
    text = "Over the whole run: " + ", ".join(f"{b:.2f} bits a value {d}" for d, b in bits.items())
    rates = [link["hit_rate"] for link in summary["links"] if link["hit_rate"]]
    return f"{text}; {100 * min(rates):.0f} % of visits hit the cache." if rates else f"{text}."


def _describe_prefix_saving(summary: Mapping[str, Any]) -> str | None:
    """Describe what a shared prefix has saved; None if it has saved nothing."""
    saving = summary["prefix_saving"]
    if not saving:
        return None
    text = f"A shared prefix saved about {100 * saving:.0f} % of the positions"
    if summary["links"]:
        text += " and of their traffic, on top of the compression"
    return f"{text}."


def describe_prediction_gain(links: list[dict[str, Any]]) -> str | None:
    """Describe the gain of prediction on each link; None if there was none or it is unmeasured."""
    parts = []
    for link in links:
        gains = [f"{kind} {db:.1f}" for kind, db in link["gain_db"].items()]
        if gains:
            parts.append(f"{_format_link_name(link, links)} {', '.join(gains)}")
    if not parts:
        return None
    return f"Prediction gain in dB (6 dB save one bit per value): {'; '.join(parts)}."


def describe_codec_cpu(cpu: list[dict[str, float]]) -> str:
    """Describe the highest CPU cost of compression on any rank, from a summary's ``cpu``."""
    busiest = max(cpu, key=lambda rank: rank["codec_share"])
    return (
        f"Compression took {100 * busiest['codec_share']:.1f} % of a rank's CPU time: "
        f"{busiest['codec_ms']:.1f} ms of {busiest['step_ms']:.0f} ms a step."
    )


def describe_skipped_messages(links: list[dict[str, Any]]) -> str | None:
    """Describe how many messages of frozen stages were skipped; None if there were none."""
    forward = [link for link in links if link["direction"] == "forward"]
    skipped = sum(link["rested"] for link in forward)
    if not skipped:
        return None
    total = skipped + sum(link["messages"] for link in forward)
    return (
        f"Of {total:,} messages forward {skipped:,} were neither computed nor sent: the stages "
        "before them are frozen, and the receiver has cached their outputs."
    )


def build_link_table(
    links: list[dict[str, Any]], exchanges: Sequence[dict[str, Any]] = ()
) -> Table:
    """Build a table of 80 columns with a row for each link, each kind of its traffic, and each
    rank's traffic to other replicas."""
    headings = ("link", "messages", "payload", "header", "bits", "steady", "x fp32", "x bf16")
    table = new_table("Messages of training, in MB and bits per value", *headings)
    for link in links:
        bits = link["steady_bits_per_value"]
        steady = "–" if bits is None else f"{bits:.2f}"
        table.add_row(_format_link_name(link, links), *_format_traffic_cells(link, steady))
        for kind, counts in link["kinds"].items():
            table.add_row(f"  {kind}", *_format_traffic_cells(counts, ""), style="dim")
        if link["rested"]:
            table.add_row("  skipped", f"{link['rested']:,}", style="dim")
    for exchange in exchanges:
        table.add_row(f"rank {exchange['rank']} to replicas", *_format_traffic_cells(exchange, ""))
    return table


def describe_codecs(
    links: Sequence[dict[str, Any]], exchanges: Sequence[dict[str, Any]] = ()
) -> str:
    """Describe which codec or scheme each link uses."""
    by_codec: dict[str, list[str]] = {}
    for link in links:
        by_codec.setdefault(link["codec"], []).append(_format_link_name(link, links))
    for exchange in exchanges[:1]:
        shares = f", now {format_shares(exchange['shares'])}," if "shares" in exchange else ""
        by_codec.setdefault(exchange["exchange"] + shares, []).append("to replicas")
    return f"Codecs: {'; '.join(f'{codec} {listed(on)}' for codec, on in by_codec.items())}."


def format_shares(shares: Mapping[str, float]) -> str:
    """Describe the share of the gradients that each exchange averages, the largest first."""
    ranked = sorted((share, exchange) for exchange, share in shares.items() if share >= 0.005)
    return ", ".join(f"{100 * share:.0f} % in {exchange}" for share, exchange in reversed(ranked))


def _format_link_name(link: dict[str, Any], links: Sequence[dict[str, Any]]) -> str:
    """Return the name of one of ``links``, with its replica if there are several."""
    replica = f"replica {link['replica']} " if any(entry["replica"] for entry in links) else ""
    return replica + link_name(link["edge"], link["direction"])


def _format_traffic_cells(traffic: dict[str, Any], steady: str) -> list[str]:
    """Return the cells of a row after its name; ``steady`` fills the column of that name."""
    sent = [
        f"{traffic['messages']:,}",
        f"{traffic['payload_bytes'] / 1e6:.2f}",
        f"{traffic['header_bytes'] / 1e6:.3f}",
    ]
    if not traffic["values"]:
        return sent
    bits = 8 * (traffic["payload_bytes"] + traffic["header_bytes"]) / traffic["values"]
    return [*sent, f"{bits:.2f}", steady, f"{32 / bits:.2f}", f"{16 / bits:.2f}"]
