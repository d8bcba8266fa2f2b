"""The report of ``thinwire plan``: the candidates, the best one, and why it wins."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from thinwire.app.planning.arrange.candidates import OFF, Candidate, Constraints
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Sites
from thinwire.app.planning.estimate.storage import has_references
from thinwire.app.planning.estimate.work import ModelWorkload
from thinwire.app.planning.resolve.budgets import abbreviate_budget_spec
from thinwire.utils.console.screen import say
from thinwire.utils.console.words import format_microbatches, listed, typed
from thinwire.utils.units import bytes_text

NF4_OPTION = "--model.dtype nf4"
_MAX_ROWS = 12
_MUCH_FASTER = 1.15


def results_to_dict(
    search: Search, candidates: Sequence[Candidate], best: Candidate, changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the results of the search as a JSON document; all candidates need ``changes``.

    Keys:
        steps: The number of steps of the run.
        best, ways: The chosen arrangement and all simulated ones. Each has its ``kind``,
            ``machines``, ``memory``, ``settings``, ``step_ms``, ``hours``, its traffic in
            ``gigabytes``, and the ``cached_share`` of the samples.
    """
    return {
        "steps": search.work.steps,
        "best": _candidate_to_dict(search, best, changes),
        "ways": [_candidate_to_dict(search, candidate, changes) for candidate in candidates],
    }


def _candidate_to_dict(
    search: Search, candidate: Candidate, changes: Mapping[str, Any]
) -> dict[str, Any]:
    return {
        "kind": candidate.kind,
        "machines": [search.sites.sites[site].name for site in candidate.layout.order],
        "memory": [need.total for need in search.balancer.rank_memory(candidate)],
        "settings": {"nproc": len(candidate.layout.order), **changes, **candidate.settings},
        "step_ms": 1e3 * candidate.step,
        "hours": candidate.seconds / 3600,
        "gigabytes": candidate.nbytes / 1e9,
        "bytes_share": candidate.bytes_share,
        "latency_share": candidate.latency_share,
        "cached_share": candidate.cached if has_references(candidate.plan[0]) else 0.0,
    }


