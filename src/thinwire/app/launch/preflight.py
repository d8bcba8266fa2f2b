"""The checks and choices that the starting process makes before its workers get their job."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.config import by_name
from thinwire.app.config.choices import compose
from thinwire.app.config.config import KINDS, PRETRAINED, Config, ConfigError, ResolvedConfig
from thinwire.app.config.requests import (
    AS_TRAINED,
    OFF,
    ArrangeRequest,
    EvalRequest,
    GenerateRequest,
    Request,
)
from thinwire.app.planning.resolve import device, spec_checks
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.replication import check_replicas
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import out_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.base import Data, TooFewBlocks, Undivided, share_models
from thinwire.utils import broken_packages
from thinwire.utils.console.screen import console, notify, waiting
from thinwire.utils.errors import is_caused_by

if TYPE_CHECKING:
    from thinwire.app.jobs.arrange import Decision

_RANK_MODULES = ("numpy", "thinwire.app.launch.local.worker")
_MODEL_MODULE = "transformers.modeling_utils"
_LORA_MODULE = "peft"
#: The modules of a job whose settings are not known yet.
ALL_MODULES = (*_RANK_MODULES, _MODEL_MODULE, _LORA_MODULE)


def modules_to_preload(config: Config) -> list[str]:
    """Return the modules that workers take long to import."""
    modules = [*_RANK_MODULES]
    if KINDS[config.model.kind] in PRETRAINED:
        modules.append(_MODEL_MODULE)
    if config.lora.rank:
        modules.append(_LORA_MODULE)
    return modules


def check_installation(device_name: str) -> None:
    """Try the devices, and say once which of them, and which kernels, this machine does without.

    Raises:
        ConfigError: No device of this name works.
    """
    from thinwire.native import library

    for line in (*library.announce_absence(), *device.probe_device(device_name)):
        notify(line)


def warn_broken_packages() -> None:
    """Name the optional packages that transformers has been found unable to import."""
    for line in broken_packages.describe_faults():
        notify(f"note: {line}")


def check_setup(config: Config, request: Request) -> None:
    """Raise ConfigError if this machine can't run its part of the job."""
    if request is None:
        out_folder.check_out_folder(config.out)
    if isinstance(request, GenerateRequest):
        device.select_device(config.device)
        spec_checks.check_codecs([] if request.codec is None else [request.codec], config)
    else:
        check_machine(config)
    if isinstance(request, EvalRequest):
        spec_checks.check_codecs((c for c in request.codecs if c not in (OFF, AS_TRAINED)), config)


def warn_idle_device(config: Config, is_explicit: bool = False) -> None:
    """Warn if a job leaves an accelerator idle. ``is_explicit`` means the device was typed."""
    if line := device.unused_gpu_note(config.device, is_explicit):
        notify(line)


def check_inputs(config: Config, scratch: Path) -> Config:
    """Refuse bad data or a bad model, and return the settings with which machines are measured.

    The weights are not needed, since the configuration alone tells whether a run fits.
    """
    from thinwire.app.planning.resolve.choosing import pin_chat_settings
    from thinwire.app.planning.resolve.images import check_image_settings
    from thinwire.app.planning.resolve.placement import to_data_parallel
    from thinwire.app.tasks.registry import task_of

    try:
        config, data = _load_data(config, scratch, None, lambda line: None)
    except TooFewBlocks:  # Machines can also be measured as replicas, for any arrangement.
        config, data = _load_data(to_data_parallel(config.draft()), scratch, None, lambda _: None)
    check_image_settings(config, data)
    task_of(config).check_model(config, data)
    # A machine in another time zone would write another date into the chats.
    return pin_chat_settings(config, data)


@share_models()
def resolve_plan(
    config: ResolvedConfig, scratch: Path, resume_dir: Path | None = None, is_first: bool = True
) -> ResolvedConfig:
    """Read the data, and choose the plan that suits it.

    Args:
        config: The run's settings.
        scratch: A temporary folder, in which the workers may find what has been read.
        resume_dir: The folder of the run, if it is resumed.
        is_first: Whether this machine has the first ranks, and shows the choices.
    """
    from thinwire.app.planning.estimate import memory
    from thinwire.app.planning.resolve.choosing import choose_defaults
    from thinwire.app.planning.resolve.images import suit_images
    from thinwire.app.tasks.registry import task_of
    from thinwire.app.train.checkpoint import run_data
    from thinwire.app.train.report import overview
    from thinwire.models.files import NoWeights

    lines: list[str] = []
    source = f" and {config.model.path}" if config.model.path else ""
    if resume_dir is not None:
        RunInfo.read(resume_dir)
    estimate = memory.precheck_memory(config) if is_first and resume_dir is None else None
    try:
        with waiting(console(config.json, quiet=not is_first), f"reading the data{source} …"):
            draft, data = _load_data(config, scratch, resume_dir, lines.append)
            config = choose_defaults(suit_images(draft, data), data, lines.append)
            task_of(config).check_weights(config)
    except ConfigError as error:
        if resume_dir is not None:
            run_data.check_data_paths(config)
        if estimate and is_caused_by(error, NoWeights):
            raise ConfigError(f"{error}; by its configuration, {estimate}") from None
        raise
    if resume_dir is not None:
        run_data.check_data_unchanged(config, data, resume_dir)
    for line in lines:
        overview.make_line_printer(config, quiet=not is_first)(line)
    return config


def finalize_arrangement(
    decision: Decision, request: ArrangeRequest, scratch: Path
) -> dict[str, Any]:
    """Return the ``settings`` of an arrangement as JSON values.

    For ``thinwire start`` they are final, and come with the ``order`` of the machines and the
    ``stages`` that are sent to them.
    """
    from thinwire.app.launch.transfer import packing

    recipe, arrangement, bandwidth, routes, slowdown = decision
    if not arrangement.order:
        return {"order": []}
    if request.arrangement.machines is None:  # No other machine can join.
        nproc = arrangement.processes[0]
        alone = dataclasses.replace(arrangement, machines=None, nprocs=None, nproc=nproc)
        return {"settings": by_name.to_values(compose(request.given, recipe, alone))}
    config = compose(request.given, recipe, arrangement)
    config = resolve_plan(resolve(config, Launcher(nodes=arrangement.machines)), scratch)
    stages = None
    if request.sent_folder:
        is_untied = bool(request.has_own_head)
        stages = packing.plan_stage_files(config, request.sent_folder, is_untied, scratch)
    return {
        "settings": by_name.to_values(config),
        "order": arrangement.order,
        "stages": stages,
        "bandwidth": bandwidth,
        "routes": routes,
        "slowdown": slowdown,
    }


def _load_data(
    config: Config, scratch: Path, resume_dir: Path | None, report: Callable[[str], None]
) -> tuple[Config, Data]:
    """Load the data. A model that can't be cut becomes a replica in each process of a new run."""
    from thinwire.app.planning.resolve.placement import to_data_parallel
    from thinwire.app.train.checkpoint.earlier_samples import load_run_data

    try:
        config, data = load_run_data(config.draft(), resume_dir, scratch)
    except Undivided as error:
        if resume_dir is not None or config.parallel.elastic:  # whose replicas have been counted
            raise
        report(f"{error.cause}: each process has the whole model")
        config = to_data_parallel(config.draft())
        check_replicas(config)
        config, data = load_run_data(config, None, scratch)
    if data.unused_images and resume_dir is None:
        raise ConfigError(data.unused_images)
    return config, data
