"""Decide which ranks read the data, share its outline with the others, and check that all agree."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import socket
from pathlib import Path

import torch
import torch.distributed as dist

import thinwire as tw
from thinwire import ranks, reference_hashes
from thinwire.app.config import by_name, plugins
from thinwire.app.config.config import BY_EPOCHS, Config, ConfigError, PlanConfig, ResolvedConfig
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import own_data
from thinwire.app.train.checkpoint.earlier_samples import (
    load_run_data,
    load_scored_data,
    replace_data,
)
from thinwire.utils.console import status_line


def needs_data(config: Config, rank: int, world_size: int) -> bool:
    """Return whether a rank needs the data: it has the first or last stage, or all stages do."""
    task = task_of(config)
    # In elastic training, the process group has only one replica.
    replicas = 1 if config.parallel.elastic else config.parallel.data
    size = world_size // replicas
    if not task.uses_outline or rank == 0 or config.data.own or _needs_tokens(config):
        return True
    stages = tw.stages_of_rank(config.pipeline.schedule, rank % size, size, config.num_stages)
    return 0 in stages or config.num_stages - 1 in stages


def _needs_tokens(config: Config) -> bool:
    """Return whether all stages may need the tokens: for predictions, or to find prefixes."""
    plan = config.plan
    if plan.forward == BY_EPOCHS and budgets.can_use_bit_budgets(config):
        return True
    specs = [spec for spec in (plan.forward, plan.backward) if spec not in (BY_EPOCHS, "off")]
    return config.may_share_prefixes or any(tw.scheme(spec).required_context for spec in specs)


def load_on_ranks(
    config: ResolvedConfig, folder: Path | None, scratch: Path | None, is_scored: bool
) -> tuple[ResolvedConfig, Data]:
    """Return the settings and the data of a new run, or of that in ``folder`` (collective)."""
    rank = dist.get_rank()
    world_size = dist.get_world_size()

    def load(config: ResolvedConfig, data: Data | None) -> tuple[ResolvedConfig, Data | None]:
        # A machine with its own copy of large data tokenizes for minutes, while others are ready.
        timeout = config.pipeline.first_deadline
        with status_line.doing("reading the data …"), wait_for_all_ranks(timeout):
            if data is not None or not needs_data(config, rank, world_size):
                return config, data
            if is_scored and folder is not None:
                return load_scored_data(config, folder, scratch)
            return load_run_data(config, folder, scratch)

    config, data = load(config, None)
    if not config.data.own:
        # Only the first rank is sure to know what this run and earlier ones have held out.
        pinned, earlier = ranks.gather_json([config.data.pinned, config.data.earlier_digests])[0]
        if pinned:
            if [*config.data.pinned] != pinned:
                data = None
            config, data = load(replace_data(config, pinned=pinned), data)
        config = replace_data(config, earlier_digests=earlier)
    return broadcast_data_outline(config, data, rank, world_size)


def broadcast_data_outline(
    config: ResolvedConfig, data: Data | None, rank: int, world_size: int
) -> tuple[ResolvedConfig, Data]:
    """Return the settings and data on every rank (collective).

    Ranks that have not read the data receive its outline from rank 0, together with the plan that
    was chosen for it.
    """
    task = task_of(config)
    ranks_without_data = [r for r in range(world_size) if not needs_data(config, r, world_size)]
    if rank in ranks_without_data:
        config = ResolvedConfig.freeze(
            config, plan=PlanConfig(**json.loads(ranks.receive_bytes(0)))
        )
        return config, task.parse_data_outline(ranks.receive_bytes(0))
    assert data is not None
    if config.data.own and config.parallel.data > 1:
        return own_data.pool_data_sizes(config, data)
    if rank == 0 and ranks_without_data:
        plan = json.dumps(dataclasses.asdict(config.plan)).encode()
        outline = task.serialize_data_outline(data)
        for target in ranks_without_data:
            ranks.send_bytes(plan, target)
            ranks.send_bytes(outline, target)
    return config, data


def check_ranks_agree(config: Config, data: Data | None) -> None:
    """Raise ConfigError on all ranks if any has other settings, data or plugins than rank 0.

    Ranks may have different releases of torch, if each gives the golden bytes.
    """
    shared = json.dumps([value for _, value in by_name.list_shared(config)])
    digests = {
        "torch": hashlib.sha256(torch.__version__.partition("+")[0].encode()).digest(),
        "settings": hashlib.sha256(shared.encode()).digest(),
        task_of(config).noun: bytes(32) if data is None else bytes.fromhex(data.sha256),
        "plugins": plugins.hash_plugins(config.plugin),
    }
    all_digests = ranks.gather_json([digest.hex() for digest in digests.values()])
    # The first row is the release of torch, which may differ. All other rows must be equal.
    if any(rows[0] != all_digests[0][0] for rows in all_digests):
        _check_codecs_agree()
    for rank, rank_digests in enumerate(all_digests):
        for row, subject in [*enumerate(digests)][1:]:
            # all ranks compare the same digests, so all raise the same error
            if rank_digests[row] != all_digests[0][row]:
                hosts = ranks.gather_json(socket.gethostname())
                name = f"rank {rank}"
                first = "rank 0"
                if hosts[rank] != hosts[0]:
                    name = hosts[rank]
                    first = hosts[0]
                advice = "give all the same"
                if subject == task_of(config).noun and config.model.path:
                    advice += " data, and the same model with its tokenizer and chat template"
                raise ConfigError(f"{name} has other {subject} than {first}; {advice}")


def _check_codecs_agree() -> None:
    """Raise ConfigError on all ranks if the codecs of any give other bytes (collective)."""
    report = [reference_hashes.first_difference(), socket.gethostname(), torch.__version__]
    for difference, host, release in ranks.gather_json(report):
        if difference:
            raise ConfigError(f"{host}, with torch {release}: {difference}; see thinwire selftest")