def print_results(
    screen: Console,
    sites: Sites,
    candidates: Sequence[Candidate],
    best: Candidate,
    arguments: str,
    work: ModelWorkload | None = None,
) -> None:
    """Print the results. The command line's ``arguments`` are repeated in the run's commands."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False)
    for name in ("way", "on", "sent"):
        table.add_column(name, overflow="fold")
    for name in ("a step", "in all", "GB", "for\nbytes", "for\nlatency"):
        table.add_column(name, justify="right", no_wrap=True)
    fastest_by_kind = {candidate.kind: candidate for candidate in reversed(candidates)}
    fastest = sorted(fastest_by_kind.values(), key=lambda candidate: candidate.seconds)
    rows = [best, *candidates[:_MAX_ROWS], *fastest]
    for candidate in dict.fromkeys(rows):
        names = (sites.sites[site].name for site in candidate.layout.order)
        table.add_row(
            f"{'→ ' if candidate == best else ''}{candidate.kind}",
            escape(", ".join(name.removeprefix("machine ") for name in names)),
            escape(_format_codecs(candidate, work)),
            f"{1e3 * candidate.step:,.0f} ms",
            format_duration(candidate.seconds),
            f"{candidate.nbytes / 1e9:,.{3 if candidate.nbytes < 1e10 else 0}f}",
            f"{100 * candidate.bytes_share:.0f} %",
            f"{100 * candidate.latency_share:.0f} %",
        )
    screen.print("", table, "")
    say(
        screen,
        "→ is the way to take; sent: activations / gradients in a pipeline, gradients of replicas; "
        "GB: all traffic; for bytes, for latency: the part of a step that waits for them.",
    )
    say(screen, format_verdict(sites, candidates, best))
    for line in format_commands(sites, best, arguments):
        say(screen, line)


def format_commands(sites: Sites, candidate: Candidate, arguments: str) -> list[str]:
    """Return the commands that start this plan, with ``arguments`` repeated."""
    settings = candidate.settings
    options = " ".join(f"--{name} {_quote_value(value)}" for name, value in settings.items())
    if arguments:
        options = f"{arguments} {options}"
    first, *others = (sites.sites[site].name for site in candidate.layout.order)
    if not others:
        return [f"on {first}: thinwire train {options} --nproc 1"]
    order = ", one after the other" if len(others) > 1 else ""
    return [
        f"on {first}: thinwire start {options} --nodes {1 + len(others)}",
        f"on {listed(others)}{order}: the line with thinwire join that it shows",
    ]


def explain_choices(
    search: Search, candidates: Sequence[Candidate], best: Candidate, weights: str
) -> list[str]:
    """Return the lines in which a run says how it was arranged, and why.

    ``weights`` describes the dtype and the reason for it.
    """
    machines = _describe_machines(search)
    needs = listed([bytes_text(need.total) for need in search.balancer.rank_memory(best)])
    checkpointing = "activation checkpointing" if best.recompute else "no activation checkpointing"
    if best.thresholds:
        checkpointing += f" above {listed([f'{tokens:,}' for tokens in best.thresholds])} tokens"
    if best.offloads_tables:
        weights += ", embeddings in RAM"
    means = listed([weights, format_microbatches(best.microbatches, best.tokens), checkpointing])
    fixed = search.fixed
    is_fixed = fixed.microbatches or fixed.tokens or fixed.recompute is not None
    reason = "the fastest that fits with your settings" if is_fixed else "the fastest that fits"
    arrangement = _describe_layout(search, best)
    if len(search.sites.sites) > 1:  # A single device has not been timed.
        arrangement += f"; {_compare_step_times(search, candidates, best)}"
    lines = [
        f"machines: {machines}",
        f"arrangement: {arrangement}",
        f"memory: about {needs} without the libraries, with {means}, which is {reason}",
    ]
    if len(best.layout.order) > 1:
        codecs = _format_codecs(best, search.work)
        lines.append(f"codecs: {codecs}, the finest of those that make the run fastest")
    return lines


def describe_time(search: Search, best: Candidate, is_new: bool) -> str:
    """Say how long training takes, and how long it would take on the first machine alone.

    Of a run that has begun, only the time of a step is known.
    """

    def format_time(candidate: Candidate) -> str:
        step = f"{format_duration(candidate.step)} a step"
        return f"{format_duration(candidate.seconds)} ({step})" if is_new else step

    line = f"training takes about {format_time(best)}"
    machines = len(best.count_processes(search.sites))
    if machines == 1:
        return line
    line += f" on {machines} machines"
    # The user's settings may have kept a single machine out of the search.
    single = search.constrain(machines=(0,), replicas=None, ranks=None, every=None, schedule=None)
    candidates = single.find_candidates()
    if not candidates:
        return f"{line}; one machine alone lacks the memory for it"
    return f"{line}; one machine would take {format_time(single.choose_simplest(candidates))}"


def _describe_machines(search: Search) -> str:
    """Describe the memory and the speed of each device, and the slowest link."""
    sites = search.sites.sites
    step_seconds = [
        sum(sum(block.fixed) + search.work.batch * sum(block.sample) for block in site.times)
        for site in sites
    ]
    parts = []
    for site, seconds in zip(sites, step_seconds, strict=True):
        name = site.name if site.device in site.name else f"{site.name} ({site.device})"
        part = f"{name} offers {bytes_text(site.memory)}"
        if len(sites) > 1:
            part += f" at speed {min(step_seconds) / seconds:.2f}"
        if site.is_busy:
            part += " (it seems busy)"
        parts.append(part)
    if len(search.sites.machines) > 1:
        rate = min(search.sites.rates.values())
        latency = max(map(max, search.sites.latency))
        parts.append(f"the slowest link has {rate / 1e6:,.1f} Mbit/s and {1e3 * latency:.1f} ms")
    return "; ".join(parts)


def _describe_layout(search: Search, best: Candidate) -> str:
    names = [search.sites.sites[site].name for site in best.layout.order]
    if len(names) == 1:
        return f"{names[0]} alone"
    shares = f"{listed([*map(str, best.shares)])} {search.work.sample_noun}s of a step"
    if not best.cuts:
        return f"replicas on {listed(names)}, with {shares}"
    held = search.balancer.list_spans(best)[: best.layout.ranks]
    blocks = listed([str(sum(map(len, spans))) for spans in held])
    replicas = best.layout.replicas
    if replicas == 1:
        return f"a pipeline over {listed(names)}, with {blocks} blocks"
    return f"{replicas} pipelines over {listed(names)}, with {blocks} blocks and {shares}"


def _compare_step_times(search: Search, candidates: Sequence[Candidate], best: Candidate) -> str:
    """Say how long a step takes, and how long it would in other arrangements."""
    line = f"about {format_duration(best.step)} a step"
    idle = [site.name for k, site in enumerate(search.sites.sites) if k not in best.layout.order]
    if len(best.layout.order) == 1:
        line += ", since one machine alone is as fast as any arrangement of several"
    elif idle:
        line += f", and no faster with {listed(idle)}"
    fastest = {candidate.kind: candidate for candidate in reversed(candidates)}
    kinds = {"one machine": "one machine", "pipeline": "a pipeline", "data parallel": "replicas"}
    others = []
    for kind, name in kinds.items():
        if kind == best.kind:
            continue
        if kind in fastest:
            others.append(f"{name}: {format_duration(fastest[kind].step)}")
        elif _is_searched(kind, search.fixed):
            others.append(f"{name}: no fit")
    return f"{line} ({'; '.join(others)})" if others else line


def _is_searched(kind: str, fixed: Constraints) -> bool:
    """Return whether the user's settings leave a kind of arrangement to the search."""
    if fixed.every:  # Local steps are a kind of their own.
        return False
    if kind == "data parallel":
        return fixed.replicas != 1 and fixed.ranks in (None, 1)
    if (fixed.uses_all or fixed.machines) and (kind == "one machine" or fixed.ranks):
        return False
    return fixed.replicas in (None, 1)


