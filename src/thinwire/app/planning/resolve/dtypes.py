"""Chooses the dtype of a run's frozen weights, for measured, described or assumed devices."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import QUANTIZED, Config
from thinwire.app.planning.arrange.sites import Site
from thinwire.app.tasks.pretrained.meta_model import load_hf_config
from thinwire.utils import devices
from thinwire.utils.products import find_fastest_dtype, propose_dtype

DTYPES = ("float32", "bfloat16", *QUANTIZED)
#: A CPU compiles a kernel for each shape of a product in bfloat16, which small ones don't repay.
_MIN_CPU_WIDTH = 256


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
    if not accelerators:
        is_faster = all(site.fastest == "bfloat16" for site in sites) and _gains_on_cpus(config)
    if is_faster and recipe.prefers_bf16:
        del recipes["float32"]
    return [*recipes.values()]


def _gains_on_cpus(config: Config) -> bool:
    """Return whether a run takes bfloat16 on CPUs that multiply it faster."""
    if config.train.precision not in ("auto", "fastest"):
        return False
    width = getattr(load_hf_config(config).get_text_config(), "hidden_size", None)
    return isinstance(width, int) and width >= _MIN_CPU_WIDTH


def assume_sites(config: Config, machines: int, tries_cpu: bool = False) -> list[Site]:
    """Return the devices that a run on so many ``machines`` assumes if it measures nothing.

    If it ``tries_cpu``, a product is timed on this CPU, which then stands for all others.
    """
    sites = [
        Site(
            "", device=device.type, has_bf16=devices.has_bf16(device), fastest=propose_dtype(device)
        )
        for device in devices.choose_all(config.device)
    ]
    if tries_cpu and sites[0].device == "cpu":
        return [dataclasses.replace(sites[0], fastest=find_fastest_dtype(devices.CPU))]
    if machines > 1 and sites[0].device == "cuda":  # Another machine may have a faster card.
        sites.append(Site("", device="cuda", has_bf16=True, fastest="bfloat16"))
    return sites
