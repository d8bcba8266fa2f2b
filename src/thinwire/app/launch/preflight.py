"""The checks and choices that the starting process makes before its workers get their job."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire.app.config import by_name
from thinwire.app.config.choices import compose
from thinwire.app.config.config import KINDS, PRETRAINED, Config
from thinwire.app.config.requests import (
    AS_TRAINED,
    OFF,
    ArrangeRequest,
    EvalRequest,
    GenerateRequest,
    Request,
)
from thinwire.app.jobs.inputs import resolve_plan
from thinwire.app.planning.resolve import device, spec_checks
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.resolve import Launcher, resolve
from thinwire.app.runs import out_folder
from thinwire.utils import broken_packages
from thinwire.utils.console.screen import notify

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
