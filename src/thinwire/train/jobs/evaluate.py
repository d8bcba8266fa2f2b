"""``thinwire eval`` and ``recalibrate``: evaluate a trained run with any codec on its links.

Weights are read from the newest complete checkpoint; the run itself is not changed.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

from rich.console import Console
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

import thinwire as tw
from thinwire.config.config import Config, ConfigError, PlanConfig, RefConfig, ResolvedConfig
from thinwire.config.plans import forward_text, read_edges, write_edges
from thinwire.config.requests import AS_TRAINED, OFF, EvalRequest
from thinwire.config.traffic import with_merging
from thinwire.planning.resolve import spec_checks
from thinwire.tasks.base import Data
from thinwire.train import exact_match, statistics
from thinwire.train.build import Run, build_run
from thinwire.train.checkpoint.latest import LatestCheckpoint, find_checkpoint
from thinwire.train.checkpoint.resume import first_replica_shards, load_weights, read_saved_config
from thinwire.train.checkpoint.run_folder import RunFolder
from thinwire.train.evaluation import evaluate, try_float16
from thinwire.train.place import RankPlace
from thinwire.train.report import overview
from thinwire.utils.console.screen import say, waiting

STATISTICS = "statistics-{}.safetensors"


def evaluate_run(
    config: Config,
    data: Data,
    place: RankPlace,
    run_folder: RunFolder,
    request: EvalRequest,
    screen: Console,
) -> dict[str, Any]:
    """Evaluate and print the results; returns them as JSON values on all ranks.

    Raises ConfigError on all ranks if there is no complete checkpoint, no such split, or nothing to
    recalibrate.
    """
    trained = config.plan
    latest, lines = find_checkpoint(run_folder, place.rank, place.world_size, with_backup=True)
    if latest is None:
        raise ConfigError(f"{run_folder.folder} has no complete checkpoint to evaluate")
    for line in lines:
        say(screen, f"note: {line}")
    scores: list[dict[str, Any]] = []
    generated: dict[str, Any] = {}
    for codec in request.codecs:
        plan = build_eval_plan(trained, codec)
        codec_config = ResolvedConfig.of(config, plan=plan, ref=RefConfig())
        spec_checks.check_plan(codec_config)
        with waiting(screen, "building the model …"):
            run = build_run(codec_config, data, place, run_folder.folder / f"rank-{place.rank}")
            load_weights(run, run_folder, latest)
        if request.statistics is not None:
            _load_batch_norm_stats(run, Path(request.statistics))
        for line in _load_predictors(run, run_folder, latest):
            say(screen, f"note: {line}")
        samples = run.samples.eval_splits.get(request.split)
        if samples is None:
            raise ConfigError(f"the data have no {request.split} split; leave --split out")
        if request.recalibrate:
            _recalibrate_norms(run, run_folder, codec, request, screen)
        if request.generate and len(samples) and not scores:  # first: it may refuse the data
            with run.annotate_oom():
                try_float16(run, samples)
                generated = exact_match.score_exact_match(
                    run, run_folder.folder, request.split, request.generate
                )
        with waiting(screen, "validating …"), run.annotate_oom():
            evaluation = evaluate(run, samples, codec=codec != OFF)
        run.pipeline.close()
        scores.append({"codec": codec, "plan": forward_text(plan), **evaluation.scores})
        spec = "" if codec in (OFF, forward_text(plan)) else f" ({forward_text(plan)})"
        with_codec = f"with codec {codec}{spec}{_describe_batch_norm_source(request)}"
        say(screen, f"{request.split} loss {with_codec}: {evaluation}")
    document = {
        "run": str(run_folder.folder),
        "step": latest.key.step,
        "split": request.split,
        "recalibrated": bool(request.recalibrate or request.statistics),
        "scores": [{"split": request.split, **entry} for entry in scores],
    }
    if generated:
        document["generated"] = generated
        for line in exact_match.format_result(generated, request.split, data):
            say(screen, line)
    for line in codec_off_warnings(trained, request):
        say(screen, f"note: {line}")
    return document


def _load_batch_norm_stats(run: Run, path: Path) -> None:
    """Load the batch normalization statistics that ``thinwire recalibrate`` has saved."""
    try:
        statistics.load_running_stats(run, load_file(path))
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"can't read the statistics {path}: {error}") from None


def codec_off_warnings(trained: PlanConfig, request: EvalRequest) -> list[str]:
    """Return a warning if the codec was switched off although it is part of the trained model."""
    line = overview.sparse_codec_warning(trained.forward)
    has_trained_statistics = not request.recalibrate and request.statistics is None
    is_off_as_trained = OFF in request.codecs and has_trained_statistics
    return [line] if line is not None and is_off_as_trained else []


def _describe_batch_norm_source(request: EvalRequest) -> str:
    """Describe the batch normalization statistics behind a loss; empty for the trained ones."""
    if request.statistics is not None:
        return f", statistics of {request.statistics}"
    return ", statistics re-estimated" if request.recalibrate else ""


def build_eval_plan(trained: PlanConfig, codec: str) -> PlanConfig:
    """Return the plan for evaluating with a codec: without references, and without gradients."""
    merged, rest = (trained.merge, codec) if codec == AS_TRAINED else with_merging(codec)
    return dataclasses.replace(_replace_codec(trained, rest), merge=merged or 0)


def _replace_codec(trained: PlanConfig, codec: str) -> PlanConfig:
    if codec == OFF or (codec == AS_TRAINED and trained.forward == "off"):
        return PlanConfig("raw", "raw")
    evaluated_scheme = None if trained.forward == "off" else tw.scheme(trained.forward).evaluated()
    if codec == AS_TRAINED:
        edges = {
            edge: ("raw" if forward == "off" else str(tw.scheme(forward).evaluated()), "raw")
            for edge, (forward, _) in read_edges(trained.edges or "").items()
        }
        return PlanConfig(str(evaluated_scheme), "raw", edges=write_edges(edges), tied=trained.tied)
    scheme = tw.scheme(codec)
    if scheme.evaluated() == evaluated_scheme:  # it can use the predictors that the run has trained
        return PlanConfig(str(evaluated_scheme), "raw")
    if scheme.shared_mask is not None:
        raise ConfigError(f"--codec {codec}: only gradients take their mask from activations")
    return PlanConfig(str(scheme.stateless()), "raw")


def _load_predictors(run: Run, run_folder: RunFolder, latest: LatestCheckpoint) -> list[str]:
    """Load the links' predictors, if any, and return notes on links without one (collective)."""
    scheme = tw.scheme(run.config.plan.forward)
    if scheme == scheme.stateless():
        return []
    cut = run.task.partition_key(run.config)
    states = {
        shard.folder: shard.manifest["pipeline"]
        for shard in first_replica_shards(latest).values()
        if run.task.partition_key(read_saved_config(shard.manifest, run_folder.folder)) == cut
    }
    return run.pipeline.expect(states)


def _recalibrate_norms(
    run: Run, run_folder: RunFolder, codec: str, request: EvalRequest, screen: Console
) -> None:
    if not statistics.gather_running_stats(run):
        raise ConfigError("the model keeps no running statistics: there is nothing to recalibrate")
    statistics.recompute_running_stats(run, codec != OFF, request.recalibrate)
    if request.save:
        estimated = statistics.gather_running_stats(run)
        if run.place.rank == 0:
            name = STATISTICS.format("".join(c if c.isalnum() else "-" for c in codec))
            save_file(estimated, run_folder.folder / name)
            say(screen, f"statistics with codec {codec}: {run_folder.folder / name}")
