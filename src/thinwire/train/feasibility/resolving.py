"""Resolves the settings of a run, in the same steps for every launcher.

Aliases are expanded, defaults are filled in, and the result is validated. What depends on the data
is chosen later, by ``train.run.build.planned``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

from thinwire.console import plugins
from thinwire.train.feasibility import consistency, replication, spec_checks
from thinwire.train.settings.config import STEPS_AT_RISK, Config, ConfigError, LinkConfig, Typed
from thinwire.train.settings.quantities import link_rate


class Launcher(NamedTuple):
    """How the processes of a run come about; by default, ``thinwire train`` starts them.

    Attributes:
        world_size: The number of processes that torchrun or ``start`` has made.
        local_world_size: How many of them are on this machine.
        nodes: The number of machines that ``thinwire start`` begins with.
    """

    world_size: int | None = None
    local_world_size: int | None = None
    nodes: int | None = None


def resolve(
    config: Config,
    launcher: Launcher = Launcher(),  # noqa: B008  a tuple
    say: Callable[[str], None] | None = None,
) -> Config:
    """Return the complete settings of a run. This loads its plugins, and imports torch.

    Args:
        config: The settings as ``by_name.build`` has made them.
        launcher: What starts the run.
        say: Is given a line for each setting that does not take effect as it was given.

    Raises:
        ConfigError: A setting is invalid, or does not go with another.
    """
    plugins.load(config.plugin, quiet=say is None)
    say = say or (lambda line: None)
    config = replication.expanded(config)
    if launcher.nodes is not None:
        return _for_start(for_several_machines(config, say), launcher.nodes, say)
    by_address = launcher.world_size is None and config.address and config.machines != 1
    if by_address or (launcher.local_world_size or 0) < (launcher.world_size or 0):
        config = for_several_machines(config, say)
    return _validated(config, launcher.world_size)


def _validated(config: Config, world_size: int | None) -> Config:
    config = consistency.resolved(config, world_size)
    spec_checks.check_plan(config)
    return config


def for_several_machines(config: Config, say: Callable[[str], None]) -> Config:
    """Fill in the defaults of a real network: no emulated link, and regular checkpoints."""
    link, checkpoint = config.link, config.checkpoint
    if (
        link_rate(link) is not None
        and link.rate == LinkConfig.rate
        and not isinstance(link.rate, Typed)
    ):
        say(f"link.rate {link.rate} is left out on a real network, unless --link.rate asks for it")
        link = dataclasses.replace(link, rate="none")
    elif link_rate(link) is not None:
        say(f"link.rate {link.rate} is emulated on top of the real network; none leaves it out")
    if not checkpoint.is_given:
        together = max(config.parallel.sync_every or 1, 1)
        checkpoint = dataclasses.replace(checkpoint, every=-(-STEPS_AT_RISK // together) * together)
    return dataclasses.replace(config, link=link, checkpoint=checkpoint)


def _for_start(config: Config, nodes: int, say: Callable[[str], None]) -> Config:
    """Complete the settings for so many machines; elastic training may have slots for more."""
    if config.compare:
        raise ConfigError("--compare is for thinwire train")
    slots = max(nodes, config.parallel.data) if config.parallel.sync_every else nodes
    for machines in dict.fromkeys((slots, nodes)):
        nproc = config.nproc or (1 if machines == 1 else None)
        spread = dataclasses.replace(config, machines=machines, address="any", nproc=nproc)
        spread = dataclasses.replace(_validated(spread, None), address=None, machines=machines)
        if (obstacle := why_not_elastic(spread)) is None:
            return spread
    if config.parallel.sync_every:
        say(f"training is not elastic, because of {obstacle}: it waits for a lost machine")
    return spread


def why_not_elastic(config: Config) -> str | None:
    """Return what keeps the replicas of ``thinwire start`` from coming and going, if anything."""
    parallel = config.parallel
    obstacles = {
        "averaging in every step": not parallel.sync_every,
        "--parallel.overlap": parallel.overlap,
        "--parallel.fragments": parallel.fragments > 1,
        "--parallel.sync-seconds": parallel.sync_seconds,
        "an automatic plan": config.plan.auto,
        "replicas of several processes": config.processes != parallel.data,
        "several replicas on a machine": parallel.data != config.machines,
    }
    return next((name for name, applies in obstacles.items() if applies), None)
