"""Corrects the planner's estimate of activations by what the devices of a run measure."""

from __future__ import annotations

from typing import Any

from thinwire import ranks
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.fitting import SizedRun, can_fit
from thinwire.app.planning.arrange.sites import Sites
from thinwire.app.planning.estimate.memory import measure_ratios
from thinwire.app.planning.measure.link import is_measurement_list
from thinwire.app.planning.measure.survey import local_devices
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.utils import devices
from thinwire.utils.errors import LinkError


def correct_activations(fit: SizedRun, sites: Sites, fixed: Constraints) -> None:
    """Let the estimates of ``fit`` follow the device on which each block needs most (collective).

    Raises:
        LinkError: A rank is gone, or has sent invalid ratios.
    """
    config, work, model, _ = fit
    stages = range(len(work.blocks))
    with wait_for_all_ranks(config.pipeline.first_deadline):  # Kernels may be compiled.
        local = [
            measure_ratios(config, model, stages, work.extent.longest, devices.activate(device))
            for device in local_devices(config)
        ]
    measured = []
    for rank, reply in enumerate(ranks.gather_json(local)):
        if not (isinstance(reply, list) and all(map(_are_ratios, reply))):
            raise LinkError(f"rank {rank} has sent invalid sizes of activations: {reply!r:.80}")
        measured += reply
    largest = {}
    for name in {name for ratios in measured for name in ratios}:
        # Where a block was not measured, its count stands.
        saved, transient = zip(*(ratios.get(name, (1, 1)) for ratios in measured), strict=True)
        largest[name] = max(saved), max(transient)
    model.correct_activations(largest)
    has_grown = max(map(max, largest.values()), default=1) > 1
    # By the count the run fits, if only just. Its trial before the first step decides.
    if has_grown and not can_fit(fit, sites, fixed):
        model.correct_activations({})


def _are_ratios(value: Any) -> bool:
    return isinstance(value, dict) and all(is_measurement_list(x, 2) for x in value.values())
