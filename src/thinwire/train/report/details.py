"""Detailed reports of a run: messages and bits of each link, and the cost of coding."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table

from thinwire.counters import link_name
from thinwire.planning.estimate.storage import disk_sentence
from thinwire.utils.console.screen import new_table
from thinwire.utils.console.words import listed


def sentences(summary: Mapping[str, Any]) -> list[str]:
    """Return the sentences that accompany the tables of a complete run."""
    links = summary["links"]
    lines = [bits_sentence(summary), _prefix_sentence(summary), gains_sentence(links)]
    lines += [summary["bound"]["sentence"], disk_sentence(summary), skipped_sentence(links)]
    if links:
        lines.append(compression_sentence(summary["cpu"]))
    return [line for line in lines if line]


def bits_sentence(summary: Mapping[str, Any]) -> str | None:
    """Describe the average bits over the whole run, and the share of visits to cached samples."""
    bits = {d: b for d, b in summary["bits_per_value"].items() if b is not None}
    if not bits:
        return None
    text = "Over the whole run: " + ", ".join(f"{b:.2f} bits a value {d}" for d, b in bits.items())
    rates = [link["hit_rate"] for link in summary["links"] if link["hit_rate"]]
    return f"{text}; {100 * min(rates):.0f} % of visits hit the cache." if rates else f"{text}."


def _prefix_sentence(summary: Mapping[str, Any]) -> str | None:
    """Describe what a shared prefix has saved. Earlier releases did not record that."""
    saving = summary.get("prefix_saving")
    if not saving:
        return None
    text = f"A shared prefix saved about {100 * saving:.0f} % of the positions"
    if summary["links"]:
        text += " and of their traffic, on top of the compression"
    return f"{text}."


def gains_sentence(links: list[dict[str, Any]]) -> str | None:
    """Describe the gain of prediction on each link; None if there was none or it is unmeasured."""
    parts = []
    for link in links:
        gains = [f"{kind} {db:.1f}" for kind, db in link["gain_db"].items()]
        if gains:
            parts.append(f"{_named(link, links)} {', '.join(gains)}")
    if not parts:
        return None
    return f"Prediction gain in dB (6 dB save one bit per value): {'; '.join(parts)}."


def compression_sentence(cpu: list[dict[str, float]]) -> str:
    """Describe the highest CPU cost of compression on any rank, from a summary's ``cpu``."""
    most = max(cpu, key=lambda rank: rank["codec_share"])
    return (
        f"Compression took {100 * most['codec_share']:.1f} % of a rank's CPU time: "
        f"{most['codec_ms']:.1f} ms of {most['step_ms']:.0f} ms a step."
    )


def skipped_sentence(links: list[dict[str, Any]]) -> str | None:
    """Describe how many messages of frozen stages were skipped; None if there were none."""
    forward = [link for link in links if link["direction"] == "forward"]
    rested = sum(link["rested"] for link in forward)
    if not rested:
        return None
    total = rested + sum(link["messages"] for link in forward)
    return (
        f"Of {total:,} messages forward {rested:,} were neither computed nor sent: the stages "
        "before them are frozen, and the receiver has cached their outputs."
    )


def link_table(links: list[dict[str, Any]], exchanges: Sequence[dict[str, Any]] = ()) -> Table:
    """Build a table of 80 columns with a row for each link, each kind of its traffic, and each
    rank's traffic to other replicas."""
    headings = ("link", "messages", "payload", "header", "bits", "steady", "x fp32", "x bf16")
    table = new_table("Messages of training, in MB and bits per value", *headings)
    for link in links:
        bits = link["steady_bits_per_value"]
        steady = "–" if bits is None else f"{bits:.2f}"
        table.add_row(_named(link, links), *_cells(link, steady))
        for kind, part in link["kinds"].items():
            table.add_row(f"  {kind}", *_cells(part, ""), style="dim")
        if link["rested"]:
            table.add_row("  skipped", f"{link['rested']:,}", style="dim")
    for exchange in exchanges:
        table.add_row(f"rank {exchange['rank']} to replicas", *_cells(exchange, ""))
    return table


def codecs_sentence(
    links: Sequence[dict[str, Any]], exchanges: Sequence[dict[str, Any]] = ()
) -> str:
    """Describe which codec or scheme each link uses."""
    by_codec: dict[str, list[str]] = {}
    for link in links:
        by_codec.setdefault(link["codec"], []).append(_named(link, links))
    for exchange in exchanges[:1]:
        shares = f", now {shares_text(exchange['shares'])}," if "shares" in exchange else ""
        by_codec.setdefault(exchange["exchange"] + shares, []).append("to replicas")
    return f"Codecs: {'; '.join(f'{codec} {listed(on)}' for codec, on in by_codec.items())}."


def shares_text(shares: Mapping[str, float]) -> str:
    """Describe the share of the gradients that each exchange averages, the largest first."""
    most = sorted((share, exchange) for exchange, share in shares.items() if share >= 0.005)
    return ", ".join(f"{100 * share:.0f} % in {exchange}" for share, exchange in reversed(most))


def _named(link: dict[str, Any], links: Sequence[dict[str, Any]]) -> str:
    """Return the name of one of ``links``, with its replica if there are several."""
    replica = f"replica {link['replica']} " if any(entry["replica"] for entry in links) else ""
    return replica + link_name(link["edge"], link["direction"])


def _cells(traffic: dict[str, Any], steady: str) -> list[str]:
    """Return the cells of a row after its name; ``steady`` fills the column of that name."""
    sent = [
        f"{traffic['messages']:,}",
        f"{traffic['payload_bytes'] / 1e6:.2f}",
        f"{traffic['header_bytes'] / 1e6:.3f}",
    ]
    if not traffic["values"]:
        return sent
    bits = 8 * (traffic["payload_bytes"] + traffic["header_bytes"]) / traffic["values"]
    return [
        *sent,
        f"{bits:.2f}",
        steady,
        f"{32 / bits:.2f}",
        f"{16 / bits:.2f}",
    ]
