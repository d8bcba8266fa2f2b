"""Chooses the dtype with which a run fits its machines, and the schemes to try."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import thinwire as tw
from thinwire.app.config.choices import Recipe
from thinwire.app.config.config import BY_EPOCHS, BY_FORWARD, Config, ConfigError
from thinwire.app.planning.arithmetic import choose_arithmetic
from thinwire.app.planning.arrange.candidates import Candidate, Constraints
from thinwire.app.planning.arrange.search import EXACT, Search
from thinwire.app.planning.arrange.sites import Sites
from thinwire.app.planning.estimate.memory import optimizer_bytes
from thinwire.app.planning.estimate.work import ModelWorkload, estimate_work, make_per_block_config
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.resolve.choosing import choose_defaults, gains_from_caching
from thinwire.app.planning.resolve.dtypes import DTYPES, choose_dtypes
from thinwire.app.tasks.base import Data, Model
from thinwire.app.tasks.pretrained.facts import load_facts
from thinwire.app.tasks.registry import task_of
from thinwire.utils.console.errors import DoesNotFitError
from thinwire.utils.console.words import counted, format_microbatches, listed
from thinwire.utils.units import bytes_text
from thinwire.utils.weight_formats import FORMATS

#: The bytes of a weight, at least.
_WEIGHT_BYTES = {"float32": 4, "bfloat16": 2} | {name: x.bits / 8 for name, x in FORMATS.items()}
_TRAINED_BYTES = 8  # bytes of a trained value and its gradient; the optimizer adds to them
_REFERENCE_SHARE = 0.2  # of the free RAM may go to references, which take up to 4 bytes a value
_MIN_CONTEXT = 32  # tokens, below which no context is suggested


class SizedRun(NamedTuple):
    """The settings with which a run fits, with a stage for each block, its workload and model."""

    config: Config
    work: ModelWorkload
    model: Model
    recipe: Recipe


def apply_recipe(config: Config, recipe: Recipe) -> Config:
    """Return the settings with those choices of ``recipe`` that the machines may decide."""
    model = dataclasses.replace(config.model, dtype=recipe.dtype or config.model.dtype)
    lora = dataclasses.replace(config.lora, targets=recipe.targets or config.lora.targets)
    train = dataclasses.replace(config.train, precision=recipe.precision or config.train.precision)
    if recipe.samples:
        train = dataclasses.replace(train, batch=recipe.batch or train.batch)
    return dataclasses.replace(config.draft(), model=model, lora=lora, train=train)


def size_run(config: Config, data: Data, recipe: Recipe) -> SizedRun:
    """Return the workload of a run that follows ``recipe``."""
    config = make_per_block_config(apply_recipe(config, recipe))
    return SizedRun(config, *estimate_work(config, data), recipe)


def set_arithmetic(sites: Sites, config: Config) -> Sites:
    """Return the sites with the dtypes in which each computes in a run with these settings."""
    updated = []
    for site in sites.sites:
        fastest = site.fastest or ("bfloat16" if site.has_bf16 else "float32")
        arithmetic = choose_arithmetic(config, site.device.partition(":")[0], fastest)
        updated.append(dataclasses.replace(site, arithmetic=arithmetic))
    return dataclasses.replace(sites, sites=updated)


def fit_to_memory(
    config: Config,
    data: Data,
    sites: Sites,
    fixed: Constraints,
    recipe: Recipe,
    has_begun: bool = False,
) -> SizedRun:
    """Return the run with the first of the dtypes of ``choose_dtypes`` that fits.

    If none does, the same is tried with adapters on the recipe's ``fewer_targets``.

    Raises:
        ConfigError: Nothing fits. The message says how much is missing, and what would fit, unless
            the run ``has_begun`` and has to keep its settings.
    """
    trials = choose_dtypes(config, recipe, sites.sites)
    if recipe.fewer_targets:
        trials += choose_dtypes(config, recipe.reduce_targets(), sites.sites)
    # Describing a large model takes seconds, which a hopeless trial is not worth.
    capacity = sum(site.memory for site in sites.sites)
    hopeful = [trial for trial in trials[:-1] if _count_least_bytes(config, trial) <= capacity]
    tried = []
    for trial in (*hopeful, trials[-1]):
        fit = size_run(config, data, trial)
        closest = _find_closest_candidate(fit, sites, fixed)
        if closest is None:
            raise ConfigError(_explain_no_layout(fit.work, sites, fixed))
        if not closest.missing:
            return fit
        tried.append((closest, fit))
    closest, fit = min(tried, key=lambda pair: pair[0].missing)
    search = Search(fit.work, set_arithmetic(sites, fit.config), (), fixed=fixed)
    needs = search.balancer.rank_memory(closest)
    used = [sites.sites[k] for k in closest.layout.order]
    devices = [
        f"{bytes_text(need.total)} of the usable {bytes_text(site.memory)} on {site.name}"
        for need, site in zip(needs, used, strict=True)
    ]
    means = [describe_weights(fit.config)]
    if closest.offloads_tables:
        means.append("embeddings in RAM")
    if closest.recompute:
        means.append("activation checkpointing")
    means.append(format_microbatches(closest.microbatches, closest.tokens))
    verdict = (
        f"the run does not fit: {bytes_text(closest.missing)} of memory is missing. With "
        f"{listed(means)}, it needs {listed(devices)}"
    )
    if has_begun:
        raise DoesNotFitError(verdict)
    advice = f"more machines (--nodes {len(sites.machines) + 1})"
    if fit.config.lora.rank:
        advice += " or fewer --lora.targets"
    raise DoesNotFitError(
        f"{verdict}. It would fit "
        + ", or ".join(_suggest_remedies(fit, data, sites, fixed, closest))
        + f". With {advice}, each device has less to hold"
    )


def fit_in_nf4(
    fit: SizedRun, config: Config, data: Data, sites: Sites, fixed: Constraints, recipe: Recipe
) -> SizedRun | None:
    """Return the run in NF4, if ``recipe`` has left the dtype open and ``fit`` has 5 or 6 bits.

    Those are slower to widen, and may leave too little memory for a fast arrangement.
    """
    if recipe.dtype is not None or fit.recipe.dtype not in ("int6", "int5"):
        return None
    other = size_run(config, data, dataclasses.replace(fit.recipe, dtype="nf4"))
    return other if can_fit(other, sites, fixed) else None


def can_fit(fit: SizedRun, sites: Sites, fixed: Constraints) -> bool:
    """Return whether any arrangement of a run fits into the memory of the sites."""
    closest = _find_closest_candidate(fit, sites, fixed)
    return closest is not None and not closest.missing


def _count_least_bytes(config: Config, recipe: Recipe) -> float:
    """Return the bytes of the weights, and of those adapters that the run could do without."""
    facts = load_facts(config)
    dtype = recipe.dtype or DTYPES[0]
    in_mxfp4 = facts.mxfp4_parameters if dtype in FORMATS else 0
    nbytes = (facts.device_parameters - in_mxfp4) * _WEIGHT_BYTES[dtype] + in_mxfp4 / 2
    if recipe.fewer_targets:
        on_experts = facts.expert_lora_parameters * (config.lora.rank or 0)
        nbytes += (_TRAINED_BYTES + optimizer_bytes(config)) * on_experts
    return nbytes


def _explain_no_layout(work: ModelWorkload, sites: Sites, fixed: Constraints) -> str:
    """Say why there is no arrangement, however much memory the devices have."""
    machines = len(sites.machines)
    devices = counted(len(sites.sites), "device")
    layers = counted(len(work.blocks), "layer")
    if fixed.uses_all:
        # Replicas need a sample each, so the remaining machines have to be stages.
        stages = fixed.ranks or math.ceil(machines / (fixed.replicas or work.batch))
        if stages > len(work.blocks):
            return (
                f"--arrange all needs a pipeline of {stages} stages here, but the model has only "
                f"{layers}; use fewer machines or stages, or more replicas"
            )
        if fixed.ranks and not fixed.replicas and len(sites.sites) % fixed.ranks:
            return (
                f"--arrange all can't divide {devices} into pipelines of {fixed.ranks} stages; "
                "change --parallel.pipeline, or leave it out"
            )
    options = ["--parallel.data", "--pipeline.microbatches", "--pipeline.schedule"]
    if fixed.ranks:
        options.insert(0, "--parallel.pipeline")
    if fixed.uses_all:
        options.insert(0, "--arrange all")
    return (
        f"these settings can't be arranged on {devices}: a batch of {work.batch} and {layers} "
        f"have to suit {listed(options)}; leave them out"
    )


def describe_weights(config: Config) -> str:
    """Name the weights of a run. Each GPU may hold those of 16 bits in its own dtype."""
    may_convert = config.model.dtype == "bfloat16" and config.train.precision in ("fastest", "fp16")
    return "16-bit weights" if may_convert else f"{config.model.dtype} weights"


def _find_closest_candidate(fit: SizedRun, sites: Sites, fixed: Constraints) -> Candidate | None:
    return Search(fit.work, set_arithmetic(sites, fit.config), (), fixed=fixed).find_closest_fit()


def _suggest_remedies(
    fit: SizedRun, data: Data, sites: Sites, fixed: Constraints, closest: Candidate
) -> Iterator[str]:
    """Yield the changes with which a run fits, each of which has been checked."""
    config = fit.config
    work = fit.work
    if fixed.uses_all and can_fit(fit, sites, fixed._replace(uses_all=False, ranks=None)):
        yield "without --arrange all"
    free = Constraints(offload=fixed.offload, starter=fixed.starter, uses_all=fixed.uses_all)
    if fixed != free and can_fit(fit, sites, free):
        yield "without your settings of replicas, micro-batches, schedule and checkpointing"
    if fixed.starter and can_fit(fit, sites, fixed._replace(starter=False)):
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
            if can_fit(size_run(adapted, data, Recipe(dtype=dtype)), sites, fixed):
                yield f"with {option}--model.dtype {dtype}"
                break

    texts = fit.model.texts_per_sample

    def fits_context(tokens: int) -> bool:
        shorter = dataclasses.replace(work, extent=work.extent._replace(longest=texts * tokens))
        return can_fit(fit._replace(work=shorter), sites, fixed)

    contexts = [(work.extent.longest // texts) >> halvings for halvings in range(1, 32)]
    contexts = [tokens for tokens in contexts if tokens >= _MIN_CONTEXT]
    # Counting the activations of a length takes seconds, and least for the shortest.
    if work.can_recompute and contexts and fits_context(contexts[-1]):
        yield f"with --model.context {next(filter(fits_context, contexts))}"
    yield f"with {bytes_text(closest.missing)} more memory there"


def list_scheme_pairs(
    config: Config,
    data: Data,
    work: ModelWorkload,
    ram: float,
    is_fixed: bool = False,
    links: int = 1,
) -> list[tuple[str, str]]:
    """Return the pairs of schemes to try, from most to fewest bytes.

    Args:
        config: The run's settings.
        data: Its data.
        work: The workload.
        ram: The least free RAM of any machine, in which references have to fit.
        is_fixed: Whether only the schemes of ``config`` are allowed.
        links: The most links of any arrangement, which a direction that is left open must suit.
    """
    plan = config.plan
    chosen = choose_defaults(config, data).plan
    # torch's own operations would pad micro-batches that have their own widths.
    exact = EXACT[1:] if work.extent.lengths else EXACT
    forward = chosen.forward
    if budgets.parse_bit_budget(forward) is not None:
        if not is_fixed:
            return [*exact, *budgets.list_budgets(config, caches=False)]
        budget = budgets.list_budgets(config, budgets.is_caching_budget(forward), links)[-1]
        forward = budget[0] if plan.forward == BY_EPOCHS else forward
        return [(forward, budget[1] if plan.backward == BY_FORWARD else chosen.backward)]
    if forward == "off":
        forward = tw.default_forward(config.train.epochs)
    values = work.first_steps * work.batch * math.prod(work.blocks[0].shape)
    values = values * (work.extent.longest or 1) // (work.extent.usual or 1)
    if plan.forward == BY_EPOCHS and 4 * values > _REFERENCE_SHARE * ram:
        forward = tw.default_forward(1)
    default = (plan.forward, plan.forward) if plan.forward == "off" else (forward, chosen.backward)
    if is_fixed:
        return [default]
    return list(dict.fromkeys([*exact, (forward, "int8"), default, (forward, "int4")]))


def add_caching_plans(
    plans: list[tuple[str, str]], fit: SizedRun, data: Data, sites: Sites
) -> list[tuple[str, str]]:
    """Add the AQ-SGD budgets to ``plans`` if it has the other budgets, and the run would gain."""
    has_budgets = {*budgets.list_budgets(fit.config, caches=False)} <= {*plans}
    if not has_budgets or min(len(sites.sites), len(fit.work.blocks)) < 2:
        return plans
    training = task_of(fit.config).build_splits(fit.config, data).training
    if not gains_from_caching(fit.config, fit.model, training):
        return plans
    # The first pair would send more than a plan without references.
    return [*plans, *budgets.list_budgets(fit.config, caches=True)[1:]]


def list_changes(before: Recipe, after: Recipe) -> dict[str, Any]:
    """Return the options that a run with the recipe ``before`` needs for the one ``after``."""
    known = dataclasses.replace(before, dtype=before.dtype or DTYPES[0]).settings
    return {name: value for name, value in after.settings.items() if value != known.get(name)}
