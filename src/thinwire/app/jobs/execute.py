"""The job of a rank: training, or the request of another command."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from rich.console import Console

from thinwire import ranks
from thinwire.app.config.config import Config, ResolvedConfig
from thinwire.app.config.requests import ArrangeRequest, DoctorRequest, GenerateRequest, Request
from thinwire.app.evaluate.evaluate_several import evaluate_runs
from thinwire.app.export import export
from thinwire.app.export.pretrained import save_base_rows
from thinwire.app.generate.generate import run_generation
from thinwire.app.jobs import compare
from thinwire.app.jobs.doctor import run_doctor
from thinwire.app.planning import threads
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.runs import run_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.train.checkpoint import base_model, run_data
from thinwire.app.train.checkpoint.stop import Stopped
from thinwire.app.train.loop import train
from thinwire.app.train.place import RankPlace
from thinwire.app.train.process_info import ProcessInfo
from thinwire.utils.console.details import log_details
from thinwire.utils.console.screen import console, say_detail, waiting


def execute_job(
    config: ResolvedConfig,
    data: Any,
    place: RankPlace,
    folder: Path | None,
    resumed: bool,
    process: ProcessInfo,
    request: Request,
) -> dict[str, Any] | None:
    """Do the job (collective); returns its result as JSON values on the rank that shows output."""
    mirrors = process.echoes_progress and request is None and not config.compare
    screen = console(to_stderr=config.json, quiet=process.rank != 0 and not mirrors)
    if not isinstance(request, DoctorRequest):
        with waiting(screen, "checking the base model …"):
            base_model.check_machines_agree(config, folder if resumed else None, place)
    if request is None:
        stored = _open_run_folder(config, data, folder, resumed, process, screen)
        stored.usual_settings = process.usual_settings
        with log_details(stored.folder) if process.rank == 0 else contextlib.nullcontext():
            result = _train_and_export(config, data, place, stored, process, screen)
    elif isinstance(request, DoctorRequest):
        result = run_doctor(config, data, place, screen)
    else:
        assert folder is not None
        assert not isinstance(request, ArrangeRequest)
        stored = run_folder.open_read_only(config, folder, process.rank, process.local_rank)
        if process.local_rank == 0:
            base_model.check_base_unchanged(config, folder)
        if isinstance(request, GenerateRequest):
            result = run_generation(config, place, stored, request, process)
        else:
            result = evaluate_runs(config, data, place, stored, request, screen)
    return None if screen.quiet or process.leaves_summary or mirrors else result


def _open_run_folder(
    config: Config,
    data: Any,
    folder: Path | None,
    resumed: bool,
    process: ProcessInfo,
    screen: Console,
) -> run_folder.RunFolder:
    timeout = config.pipeline.first_deadline
    if process.rank == 0:
        export.check_destinations(config, folder)
    if resumed:
        assert folder is not None
        stored = run_folder.open_to_resume(config, folder, process.rank, process.local_rank)
        stored.resumed = not process.is_new
    else:
        stored = run_folder.open_new_run_folder(config, folder, process.rank, process.local_rank)
    if config.model.path is not None and not config.compare:
        # The digest of a large folder takes minutes.
        with waiting(screen, "checking the base model …"), wait_for_all_ranks(timeout):
            if process.local_rank == 0:
                base_model.record_or_check_base(config, stored.folder)
                run_data.store_samples(config, data, stored.folder)
                save_base_rows(config, stored.folder)
    return stored


def _train_and_export(
    config: ResolvedConfig,
    data: Any,
    place: RankPlace,
    stored: run_folder.RunFolder,
    process: ProcessInfo,
    screen: Console,
) -> dict[str, Any]:
    _limit_threads(config, stored, process, screen)
    try:
        show_results = not (process.leaves_summary or process.echoes_progress)
        args = config, data, place, stored, screen, process.stop
        if config.compare:
            summary = compare.run_comparison(*args)
        else:
            summary = train(*args, process.shows_overview, show_results, process.interruption)
    except Stopped:
        dist.destroy_process_group()
        raise
    if config.export_to is None or (config.checkpoint.copy and not show_results):
        return summary  # If there is an export, the starting process writes it from its copy.
    if not summary.get("lost_replicas"):
        export.gather_and_export(config, place, stored)
    elif process.rank == 0 or stored.has_taken_over:  # The ranks can no longer act together.
        export.export_local_copy(config, stored.folder)
    return summary


def _limit_threads(
    config: Config, folder: run_folder.RunFolder, process: ProcessInfo, screen: Console
) -> None:
    """Use fewer threads if other work occupies the cores (collective).

    A resumed run keeps its number of threads, since the last digits of its losses depend on it.
    """
    limit = torch.get_num_threads()
    count = threads.share_idle_cores(config, process.local_world_size)
    count = ranks.gather_json(count)[process.rank - process.local_rank]  # alike on a machine
    if threads.requested_threads(config, process.local_world_size):
        return
    if folder.resumed:
        count = RunInfo.read(folder.folder).threads or limit
    if count < limit:
        torch.set_num_threads(count)
        folder.update_info(threads=count)
        say_detail(screen, f"threads {count} instead of {limit}, since the cores have other work")
