"""Check the settings of replicas, and that the optimizer is compatible with their exchange."""

from __future__ import annotations

import dataclasses

from thinwire.console.words import one_line
from thinwire.spec import nearest
from thinwire.train.settings.config import AUTO, BY_REPLICAS, Config, ConfigError

V_SHAPED = ("ZBV", "V1F1B")  # two stages a process, the first and the last in one


def check_replicas(config: Config) -> None:
    """Raise ConfigError for settings that don't work with this number of replicas."""
    from thinwire.data_parallel.exchanges.local import check_rounds
    from thinwire.errors import SpecError

    replicas, sync_every = config.parallel.data, config.parallel.sync_every
    if replicas == 1:
        if sync_every is not None:
            raise ConfigError(
                f"parallel.sync_every is {sync_every}, but there is one replica; set "
                "--parallel.data"
            )
        return
    if sync_every is None and (config.parallel.overlap or config.parallel.fragments != 1):
        if config.plan.gradients.startswith("local("):
            raise ConfigError(
                "--gradients local(…) takes overlap and fragments itself, as overlap=2; leave "
                "--parallel.overlap and --parallel.fragments out"
            )
        raise ConfigError(
            "parallel.overlap and parallel.fragments are of replicas that train by themselves; set "
            "--parallel.sync-every"
        )
    try:
        check_rounds(sync_every or 1, config.parallel.overlap, config.parallel.fragments)
    except SpecError as error:
        raise ConfigError(f"parallel.{error}") from None
    batch = config.train.batch
    if batch % replicas:
        divisible = sorted(
            {max(1, batch // replicas) * replicas, (batch // replicas + 1) * replicas}
        )
        raise ConfigError(
            f"train.batch {batch} can't be shared by {replicas} replicas alike; set it to "
            f"{' or '.join(map(str, divisible))}, or --parallel.data to a divisor of it"
        )
    if sync_every is not None:
        _check_tied(config, "--parallel.sync-every")
    save_every = config.checkpoint.every
    if sync_every is not None and save_every is not None and save_every % sync_every:
        raise ConfigError(
            f"checkpoint.every {save_every} is no multiple of parallel.sync_every {sync_every}: "
            "replicas are the same only then; set --checkpoint.every "
            f"{-(-save_every // sync_every) * sync_every}"
        )


def unused_settings(config: Config) -> list[str]:
    """Return the settings of local steps that were set though replicas take none."""
    names = ("outer_lr", "outer_momentum", "overlap", "fragments")
    if config.parallel.sync_every is not None:
        return []
    default = Config().parallel
    return [f"parallel.{n}" for n in names if getattr(config.parallel, n) != getattr(default, n)]


def _check_tied(config: Config, setting: str) -> None:
    """Raise ConfigError where replicas that average parameters, as ``setting`` has them do, would
    average the ends of a tied model apart."""
    together = config.pipeline.schedule in V_SHAPED or config.pipeline.is_open
    if config.model.tied and config.ranks > 1 and not together:
        raise ConfigError(
            "model.tied keeps a matrix at both ends of a pipeline, which replicas that train by "
            f"themselves would average apart; leave out --model.tied or {setting}"
        )


def refused(setting: str, spec: str, error: Exception) -> ConfigError:
    """The error for a ``spec`` that can't be read; it may have been meant to be ``auto``, which is
    none."""
    close = nearest(spec.partition(":")[0], (AUTO,))
    if close.startswith("; did"):
        return ConfigError(f"--{setting}: unknown '{spec}'{close}")
    return ConfigError(f"--{setting}: {one_line(error)}")


def with_exchange(config: Config) -> Config:
    """Replace ``local(…)`` in ``--gradients`` by the equivalent settings."""
    from thinwire.data_parallel.exchanges import Local, exchange
    from thinwire.errors import SpecError

    gradients, parallel = config.plan.gradients, config.parallel
    try:
        averaged = exchange("raw" if gradients == BY_REPLICAS else gradients)
        if parallel.sync_every is not None and not isinstance(averaged, Local):
            Local(parallel.sync_every, averaged)
    except SpecError as error:
        raise refused("gradients", gradients, error) from None
    if not isinstance(averaged, Local):
        return config
    if parallel.sync_every is not None:
        raise ConfigError(f"--gradients: {averaged} says when; leave --parallel.sync-every out")
    parallel = dataclasses.replace(
        parallel,
        sync_every=averaged.every,
        outer_lr=averaged.lr,
        outer_momentum=averaged.momentum,
        overlap=averaged.overlap,
        fragments=averaged.fragments,
    )
    plan = dataclasses.replace(config.plan, gradients=str(averaged.spec))
    config = dataclasses.replace(config, parallel=parallel, plan=plan)
    check_replicas(config)
    return config


def check_optimizer(config: Config) -> None:
    """Raise ConfigError if the optimizer is invalid, or incompatible with the replicas'
    exchange."""
    import torch

    from thinwire.data_parallel.exchanges import exchange
    from thinwire.errors import SpecError
    from thinwire.network import MemoryTransport
    from thinwire.optimizers import optimizer

    name, gradients = config.train.optimizer, config.plan.gradients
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
    if config.parallel.data == 1:
        return
    if chosen.exchanges:
        automatic = "gradients" in config.plan.auto.split()
        if config.parallel.sync_every is not None or gradients != BY_REPLICAS or automatic:
            raise ConfigError(
                f"--train.optimizer {name} averages over replicas by itself; leave --gradients and "
                "--parallel.sync-every out"
            )
        return
    averaged = exchange("raw" if gradients == BY_REPLICAS else gradients)
    try:
        averaged.check_ranks(config.parallel.data)
    except SpecError as error:
        raise ConfigError(f"--gradients {gradients}: {one_line(error)}") from None
    if averaged.averages == "parameters":
        _check_tied(config, "--gradients")
    if averaged.has_momentum and getattr(chosen, "momentum", None) != 0:
        raise ConfigError(
            f"--gradients: {averaged} has momentum of its own, and so has train.optimizer {name}; "
            "take ef(topk:0.01), or --train.optimizer 'sgd(momentum=0)'"
        )


def check_unequal(config: Config) -> None:
    """Raise ConfigError unless replicas can be as slow, or be lost, as the settings allow."""
    from thinwire.data_parallel.exchanges import exchange
    from thinwire.errors import SpecError

    parallel, gradients = config.parallel, config.plan.gradients
    if isinstance(parallel.sync_seconds, str) and parallel.sync_seconds != AUTO:
        raise ConfigError(
            f"parallel.sync_seconds is '{parallel.sync_seconds}'; write a number, as 60, or auto"
        )
    if parallel.sync_seconds is not None and parallel.sync_every is None:
        raise ConfigError(
            "parallel.sync_seconds shortens the rounds of local steps; set --parallel.sync-every "
            "to the steps of the fastest replica"
        )
    if config.plan.auto and (parallel.sync_seconds is not None or parallel.keep_going):
        name = "keep-going" if parallel.keep_going else "sync-seconds"
        raise ConfigError(
            f"an automatic plan needs all replicas in each step; name the codecs, or leave "
            f"--parallel.{name} out"
        )
    if not parallel.keep_going:
        return
    try:
        exchange("int4" if gradients == BY_REPLICAS else gradients).cut_off(parallel.data, ())
    except SpecError as error:
        raise ConfigError(f"--parallel.keep-going: {one_line(error)}") from None
    if config.ranks > 1:
        raise ConfigError(
            "--parallel.keep-going is for replicas of one process; set --parallel.pipeline 1"
        )
