"""The report of ``thinwire plan``: the candidates, the best one, and why it wins."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from thinwire.console.screen import say
from thinwire.console.words import listed
from thinwire.plan.search import OFF, Candidate
from thinwire.plan.sites import Sites
from thinwire.plan.work import Work

_ROWS = 12


def document(
    work: Work, sites: Sites, candidates: Sequence[Candidate], best: Candidate
) -> dict[str, Any]:
    """Return the results of the search as a JSON document."""
    return {
        "steps": work.steps,
        "best": _row(sites, best),
        "ways": [_row(sites, candidate) for candidate in candidates],
    }


def _row(sites: Sites, candidate: Candidate) -> dict[str, Any]:
    return {
        "kind": candidate.kind,
        "machines": [sites.sites[site].name for site in candidate.layout.order],
        "settings": candidate.settings,
        "step_ms": 1e3 * candidate.step,
        "hours": candidate.seconds / 3600,
        "gigabytes": candidate.nbytes / 1e9,
        "bytes_share": candidate.bytes_share,
        "latency_share": candidate.latency_share,
    }


def show(
    screen: Console, sites: Sites, candidates: Sequence[Candidate], best: Candidate, arguments: str
) -> None:
    """Print the results; ``arguments``: those of the command line, to repeat for the run."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False)
    for name in ("way", "on", "sent"):
        table.add_column(name, overflow="fold")
    for name in ("a step", "in all", "GB", "for\nbytes", "for\nlatency"):
        table.add_column(name, justify="right", no_wrap=True)
    fastest_by_kind = {candidate.kind: candidate for candidate in reversed(candidates)}
    fastest = sorted(fastest_by_kind.values(), key=lambda candidate: candidate.seconds)
    rows = [best, *candidates[:_ROWS], *fastest]
    for candidate in dict.fromkeys(rows):
        names = (sites.sites[site].name for site in candidate.layout.order)
        table.add_row(
            f"{'→ ' if candidate == best else ''}{candidate.kind}",
            escape(", ".join(name.removeprefix("machine ") for name in names)),
            escape(_sent(candidate)),
            f"{1e3 * candidate.step:,.0f} ms",
            duration(candidate.seconds),
            f"{candidate.nbytes / 1e9:,.{3 if candidate.nbytes < 1e10 else 0}f}",
            f"{100 * candidate.bytes_share:.0f} %",
            f"{100 * candidate.latency_share:.0f} %",
        )
    screen.print("", table, "")
    say(
        screen,
        "→ is the way to take; sent: activations / gradients in a pipeline, gradients of replicas; "
        "for bytes, for latency: the part of a step that waits for them.",
    )
    say(screen, verdict(sites, candidates, best))
    for line in commands(sites, best, arguments):
        say(screen, line, whole=True)


def commands(sites: Sites, candidate: Candidate, arguments: str) -> list[str]:
    """Return the commands that start this plan, with ``arguments`` repeated."""
    options = f"{arguments} " * bool(arguments) + " ".join(
        f"--{name} {_quoted(value)}"
        for name, value in candidate.settings.items()
        if name != "nproc"
    )
    names = [sites.sites[site].name for site in candidate.layout.order]
    if len(names) == 1:
        return [f"on {names[0]}: thinwire train {options} --nproc 1"]
    machines = f" --machines {len(names)}" if len(names) > 2 else ""
    order = ", in this order" if len(names) > 2 else ""
    return [
        f"on {listed(names)}{order}: thinwire train {options}{machines} --address HOST",
        f"HOST: the name or the IP address by which the others reach {names[0]}",
    ]


def _sent(candidate: Candidate) -> str:
    """Name the schemes of activations, and of gradients between replicas."""
    schemes = []
    if candidate.layout.ranks > 1:
        schemes.append("torch's own" if candidate.plan == OFF else " / ".join(candidate.plan))
    if candidate.layout.replicas > 1:
        gradients = candidate.gradients.replace(":symmetric", "").replace(",round=stochastic", "")
        schemes.append(gradients + (f", every {candidate.every}" if candidate.every > 1 else ""))
    return "; ".join(schemes) or "–"


def _quoted(value: Any) -> str:
    return f"'{value}'" if "(" in str(value) else str(value)


def verdict(sites: Sites, candidates: Sequence[Candidate], best: Candidate) -> str:
    """Say which candidate wins, and by how much."""
    names = ", then ".join(sites.sites[site].name for site in best.layout.order)
    alone_s = [candidate.seconds for candidate in candidates if candidate.kind == "one machine"]
    if best.kind == "one machine":
        distributed = [candidate for candidate in candidates if candidate.kind != "one machine"]
        if not distributed:
            return f"There is one machine to train on: {duration(best.seconds)}."
        return (
            f"Don't distribute it: {names} alone takes {duration(best.seconds)}, the best way over "
            f"a link {duration(distributed[0].seconds)}."
        )
    line = f"Best: {best.kind} on {names}, {duration(best.seconds)}"
    if alone_s:
        line += f", {min(alone_s) / best.seconds:.1f} times as fast as one machine"
    uncompressed = [
        candidate
        for candidate in candidates
        if (candidate.kind, candidate.gradients in ("", "raw")) == (best.kind, True)
        and candidate.plan in (OFF, ("raw", "raw"))
    ]
    if best.cuts:
        line += f", cut after {', '.join(map(str, best.cuts))} blocks"
    note = ""
    if best != candidates[0]:
        note = " (ways within 2 % of the fastest count as equal, and the simplest is taken)"
    if best.plan == OFF and best.gradients in ("", "raw"):
        return f"{line}. Don't compress: it would gain nothing here{note}."
    if uncompressed and uncompressed[0].seconds > 1.05 * best.seconds:
        ratio = uncompressed[0].seconds / best.seconds
        line += f", and {ratio:.1f} times as fast as without compression"
    if best.every > 1:
        line += (
            f". Between exchanges, {best.every} steps apart, replicas train by themselves: compare "
            "losses before you rely on it"
        )
    return f"{line}{note}."


def duration(seconds: float) -> str:
    """Format a duration: ``45 s``, ``12 min``, ``3.4 h``, ``2.1 days``."""
    for unit, size, most in (("s", 1, 120), ("min", 60, 7200), ("h", 3600, 172800)):
        if seconds < most:
            return f"{seconds / size:.3g} {unit}"
    return f"{seconds / 86400:,.1f} days"


def on_adapters(work: Work, candidates: Sequence[Candidate], dtype: str) -> str:
    """Say how replicas compare with a pipeline where adapters learn alone."""
    size = sum(block.frozen_bytes for block in work.blocks) / 1e9
    seconds = {candidate.kind: candidate.seconds for candidate in reversed(candidates)}
    line = f"Replicas send only the gradients of {work.parameters:,} parameters"
    if "data parallel" not in seconds:
        smaller = "" if dtype == "nf4" else "; try --model.dtype nf4"
        return f"{line}, but each needs room for {size:.2g} GB of frozen weights{smaller}."
    line += f", and the frozen weights ({size:.2g} GB) fit each machine"
    if "pipeline" in seconds:
        line += (
            f": {seconds['pipeline'] / seconds['data parallel']:.1f} times as fast as a pipeline"
        )
    return f"{line}."
