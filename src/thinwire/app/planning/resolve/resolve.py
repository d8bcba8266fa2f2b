"""Resolves the settings of a run, in the same steps for every launcher.

Aliases are expanded, defaults are filled in, and the result is validated. What depends on the data
is chosen later, by ``choosing.choose_defaults``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

from thinwire.app.config import plugins
from thinwire.app.config.config import (
    JOINED,
    STEPS_AT_RISK,
    Config,
    ConfigError,
    LinkConfig,
    ResolvedConfig,
    parse_counts,
)
from thinwire.app.config.field import PROCESSES
from thinwire.app.config.quantities import get_rate
from thinwire.app.planning.resolve import consistency, replication, spec_checks
from thinwire.utils.console.words import Detail


class Launcher(NamedTuple):
    """Describes what starts the processes of a run. By default, ``thinwire train`` does.

    Attributes:
        world_size: The number of processes that torchrun or ``start`` has created.
        local_world_size: How many of them are on this machine.
        nodes: The number of machines that ``thinwire start`` begins with.
    """

    world_size: int | None = None
    local_world_size: int | None = None
    nodes: int | None = None


def resolve(
    config: Config,
    launcher: Launcher = Launcher(),  # noqa: B008  a tuple
    log: Callable[[str], None] | None = None,
) -> ResolvedConfig:
    """Return the complete settings of a run. This loads its plugins, and imports torch.

    Args:
        config: The settings as ``compose`` has made them.
        launcher: What starts the run.
        log: Is given a line for each setting that does not take effect as it was given.

    Raises:
        ConfigError: A setting is invalid, or does not go with another.
    """
    plugins.load_all(config.plugin, quiet=log is None)
    log = log or (lambda line: None)
    config = replication.expand_local_steps(config.draft())
    if launcher.nodes is not None:
        config = set_network_defaults(config, log)
        return ResolvedConfig.freeze(_resolve_for_start(config, launcher.nodes, log))
    if config.nprocs is not None:
        raise ConfigError("--nprocs is for thinwire start; use --nproc, or --nprocs none")
    if config.parallel.elastic:
        log("training is not elastic, since that needs thinwire start")
    parallel = dataclasses.replace(config.parallel, elastic=None)
    config = dataclasses.replace(config, parallel=parallel)
    by_address = launcher.world_size is None and config.address and config.machines != 1
    if by_address or (launcher.local_world_size or 0) < (launcher.world_size or 0):
        config = set_network_defaults(config, log)
    return ResolvedConfig.freeze(_complete_and_check(config, launcher.world_size))


def _complete_and_check(config: Config, world_size: int | None) -> Config:
    config = consistency.complete_config(config, world_size)
    spec_checks.check_plan(config)
    return config


def set_network_defaults(config: Config, log: Callable[[str], None]) -> Config:
    """Fill in the defaults of a real network: no emulated link, and regular checkpoints."""
    link = config.link
    checkpoint = config.checkpoint
    is_emulated = get_rate(link) is not None
    # A file may have the default rate only since it was written by a run on one machine.
    if is_emulated and link.rate == LinkConfig.rate and "link.rate" not in config.given.typed:
        line = f"link.rate {link.rate} is left out on a real network"
        log(Detail(f"{line}, unless --link.rate asks for it"))
        link = dataclasses.replace(link, rate="none")
    elif is_emulated:
        log(f"link.rate {link.rate} is emulated on top of the real network; none leaves it out")
    if checkpoint.every is None and "checkpoint.every" not in config.given:
        period = max(config.parallel.sync_every or 1, 1)
        checkpoint = dataclasses.replace(checkpoint, every=-(-STEPS_AT_RISK // period) * period)
        # Once it is stored, that default looks as if it had been given.
        if checkpoint.keep_references is None and checkpoint.copy_references != "always":
            checkpoint = dataclasses.replace(checkpoint, keep_references=False)
    return dataclasses.replace(config, link=link, checkpoint=checkpoint)


def _resolve_for_start(config: Config, nodes: int, log: Callable[[str], None]) -> Config:
    """Complete the settings for so many machines; elastic training may have slots for more."""
    if config.compare:
        raise ConfigError("--compare is for thinwire train")
    if config.nprocs is not None:
        counts = parse_nprocs(config, nodes)
        if len({*counts}) == 1:
            config = dataclasses.replace(config, nproc=counts[0], nprocs=None)
    parallel = config.parallel
    is_default = parallel.elastic is None and bool(parallel.sync_every or parallel.keep_going)
    if parallel.data > 1 and (parallel.elastic or is_default):
        try:
            return _make_multinode_config(config, _count_machine_slots(config, nodes), elastic=True)
        except ConfigError as error:
            if not is_default:
                raise
            rigid = _make_multinode_config(config, nodes, elastic=False)
            pair = getattr(error, "features", ["several replicas on a machine"])
            obstacle = next(name for name in pair if name != "--parallel.elastic")
            log(f"training is not elastic, because of {obstacle}: it waits for a lost machine")
            return rigid
    return _make_multinode_config(config, nodes, elastic=False if parallel.data > 1 else None)


def parse_nprocs(config: Config, nodes: int) -> tuple[int, ...]:
    """Return the processes that ``nprocs`` gives each of so many machines. Raises ConfigError."""
    assert config.nprocs is not None
    counts = parse_counts(config.nprocs, "nprocs")
    if len(counts) != nodes or config.nproc or max(counts) > PROCESSES.most:
        raise ConfigError(
            f"--nprocs {config.nprocs}: write one number of processes for each machine, of "
            f"which there are {nodes}, and leave --nproc out"
        )
    return counts


def _count_machine_slots(config: Config, nodes: int) -> int:
    """Return the number of machines that all replicas need, if ``nodes`` hold whole ones."""
    parallel = config.parallel
    if config.nprocs is not None:
        return nodes
    size = (parallel.pipeline or 0) * parallel.tensor
    for span in range(1, size + 1):  # the machines of one replica
        fits = size % span == nodes % span == 0 and config.nproc in (None, size // span)
        if fits and span * parallel.data >= nodes:
            return span * parallel.data
    return max(nodes, parallel.data, config.machines or 0)


def _make_multinode_config(config: Config, machines: int, elastic: bool | None) -> Config:
    spread = dataclasses.replace(
        config,
        machines=machines,
        address=JOINED,
        nproc=config.nproc or (1 if machines == 1 else None),
        parallel=dataclasses.replace(config.parallel, elastic=elastic),
    )
    return dataclasses.replace(_complete_and_check(spread, None), address=None, machines=machines)
