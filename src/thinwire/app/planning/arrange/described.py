"""Prepares the search for machines that a file describes, as ``thinwire plan`` does."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from thinwire.app.config.choices import Arrangement, Recipe
from thinwire.app.config.config import BY_REPLICAS, Config
from thinwire.app.config.field import Role
from thinwire.app.planning.arrange import fitting
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.search import Search
from thinwire.app.planning.arrange.sites import Sites
from thinwire.app.planning.estimate.cache_room import CacheRoom
from thinwire.app.planning.measure import timing
from thinwire.app.planning.measure.free_space import measure_free_space
from thinwire.app.planning.measure.survey import USABLE_SHARE, describe_device, usable_memory
from thinwire.app.planning.resolve.budgets import is_caching_budget
from thinwire.app.planning.resolve.device import select_device
from thinwire.app.planning.threads import count_idle_threads
from thinwire.app.tasks.registry import task_of


def prepare_search(
    config: Config, sites: Sites, measured: Mapping[str, Any] | None
) -> tuple[Search, dict[str, Any], Search | None]:
    """Return the search for a run, and the options that all its candidates need.

    The last result is the search in NF4, if five or six bits were chosen for the weights.

    Args:
        config: The run's settings.
        sites: The machines, whose devices are taken to be of the same kind as this machine's.
        measured: The output of ``thinwire doctor --json``; without it, the model is timed here.
    """
    threads = config.threads or min(torch.get_num_threads(), count_idle_threads(config))
    torch.set_num_threads(threads)
    device = select_device(config.device)
    data = task_of(config).load_data(config.with_sampled_data())
    facts = describe_device(config, device)
    del facts["memory"]
    usable = [dataclasses.replace(site, memory=USABLE_SHARE * site.memory) for site in sites.sites]
    sites = dataclasses.replace(sites, sites=usable).replace_all(**facts)
    # A plan keeps what the user has given to save memory, and may replace all else.
    kept = Arrangement.from_settings(config.given).select(Role.MEMORY)
    kept = dataclasses.replace(kept, microbatches=None, microbatch_tokens=None)
    fixed = Constraints.from_arrangement(kept, config)
    recipe = Recipe.from_settings(config.given)
    fit = fitting.fit_to_memory(config, data, sites, fixed, recipe)
    gradients = None if config.plan.gradients == BY_REPLICAS else config.plan.gradients

    def build_search(fit: fitting.SizedRun) -> Search:
        if measured is None:
            times = timing.time_blocks(
                fit.config, fit.model, fit.work, device, usable_memory(device)
            )
        else:
            times = timing.from_measurements(fit.work, fit.model, config.parallel.data, measured)
        timed = fitting.set_arithmetic(sites.replace_all(times=times), fit.config)
        plans = fitting.list_scheme_pairs(config, data, fit.work, math.inf)
        plans = fitting.add_caching_plans(plans, fit, data, timed)
        room = None
        if any(is_caching_budget(forward) for forward, _ in plans):
            training = task_of(config).build_splits(fit.config, data).training
            space = measure_free_space(config, fit.model, Path(config.checkpoint.dir or "."))
            room = CacheRoom.for_run(fit.config, fit.model, training, [space] * len(sites.machines))
        return Search(fit.work, timed, plans, gradients, fixed, room=room)

    changes = fitting.list_changes(recipe, fit.recipe.apply_accumulation(config))
    in_nf4 = fitting.fit_in_nf4(fit, config, data, sites, fixed, recipe)
    return build_search(fit), changes, build_search(in_nf4) if in_nf4 else None
