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

from thinwire.app.config.config import ConfigError
from thinwire.app.planning.estimate import storage
from thinwire.app.runs import metrics
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import Key, checkpoint_key
from thinwire.app.runs.checkpoint.states import list_rank_folders, verify_local_shards
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.train.report import details, overview
from thinwire.app.train.report.traffic import sum_traffic
from thinwire.counters import LinkCounters, link_name
from thinwire.utils.console.screen import console, new_table, say
from thinwire.utils.console.words import counted, format_microbatches
from thinwire.utils.lock import is_held
from thinwire.utils.units import bytes_text

#: The keys of a stored reference's description that are shown.
_SHOWN_KEYS = ("edge", "direction", "role", "scheme", "keys", "bytes", "precision")


def inspect_run(folder: Path, as_json: bool, resume_command: Callable[[Path], str]) -> int:
    """Print the state of the run in ``folder``, and return the exit code. Raises ConfigError.

    ``resume_command`` returns the command line that resumes the run in a folder.
    """
    if folder.is_file():
        raise ConfigError(f"{folder} is a file; name the folder of a run")
    document = build_run_document(folder)
    if as_json:
        print(json.dumps(document, indent=2))
    else:
        screen = console(to_stderr=False)
        _print_run(document, screen, resume_command)
        summary = _read_summary(folder)
        if summary:
            lines = overview.explain_exchange_choice(summary) + details.describe_details(summary)
            for line in lines:
                say(screen, line)
    return 0


def build_run_document(folder: Path) -> dict[str, Any]:
    """Describe the run and its local checkpoints as JSON values.

    Keys:
        folder, run: The run's folder and id.
        step, steps: The step that the run has reached, and the number of steps that it is to take.
        complete, running: Whether the run is complete, and whether it is running on this machine.
        resumable_step: The newest step whose checkpoint is intact here, or null.
        plan: The schemes of the links, and the exchange between replicas.
        schedule, replicas, stages, processes, microbatches, microbatch_tokens, transport: The run's
            settings of these names.
        encrypted: Whether the run's machines have met by ``join``, which encrypts their links.
        checkpoints: The ``rank``, ``step``, ``bytes``, ``processes`` and ``references`` of each
            shard. Its ``state`` is ``complete``, ``damaged`` or ``partial``, and ``why`` gives the
            reason.
        references: The ``rank``, ``edge``, ``direction``, ``role``, ``scheme``, ``keys``,
            ``bytes``, ``precision`` and ``hits`` of the cache at each end of a link.
        reference_files: Each rank's number of ``files`` and their ``bytes`` in its folder
            ``references/``.
        links, exchanges, traffic: The traffic so far, as in ``summary.json``.
        versions: The software versions that have saved the newest checkpoint.
    """
    run_info = RunInfo.read(folder)
    config = StoredRun(folder).read_config()
    if config.compare:
        raise ConfigError(
            f"{folder} holds compared runs; inspect one of them, as {folder / 'compressed'}"
        )
    folders = list(dict.fromkeys([folder, *StoredRun(folder).list_shard_roots()]))
    states, intact = verify_local_shards(folders, run_info.run)
    newest = _find_latest_shards(intact)
    replica_size = config.ranks * config.parallel.tensor
    links = _read_link_counters(newest, replica_size)
    exchanges = _read_exchange_counters(newest)
    records = [record for record in metrics.read_metrics(folder) if "loss" in record]
    saved = [shard.manifest["step"] for shard in intact]
    directions = ["forward", "backward"]
    if config.parallel.data > 1:
        directions.append("gradients")
    was_joined = run_info.meeting is not None or bool(run_info.folder_id)
    return {
        "folder": str(folder),
        "run": run_info.run,
        "running": any(map(is_held, [folder, *(path for _, path in list_rank_folders(folders))])),
        "complete": StoredRun(folder).is_complete or run_info.compensated is not None,
        "step": max([0, *(record["step"] for record in records), *saved]),
        "steps": run_info.steps or None,
        "plan": {
            direction: run_info.plan.get(direction, getattr(config.plan, direction))
            for direction in directions
        },
        "schedule": config.pipeline.schedule,
        "replicas": config.parallel.data,
        "stages": config.pipeline.stages,
        "processes": config.processes,
        "microbatches": config.pipeline.microbatches,
        "microbatch_tokens": config.pipeline.microbatch_tokens,
        "transport": config.link.transport,
        "encrypted": was_joined and (config.machines or 1) > 1,
        "resumable_step": newest[0].manifest["step"] if newest else None,
        "checkpoints": states,
        "references": _collect_reference_stats(newest, links, replica_size),
        "reference_files": _count_reference_files(folders),
        "links": links,
        "exchanges": exchanges,
        "traffic": _total_traffic(_read_summary(folder), records, [*links, *exchanges]),
        "versions": newest[0].manifest["versions"] if newest else None,
    }


def _read_summary(folder: Path) -> dict[str, Any] | None:
    """Read the summary of a complete run; None if there is none."""
    try:
        summary = StoredRun(folder).read_summary()
    except (OSError, ValueError):
        return None
    return summary if isinstance(summary, dict) else None


def _total_traffic(
    summary: Mapping[str, Any] | None,
    records: Sequence[Mapping[str, Any]],
    counters: Sequence[Mapping[str, Any]],
) -> dict[str, Any]:
    """Return the traffic that the run last recorded, or else the sum of its ``counters``."""
    reports = [
        record["traffic"]
        for record in (summary, *reversed(records))
        if record and "traffic" in record
    ]
    traffic: dict[str, Any] = reports[0] if reports else sum_traffic(counters)
    return traffic


