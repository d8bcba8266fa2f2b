"""Chooses the dtype of a run's frozen weights, for measured, described or assumed devices."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import QUANTIZED, Config
from thinwire.app.planning.arrange.sites import Site
from thinwire.utils import devices
from thinwire.utils.products import propose_dtype

DTYPES = ("float32", "bfloat16", *QUANTIZED)


def choose_dtypes(config: Config, recipe: Recipe, sites: Sequence[Site]) -> list[Recipe]:
    """Return the recipe with each dtype that it allows, the best first.

    A run takes the first that fits into memory. One that measures nothing takes the first of all.
    """
    if recipe.dtype is not None or not config.lora.rank:
        return [dataclasses.replace(recipe, dtype=config.model.dtype)]
    precision = config.train.precision
    accelerators = [site for site in sites if site.device != "cpu"]
    if precision in ("auto", "fastest", "fp16"):
        # Any CUDA card holds bfloat16, and converts it to the dtype in which it multiplies.
        can_hold = all(site.has_bf16 or site.device.startswith("cuda") for site in accelerators)
        is_faster = can_hold and any(site.fastest != "float32" for site in accelerators)
    else:
        is_faster = all(site.has_bf16 for site in accelerators)
    recipes = {dtype: dataclasses.replace(recipe, dtype=dtype) for dtype in DTYPES}
    if accelerators and precision == "auto":  # Each of them chooses its own type of 16 bits.
        recipes["bfloat16"] = dataclasses.replace(recipes["bfloat16"], precision="fastest")
    if accelerators and is_faster and recipe.prefers_bf16:
        del recipes["float32"]
    return [*recipes.values()]


def assume_sites(config: Config, machines: int) -> list[Site]:
    """Return the devices that a run on so many ``machines`` assumes if it measures nothing."""
    sites = [
        Site(
            "", device=device.type, has_bf16=devices.has_bf16(device), fastest=propose_dtype(device)
        )
        for device in devices.choose_all(config.device)
    ]
    if machines > 1 and sites[0].device == "cuda":  # Another machine may have a faster card.
        sites.append(Site("", device="cuda", has_bf16=True, fastest="bfloat16"))
    return sites
