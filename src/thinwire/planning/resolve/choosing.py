"""The last phase of resolving the settings: the choices that depend on the data and the model."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import thinwire as tw
from thinwire import optim
from thinwire.config.config import (
    BY_EPOCHS,
    BY_FORWARD,
    BY_REPLICAS,
    KINDS,
    TEXTS,
    Config,
    PlanConfig,
    ResolvedConfig,
)
from thinwire.config.quantities import min_bytes
from thinwire.data.rules import switches
from thinwire.data_parallel.reducer import DEFAULT, FEEDBACK
from thinwire.planning.estimate import step_time, storage
from thinwire.planning.resolve import budgets
from thinwire.planning.resolve.placement import TILE_ON_A_V, V, placed
from thinwire.planning.resolve.replication import unused_settings
from thinwire.planning.resolve.traffic import small_ones_raw
from thinwire.tasks.base import Data, Model, Task
from thinwire.tasks.batches import BatchSampler, Samples
from thinwire.tasks.registry import task_of
from thinwire.utils.console.words import _Detail, listed

_MAX_CACHED_BYTES = 16 << 30  # bytes of references that a rank has without being asked
_CACHING_FROM = 1.5  # visits, from which AQ-SGD saves an eighth of a budget's forward bytes


def planned(
    config: Config, data: Data, say: Callable[[str], None] = lambda line: None
) -> ResolvedConfig:
    """Fill in the settings that the user has left open.

    The schemes follow from the numbers of epochs and stages, the schedule from the model, and the
    exchange from how replicas synchronize. ``say`` is called with the first two choices and their
    reasons.
    """
    config = config.draft()
    averages = not optim.optimizer(config.train.optimizer).exchanges
    if config.parallel.data == 1 and config.plan.gradients != BY_REPLICAS and not config.plan.auto:
        say(f"--gradients {config.plan.gradients} is for replicas, of which there is one")
    unused = unused_settings(config)
    if unused:
        say(f"without --parallel.sync-every nothing depends on {listed(unused)}")
    if config.plan.gradients == BY_REPLICAS and config.parallel.data > 1 and averages:
        spec = DEFAULT if config.parallel.sync_every is None else FEEDBACK
        config = dataclasses.replace(config, plan=dataclasses.replace(config.plan, gradients=spec))
    if data.date is not None:  # so that the run has the same samples on another day
        config = dataclasses.replace(config, data=dataclasses.replace(config.data, date=data.date))
    config = placed(config, data, say)
    if min_bytes(config):
        config = small_ones_raw(config, task_of(config).model(config, data), say)
    return ResolvedConfig.of(_with_backward(_with_forward(config, data, say)))


def _with_forward(config: Config, data: Data, say: Callable[[str], None]) -> Config:
    if config.plan.forward != BY_EPOCHS:
        return config
    task = task_of(config)
    training = task.split(config, data).training
    epochs, visits = _epochs_and_visits(config, training)
    model = task.model(config, data)
    tokens = task.predicts and "token" in task.context
    one_epoch = tw.default_forward(1, tokens=tokens)
    forward = tw.default_forward(visits, resting=False, tokens=tokens)
    if_skipped = tw.default_forward(visits, resting=True, tokens=tokens)
    skips = if_skipped != forward and may_rest(config, model)  # which traces the model
    why = _why_so_many_visits(config, epochs, training.variants)
    if skips:
        forward = if_skipped
        why += " and frozen stages can be skipped"
    caching = dataclasses.replace(config, plan=dataclasses.replace(config.plan, forward=forward))
    most = max(
        storage.need_of(caching, model, rank, len(training), training.variants).total
        for rank in range(config.ranks)
    )
    if most > _MAX_CACHED_BYTES:
        forward = one_epoch
        why = f"caching {len(training):,} samples would take {most / 1e9:,.0f} GB a rank"
    if forward == "tile" and config.pipeline.schedule == V:
        forward = TILE_ON_A_V
        why += f" and {V} crosses each link twice"
    caches = forward == if_skipped and forward != one_epoch
    if budgets.apply_to(config) and not (caches and may_rest(config, model)):
        ends = [rank for link in step_time.links_of(config) for rank in (link.upper, link.lower)]
        caches = _caching_pays(config, model, training, max(map(ends.count, ends), default=0))
        forward = budgets.pairs_for(config.num_stages, caches)[-1][0]
        why = f"{budgets._in_words(forward)} suffice for LoRA in {config.num_stages} stages"
        if visits >= _CACHING_FROM and not (caches or model.draws):
            why += "; AQ-SGD would send less with a larger --ref.disk and --ref.budget"
    has_links = config.ranks > 1 or config.link.transport == "memory"
    if config.num_stages > 1 and has_links and "forward" not in config.plan.auto.split():
        say(_Detail(f"forward {forward}, since {why}"))
    return dataclasses.replace(config, plan=dataclasses.replace(config.plan, forward=forward))


def _epochs_and_visits(config: Config, training: Samples) -> tuple[float, float]:
    """Return the epochs of a run, and how often a replica sees the same sample in them."""
    epoch = max(1, sampler_of(config, task_of(config), training).steps_per_epoch)
    epochs = config.train.epochs if config.train.steps is None else config.train.steps / epoch
    visits = epochs / training.variants if training.variants else 1
    if config.parallel.shards == "shuffled":  # it was at another replica the last time, most often
        visits /= config.parallel.data
    return epochs, visits


def _caching_pays(
    config: Config, model: Model, training: Samples, ends: int, room: storage._Room | None = None
) -> bool:
    """Return whether a run with a budget of bits gains from AQ-SGD, and has room for it.

    ``ends`` is the number of ends of links that share the ``room``, which is None if not measured.
    """
    # With dropout, a change is mostly noise, for which the budgets of later visits are too small.
    if not ends or model.draws or _epochs_and_visits(config, training)[1] < _CACHING_FROM:
        return False
    need = storage._need_at(config, model, ends, len(training))
    return storage._fits(config, storage._trimmed(need, config, model, training), room)


def _why_so_many_visits(config: Config, epochs: float, variants: int) -> str:
    """Explain how often a replica sees the same sample."""
    why = "1 epoch is planned" if epochs == 1 else f"{epochs:.3g} epochs are planned"
    if variants > 1:
        why += f", each with one of {variants} variants of a sample"
    elif not variants:
        why = "no sample ever comes again: each epoch has new variants of all"
    if config.parallel.data > 1 and config.parallel.shards == "shuffled":
        why += f", and samples come to any of {config.parallel.data} replicas"
    return why


def _with_backward(config: Config) -> Config:
    plan = config.plan
    if plan.backward != BY_FORWARD:
        return config
    has_budget = budgets.bits_of(plan.forward) is not None
    backward = budgets.pairs_for(config.num_stages)[-1][1] if has_budget else PlanConfig.backward
    return dataclasses.replace(config, plan=dataclasses.replace(plan, backward=backward))


def may_rest(config: Config, model: Model) -> bool:
    """Return whether fully frozen stages can be skipped if the next link's receiver caches."""
    if model.draws or not config.pipeline.skip_frozen:
        return False
    return any(not model.has_gradients(link.edge) for link in step_time.links_of(config))


def sampler_of(config: Config, task: Task, training: Samples) -> BatchSampler:
    """Return the sampler for the batches of all replicas of a run."""
    train = config.train
    parallel = config.parallel
    least = [task.least_rows * config.microbatches_of(k) for k in range(parallel.data)]
    keeps_all = switches(config.data.rules).keeps_last_samples and KINDS[config.model.kind] in TEXTS
    return BatchSampler(
        len(training),
        train.batch,
        0 if keeps_all else least,
        train.seed,
        fixed=train.shuffle == "batches",
        replicas=parallel.data,
        shards=parallel.shards == "fixed",
        shares=config.shares,
        own=[*map(len, config.data.own_targets)],
    )
