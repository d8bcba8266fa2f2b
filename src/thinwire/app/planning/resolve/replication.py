"""Check the settings of replicas, and that the optimizer is compatible with their exchange."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from thinwire.app.config.config import AUTO, BY_REPLICAS, Config, ConfigError, ParallelConfig
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import counted, one_line
from thinwire.utils.errors import SpecError
from thinwire.utils.spec import Named, find_closest

if TYPE_CHECKING:
    from thinwire.data_parallel.exchanges import Local

V_SHAPED = ("ZBV", "V1F1B")  # two stages a process, the first and the last in one
#: The setting for each argument of ``local(…)``.
_LOCAL_STEP_SETTINGS = {
    "lr": "outer_lr",
    "momentum": "outer_momentum",
    "overlap": "overlap",
    "fragments": "fragments",
}


def check_shares(config: Config) -> None:
    """Raise ConfigError unless each replica has a share of the batch."""
    replicas = config.parallel.data
    shares = config.shares
    batch = config.train.batch
    if len(shares) != replicas or sum(shares) != batch:
        raise ConfigError(
            f"--parallel.shares {config.parallel.shares}: write one number for each of "
            f"{counted(replicas, 'replica')}, with a sum of train.batch, which is {batch}"
        )
    if not min(shares):
        raise ConfigError(f"train.batch {batch} is too small for {replicas} replicas; raise it")


def check_replicas(config: Config) -> None:
    """Raise ConfigError for settings that don't work with this number of replicas."""
    from thinwire.data_parallel.exchanges.local import check_rounds

    replicas = config.parallel.data
    sync_every = config.parallel.sync_every
    check_shares(config)
    if replicas == 1:
        if sync_every is not None:
            raise ConfigError(
                f"parallel.sync_every is {sync_every}, but there is one replica; set "
                "--parallel.data"
            )
        return
    if sync_every is None and (config.parallel.overlap or config.parallel.fragments != 1):
        raise ConfigError(
            "--parallel.overlap and --parallel.fragments apply only to local steps (DiLoCo); set "
            "--parallel.sync-every"
        )
    try:
        check_rounds(sync_every or 1, config.parallel.overlap, config.parallel.fragments)
    except SpecError as error:
        raise ConfigError(f"parallel.{error}") from None
    if sync_every is not None:
        _check_tied_weights(config, "--parallel.sync-every")


def unused_sync_settings(config: Config) -> list[str]:
    """Return the settings of local steps that were set although the run has no local steps."""
    names = _LOCAL_STEP_SETTINGS.values()
    if config.parallel.sync_every is not None:
        return []
    default = Config().parallel
    return [f"parallel.{n}" for n in names if getattr(config.parallel, n) != getattr(default, n)]


def _check_tied_weights(config: Config, setting: str) -> None:
    """Raise ConfigError if replicas would average the two copies of a tied matrix separately.

    ``setting`` is the option that makes the replicas average their parameters.
    """
    together = config.pipeline.schedule in V_SHAPED or config.pipeline.is_open
    if config.model.tied and config.ranks > 1 and not together:
        raise ConfigError(
            "model.tied keeps a matrix at both ends of a pipeline, which replicas that train by "
            f"themselves would average apart; leave out --model.tied or {setting}"
        )


def build_spec_error(setting: str, spec: str, error: Exception) -> ConfigError:
    """Return the error for an invalid ``spec``, with a hint if it looks like a typo of ``auto``."""
    if find_closest(spec.partition(":")[0], (AUTO,)):
        return ConfigError(f"--{setting}: unknown '{spec}'; did you mean '{AUTO}'?")
    return ConfigError(f"--{setting}: {one_line(error)}")


def expand_local_steps(config: Config) -> Config:
    """Rewrite ``local(…)`` as ``parallel.sync_every`` with an exchange in ``plan.gradients``."""
    from thinwire.data_parallel.exchanges import Local, exchange

    gradients = config.plan.gradients
    parallel = config.parallel
    try:
        averaged: Named | None = None if gradients == BY_REPLICAS else exchange(gradients)
        if isinstance(averaged, Local):
            parallel = _merge_local_args(parallel, averaged)
            averaged = averaged.spec
    except SpecError as error:
        raise build_spec_error("gradients", gradients, error) from None
    if parallel.sync_every is None:
        return config
    plan = dataclasses.replace(config.plan, gradients=str(averaged or Local(1).spec))
    return dataclasses.replace(config, parallel=parallel, plan=plan)


def _merge_local_args(parallel: ParallelConfig, local: Local) -> ParallelConfig:
    """Return ``parallel`` with the arguments of ``local(…)`` that are not its defaults."""
    if parallel.sync_every is not None:
        raise ConfigError(f"--gradients: {local} says when; leave --parallel.sync-every out")
    default = type(local)(local.every, local.spec)
    changes = {"sync_every": local.every}
    for argument, name in _LOCAL_STEP_SETTINGS.items():
        value = getattr(local, argument)
        if value == getattr(default, argument):
            continue
        if getattr(parallel, name) not in (value, getattr(ParallelConfig, name)):
            raise ConfigError(f"--gradients: {local} has {argument}; leave --parallel.{name} out")
        changes[name] = value
    return dataclasses.replace(parallel, **changes)  # type: ignore[arg-type]


def check_optimizer(config: Config) -> None:
    """Raise ConfigError if the optimizer is invalid, or incompatible with the replicas'
    exchange."""
    import torch

    from thinwire.data_parallel.exchanges import exchange
    from thinwire.network import MemoryTransport
    from thinwire.optim import optimizer

    name = config.train.optimizer
    gradients = config.plan.gradients
    try:
        chosen = optimizer(name)
        chosen.over([torch.nn.Parameter(torch.zeros(2, 2))], 0.1, transport=MemoryTransport(1))
    except SpecError as error:
        raise ConfigError(f"--train.optimizer: {one_line(error)}") from None
    except (ValueError, TypeError, RuntimeError) as error:
        raise ConfigError(f"--train.optimizer {name}: {one_line(error)}") from None
    if chosen.takes_closures and (config.train.clip or config.train.precision == "fp16"):
        raise ConfigError(
            f"--train.optimizer {name} subtracts gradients from each other, which must be neither "
            "clipped nor left out; set --train.clip 0, and --train.precision fp32 or bf16"
        )
    if config.parallel.data == 1 or chosen.exchanges:
        return
    averaged = exchange("raw" if gradients == BY_REPLICAS else gradients)
    with blame(f"--gradients {gradients}", SpecError):
        averaged.check_ranks(config.parallel.data)
    if averaged.averages == "parameters":
        _check_tied_weights(config, "--gradients")
    if averaged.has_momentum and getattr(chosen, "momentum", None) != 0:
        raise ConfigError(
            f"--gradients: {averaged} has momentum of its own, and so has train.optimizer {name}; "
            "take ef(topk:0.01), or --train.optimizer 'sgd(momentum=0)'"
        )


def check_sync_seconds(config: Config) -> None:
    """Raise ConfigError for an invalid ``parallel.sync_seconds``."""
    parallel = config.parallel
    if isinstance(parallel.sync_seconds, str) and parallel.sync_seconds != AUTO:
        raise ConfigError(
            f"parallel.sync_seconds is '{parallel.sync_seconds}'; write a number, as 60, or auto"
        )
    if parallel.sync_seconds is not None and parallel.sync_every is None:
        raise ConfigError(
            "parallel.sync_seconds shortens the rounds of local steps; set --parallel.sync-every "
            "to the steps of the fastest replica"
        )
