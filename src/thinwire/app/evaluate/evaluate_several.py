"""``thinwire eval RUN RUN …``: scores runs of one base in turn, in the same processes."""

from __future__ import annotations

import dataclasses
import gc
from pathlib import Path
from typing import Any

from rich.console import Console

from thinwire import ranks
from thinwire.app.config import by_name
from thinwire.app.config.config import ResolvedConfig
from thinwire.app.config.requests import EvalRequest, OtherRun
from thinwire.app.evaluate.evaluate import (
    EarlierScores,
    evaluate_run,
    print_results,
    score_run,
)
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.tasks.base import Data
from thinwire.app.train.checkpoint import base_model
from thinwire.app.train.checkpoint.earlier_samples import load_scored_data
from thinwire.app.train.place import RankPlace
from thinwire.app.train.report.page.comparison import compare_runs
from thinwire.app.train.report.page.content import Runs
from thinwire.models.loading import reuse_frozen_weights
from thinwire.utils.console import status_line
from thinwire.utils.console.screen import say, waiting

#: These suit a run's own data, and do not decide which process has which layers.
_OWN_PIPELINE = ("microbatches", "microbatch_tokens", "share_prefix")


def evaluate_runs(
    first: ResolvedConfig,
    data: Data,
    place: RankPlace,
    run_folder: RunFolder,
    request: EvalRequest,
    screen: Console,
) -> dict[str, Any]:
    """Do ``evaluate_run`` for a run and for the ``others`` of its request (collective)."""
    status_line.report("scoring")
    if not request.others:
        return evaluate_run(first, data, place, run_folder, request, screen)
    # Under --address alone, each machine has typed the same line, and has all runs.
    is_joined = bool(first.machines) and first.address is None
    earlier = EarlierScores()
    with reuse_frozen_weights():
        results = [score_run(first, data, place, run_folder, request, screen, earlier)]
        if is_joined and first.pipeline.cuts is None:
            # A machine has only its own layers, and other adapters could move the even cuts.
            pipeline = dataclasses.replace(first.pipeline, cuts=results[0].cuts)
            first = ResolvedConfig.freeze(first, pipeline=pipeline)
        for other in request.others:
            gc.collect()  # The stages of the last run are in reference cycles.
            config = _fit_to_processes(other, first, place)
            # A machine that has joined opens no folder of the other runs. It finds none of their
            # shards in its own, so the starting machine supplies them.
            stored = dataclasses.replace(run_folder, run_id=other.run)
            if not is_joined or first.get_machine(place.rank) == 0:
                folder = Path(other.folder)
                stored = dataclasses.replace(stored, folder=folder, shard_root=folder)
            else:
                model = dataclasses.replace(config.model, kept=first.model.kept)
                config = ResolvedConfig.freeze(config, model=model)
            base_model.check_machines_agree(config, stored.folder, place)
            if place.rank == 0:
                base_model.check_base_unchanged(config, stored.folder)
            with waiting(screen, "reading the data …"):
                if is_joined:
                    config, data = _send_data(config, stored.folder, place)
                else:
                    config, data = load_scored_data(config, stored.folder, None)
            job = dataclasses.replace(other.request, finds_own_data=not is_joined)
            results.append(score_run(config, data, place, stored, job, screen, earlier))
    print_results(screen, results)
    verdict = ""
    if place.rank == 0:  # The verdict is that of ``thinwire report``, from all stored scores.
        folders = [run_folder.folder, *(Path(other.folder) for other in request.others)]
        verdict = compare_runs(Runs(folders).read_all()).verdict
        say(screen, verdict)
    earlier.delete_partial_files()
    return {"runs": [result.document for result in results], "verdict": verdict}


def _fit_to_processes(other: OtherRun, first: ResolvedConfig, place: RankPlace) -> ResolvedConfig:
    """Return the settings of another run with the processes and the machine of the ``first``."""
    config = by_name.build(other.settings)
    if place.world_size == 1:
        return ResolvedConfig.freeze(config)
    names = ("machines", "address", "device", "threads", "plugin", "link", "parallel", "checkpoint")
    changes = {name: getattr(first, name) for name in names}
    own = {name: getattr(config.pipeline, name) for name in _OWN_PIPELINE}
    changes["pipeline"] = dataclasses.replace(first.pipeline, **own)
    if config.num_stages != first.num_stages:  # Its edges are links between other stages.
        changes["plan"] = dataclasses.replace(config.plan, edges=None)
    if first.machines:
        source = {name: getattr(first.model, name) for name in ("path", "revision", "commit")}
        changes["model"] = dataclasses.replace(config.model, **source)
    return ResolvedConfig.freeze(config, nproc=first.nproc, nprocs=first.nprocs, **changes)


def _send_data(
    config: ResolvedConfig, folder: Path, place: RankPlace
) -> tuple[ResolvedConfig, Data]:
    """Read texts on the first rank, and give their tokens to the others (collective)."""
    from thinwire.app.tasks.pretrained import sample_file
    from thinwire.app.tasks.pretrained.texts import Texts

    if place.rank:
        return config, sample_file.from_bytes(ranks.receive_bytes(0))
    config, data = load_scored_data(config, folder, None)
    assert isinstance(data, Texts)
    message = sample_file.to_bytes(data.drop_training(), with_tokens=True)
    for rank in range(1, place.world_size):
        ranks.send_bytes(message, rank)
    return config, data
