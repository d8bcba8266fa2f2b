"""Chooses the dtype in which a model that has no run is held for scoring or generation."""

from __future__ import annotations

from typing import Any

from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.planning.arrange.fitting import apply_recipe
from thinwire.app.planning.estimate.memory import device_capacity
from thinwire.app.planning.resolve.device import select_device
from thinwire.app.planning.resolve.dtypes import assume_sites, choose_dtypes
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.tasks.registry import task_of
from thinwire.utils.units import bytes_text

_WEIGHTS_SHARE = 0.8  # of a device's memory; caches and activations need the rest


def choose_dtype(config: Config, dtype: str | None, nodes: int, nproc: int) -> dict[str, Any]:
    """Return the ``settings`` of the first dtype that ``finetune`` would try and that fits.

    ``is_first`` in the result says that no other had to be tried. A given ``dtype`` is always
    taken. Each machine gets an equal share of the model, and is taken to have this one's memory.
    """
    resolved = resolve(config)
    task_of(resolved).count_blocks(resolved)  # This reports a model that can't be built.
    cards = {select_device(config.device, rank) for rank in range(nproc)}
    capacity = nodes * sum(device_capacity(card) or 0 for card in cards)
    recipe = Recipe(dtype=dtype, prefers_bf16=True)
    trials = choose_dtypes(resolved, recipe, assume_sites(resolved, nodes))
    for trial in trials:
        model = task_of(resolved).build_model_before_data(apply_recipe(resolved, trial))
        size, _ = (model and model.estimate_weight_size([0])) or (0, 0)
        if recipe.dtype or not capacity or size <= _WEIGHTS_SHARE * capacity:
            break
    if size > capacity > 0 and not recipe.dtype:
        raise ConfigError(
            f"{config.model.path} takes {bytes_text(size)} even in {trial.dtype}, but there "
            f"are {bytes_text(capacity)}; add machines with --nodes {nodes + 1}, or try it "
            f"anyway with --model.dtype {trial.dtype}"
        )
    return {"settings": trial.settings, "is_first": trial is trials[0]}
