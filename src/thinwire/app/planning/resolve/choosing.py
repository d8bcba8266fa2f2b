"""The last phase of resolving the settings: the choices that depend on the data and the model."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import msgspec

import thinwire as tw
from thinwire import optim
from thinwire.app.config.config import (
    BY_EPOCHS,
    BY_FORWARD,
    BY_REPLICAS,
    KINDS,
    TEXTS,
    Config,
    PlanConfig,
    ResolvedConfig,
)
from thinwire.app.config.quantities import get_min_bytes
from thinwire.app.planning.estimate import step_time, storage
from thinwire.app.planning.estimate.cache_room import CacheRoom, FreeSpace, Holder
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.resolve.placement import TILE_ON_A_V, V_SCHEDULE, place_tied_stages
from thinwire.app.planning.resolve.replication import unused_sync_settings
from thinwire.app.planning.resolve.traffic import skip_small_link_codecs
from thinwire.app.tasks.base import Data, Model, Task
from thinwire.app.tasks.batches import BatchSampler, Rotation, Samples
from thinwire.app.tasks.registry import task_of
from thinwire.data_parallel.reducer import DEFAULT, FEEDBACK
from thinwire.utils.console.words import Detail, counted, listed

_MAX_CACHED_BYTES = 16 << 30  # bytes of references that a rank has without being asked
_MIN_VISITS = 1.5  # visits, from which AQ-SGD saves an eighth of a budget's forward bytes
#: The RAM and the disk space of a rank that a run counts on if it has not measured its machines.
_DEFAULT_RAM = 2 << 30
_DEFAULT_DISK_GIB = 8


def choose_defaults(
    config: Config, data: Data, log: Callable[[str], None] = lambda line: None
) -> ResolvedConfig:
    """Fill in the settings that the user has left open.

    The schemes follow from the numbers of epochs and links, the schedule from the model, and the
    exchange from how replicas synchronize. ``log`` is called with the first two choices and their
    reasons.
    """
    config = config.draft()
    averages = not optim.optimizer(config.train.optimizer).exchanges
    if config.parallel.data == 1 and config.plan.gradients != BY_REPLICAS and not config.plan.auto:
        log(f"--gradients {config.plan.gradients} is for replicas, of which there is one")
    unused = unused_sync_settings(config)
    if unused:
        log(f"without --parallel.sync-every nothing depends on {listed(unused)}")
    if config.plan.gradients == BY_REPLICAS and config.parallel.data > 1 and averages:
        spec = choose_exchange(config) if config.parallel.sync_every is None else FEEDBACK
        config = dataclasses.replace(config, plan=dataclasses.replace(config.plan, gradients=spec))
    config = place_tied_stages(pin_chat_settings(config, data), data, log)
    if get_min_bytes(config):
        config = skip_small_link_codecs(config, task_of(config).build_model(config, data), log)
    return ResolvedConfig.freeze(choose_codecs(config, data, log))


def choose_exchange(config: Config) -> str:
    """Return the exchange with which replicas average their gradients by default."""
    is_automatic = "gradients" in config.plan.auto.split()  # It has its own list of exchanges.
    if budgets.can_use_bit_budgets(config) and config.lora.rank is None and not is_automatic:
        return budgets.ALL_WEIGHTS_EXCHANGE
    return DEFAULT


def pin_chat_settings(config: Config, data: Data) -> Config:
    """Return the settings with the date and the thinking with which the chats were written."""
    if data.date is not None:  # so that the run has the same samples on another day
        config = dataclasses.replace(config, data=dataclasses.replace(config.data, date=data.date))
    if data.thinking is not None:  # so that other data are asked as these were trained
        chats = dataclasses.replace(config.data, thinking=data.thinking)
        config = dataclasses.replace(config, data=chats)
    return config


def choose_codecs(config: Config, data: Data, log: Callable[[str], None]) -> Config:
    """Fill in the schemes of the links. A measured run also tries these with more bits."""
    if config.plan.forward == BY_EPOCHS:
        config = _choose_forward_scheme(config, data, log)
    plan = config.plan
    if plan.backward != BY_FORWARD:
        return config
    backward = PlanConfig.backward
    if budgets.parse_bit_budget(plan.forward) is not None:
        backward = list_run_budgets(config, caches=False)[-1][1]
    return dataclasses.replace(config, plan=dataclasses.replace(plan, backward=backward))


def _choose_forward_scheme(config: Config, data: Data, log: Callable[[str], None]) -> Config:
    task = task_of(config)
    training = task.build_splits(config, data).training
    epochs, visits = _count_epochs_and_visits(config, training)
    model = task.build_model(config, data)
    tokens = task.predicts and "token" in task.context
    one_epoch = tw.default_forward(1, tokens=tokens)
    forward = tw.default_forward(visits, has_frozen_stages=False, tokens=tokens)
    if_skipped = tw.default_forward(visits, has_frozen_stages=True, tokens=tokens)
    skips = if_skipped != forward and can_skip_frozen(config, model)  # which traces the model
    reason = _explain_visits(config, epochs, training.variants)
    if skips:
        forward = if_skipped
        reason += " and frozen stages can be skipped"
    caching = dataclasses.replace(config, plan=dataclasses.replace(config.plan, forward=forward))
    visited = training.num_visited
    largest = max(
        storage.estimate_ref_storage(caching, model, rank, visited, training.variants).total
        for rank in range(config.ranks)
    )
    if largest > _MAX_CACHED_BYTES:
        forward = one_epoch
        cached = counted(visited, task.sample_noun)
        reason = f"caching {cached} would take {largest / 1e9:,.0f} GB a rank"
    if forward == "tile" and config.pipeline.schedule == V_SCHEDULE:
        forward = TILE_ON_A_V
        reason += f" and {V_SCHEDULE} crosses each link twice"
    caches = forward == if_skipped and forward != one_epoch
    if budgets.can_use_bit_budgets(config) and not (caches and can_skip_frozen(config, model)):
        links = step_time.list_links(config)
        caches, config = _fit_cache(config, model, training)
        forward = list_run_budgets(config, caches)[-1][0]
        bits = budgets.abbreviate_budget_spec(forward)
        reason = f"{bits} suffice for {counted(len(links), 'link')}"
        if side := model.find_side_tensor(link.edge for link in links):
            added = budgets.abbreviate_budget_spec(side.choose_spec(forward))
            reason += f", with {side.name} in {added}"
        if visits >= _MIN_VISITS and not (caches or model.is_stochastic):
            reason += "; AQ-SGD would send less with a larger --ref.disk and --ref.budget"
    has_links = config.ranks > 1 or config.link.transport == "memory"
    if config.num_stages > 1 and has_links and "forward" not in config.plan.auto.split():
        log(Detail(f"forward {forward}, since {reason}"))
    return dataclasses.replace(config, plan=dataclasses.replace(config.plan, forward=forward))


def list_run_budgets(config: Config, caches: bool) -> list[budgets.Pair]:
    """Return the budgets that suit the links of a run's pipeline. The last is the default."""
    return budgets.list_budgets(config, caches, len(step_time.list_links(config)))


