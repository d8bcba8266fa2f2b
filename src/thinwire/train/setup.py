"""Sets a rank up before its first step: builds the run, restores its state, and describes it."""

from __future__ import annotations

import dataclasses
import datetime
from functools import partial

from rich.console import Console

from thinwire.config.config import ResolvedConfig
from thinwire.planning.estimate import memory, storage
from thinwire.tasks.base import Data, Model
from thinwire.tasks.batches import Samples
from thinwire.train import elastic
from thinwire.train.build import Run, build
from thinwire.train.checkpoint import checkpoint_part
from thinwire.train.checkpoint.resume import ResumedProgress, resume
from thinwire.train.checkpoint.run_folder import RunFolder, read
from thinwire.train.first_weights import _begin_with_adapter
from thinwire.train.place import RankPlace
from thinwire.train.report import machine_table
from thinwire.train.report.opening import show_choices
from thinwire.train.report.overview import few_rounds, few_steps, opening
from thinwire.utils.console.screen import _is_calm, _log, say, waiting
from thinwire.utils.console.words import _Detail

_RECORDED = 200  # interruptions


def _build_run(
    config: ResolvedConfig,
    data: Data,
    place: RankPlace,
    run_folder: RunFolder,
    screen: Console,
    opens: bool,
) -> Run:
    """Build this rank's stages, pipeline and optimizer (collective).

    The memory that they need is estimated before the model is loaded, and shown with ``opens``.
    """
    rank_folder = checkpoint_part.rank_folder(run_folder.parts, place.rank)
    first_local_rank = place.rank - run_folder.local_rank % place.local_world_size
    local_ranks = range(first_local_rank, first_local_rank + place.local_world_size)
    show = partial(say, screen if opens else Console(quiet=True))
    machines = machine_table._Machines()

    def check(model: Model, samples: Samples, kept: int) -> memory.Need | None:
        nonlocal machines
        need = memory.announced(config, local_ranks, place.rank, show, model, samples, kept)
        bandwidth = read(run_folder.folder).get("bandwidth")
        machines = machine_table.survey(config, model, place, need, bandwidth)
        if opens and screen.is_terminal:
            screen.print(machines.table())
        return need

    with waiting(screen, "building the model …"):
        is_on_disk = _has_references_on_disk(run_folder, place.rank)
        run = build(config, data, place, rank_folder, is_on_disk, check, is_tried=True)
    run_folder.note(machines=dataclasses.asdict(machines))
    return dataclasses.replace(run, machines=machines)


def _has_references_on_disk(run_folder: RunFolder, rank: int) -> bool:
    """Return whether this rank has references on disk, in any folder of the run's checkpoints."""
    folders = [
        checkpoint_part.rank_folder(parts, rank) / checkpoint_part.REFERENCES
        for parts in run_folder.all_parts()
    ]
    return any(storage.row_files(folder) for folder in folders)


def _restore(run: Run, run_folder: RunFolder, screen: Console) -> ResumedProgress:
    """Load the state that training starts from, and return its progress (collective).

    The state is that of a checkpoint, of an adapter, or of the replicas that this one joins.
    """
    progress = ResumedProgress()
    if run_folder.resumed:
        progress = resume(run, run_folder, Console(quiet=True) if run.place.follows else screen)
    # A replica that follows others gets their weights, and its machines need not have the adapter.
    if run.config.lora.adapter is not None and not progress.step and not run.place.follows:
        _begin_with_adapter(run)
    step = elastic.enter(run, progress.step)
    if run.place.follows and step:
        say(screen, f"goes on with the others after step {step} of {run.steps}")
    return dataclasses.replace(progress, step=step)


def _show_opening(run: Run, screen: Console, is_resumed: bool) -> None:
    """Print the overview of a run. A new run that is too short also gets a warning."""
    config = run.config
    logged = opening(config, run.data, run.samples, run.model, run.steps)
    if run.microbatching.sharing.prefixes:
        logged.append(_Detail(f"prefix: {run.microbatching.sharing}"))
    if _is_calm(screen):
        show_choices(screen, run, logged)
    else:
        say(screen, "\n".join(logged))
    for warning in (few_steps(config, run.samples, run.steps), few_rounds(config, run.steps)):
        if warning and not is_resumed:
            say(screen, warning)
    if run.remembered is not None:
        say(screen, run.remembered)


def _note_interruption(
    run: Run, run_folder: RunFolder, screen: Console, step: int, cause: str
) -> None:
    """Say in one line that the run resumes after ``step``, and record that for the report."""
    if run.place.follows:  # It has said that it goes on with the others.
        return
    line = f"the run resumes after step {step}" if step else "the run begins again"
    if cause:
        say(screen, f"{cause}; {line}")
    else:
        _log(screen, "", line)
    earlier = read(run_folder.folder).get("interruptions", [])
    when = f"{datetime.datetime.now():%Y-%m-%d %H:%M:%S}"
    record = {
        "time": when,
        "step": step,
        "cause": cause or "the command had ended, and was resumed",
    }
    run_folder.note(interruptions=[*earlier, record][-_RECORDED:])
