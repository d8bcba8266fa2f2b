"""``thinwire inspect``: show the state of a run from its folder, while it trains or afterwards.

It reads the files on this machine and starts no process. All files of all checkpoints are verified
against their digests.
"""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from thinwire.config import by_name, spelling
from thinwire.config.config import ConfigError
from thinwire.counters import LinkCounters, link_name
from thinwire.planning.estimate import storage
from thinwire.store import is_held
from thinwire.train.checkpoint import checkpoint_part, metrics, run_folder
from thinwire.train.checkpoint.checkpoints import key_of
from thinwire.train.checkpoint.states import _parts, _rank_folders
from thinwire.train.report import details, overview
from thinwire.train.report.traffic import total_of
from thinwire.utils.console.screen import console, new_table, say
from thinwire.utils.console.words import _microbatches_text, counted
from thinwire.utils.units import bytes_text

#: The keys of a stored reference's description that are shown.
_SHOWN = ("edge", "direction", "role", "scheme", "keys", "bytes", "precision")


def inspect(folder: Path, as_json: bool, resume_command: Callable[[Path], str]) -> int:
    """Print the state of the run in ``folder``, and return the exit code. Raises ConfigError.

    ``resume_command`` returns the command line that resumes the run in a folder.
    """
    if folder.is_file():
        raise ConfigError(f"{folder} is a file; name the folder of a run")
    document = describe(folder)
    if as_json:
        print(json.dumps(document, indent=2))
    else:
        screen = console(to_stderr=False)
        _show(document, screen, resume_command)
        summary = _summary(folder)
        if summary:
            for line in (*overview.gradients_sentences(summary), *details.sentences(summary)):
                say(screen, line)
    return 0


def describe(folder: Path) -> dict[str, Any]:
    """Describe the run and its checkpoints on this machine as JSON values; see
    docs/reference/run-folder.md."""
    identity = run_folder.read(folder)
    config = by_name.build(spelling.read_toml(folder / spelling.CONFIG_FILE))
    if config.compare:
        raise ConfigError(
            f"{folder} holds compared runs; inspect one of them, as {folder / 'compressed'}"
        )
    parts = list(dict.fromkeys([folder, *map(Path, identity.get("parts", []))]))
    states, intact = _parts(parts, identity["run"])
    newest = _newest_complete(intact)
    of_replica = config.ranks * config.parallel.tensor
    links = _links(newest, of_replica)
    exchanges = _exchanges(newest)
    records = [record for record in metrics.read_metrics(folder) if "loss" in record]
    saved = [part.manifest["step"] for part in intact]
    directions = ["forward", "backward"]
    if config.parallel.data > 1:
        directions.append("gradients")
    return {
        "folder": str(folder),
        "run": identity["run"],
        "running": any(map(is_held, [folder, *(path for _, path in _rank_folders(parts))])),
        "complete": (folder / metrics.SUMMARY).exists() or "compensated" in identity,
        "step": max([0, *(record["step"] for record in records), *saved]),
        "steps": identity.get("steps"),
        "plan": {
            direction: (identity.get("plan") or {}).get(direction, getattr(config.plan, direction))
            for direction in directions
        },
        "schedule": config.pipeline.schedule,
        "replicas": config.parallel.data,
        "stages": config.pipeline.stages,
        "processes": config.processes,
        "microbatches": config.pipeline.microbatches,
        "microbatch_tokens": config.pipeline.microbatch_tokens,
        "transport": config.link.transport,
        "resumable_step": newest[0].manifest["step"] if newest else None,
        "checkpoints": states,
        "references": _references(newest, links, of_replica),
        "reference_files": _reference_files(parts),
        "links": links,
        "exchanges": exchanges,
        "traffic": _traffic(_summary(folder), records, [*links, *exchanges]),
        "versions": newest[0].manifest["versions"] if newest else None,
    }


