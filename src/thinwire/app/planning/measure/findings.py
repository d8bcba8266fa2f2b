"""Problems that the measurements reveal, and how to fix them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

_HIGH_LATENCY_S = 0.005  # above this, TCP's windows and slow start matter
_LANES_GAIN = 1.3  # if several connections are this much faster, a single one is limited by TCP
_JITTER_SHARE = 0.5
_MAX_PACKET_LOSS = 0.003  # of all packets
_CLOCK_OFFSET_S = 2.0
_RATE_RATIO = 1.5
_SLOW_DISK = 50.0  # MB/s


class Finding(NamedTuple):
    """A problem, and what to do about it."""

    problem: str
    advice: str


def list_problems(
    ranks: Sequence[Mapping[str, Any]], links: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Return one line for each problem that makes a run slower than it could be, or wrong."""
    problems = [
        *_find_version_issues(ranks),
        *_find_host_issues(ranks),
        *_find_network_issues(ranks, links),
        *_find_link_issues(ranks, links),
    ]
    return [f"{problem}: {advice}" for problem, advice in dict.fromkeys(problems)]


def _format_per_rank(ranks: Sequence[Mapping[str, Any]], key: str) -> str:
    return ", ".join(f"rank {n} has {rank[key]}" for n, rank in enumerate(ranks))


def _find_version_issues(ranks: Sequence[Mapping[str, Any]]) -> Iterator[Finding]:
    for key in ("thinwire", "torch"):
        if len({rank[key] for rank in ranks}) > 1:
            yield Finding(
                f"{key} differs ({_format_per_rank(ranks, key)})", "install the same everywhere"
            )


def _find_host_issues(ranks: Sequence[Mapping[str, Any]]) -> Iterator[Finding]:
    for number, rank in enumerate(ranks):
        location = f"rank {number} on {rank['host']}"
        if rank["why_eager"]:
            yield Finding(
                f"{location} has no compiled kernels ({rank['why_eager']})",
                "codecs take many times as long; install a compiler, or another wheel",
            )
        processes = [other for other in ranks if other["host"] == rank["host"]]
        threads = sum(other["threads"] for other in processes)
        if rank["cores"] and threads > rank["cores"]:
            yield Finding(
                f"the {len(processes)} processes on {rank['host']} have {threads} threads for "
                f"{rank['cores']} cores",
                f"set --threads {max(1, rank['cores'] // len(processes))}",
            )
        elif rank["cores"] and rank["load"] > rank["cores"] + len(processes):
            yield Finding(
                f"{rank['host']} is busy (load {rank['load']:.1f} on {rank['cores']} cores)",
                "find out with what; times here are those of a busy machine",
            )
        if processes[0] is not rank:
            continue  # report each machine once
        if rank["disk_mb_per_s"] is not None and rank["disk_mb_per_s"] < _SLOW_DISK:
            yield Finding(
                f"the disk of {rank['host']} writes {rank['disk_mb_per_s']:.0f} MB/s",
                "keep checkpoints elsewhere with --checkpoint.dir",
            )
        if abs(rank["clock_s"]) > _CLOCK_OFFSET_S:
            yield Finding(
                f"the clock of {rank['host']} is {rank['clock_s']:+.0f} s from that of rank 0",
                "run an NTP service, or logs can't be compared",
            )


def _find_network_issues(
    ranks: Sequence[Mapping[str, Any]], links: Sequence[Mapping[str, Any]]
) -> Iterator[Finding]:
    several_hosts = len({rank["host"] for rank in ranks}) > 1
    for number, rank in enumerate(ranks):
        if several_hosts and str(rank["address"]).startswith("127."):
            yield Finding(
                f"{rank['host']} listens at {rank['address']}, where others can't reach it",
                "set GLOO_SOCKET_IFNAME to the interface that they can",
            )
        elif several_hosts and str(rank["named"]).startswith("127."):
            yield Finding(
                f"the name of {rank['host']} stands for {rank['named']} there, which does no harm "
                f"here, since {rank['address']} is taken",
                f"for other programs write {rank['address']} into its /etc/hosts",
            )
        far = any(
            number in (link["from"], link["to"])
            and link["latency"] > _HIGH_LATENCY_S
            and not link["emulated"]
            for link in links
        )
        loss = rank["tcp"].get("loss") or 0.0
        congestion = rank["tcp"].get("congestion")
        if far and loss > _MAX_PACKET_LOSS and congestion != "bbr":
            yield Finding(
                f"{rank['host']} loses {100 * loss:.1f} % of its packets, and has no BBR",
                "modprobe tcp_bbr; sysctl -w net.ipv4.tcp_congestion_control=bbr. Without it, only "
                "thinwire start and join make up for losses, with several connections",
            )
        if far and rank["tcp"]["slow_start_after_idle"] == "1":
            yield Finding(
                f"connections of {rank['host']} begin slowly after each pause",
                "sysctl -w net.ipv4.tcp_slow_start_after_idle=0",
            )
    if several_hosts and len({rank["mtu"] for rank in ranks}) > 1:
        yield Finding(
            f"packets differ in size ({_format_per_rank(ranks, 'mtu')})",
            "set the same MTU on all hosts",
        )


def _find_link_issues(
    ranks: Sequence[Mapping[str, Any]], links: Sequence[Mapping[str, Any]]
) -> Iterator[Finding]:
    for link in links:
        if ranks[link["from"]]["host"] == ranks[link["to"]]["host"] and not link["emulated"]:
            continue  # no network lies between them
        ends = f"{link['from']} to {link['to']}"
        connection_rate = max(link["rate_out"], link["rate_in"])
        lanes_rate = link["rate_lanes"] or 0.0
        if link["latency"] > _HIGH_LATENCY_S / 5 and lanes_rate > _LANES_GAIN * connection_rate:
            window_mb = lanes_rate * 2 * link["latency"] / 8e6
            yield Finding(
                f"one connection from {ends} has {connection_rate / 1e6:.0f} Mbit/s, several have "
                f"{lanes_rate / 1e6:.0f}",
                f"let TCP keep {window_mb:.1f} MB under way: raise net.ipv4.tcp_rmem and tcp_wmem",
            )
        if link["latency"] > _HIGH_LATENCY_S and link["jitter"] > _JITTER_SHARE * link["latency"]:
            yield Finding(
                f"the latency from {ends} is unsteady ({1e3 * link['latency']:.0f} ms, often "
                f"{1e3 * link['jitter']:.0f} more)",
                "look for Wi-Fi, or for others on the link",
            )
        out = link["rate_out"]
        into = link["rate_in"]
        if max(out, into) > _RATE_RATIO * min(out, into) and min(out, into) < 1e9:
            slow, fast = sorted((out, into))
            yield Finding(
                f"from {ends} one way is slower ({slow / 1e6:.0f} and {fast / 1e6:.0f} Mbit/s)",
                "thinwire plan finds which rank should come first",
            )
