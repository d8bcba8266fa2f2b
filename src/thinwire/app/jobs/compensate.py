"""``thinwire compensate``: train corrections that let a model work with another codec.

The corrected model should give the same outputs as with the codec that it was trained with. All
stages are in this process. The result is a run folder whose weights include the corrections.
"""

from __future__ import annotations

import dataclasses
import json
from argparse import Namespace
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from torch import Tensor, nn

import thinwire as tw
from thinwire.app.config.config import (
    KINDS,
    PRETRAINED,
    Config,
    ConfigError,
    PlanConfig,
    ResolvedConfig,
)
from thinwire.app.config.plans import build_plan, forward_text
from thinwire.app.config.requests import AS_TRAINED, OFF
from thinwire.app.evaluate import statistics
from thinwire.app.evaluate.evaluate import build_eval_plan
from thinwire.app.planning.resolve import device, spec_checks
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.planning.widening import upcast_if_slow
from thinwire.app.runs import run_folder
from thinwire.app.runs.new_folder import atomic_folder
from thinwire.app.runs.result import find_shards
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.batches import Batch
from thinwire.app.tasks.pretrained.chats.chat_setup import record_prompt_form
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import out_of_memory
from thinwire.app.train.build import Run, build_run
from thinwire.app.train.checkpoint.checkpoints import Checkpoints
from thinwire.app.train.checkpoint.loading import fetch_entries
from thinwire.app.train.evaluation import evaluate
from thinwire.app.train.place import RankPlace
from thinwire.app.train.report.journal import Journal
from thinwire.models.compensator import Compensator, find_correctable
from thinwire.pipeline.request import row_lengths
from thinwire.pipeline.single_process import process_group
from thinwire.schemes.base import Visit
from thinwire.utils import devices
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.errors import blame
from thinwire.utils.console.screen import console, say, waiting
from thinwire.utils.disk import close_folder

_SAMPLES = 2048  # for running statistics


def compensate_run(config: Config, folder: Path, options: Namespace) -> int:
    """Write the repaired run into ``options.out``; returns the exit code. Raises ConfigError."""
    config = resolve(config)
    check_machine(config)
    spec_checks.check_codecs([] if options.to == OFF else [options.to], config, "--to")
    trained = build_eval_plan(config.plan, AS_TRAINED)
    used = build_eval_plan(config.plan, options.to)
    if trained == used or config.num_stages == 1:
        how = f"with {forward_text(used)}" if config.num_stages > 1 else "without links"
        raise ConfigError(f"{folder} was trained {how}: there is nothing to compensate")
    torch.set_num_threads(config.threads or torch.get_num_threads())
    screen = console(config.json)
    shards = find_shards(folder)
    scores = {}
    with waiting(screen, "reading the data …"):
        data = task_of(config).load_data(config)
    if data.images is not None:
        raise ConfigError(f"{data.source} has images, but only texts can be compensated on")
    place = RankPlace(0, 1, devices.activate(device.select_device(config.device)))

    @waiting(screen, "building the model …")
    def load_run(plan: PlanConfig) -> Run:
        run_config = ResolvedConfig.freeze(config, plan=plan, ref=Config.ref)
        run = build_run(run_config, data, place, temporary)
        tensors = run.model.named_tensors(run.stages)
        run.load_state(fetch_entries(run.config, tensors, dict(enumerate(shards)), 0))
        return run

    def record_score(name: str, run: Run) -> None:
        if options.split not in run.samples.eval_splits:
            raise ConfigError(f"the data have no {options.split} split; leave --split out")
        with waiting(screen, "validating …"):
            result = evaluate(run, run.samples.eval_splits[options.split], codec=True)
        scores[name] = result.scores
        say(screen, f"{options.split} loss with {forward_text(run.config.plan)}, {name}: {result}")

    with (
        atomic_folder(options.out) as temporary,
        process_group(),
        upcast_if_slow(config),
        out_of_memory.oom_as_config_error("all stages are in this process; try --device cpu"),
    ):
        record_score("as trained", load_run(trained))
        run = load_run(used)
        record_score("bare", run)
        with blame(f"{folder} can't be compensated", ValueError, tw.NonFiniteError):
            _train_corrections(run, trained, options, screen)
        record_score("compensated", run)
        stored = _save_run(run, temporary, shards[0].manifest, screen)
        stored.update_info(compensated=forward_text(trained), scores=scores)
    _print_result(scores, options, screen, config.json)
    return 0


def _print_result(
    scores: dict[str, Any], options: Namespace, screen: Console, as_json: bool
) -> None:
    """Say where the repaired run is, and warn if the corrections have made it worse."""
    if scores["compensated"]["loss"] > scores["bare"]["loss"]:
        say(screen, "note: the bare model has the lower loss; keep it, or try another --lr")
    say(screen, f"run folder: {options.out}; eval and export take it")
    if as_json:
        document = {"run": str(options.out), "split": options.split, "scores": scores}
        print(json.dumps(document, indent=2))