def _find_latest_shards(intact: Sequence[checkpoint_part.Shard]) -> list[checkpoint_part.Shard]:
    """Return the shards of the newest checkpoint that is complete here, in rank order."""
    by_key: dict[Key, dict[int, checkpoint_part.Shard]] = {}
    for shard in intact:
        by_key.setdefault(checkpoint_key(shard), {})[shard.manifest["rank"]] = shard
    complete = [key for key, shards in by_key.items() if len(shards) == key.num_shards]
    return [shard for _, shard in sorted(by_key[max(complete)].items())] if complete else []


def _read_exchange_counters(shards: Sequence[checkpoint_part.Shard]) -> list[dict[str, Any]]:
    """Return the traffic from each rank to other replicas, as in a summary."""
    exchanges = []
    for shard in shards:
        if "exchange" in shard.manifest:
            counters = LinkCounters(-1, "exchange", "gradients")
            counters.add(shard.manifest["exchange"])
            spec = {"exchange": shard.manifest["plan"]["gradients"]}
            exchanges.append(counters.report() | spec | {"rank": shard.manifest["rank"]})
    return exchanges


def _read_link_counters(
    shards: Sequence[checkpoint_part.Shard], replica_size: int
) -> list[dict[str, Any]]:
    """Return the counters of all links, in the format of a summary."""
    reports = []
    for shard in shards:
        for saved in shard.manifest["pipeline"]["counters"]:
            if saved["edge"] >= 0 and saved["training"]["messages"]:
                counters = LinkCounters(saved["edge"], saved["direction"], saved["codec"])
                counters.add(saved)
                replica = shard.manifest["rank"] // replica_size
                reports.append(counters.report() | {"replica": replica})
    return sorted(
        reports,
        key=lambda report: (report["replica"], report["edge"], report["direction"] != "forward"),
    )


def _collect_reference_stats(
    shards: Sequence[checkpoint_part.Shard], links: Sequence[Mapping[str, Any]], replica_size: int
) -> list[dict[str, Any]]:
    """Describe the references of all link ends; ``hits`` is the share of values that had one."""
    hits = {(link["replica"], link["edge"], link["direction"]): link["hit_rate"] for link in links}
    return [
        {
            "rank": shard.manifest["rank"],
            **{name: store[name] for name in _SHOWN_KEYS},
            "hits": hits.get(
                (shard.manifest["rank"] // replica_size, store["edge"], store["direction"])
            ),
        }
        for shard in shards
        for store in shard.manifest["pipeline"]["references"]
    ]


def _count_reference_files(folders: Iterable[Path]) -> list[dict[str, Any]]:
    """Return the number and size of each rank's reference files, shared by its checkpoints."""
    files = []
    for rank, rank_folder in list_rank_folders(folders):
        sizes = []
        for file in storage.list_reference_files(rank_folder / checkpoint_part.REFERENCES):
            with contextlib.suppress(FileNotFoundError):  # An ending run may just have deleted it.
                sizes.append(file.stat().st_size)
        if sizes:
            files.append({"rank": rank, "files": len(sizes), "bytes": sum(sizes)})
    return files


def _print_run(
    document: Mapping[str, Any], screen: Console, resume_command: Callable[[Path], str]
) -> None:
    line = functools.partial(say, screen)
    steps = "?" if document["steps"] is None else f"{document['steps']:,}"
    line(f"run {document['run']} in {document['folder']}")
    state = "complete" if document["complete"] else "not complete"
    if document["running"]:
        state += ", a process is still running"
    line(f"progress: step {document['step']:,} of {steps}, {state}")
    microbatches = format_microbatches(document["microbatches"], document["microbatch_tokens"])
    carrier = "encrypted" if document["encrypted"] else document["transport"]
    line(
        f"plan: {format_specs(document)}"
        f"{counted(document['replicas'], 'replica')} of {counted(document['stages'], 'stage')} on "
        f"{counted(document['processes'], 'process')}, "
        f"{document['schedule']}, {microbatches}, {carrier}"
    )
    if document["versions"]:
        versions = ", ".join(f"{name} {version}" for name, version in document["versions"].items())
        line(f"versions: {versions}")
    if document["checkpoints"]:
        screen.print(_build_checkpoint_table(document["checkpoints"]))
    if document["references"]:
        screen.print(_build_reference_table(document["references"]))
    files = document["reference_files"]
    if files:
        sizes = ", ".join(f"rank {row['rank']} {bytes_text(row['bytes'])}" for row in files)
        line(f"references on disk, beside the checkpoints: {sizes}")
    if document["traffic"]["kinds"]:
        screen.print(overview.build_traffic_table(document["traffic"]))
    if document["links"] or document["exchanges"]:
        screen.print(details.build_link_table(document["links"], document["exchanges"]))
        line(details.describe_codecs(document["links"], document["exchanges"]))
    is_stopped = not document["complete"] and not document["running"]
    if document["resumable_step"] is not None and is_stopped:
        command = resume_command(Path(document["folder"]))
        line(f"goes on after step {document['resumable_step']:,} with: {command}")


def format_specs(document: Mapping[str, Any]) -> str:
    """Format the spec of each direction; a single stage has no links for activations."""
    directions = ["forward", "backward"] if document["stages"] > 1 else []
    if document["replicas"] > 1:
        directions.append("gradients")
    specs = ", ".join(f"{name} {document['plan'][name]}" for name in directions)
    return f"{specs}; " if specs else ""


def _build_checkpoint_table(states: Sequence[Mapping[str, Any]]) -> Table:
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


def _build_reference_table(references: Sequence[Mapping[str, Any]]) -> Table:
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