def choose_first_machine(search: Search, ways: Sequence[Candidate], best: Candidate) -> Candidate:
    """Return ``best``, unless it pays to start the run on another machine, in one of ``ways``."""
    other = search.choose_simplest(ways)
    return other if other.layout.order[0] and other.seconds * _MUCH_FASTER <= best.seconds else best


def compare_with_nf4(seconds: float, nf4_seconds: float) -> str:
    """Say how long a run in five or six bits would take in NF4."""
    return (
        f"With {NF4_OPTION}, which rounds the weights more coarsely, it takes about "
        f"{format_duration(nf4_seconds)} instead of {format_duration(seconds)}."
    )


def faster_nf4_note(best: Candidate, in_nf4: Candidate, dtype: str) -> str | None:
    """Return a note if a run in five or six bits would be much faster in NF4."""
    ratio = best.seconds / in_nf4.seconds
    if ratio < _MUCH_FASTER:
        return None
    return (
        f"note: the weights are in {dtype}, the finest type that fits; with {NF4_OPTION}, which "
        f"rounds them more coarsely, the run would be {ratio:.1f} times as fast"
    )


def faster_first_host_note(search: Search, ways: list[Candidate], best: Candidate) -> str | None:
    """Return a note if the run would be much faster with another machine as the first."""
    other = choose_first_machine(search, ways, best)
    if other is best:
        return None
    name = search.sites.sites[other.layout.order[0]].name
    subject = f"{name} alone" if len(other.layout.order) == 1 else f"started on {name}, the run"
    return f"note: {subject} would be {best.seconds / other.seconds:.1f} times as fast"


