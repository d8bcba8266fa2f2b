"""Settles how many bytes of references each end of a link may store under a default budget.

The capacity decides which samples travel as changes, and so the result. It is therefore measured
once for each layout of a run, and a resumed run takes it from ``run.json``.
"""

from __future__ import annotations

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.planning.estimate.cache_room import CacheRoom, FreeSpace, Holder
from thinwire.app.planning.estimate.storage import Allowance
from thinwire.app.planning.measure.free_space import gather_spaces, measure_free_space
from thinwire.app.planning.resolve.budgets import is_caching_budget
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.tasks.base import Model, list_stages
from thinwire.app.tasks.batches import Samples
from thinwire.app.train.place import RankPlace


def settle_allowance(
    config: Config,
    place: RankPlace,
    run_folder: RunFolder,
    saved_bytes: int,
    model: Model,
    samples: Samples,
    ends: int,
) -> Allowance | None:
    """Return the room of this rank's ``ends`` of links, or None under other plans (collective).

    ``saved_bytes`` is the space that the run already takes on this machine.
    """
    if not is_caching_budget(config.plan.forward):
        return None
    # A machine has the number of its first rank.
    machine = place.rank - run_folder.local_rank % place.local_world_size
    blocks = sum(len(model.block_range(x)) for x in list_stages(config, place.pipeline_rank))
    all_blocks = sum(len(model.block_range(x)) for x in range(config.num_stages))
    own = Holder(machine, ends, blocks / max(1, all_blocks))
    gathered = ranks.gather_json([own, RunInfo.read(run_folder.folder).capacities])
    holders = [Holder(*holder) for holder, _ in gathered]
    if not any(holder.ends for holder in holders):
        return None
    layout = " ".join(f"{holder.machine}:{holder.ends}" for holder in holders)
    capacities = gathered[0][1]  # A machine that replaces another has no record of its own.
    if layout not in capacities:
        space = FreeSpace()
        if place.rank == machine:
            space = measure_free_space(config, model, run_folder.shard_root, saved_bytes)
        room = CacheRoom.for_run(config, model, samples, gather_spaces(space))
        capacities[layout] = int(room.find_capacity(holders))
        run_folder.update_info(capacities=capacities)
    local_ends = sum(holder.ends for holder in holders if holder.machine == machine)
    return Allowance(capacities[layout], local_ends)
