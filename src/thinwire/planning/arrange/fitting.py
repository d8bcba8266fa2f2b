"""Chooses the dtype with which a run fits its machines, and the schemes to try."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import thinwire as tw
from thinwire.config.config import BY_EPOCHS, Config, ConfigError
from thinwire.models import adapter_of
from thinwire.models.shells import edited
from thinwire.models.tracing.watched import Watched
from thinwire.planning.arrange.candidates import Candidate, Fixed
from thinwire.planning.arrange.search import EXACT, Search
from thinwire.planning.arrange.sites import Sites
from thinwire.planning.estimate import storage
from thinwire.planning.estimate.memory import state_bytes
from thinwire.planning.estimate.work import Work, in_blocks, work_of
from thinwire.planning.resolve import budgets
from thinwire.planning.resolve.choosing import _caching_pays, planned
from thinwire.tasks.base import Data, Model
from thinwire.tasks.registry import task_of
from thinwire.utils.console.errors import DoesNotFitError
from thinwire.utils.console.words import _microbatches_text, counted, listed
from thinwire.utils.units import bytes_text

DTYPES = ("float32", "bfloat16", "int8", "nf4")
_BYTES = dict(zip(DTYPES, (4, 2, 1, 0.5), strict=True))  # of a weight, at least
_TRAINED = 8  # bytes of a trained value and its gradient; the optimizer adds to them
_REFERENCES = 0.2  # of the free RAM may go to references, which take up to 4 bytes a value
_SHORTEST = 32  # tokens, below which no context is suggested


class Fitted(NamedTuple):
    """The settings of ``in_blocks`` with which a run fits, its workload and its model."""

    config: Config
    work: Work
    model: Model


def with_dtype(config: Config, data: Data, dtype: str) -> Fitted:
    """Return the workload of a run whose weights have ``dtype``."""
    config = in_blocks(config)
    config = dataclasses.replace(config, model=dataclasses.replace(config.model, dtype=dtype))
    return Fitted(config, *work_of(config, data))


def for_precision(sites: Sites, config: Config) -> Sites:
    """Return the sites with autocast where a run with these settings uses it."""
    precision = config.train.precision

    def is_mixed(has_bf16: bool) -> bool:
        return precision in ("bf16", "fp16") or (
            precision == "auto" and config.narrows and has_bf16
        )

    found = [dataclasses.replace(site, is_mixed=is_mixed(site.has_bf16)) for site in sites.sites]
    return dataclasses.replace(sites, sites=found)


def fitted(
    config: Config,
    data: Data,
    sites: Sites,
    fixed: Fixed,
    is_open: bool,
    fewer_targets: str | None = None,
) -> Fitted:
    """Return the run with its own dtype, or if that ``is_open``, with the widest that fits.

    If none does, the same is tried with adapters on ``fewer_targets``.

    Raises:
        ConfigError: Nothing fits. The message says how much is missing, and what would fit.
    """
    narrower = DTYPES[DTYPES.index(config.model.dtype) :]
    dtypes = narrower if is_open and config.lora.rank else narrower[:1]
    variants = [config, with_targets(config, fewer_targets)] if fewer_targets else [config]
    *trials, last = itertools.product(variants, dtypes)
    if trials:
        # Describing a large model takes seconds, which a hopeless trial is not worth.
        frozen, on_experts = _counts(config)
        room = sum(site.memory for site in sites.sites)
        adapters = (
            {config.lora: (_TRAINED + state_bytes(config)) * on_experts} if fewer_targets else {}
        )
        trials = [
            (variant, dtype)
            for variant, dtype in trials
            if frozen * _BYTES[dtype] + adapters.get(variant.lora, 0) <= room
        ]
    tried = []
    for variant, dtype in (*trials, last):
        found = with_dtype(variant, data, dtype)
        closest = _closest(found, sites, fixed)
        if closest is None:
            raise ConfigError(
                f"these settings can't be arranged on {counted(len(sites.sites), 'device')}: "
                f"a batch of {found.work.batch} and {counted(len(found.work.blocks), 'block')} "
                "have to suit "
                "--parallel.data, --pipeline.microbatches and --pipeline.schedule; leave them out"
            )
        if not closest.missing:
            return found
        tried.append((closest, found))
    closest, found = min(tried, key=lambda pair: pair[0].missing)
    search = Search(found.work, for_precision(sites, found.config), (), fixed=fixed)
    needs = search.balancer.needs(closest)
    used = [sites.sites[k] for k in closest.layout.order]
    devices = [
        f"{bytes_text(need.total)} of the usable {bytes_text(site.memory)} on {site.name}"
        for need, site in zip(needs, used, strict=True)
    ]
    how = [f"{found.config.model.dtype} weights"]
    if closest.recompute:
        how.append("activation checkpointing")
    how.append(_microbatches_text(closest.microbatches, closest.tokens))
    more = f"more machines (--nodes {len(sites.machines) + 1})"
    if found.config.lora.rank:
        more += " or fewer --lora.targets"
    raise DoesNotFitError(
        f"the run does not fit: {bytes_text(closest.missing)} of memory is missing. With "
        f"{listed(how)}, it needs {listed(devices)}. It would fit "
        + ", or ".join(_remedies(found, data, sites, fixed, closest))
        + f". With {more}, each device has less to hold"
    )


def with_targets(config: Config, targets: str) -> Config:
    """Return the settings with adapters on other layers."""
    lora = dataclasses.replace(config.lora, targets=targets)
    return dataclasses.replace(config.draft(), lora=lora)


def _counts(config: Config) -> tuple[int, int]:
    """Return the values that a run with adapters surely holds, and those of adapters on experts."""
    from thinwire.tasks.pretrained.adapters import values_on_experts
    from thinwire.tasks.pretrained.model import bare

    model = bare(config)
    adapter = adapter_of(model)
    towers = adapter.towers(model) if isinstance(adapter, Watched) else []  # No stage has them.
    held = edited(model, dict.fromkeys(towers))
    return sum(x.numel() for x in held.parameters()), values_on_experts(held, config.lora.rank or 0)


def _closest(found: Fitted, sites: Sites, fixed: Fixed) -> Candidate | None:
    return Search(found.work, for_precision(sites, found.config), (), fixed=fixed).closest()


def _remedies(
    found: Fitted, data: Data, sites: Sites, fixed: Fixed, closest: Candidate
) -> Iterator[str]:
    """Yield the changes with which a run fits, each of which has been checked."""
    config = found.config
    work = found.work

    def fits(other: Fitted = found, limits: Fixed = fixed, on: Sites = sites) -> bool:
        best = _closest(other, on, limits)
        return best is not None and not best.missing

    free = Fixed(offload=fixed.offload, starter=fixed.starter)
    if fixed != free and fits(limits=free):
        yield "without your settings of replicas, micro-batches, schedule and checkpointing"
    if fixed.starter and fits(limits=fixed._replace(starter=False)):
        yield "if a machine with more memory started it"
    if work.can_recompute and config.model.dtype != DTYPES[-1]:
        lora = dataclasses.replace(config.lora, rank=config.lora.rank or 8)
        adapted = dataclasses.replace(config, lora=lora)
        option = "--lora.rank 8 "
        dtypes = DTYPES[DTYPES.index(config.model.dtype) :]
        if lora == config.lora:  # The run has adapters, so its own dtype is known not to fit.
            option = ""
            dtypes = dtypes[1:]
        for dtype in dtypes:
            if fits(with_dtype(adapted, data, dtype)):
                yield f"with {option}--model.dtype {dtype}"
                break
    tokens = work.extent.longest // 2 if work.can_recompute else 0
    while tokens >= _SHORTEST:
        shorter = dataclasses.replace(work, extent=work.extent._replace(longest=tokens))
        if fits(found._replace(work=shorter)):
            yield f"with --model.context {tokens}"
            break
        tokens //= 2
    yield f"with {bytes_text(closest.missing)} more memory there"


def plans_of(
    config: Config, data: Data, work: Work, ram: float, is_fixed: bool = False
) -> list[tuple[str, str]]:
    """Return the pairs of schemes to try, from most to fewest bytes.

    Args:
        config: The run's settings.
        data: Its data.
        work: The workload.
        ram: The least free RAM of any machine, in which references have to fit.
        is_fixed: Whether only the schemes of ``config`` are allowed.
    """
    plan = config.plan
    chosen = planned(config, data).plan
    # torch's own operations would pad micro-batches that have their own widths.
    exact = EXACT[1:] if work.extent.lengths else EXACT
    forward = chosen.forward
    if budgets.bits_of(forward) is not None:
        return [(forward, chosen.backward)] if is_fixed else [*exact, *budgets.PAIRS]
    if forward == "off":
        forward = tw.default_forward(config.train.epochs)
    values = work.first_steps * work.batch * math.prod(work.blocks[0].shape)
    values = values * (work.extent.longest or 1) // (work.extent.usual or 1)
    if plan.forward == BY_EPOCHS and 4 * values > _REFERENCES * ram:
        forward = tw.default_forward(1)
    own = (plan.forward, plan.forward) if plan.forward == "off" else (forward, chosen.backward)
    if is_fixed:
        return [own]
    return list(dict.fromkeys([*exact, (forward, "int8"), own, (forward, "int4")]))


def _with_caching(
    plans: list[tuple[str, str]], found: Fitted, data: Data, sites: Sites, room: storage._Room
) -> list[tuple[str, str]]:
    """Add the budgets of AQ-SGD to ``plans``, if these have the others and the references fit."""
    if not {*budgets.PAIRS} <= {*plans} or min(len(sites.sites), len(found.work.blocks)) < 2:
        return plans
    # Each device of a machine may get a stage between two others.
    ends = min(2, len(sites.sites) - 1) * max(map(len, sites.machines))
    training = task_of(found.config).split(found.config, data).training
    if not _caching_pays(found.config, found.model, training, ends, room):
        return plans
    return [*plans, *budgets._CACHING[1:]]  # The first would send more than a plan without them.


def changes_of(config: Config, found: Fitted, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a run needs beside those of its candidate."""
    changes: dict[str, Any] = {}
    if found.config.model.dtype != given.get("model.dtype", DTYPES[0]):
        changes["model.dtype"] = found.config.model.dtype
    if found.config.lora.targets != config.lora.targets:
        changes["lora.targets"] = found.config.lora.targets
    if "train.accumulate" in given:  # which would multiply the micro-batches again
        changes |= {"train.accumulate": 1, "train.batch": config.train.batch}
    return changes