def _count_epochs_and_visits(config: Config, training: Samples) -> tuple[float, float]:
    """Return the epochs of a run, and how often a replica sees the same sample in them."""
    epoch = max(1, build_sampler(config, task_of(config), training).steps_per_epoch)
    epochs = config.train.epochs if config.train.steps is None else config.train.steps / epoch
    visits = epochs / training.variants if training.variants else 1
    if training.rotation is not None:
        visits *= training.epoch_size / training.num_visited
    if config.parallel.shards == "shuffled":  # it was at another replica the last time, most often
        visits /= config.parallel.data
    return epochs, visits


def gains_from_caching(config: Config, model: Model, training: Samples) -> bool:
    """Return whether a run with a budget of bits gains from AQ-SGD, if it has the space."""
    # With dropout, a change is mostly noise, for which the budgets of later visits are too small.
    return not model.is_stochastic and _count_epochs_and_visits(config, training)[1] >= _MIN_VISITS


def _fit_cache(config: Config, model: Model, training: Samples) -> tuple[bool, Config]:
    """Return whether a run that is not arranged takes AQ-SGD, and its settings with their limit."""
    ends = [rank for link in step_time.list_links(config) for rank in (link.upper, link.lower)]
    if not (ends and gains_from_caching(config, model, training)):
        return False, config
    limit = config.ref.disk or f"{_DEFAULT_DISK_GIB}gib"
    limited = dataclasses.replace(config, ref=dataclasses.replace(config.ref, disk=limit))
    space = FreeSpace.from_settings(limited, _DEFAULT_RAM)
    room = CacheRoom.for_run(config, model, training, [space])
    holders = [Holder(0, max(map(ends.count, ends)))]
    replicas = config.parallel.data
    if not room.is_worth_caching(holders, replicas):
        return False, config
    return True, limited if room.estimate_share(holders, replicas) < 1 else config


def _explain_visits(config: Config, epochs: float, variants: int) -> str:
    """Explain how often a replica sees the same sample."""
    reason = "1 epoch is planned" if epochs == 1 else f"{epochs:.3g} epochs are planned"
    if variants > 1:
        reason += f", each with one of {variants} variants of a sample"
    elif not variants:
        reason = "no sample ever comes again: each epoch has new variants of all"
    if config.parallel.data > 1 and config.parallel.shards == "shuffled":
        reason += f", and samples come to any of {config.parallel.data} replicas"
    return reason


def can_skip_frozen(config: Config, model: Model) -> bool:
    """Return whether fully frozen stages can be skipped if the next link's receiver caches."""
    if model.is_stochastic or not config.pipeline.skip_frozen:
        return False
    return any(not model.has_gradients(link.edge) for link in step_time.list_links(config))


def build_sampler(config: Config, task: Task, training: Samples) -> BatchSampler:
    """Return the sampler for the batches of all replicas of a run."""
    train = config.train
    parallel = config.parallel
    shares, microbatches = zip(*config.sampled_replicas, strict=True)
    min_rows = [task.min_rows * count for count in microbatches]
    keeps_all = KINDS[config.model.kind] in TEXTS
    rotations = [training.rotation] * len(shares)
    local_counts = []
    for replica, targets in enumerate(config.data.own_targets):
        rotation = msgspec.convert(config.data.own_rotations[replica], Rotation | None)
        rotations[replica] = rotation
        local_counts.append(len(targets) if rotation is None else rotation.epoch_size)
    sampler = BatchSampler(
        training.epoch_size,
        train.batch,
        0 if keeps_all else min_rows,
        train.seed,
        fixed=train.shuffle == "batches",
        replicas=len(shares),
        shards=parallel.shards == "fixed",
        shares=shares,
        local_counts=local_counts,
        rotations=rotations,
        is_shuffled=training.is_shuffled,
    )
    if shares == config.shares:
        return sampler
    return dataclasses.replace(
        sampler, replicas=parallel.data, shares=config.shares, source=sampler
    )