def _format_codecs(candidate: Candidate, work: ModelWorkload | None) -> str:
    """Name the schemes of activations, and of gradients between replicas."""
    schemes = []
    if candidate.layout.ranks > 1:
        forward, backward = map(abbreviate_budget_spec, candidate.plan)
        if candidate.cached < 1:
            forward += f" with room for {100 * candidate.cached:.0f} % of the samples"
        if work and work.side_tensor and work.blocks[candidate.cuts[-1] - 1].has_gradients:
            added = abbreviate_budget_spec(work.side_tensor.choose_spec(candidate.plan[0]))
            forward += f" + {added}"
        schemes.append("torch's own" if candidate.plan == OFF else f"{forward} / {backward}")
    if candidate.layout.replicas > 1:
        gradients = candidate.gradients.replace(":symmetric", "").replace(",round=stochastic", "")
        schemes.append(gradients + (f", every {candidate.every}" if candidate.every > 1 else ""))
    return "; ".join(schemes) or "–"


def _quote_value(value: Any) -> str:
    return f"'{value}'" if "(" in str(value) else typed(value)


def format_verdict(sites: Sites, candidates: Sequence[Candidate], best: Candidate) -> str:
    """Say which candidate wins, and by how much."""
    separator = ", then " if best.cuts else ", "
    names = separator.join(sites.sites[site].name for site in best.layout.order)
    alone_s = [candidate.seconds for candidate in candidates if candidate.kind == "one machine"]
    if best.kind == "one machine":
        distributed = [candidate for candidate in candidates if candidate.kind != "one machine"]
        if not distributed:
            return f"There is one machine to train on: {format_duration(best.seconds)}."
        line = f"Don't distribute it: {names} alone takes {format_duration(best.seconds)}"
        exact = [candidate for candidate in distributed if candidate.every <= 1]
        if exact:
            line += f", the best way over a link {format_duration(exact[0].seconds)}"
        return f"{line}{_explain_faster_ways(candidates, best)}."
    line = f"Best: {best.kind} on {names}, {format_duration(best.seconds)}"
    if alone_s:
        line += f", {min(alone_s) / best.seconds:.1f} times as fast as one machine"
    uncompressed = [
        candidate
        for candidate in candidates
        if candidate.kind == best.kind
        and candidate.gradients in ("", "raw")
        and candidate.plan in (OFF, ("raw", "raw"))
    ]
    if best.cuts:
        line += f", cut after {', '.join(map(str, best.cuts))} blocks"
    note = _explain_faster_ways(candidates, best)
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


def _explain_faster_ways(candidates: Sequence[Candidate], best: Candidate) -> str:
    """Return a remark on why the fastest candidate is not the best, or nothing if it is."""
    fastest = candidates[0]
    if fastest.every > 1 and best.every <= 1 and fastest.seconds < 0.95 * best.seconds:
        return (
            f" (local steps would take {format_duration(fastest.seconds)}, but change the result)"
        )
    if best != fastest:
        return " (ways within 2 % of the fastest count as equal, and the simplest is taken)"
    return ""


def format_duration(seconds: float) -> str:
    """Format a duration: ``45 s``, ``12 min``, ``3.4 h``, ``2.1 days``."""
    for unit, size, limit in (("s", 1, 120), ("min", 60, 7200), ("h", 3600, 172800)):
        if seconds < limit:
            return f"{seconds / size:.3g} {unit}"
    return f"{seconds / 86400:,.1f} days"


def compare_lora_layouts(work: ModelWorkload, candidates: Sequence[Candidate], dtype: str) -> str:
    """Compare data parallelism with pipeline parallelism for a run that trains only adapters."""
    size = (sum(b.weights for b in work.blocks) - work.shared - 4 * work.parameters) / 1e9
    seconds = {candidate.kind: candidate.seconds for candidate in reversed(candidates)}
    line = f"Replicas send only the gradients of {work.parameters:,} parameters"
    if "data parallel" not in seconds:
        smaller = "" if dtype == "nf4" else f"; try {NF4_OPTION}"
        return f"{line}, but each needs room for {size:.2g} GB of frozen weights{smaller}."
    line += f", and the frozen weights ({size:.2g} GB) fit each machine"
    if "pipeline" in seconds:
        ratio = seconds["pipeline"] / seconds["data parallel"]
        line += f": {ratio:.1f} times as fast as a pipeline"
    return f"{line}."
