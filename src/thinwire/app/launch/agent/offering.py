"""Makes the offer that a coordinator sends to the machines, and the folder of a run that trains."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from thinwire.app.config import by_name
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import (
    KINDS,
    PRETRAINED,
    Config,
    ResolvedConfig,
)
from thinwire.app.config.requests import (
    EvalRequest,
    GenerateRequest,
    StoredRunRequest,
    as_json,
)
from thinwire.app.jobs.inputs import check_inputs, resolve_plan
from thinwire.app.launch.agent import kept_meeting
from thinwire.app.launch.agent.port import (
    format_address_hint,
)
from thinwire.app.launch.job import Job
from thinwire.app.launch.offer import RunOffer, Source
from thinwire.app.launch.transfer import inputs, prefetch
from thinwire.app.planning.arrange.rearranging import Rearranging, add_resume, make_home
from thinwire.app.runs import kept_data, out_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.base import Data, share_models
from thinwire.network.tls.key import Key
from thinwire.utils.console.screen import console, is_verbose
from thinwire.utils.console.words import shell_line

if TYPE_CHECKING:
    from thinwire.app.launch.coordinator.start import Setup


@share_models()
def collect_inputs(config: Config, job: Job, has_weights: bool = False) -> dict[str, Any]:
    """Read the data and list the files; returns fields of ``RunOffer``, the ``stages`` that are
    sent, the ``download`` that can begin at once, and whether the model ``has_kernels`` on the hub.

    ``has_weights`` says that the other machines have their layers of a stored run already.
    """
    from thinwire.app.train.checkpoint import run_data

    scratch = job.scratch
    assert scratch is not None
    if job.trains:
        run_data.keep_run_data(config, scratch, job.folder)
    if job.arrange_request:
        config = check_inputs(config, scratch)
    elif not (job.script or job.stored_request):
        config = resolve_plan(ResolvedConfig.freeze(config), scratch, job.folder)
    elif job.stored_request and job.folder:
        config = _check_stored_job(config, job.stored_request, job.folder, scratch, has_weights)
    has_data = not isinstance(job.stored_request, GenerateRequest)
    sources, data = _list_sources(config, job, has_data)
    commits = [Path(*s.roots).name for s in sources if s.is_id and s.setting == "model.path"]
    has_own_head = None
    stages = None
    download = None
    has_kernels = False
    if not job.script and KINDS[config.model.kind] in PRETRAINED:
        from thinwire.app.launch.transfer import packing
        from thinwire.models.loading import list_hub_kernels, load_config

        index = [source.setting for source in sources].index("model.path")
        with contextlib.suppress(OSError, ValueError):  # The ranks say why a model can't be read.
            has_kernels = bool(list_hub_kernels(load_config(config.model.source)))
        has_own_head = packing.has_untied_head(config, has_data)
        if sources[index].is_sent:
            sources[index] = dataclasses.replace(sources[index], by_stage=True)
            root = next(iter(sources[index].roots))
            trained = None if has_data else job.folder
            is_cut = job.arrange_request is None
            stages = packing.plan_stage_files(
                config, root, has_own_head, scratch, trained, is_cut, data
            )
        elif job.machines.nodes > 1 and not (job.is_doctor or job.stored_request):
            is_arranged = job.arrange_request is not None or job.measures_again
            download = prefetch.plan_prefetch(config, is_arranged, scratch)
    settings = by_name.to_values(config)
    if config.data.own:  # Each machine finds its own data, but a resumed run has absolute paths.
        for name in ("data.path", "data.validation"):
            if isinstance(settings[name], str):
                settings[name] = settings[name].replace(f"{Path.cwd()}{os.sep}", "")
    return {
        "settings": settings,
        "sources": [dataclasses.asdict(source) for source in sources],
        "has_own_head": has_own_head,
        "stages": stages,
        "download": download,
        "has_kernels": has_kernels,
        "revision": next(iter(commits), None),
    }


def _list_sources(config: Config, job: Job, has_data: bool) -> tuple[list[Source], Data | None]:
    """Return the inputs of a job, and its data if their samples are sent instead of their files."""
    from thinwire.app.tasks.registry import task_of
    from thinwire.app.train.checkpoint.earlier_samples import load_scored_data

    scratch = job.scratch
    assert scratch is not None
    screen = console(True)
    script = next(iter(job.script), None)
    # Only thinwire start has no default for --send, so there the user has request for the files.
    sends_files = job.command == "start" and KINDS[config.model.kind] not in PRETRAINED
    if script or sends_files or not (has_data and "data" in job.machines.sent):
        return inputs.list_sources(
            config, script, job.machines.sent, screen, scratch, has_data
        ), None
    is_held_out = False
    if isinstance(job.request, EvalRequest) and job.folder:
        _, data = load_scored_data(config, job.folder, scratch)
        if not job.request.recalibrate:  # That takes training samples.
            data = data.drop_training()
            is_held_out = not config.data.is_whole
    else:
        data = task_of(config).load_data(config, scratch)
    sent = job.machines.sent
    return inputs.list_sources_with_samples(config, data, sent, screen, scratch, is_held_out), data


def _check_stored_job(
    config: Config, request: StoredRunRequest, folder: Path, scratch: Path, has_weights: bool
) -> Config:
    """Check a stored run before another machine fetches weights in vain; returns its settings."""
    from thinwire.app.evaluate.evaluate import prepare_evaluation
    from thinwire.app.generate.generate import encode_image_prompt, prepare_generation

    if isinstance(request, EvalRequest):
        return prepare_evaluation(config, folder, scratch)
    if (
        has_weights and not request.images
    ):  # The ranks find the same faults, and nothing is fetched.
        return config
    generation = prepare_generation(config, folder, request)
    if request.images:
        encode_image_prompt(generation, request)
    return config


def make_setup(config: Config, job: Job, key: Key, fields: dict[str, Any]) -> Setup:
    """Make the run's offer of its inputs' ``fields``, and its folder if it needs a new one."""
    from thinwire.app.launch.coordinator.start import Setup
    from thinwire.app.launch.coordinator.totals import TrafficTotals

    machines = job.machines
    offer, stages = _build_offer(fields, job)
    if job.stored_request and job.folder:  # By these, the others find their run folders.
        offer = _name_run(offer, job.folder)
        kept_meeting.keep_address(job.folder, machines.address, machines.via, machines.token)
    if not job.trains:
        return Setup(offer, machines.nodes, None, TrafficTotals({}), lambda _: offer.again, stages)
    folder = _write_folder(config, job, key, offer)

    def resume_command(nodes: int) -> str:
        return _format_resume_command(folder, job, nodes)

    record = RunInfo.read(folder)
    sources = inputs.name_run(offer.sources, record.run)
    again = resume_command(machines.nodes)
    offer = dataclasses.replace(_name_run(offer, folder), again=again, sources=sources)
    totals = TrafficTotals(record.sockets)
    if job.arrange_request:
        given = job.arrange_request.given
        home = Arrangement()
    elif job.folder:
        is_laid_out = job.rearranging is Rearranging.LAID_OUT
        given, home = add_resume(folder, offer.config, job.given, is_laid_out)
    else:
        given = job.given
        home = make_home(offer.config)
    RunInfo.record_launch(folder, given=given, home=home)
    setup = Setup(offer, machines.nodes, folder, totals, resume_command, stages, given, home)
    placement = record.placement
    # Another layout has other slots, and a run on one machine has not recorded its own.
    has_other_slots = len(placement.owners) != offer.config.machines
    if has_other_slots or job.arrange_request or job.rearranging is Rearranging.LAID_OUT:
        placement = dataclasses.replace(placement, owners=())
    typed = job.given if job.measures_again else None
    hint = format_address_hint(machines)
    return dataclasses.replace(setup, placement=placement, typed=typed, address_hint=hint)


def _write_folder(config: Config, job: Job, key: Key, offer: RunOffer) -> Path:
    """Return the folder of a run that trains, with all that a later command needs to resume it."""
    from thinwire.app.runs import run_folder

    folder = job.folder or run_folder.create_new_run_folder(offer.config)
    kept_meeting.keep_key(folder, key.text)
    _save_connection_options(folder, job)
    assert job.scratch is not None
    kept_data.store_kept_data(job.scratch, folder)
    if job.arrange_request:
        # The folder's settings are only those with which machines are measured. Their paths are
        # absolute, for a resume from elsewhere.
        out_folder.write_config(folder, config)
        RunInfo.update(folder, arrange=as_json(job.arrange_request))
    return folder


def _name_run(offer: RunOffer, folder: Path) -> RunOffer:
    info = RunInfo.read(folder)
    return dataclasses.replace(
        offer, run=info.run, branch=info.branch, folder=folder.absolute().name
    )


def _save_connection_options(folder: Path, job: Job) -> None:
    """Save how the machines connect, so that a resumed run needs neither options nor the token."""
    machines = job.machines
    # An empty --send is stored too, or finetune would resume with its default, which sends files.
    options = {"send": ""} | machines.connection_options
    RunInfo.record_launch(folder, command=job.command, meeting=options)
    kept_meeting.keep_address(folder, machines.address, machines.via, machines.token)


def _build_offer(fields: dict[str, Any], job: Job) -> tuple[RunOffer, dict[str, Any] | None]:
    """Return what a joining machine is told, and the plan of the stages that are sent."""
    stages = fields.pop("stages")
    request = job.request
    if job.arrange_request and stages:
        request = dataclasses.replace(
            job.arrange_request, sent_folder=stages["folder"], has_own_head=fields["has_own_head"]
        )
    is_resumed = job.folder is not None and job.arrange_request is None
    fields |= {"script": job.script, "request": as_json(request), "resumed": is_resumed}
    return msgspec.convert(fields, RunOffer), stages


def _format_resume_command(folder: Path, job: Job, nodes: int) -> str:
    argv = ["thinwire", job.command, "--resume", str(folder), "--nodes", str(nodes)]
    if is_verbose():  # The run remembers these, and a row has no room for them.
        for name, value in job.machines.connection_options.items():
            argv += [f"--{name}", value]
    return shell_line(*argv)