def _summary(folder: Path) -> dict[str, Any] | None:
    """Read the summary of a complete run; None if there is none."""
    try:
        summary = json.loads((folder / metrics.SUMMARY).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None
    return summary if isinstance(summary, dict) else None


def _traffic(
    summary: Mapping[str, Any] | None,
    records: Sequence[Mapping[str, Any]],
    counters: Sequence[Mapping[str, Any]],
) -> dict[str, Any]:
    """Return the total traffic: as last recorded by the run, or from ``counters`` for runs of
    earlier releases."""
    reports = [
        record["traffic"]
        for record in (summary, *reversed(records))
        if record and "traffic" in record
    ]
    if not reports and summary is not None:
        counters = [*summary["links"], *summary["exchanges"], *summary["control"]]
    traffic: dict[str, Any] = reports[0] if reports else total_of(counters)
    return traffic


def _newest_complete(
    intact: Sequence[checkpoint_part.CheckpointPart],
) -> list[checkpoint_part.CheckpointPart]:
    """Return the shards, in rank order, of the newest checkpoint that is complete on this
    machine."""
    parts_of: dict[Any, dict[int, checkpoint_part.CheckpointPart]] = {}
    for part in intact:
        parts_of.setdefault(key_of(part), {})[part.manifest["rank"]] = part
    complete = [key for key, parts in parts_of.items() if len(parts) == key.parts]
    return [part for _, part in sorted(parts_of[max(complete)].items())] if complete else []


def _exchanges(parts: Sequence[checkpoint_part.CheckpointPart]) -> list[dict[str, Any]]:
    """Return the traffic from each rank to other replicas, as in a summary."""
    exchanges = []
    for part in parts:
        if "exchange" in part.manifest:
            counters = LinkCounters(-1, "exchange", "gradients")
            counters.add(part.manifest["exchange"])
            spec = {"exchange": part.manifest["plan"]["gradients"]}
            exchanges.append(counters.report() | spec | {"rank": part.manifest["rank"]})
    return exchanges


def _links(parts: Sequence[checkpoint_part.CheckpointPart], ranks: int) -> list[dict[str, Any]]:
    """Return the counters of all links, as in a summary; ``ranks``: per replica."""
    reports = []
    for part in parts:
        for saved in part.manifest["pipeline"]["counters"]:
            if saved["edge"] >= 0 and saved["training"]["messages"]:
                counters = LinkCounters(saved["edge"], saved["direction"], saved["codec"])
                counters.add(saved)
                replica = part.manifest["rank"] // ranks
                reports.append(counters.report() | {"replica": replica})
    return sorted(
        reports,
        key=lambda report: (report["replica"], report["edge"], report["direction"] != "forward"),
    )


def _references(
    parts: Sequence[checkpoint_part.CheckpointPart], links: Sequence[Mapping[str, Any]], ranks: int
) -> list[dict[str, Any]]:
    """Describe the stored references of all link ends; ``hits``: the share of values that had
    one."""
    shares = {
        (link["replica"], link["edge"], link["direction"]): link["hit_rate"] for link in links
    }
    return [
        {
            "rank": part.manifest["rank"],
            **{name: store[name] for name in _SHOWN},
            "hits": shares.get((part.manifest["rank"] // ranks, store["edge"], store["direction"])),
        }
        for part in parts
        for store in part.manifest["pipeline"]["references"]
    ]


def _reference_files(parts: Iterable[Path]) -> list[dict[str, Any]]:
    """Return the number and size of each rank's reference files, shared by its checkpoints."""
    files = []
    for rank, rank_folder in _rank_folders(parts):
        sizes = []
        for file in storage.row_files(rank_folder / checkpoint_part.REFERENCES):
            with contextlib.suppress(FileNotFoundError):  # An ending run may just have deleted it.
                sizes.append(file.stat().st_size)
        if sizes:
            files.append({"rank": rank, "files": len(sizes), "bytes": sum(sizes)})
    return files


def _show(
    document: Mapping[str, Any], screen: Console, resume_command: Callable[[Path], str]
) -> None:
    line = functools.partial(say, screen)
    steps = "?" if document["steps"] is None else f"{document['steps']:,}"
    line(f"run {document['run']} in {document['folder']}")
    state = "complete" if document["complete"] else "not complete"
    if document["running"]:
        state += ", a process is still running"
    line(f"progress: step {document['step']:,} of {steps}, {state}")
    microbatches = _microbatches_text(document["microbatches"], document["microbatch_tokens"])
    line(
        f"plan: {specs_text(document)}"
        f"{counted(document['replicas'], 'replica')} of {counted(document['stages'], 'stage')} on "
        f"{counted(document['processes'], 'process')}, "
        f"{document['schedule']}, {microbatches}, "
        f"{document['transport']}"
    )
    if document["versions"]:
        versions = ", ".join(f"{name} {version}" for name, version in document["versions"].items())
        line(f"versions: {versions}")
    if document["checkpoints"]:
        screen.print(_checkpoint_table(document["checkpoints"]))
    if document["references"]:
        screen.print(_reference_table(document["references"]))
    files = document["reference_files"]
    if files:
        sizes = ", ".join(f"rank {one['rank']} {bytes_text(one['bytes'])}" for one in files)
        line(f"references on disk, beside the checkpoints: {sizes}")
    if document["traffic"]["kinds"]:
        screen.print(overview.traffic_table(document["traffic"]))
    if document["links"] or document["exchanges"]:
        screen.print(details.link_table(document["links"], document["exchanges"]))
        line(details.codecs_sentence(document["links"], document["exchanges"]))
    is_stopped = not document["complete"] and not document["running"]
    if document["resumable_step"] is not None and is_stopped:
        command = resume_command(Path(document["folder"]))
        line(f"goes on after step {document['resumable_step']:,} with: {command}")


def specs_text(document: Mapping[str, Any]) -> str:
    """Format the spec of each direction; a single stage has no links for activations."""
    directions = ["forward", "backward"] if document["stages"] > 1 else []
    if document["replicas"] > 1:
        directions.append("gradients")
    specs = ", ".join(f"{name} {document['plan'][name]}" for name in directions)
    return f"{specs}; " if specs else ""


def _checkpoint_table(states: Sequence[Mapping[str, Any]]) -> Table:
    """Build a table with a row for each checkpoint shard on this machine."""
    table = new_table("Checkpoints on this machine", "step", "rank", "MB", "references")
    table.add_column("state", overflow="fold")
    for state in states:
        table.add_row(
            "–" if state["step"] is None else f"{state['step']:,}",
            str(state["rank"]),
            f"{state['bytes'] / 1e6:.2f}" if "bytes" in state else "–",
            f"{state['references']:,}" if "references" in state else "–",
            state["state"] if "why" not in state else f"{state['state']}: {state['why']}",
        )
    return table


def _reference_table(references: Sequence[Mapping[str, Any]]) -> Table:
    """Build a table with a row for each end of a link that caches samples."""
    table = new_table("References", "link", "rank", "samples", "MB", "precision", "hits")
    for store in references:
        table.add_row(
            f"{link_name(store['edge'], store['direction'])}, {store['role']}",
            str(store["rank"]),
            f"{store['keys']:,}",
            f"{store['bytes'] / 1e6:.2f}",
            store["precision"],
            "–" if store["hits"] is None else f"{100 * store['hits']:.0f} %",
        )
    return table
