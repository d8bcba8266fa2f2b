"""Prepares the search for machines that a file describes, as ``thinwire plan`` does."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

import torch

from thinwire.config.config import BY_REPLICAS, Config
from thinwire.planning.arrange import fitting
from thinwire.planning.arrange.candidates import Fixed
from thinwire.planning.arrange.search import Search
from thinwire.planning.arrange.sites import Sites
from thinwire.planning.estimate.storage import _Room
from thinwire.planning.measure import timing
from thinwire.planning.measure.survey import USABLE, math_attention, usable_memory
from thinwire.planning.resolve.device import chosen
from thinwire.planning.threads import idle_threads
from thinwire.tasks.registry import task_of
from thinwire.utils import devices

#: The given settings that the search does not vary.
_KEPT = ("train.recompute", "train.offload", "train.recompute_above")


def searched(
    config: Config, given: Mapping[str, Any], sites: Sites, measured: Mapping[str, Any] | None
) -> tuple[Search, dict[str, Any]]:
    """Return the search for a run, and the options that all its candidates need.

    Args:
        config: The run's settings, and ``given`` those that the user has given.
        sites: The machines, whose devices are taken to be of the same kind as this machine's.
        measured: The output of ``thinwire doctor --json``; without it, the model is timed here.
    """
    torch.set_num_threads(config.threads or min(torch.get_num_threads(), idle_threads(config)))
    device = chosen(config.device)
    data = task_of(config).load(config)
    usable = [dataclasses.replace(site, memory=USABLE * site.memory) for site in sites.sites]
    sites = dataclasses.replace(sites, sites=usable)
    sites = sites.having(
        device=str(device),
        has_bf16=devices.has_bf16(device),
        math_attention=math_attention(config, device),
        has_fixed_segments=devices.has_fixed_segments(device),
    )
    fixed = Fixed.by({name: given[name] for name in given.keys() & _KEPT})
    found = fitting.fitted(config, data, sites, fixed, "model.dtype" not in given)
    if measured is None:
        times = timing.timed(found.config, found.model, found.work, device, usable_memory(device))
    else:
        times = timing.of_measured(found.work, found.model, config.parallel.data, measured)
    sites = fitting.for_precision(sites.having(times=times), found.config)
    plans = fitting.plans_of(config, data, found.work, math.inf)
    plans = fitting._with_caching(plans, found, data, sites, _Room())
    gradients = None if config.plan.gradients == BY_REPLICAS else config.plan.gradients
    search = Search(found.work, sites, plans, gradients, fixed)
    return search, fitting.changes_of(config, found, given)
