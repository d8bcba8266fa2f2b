"""Prepares the search for machines that a file describes, as ``thinwire plan`` does."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

import torch

from thinwire.config.config import BY_REPLICAS, Config
from thinwire.planning.arrange import fitting
from thinwire.planning.arrange.candidates import Constraints
from thinwire.planning.arrange.search import Search
from thinwire.planning.arrange.sites import Sites
from thinwire.planning.estimate.storage import FreeSpace
from thinwire.planning.measure import timing
from thinwire.planning.measure.survey import USABLE_SHARE, unfused_attention_dtypes, usable_memory
from thinwire.planning.resolve.device import select_device
from thinwire.planning.threads import count_idle_threads
from thinwire.tasks.registry import task_of
from thinwire.utils import devices
from thinwire.utils.products import find_fastest_dtype

#: The given settings that the search does not vary.
_FIXED_SETTINGS = (
    "train.recompute",
    "train.offload",
    "train.recompute_above",
    "train.offload_embeddings",
)


def prepare_search(
    config: Config, explicit: Mapping[str, Any], sites: Sites, measured: Mapping[str, Any] | None
) -> tuple[Search, dict[str, Any]]:
    """Return the search for a run, and the options that all its candidates need.

    Args:
        config: The run's settings, and ``explicit`` those that the user has given.
        sites: The machines, whose devices are taken to be of the same kind as this machine's.
        measured: The output of ``thinwire doctor --json``; without it, the model is timed here.
    """
    threads = config.threads or min(torch.get_num_threads(), count_idle_threads(config))
    torch.set_num_threads(threads)
    device = select_device(config.device)
    data = task_of(config).load_data(config)
    usable = [dataclasses.replace(site, memory=USABLE_SHARE * site.memory) for site in sites.sites]
    sites = dataclasses.replace(sites, sites=usable)
    sites = sites.replace_all(
        device=str(device),
        has_bf16=devices.has_bf16(device),
        fastest=find_fastest_dtype(device),
        math_attention=unfused_attention_dtypes(config, device),
        has_fixed_segments=devices.has_fixed_segments(device),
    )
    fixed_settings = {name: explicit[name] for name in explicit.keys() & _FIXED_SETTINGS}
    fixed = Constraints.from_settings(fixed_settings)
    fit = fitting.fit_to_memory(config, data, sites, fixed, "model.dtype" not in explicit)
    if measured is None:
        times = timing.time_blocks(fit.config, fit.model, fit.work, device, usable_memory(device))
    else:
        times = timing.from_measurements(fit.work, fit.model, config.parallel.data, measured)
    sites = fitting.set_arithmetic(sites.replace_all(times=times), fit.config)
    plans = fitting.list_scheme_pairs(config, data, fit.work, math.inf)
    plans = fitting.add_caching_plans(plans, fit, data, sites, FreeSpace())
    gradients = None if config.plan.gradients == BY_REPLICAS else config.plan.gradients
    search = Search(fit.work, sites, plans, gradients, fixed)
    return search, fitting.changed_settings(config, fit, explicit)
