"""Resolves the settings of a script's run, and refuses a script that can't be served."""

from __future__ import annotations

import ast
import dataclasses
import importlib.machinery
import importlib.util
import sys
from collections.abc import Callable
from pathlib import Path

from thinwire.app.config import by_name
from thinwire.app.config.config import BY_REPLICAS, JOINED, Config, ConfigError
from thinwire.app.planning.resolve import replication
from thinwire.app.planning.resolve.resolve import parse_nprocs

#: The settings that have an effect on a script.
_USED = (
    "nproc",
    "nprocs",
    "machines",
    "address",
    "threads",
    "out",
    "json",
    "verbose",
    "plugin",
    "link.interface",
    "link.ports",
    "pipeline.deadline",
    "pipeline.first_deadline",
    "pipeline.pause_limit",
    "plan.gradients",
    "parallel.sync_every",
    "parallel.outer_lr",
    "parallel.outer_momentum",
    "parallel.data",
    "parallel.weight_by_samples",
    "parallel.elastic",
)
_OWN_CONNECTIONS = ("horovod", "mpi4py", "torch.distributed.rpc")
_OWN_AVERAGING = ("compress_ddp", "compress_trainer", "GradientReducer", "LocalSteps")


def needs_ddp_hooks(config: Config) -> bool:
    """Return whether the settings apply to the script's DDP model."""
    return config.plan.gradients != BY_REPLICAS or config.parallel.sync_every is not None


def resolve_config(config: Config, nodes: int, report: Callable[[str], None]) -> Config:
    """Return the complete settings of a script on ``nodes`` machines. Raises ConfigError."""
    from thinwire.app.config import plugins

    plugins.load_all(config.plugin)
    config = replication.expand_local_steps(config)
    parallel = config.parallel
    defaults = by_name.to_values(by_name.build({"address": JOINED}))
    changed = [name for name, value in by_name.to_values(config).items() if value != defaults[name]]
    if "gradients" in config.plan.auto.split():
        raise ConfigError("--gradients auto is for thinwire's own training; name one, such as int4")
    unused = [name for name in changed if name not in _USED]
    unused += replication.unused_sync_settings(config)
    if unused:
        report(f"note: --{unused[0]} has no effect on a script, whose own options follow after --")
    if config.nprocs is not None:
        parse_nprocs(config, nodes)
    may_be_elastic = parallel.sync_every is not None and config.nprocs is None
    if parallel.elastic and not may_be_elastic:
        raise ConfigError("a script is elastic only with --parallel.sync-every, without --nprocs")
    if parallel.sync_every and config.nprocs and parallel.elastic is None:
        report("training is not elastic, because of --nprocs: it ends if a machine is lost")
    is_elastic = may_be_elastic and parallel.elastic is not False
    machines = max(nodes, parallel.data) if is_elastic else nodes
    parallel = dataclasses.replace(parallel, elastic=is_elastic, data=machines if is_elastic else 1)
    config = dataclasses.replace(config, parallel=parallel, machines=machines)
    if config.plan.gradients != BY_REPLICAS:
        _check_exchange(config)
    return config


def _check_exchange(config: Config) -> None:
    from thinwire.data_parallel.exchanges import exchange, exchange_of_gradients
    from thinwire.data_parallel.exchanges.local import suits_local_steps
    from thinwire.utils.errors import SpecError

    spec = config.plan.gradients
    try:
        if config.parallel.sync_every is None:
            exchange_of_gradients(spec)
        elif not suits_local_steps(exchange(spec)) or not exchange(spec).agrees:
            raise SpecError(f"{spec} can't average a script's local steps; leave it out")
        exchange(spec).check_ranks(config.processes)
    except SpecError as error:
        raise replication.build_spec_error("gradients", spec, error) from None


def check_script(script: Path, config: Config) -> list[str]:
    """Raise ConfigError if this machine can't run a script, as far as its source shows that.

    Returns:
        The modules in the script's folder that it imports.
    """
    try:
        tree = ast.parse(script.read_bytes(), str(script))
    except SyntaxError as error:
        raise ConfigError(f"{script}, line {error.lineno or 1}: {error.msg}") from None
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"can't read {script}: {error}") from None
    # Only imports at the top level count, since the others may never run.
    imports = [name for node in tree.body for name in _imported_names(node)]
    local_modules = []
    for name in dict.fromkeys(name.partition(".")[0] for name in imports):
        if importlib.machinery.PathFinder.find_spec(name, [str(script.resolve().parent)]):
            local_modules.append(name)
        elif not _is_installed(name) and "sys.path" not in ast.unparse(tree):
            raise ConfigError(
                f"{script.name} imports {name}, which is missing here; install it, or start with "
                "--send code if it is a file beside the script"
            )
    for name in imports:
        if name.startswith(_OWN_CONNECTIONS):
            raise ConfigError(f"{script.name} imports {name}, which opens connections of its own")
    calls = {ast.unparse(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call)}
    if {"mp.spawn", "torch.multiprocessing.spawn"} & calls and "RANK" not in ast.unparse(tree):
        raise ConfigError(
            f"{script.name} starts its own processes with spawn; let it read RANK and WORLD_SIZE, "
            "as under torchrun"
        )
    if needs_ddp_hooks(config):
        _reject_custom_averaging(script, {call.rpartition(".")[2] for call in calls})
    return local_modules


def _reject_custom_averaging(script: Path, calls: set[str]) -> None:
    advice = "leave --gradients and --parallel.sync-every out"
    conflicts = calls & {*_OWN_AVERAGING, "register_comm_hook"}
    if conflicts:
        call = min(conflicts)
        raise ConfigError(f"{script.name} calls {call}, and so averages by itself; {advice}")
    is_sharded = calls & {"fully_shard", "FSDP", "FullyShardedDataParallel"}
    if is_sharded and not calls & {"DDP", "DistributedDataParallel"}:
        raise ConfigError(f"{script.name} uses FSDP, but only DDP can be compressed; {advice}")


def _imported_names(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.ImportFrom) and node.module and not node.level:
        return [f"{node.module}.{alias.name}" for alias in node.names]
    return [alias.name for alias in node.names] if isinstance(node, ast.Import) else []


def _is_installed(name: str) -> bool:
    return name in sys.modules or importlib.util.find_spec(name) is not None