def _train_corrections(run: Run, trained: PlanConfig, options: Namespace, screen: Console) -> None:
    """Correct the saved layers after the first link, and re-estimate running statistics."""
    plans = {"trained": trained, "used": run.config.plan}
    stages = nn.ModuleList(run.stages)
    tensors = run.model.named_tensors(run.stages)
    running = [tensor for name, tensor in tensors.items() if name.endswith(statistics.NAMES)]
    # Each plan has running statistics of its own, which are copied in before its forward pass.
    values = {"trained": [tensor.clone() for tensor in running]}
    if running:
        statistics.recompute_running_stats(run, True, _SAMPLES)
    values["used"] = [tensor.clone() for tensor in running]

    def compute_logits(batch: Batch, plan_name: str) -> Tensor:
        for tensor, value in zip(running, values[plan_name], strict=True):
            tensor.copy_(value)
        return _run_stages(run, batch, plans[plan_name])[batch.target != IGNORED]

    saved = set(tensors.values())
    layers = [
        name
        for name, layer in find_correctable(stages).items()
        if layer.weight in saved and not name.startswith("0.")  # Stage 0 is before every link.
    ]
    if not layers:
        raise ValueError("it has trained no layer behind a link")
    compensator = Compensator(stages, [*plans], layers, options.rank, run.config.train.seed)
    batches = (
        run.samples.training.get_batch(p.indices, p.epoch)
        for p in run.iter_batches()
        if p.num_targets
    )
    lr = options.lr or (1e-3 if KINDS[run.config.model.kind] in PRETRAINED else 3e-3)
    progress = tracked("learning", batches, options.steps, screen)
    compensator.fit(compute_logits, progress, options.steps, "trained", lr)
    compensator.set("trained", "used")
    compensator.merge()


def _run_stages(run: Run, batch: Batch, plan: PlanConfig) -> Tensor:
    """Run all stages on a batch, with the plan's codecs between them."""
    values = batch.model_inputs(run.place.device)
    links = build_plan(plan)
    lengths = None if batch.lengths is None else batch.lengths.to(run.place.device)
    for stage in run.pipeline.stages:
        module = stage.submod
        if isinstance(module, tw.ModelStage):
            module.merge_tokens(plan.merge)
        kwargs = {"lengths": lengths} if getattr(module, "takes_lengths", False) else {}
        with torch.set_grad_enabled(torch.is_grad_enabled() and not stage.is_first):
            output = module(*values, **kwargs)
        values = output if isinstance(output, tuple) else (output,)
        if stage.is_last:
            continue
        schemes = links.schemes(stage.stage_index)
        if not schemes:
            continue
        received = []
        for x, boundary in zip(values, stage.outputs, strict=True):
            if boundary.coded:
                scheme = schemes[0].stateless()
                rows = row_lengths(lengths) if boundary.sequence and lengths is not None else None
                x = _simulate_codec_round_trip(x, scheme, rows)
            received.append(x)
        values = tuple(received)
    return values[0]


def _simulate_codec_round_trip(x: Tensor, scheme: tw.Scheme, lengths: Tensor | None) -> Tensor:
    """Return ``x`` as a link's receiver decodes it; gradients pass through unchanged."""
    counts = [x[0].numel()] * len(x) if lengths is None else (lengths * x[0, 0].numel()).tolist()
    visit = Visit(None, tuple(counts), torch.arange(len(x)), min(counts) < x[0].numel())
    sender = scheme.sender()
    receiver = scheme.receiver()
    for end in (sender, receiver):
        end.begin_step([visit])
    y: Tensor = receiver.decode(sender.encode(x.detach().contiguous(), 0, visit), 0, visit)
    return y + (x - x.detach())


def _save_run(
    run: Run, folder: Path, manifest: dict[str, Any], screen: Console
) -> run_folder.RunFolder:
    """Save the run in ``folder``, with a checkpoint at the step of ``manifest``."""
    config = ResolvedConfig.freeze(run.config, checkpoint=Config.checkpoint, json=False)
    run = dataclasses.replace(run, config=config)
    close_folder(folder)
    RunInfo.create(folder)
    stored = run_folder.open_new_run_folder(run.config, folder, 0, 0)
    stored.record_settings(run.config, manifest["step"], run.config.plan)
    run.task.save_base_files(run.config, run.data, folder)
    record_prompt_form(run.config, run.data, folder)
    with Journal(run, stored, screen) as journal:
        journal.load_state_dict(manifest["journal"] | {"best": {}}, ())
        Checkpoints(run, stored, journal, 0).save(manifest["step"], references=False)
    return stored
