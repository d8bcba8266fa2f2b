"""The job of a rank: training, or the request of another command."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from rich.console import Console

from thinwire import ranks
from thinwire.config.config import Config, ResolvedConfig
from thinwire.config.requests import ArrangeRequest, DoctorRequest, GenerateRequest, Request
from thinwire.planning import threads
from thinwire.train.checkpoint import base_model, run_folder
from thinwire.train.checkpoint.stop import Stopped
from thinwire.train.jobs import compare, export
from thinwire.train.jobs.doctor import examine
from thinwire.train.jobs.evaluate import score
from thinwire.train.jobs.generate import generate
from thinwire.train.jobs.start import _Process
from thinwire.train.loop import train
from thinwire.train.place import RankPlace
from thinwire.train.waiting import for_each_other
from thinwire.utils.console.screen import _log, console, waiting


def execute(
    config: ResolvedConfig,
    data: Any,
    place: RankPlace,
    folder: Path | None,
    resumed: bool,
    start: _Process,
    request: Request,
) -> dict[str, Any] | None:
    """Do the job (collective); returns its result as JSON values on the rank that shows output."""
    mirrors = start.mirrors and request is None and not config.compare
    screen = console(to_stderr=config.json, quiet=start.rank != 0 and not mirrors)
    if request is None:
        stored = _folder(config, folder, resumed, start, screen)
        result = _train(config, data, place, stored, start, screen)
    elif isinstance(request, DoctorRequest):
        result = examine(config, data, place, screen)
    else:
        assert folder is not None
        assert not isinstance(request, ArrangeRequest)
        stored = run_folder.visit(config, folder, start.rank, start.local_rank)
        if start.local_rank == 0:
            base_model.check(config, folder)
        if isinstance(request, GenerateRequest):
            result = generate(config, place, stored, request, start)
        else:
            result = score(config, data, place, stored, request, screen)
    return None if screen.quiet or start.leaves_summary or mirrors else result


def _folder(
    config: Config, folder: Path | None, resumed: bool, start: _Process, screen: Console
) -> run_folder.RunFolder:
    deadline = config.pipeline.first_deadline
    if start.rank == 0:
        export.check_targets(config, folder)
    if resumed:
        assert folder is not None
        stored = run_folder.resume(config, folder, start.rank, start.local_rank)
        stored.resumed = not start.is_new
    else:
        stored = run_folder.begin(config, folder, start.rank, start.local_rank)
    if config.model.path is not None and not config.compare:
        # The digest of a large folder takes minutes.
        with waiting(screen, "checking the base model …"), for_each_other(deadline):
            if start.local_rank == 0:
                base_model.record(config, stored.folder)
    return stored


def _train(
    config: ResolvedConfig,
    data: Any,
    place: RankPlace,
    stored: run_folder.RunFolder,
    start: _Process,
    screen: Console,
) -> dict[str, Any]:
    _settle_threads(config, stored, start, screen)
    try:
        closes = not (start.leaves_summary or start.mirrors)
        given = config, data, place, stored, screen, start.stop
        if config.compare:
            summary = compare.compare(*given)
        else:
            summary = train(*given, start.opens, closes, start.interruption)
    except Stopped:
        dist.destroy_process_group()
        raise
    if config.export_to is None or (config.checkpoint.copy and not closes):
        return summary  # If there is an export, the starting process writes it from its copy.
    if not summary.get("lost_replicas"):
        export.export_at_end(config, place, stored)
    elif start.rank == 0 or stored.has_taken_over:  # The ranks can no longer act together.
        export.export_copy(config, stored.folder)
    return summary


def _settle_threads(
    config: Config, folder: run_folder.RunFolder, start: _Process, screen: Console
) -> None:
    """Leave the cores to other work that uses them (collective). A resumed run keeps its threads,
    on which the last digits of its losses depend."""
    most, count = torch.get_num_threads(), threads.beside_other_work(config, start.local_world_size)
    count = ranks.gather_json(count)[start.rank - start.local_rank]  # alike on a machine
    if threads.requested(config, start.local_world_size):
        return
    if folder.resumed:
        count = run_folder.read(folder.folder).get("threads", most)
    if count < most:
        torch.set_num_threads(count)
        folder.note(threads=count)
        _log(screen, f"threads {count} instead of {most}, since the cores have other work")
