"""Tries the widest micro-batches before the first step, so that too little memory shows at once."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from thinwire.app.config.config import Config
from thinwire.app.planning.estimate.memory import MemoryNeed, max_in_flight
from thinwire.app.planning.estimate.work import example_inputs
from thinwire.app.planning.measure.compute import time_stage
from thinwire.app.tasks.base import Model
from thinwire.app.tasks.batches import Samples, Splits
from thinwire.app.tasks.microbatches import Microbatching, estimate_run_lengths
from thinwire.app.tasks.stage import BuiltInStage
from thinwire.app.train import out_of_memory
from thinwire.app.train.place import RankPlace
from thinwire.utils import devices
from thinwire.utils.console.status_line import doing


def dry_run_longest_batches(
    config: Config,
    model: Model,
    stages: Sequence[BuiltInStage],
    samples: Splits,
    place: RankPlace,
    need: MemoryNeed | None,
) -> None:
    """Pass the widest micro-batch of training, and that of validation, through each stage.

    If the estimate ``need`` promises that the worst step fits, the stage meanwhile holds the other
    micro-batches of that step, and room for the optimizer's state. Otherwise the run may never meet
    that step, and is not held to it.

    This draws random numbers, so the run has to be seeded afterwards.
    """
    # A CPU's memory does not fail in an allocation. Shards of a stage can't compute alone, and a
    # compiler would take long over shapes that may never come.
    is_useful = (
        place.device.type != "cpu" and place.tensor_size == 1 and config.train.compile is None
    )
    if not (is_useful and config.has_own_widths):
        return
    memory = devices.memory(place.device)
    # Processes that share a device would each count on the same free memory.
    is_alone = place.local_world_size <= len(devices.choose_all(config.device))
    is_promised = bool(need and memory and is_alone and need.total <= memory.used + memory.free)
    with doing("trying the widest micro-batch"), out_of_memory.annotate_oom(place.device, stages):
        state_bytes = need.optimizer if need and is_promised else 0
        state = torch.empty(state_bytes, dtype=torch.uint8, device=place.device)
        for stage in stages:
            _dry_run_stage(config, model, stage, samples.training, place, is_promised)
            stage.zero_grad(set_to_none=True)
            if len(samples.validation):
                with torch.no_grad():
                    _dry_run_stage(config, model, stage.eval(), samples.validation, place)
                stage.train()
        del state


def _dry_run_stage(
    config: Config,
    model: Model,
    stage: BuiltInStage,
    samples: Samples,
    place: RankPlace,
    holds_others: bool = False,
) -> None:
    extent = estimate_run_lengths(config, samples, model)
    microbatching = Microbatching.from_config(config, model, place.data_shard)
    index = stage.stage_index
    held = 1
    if holds_others and index < config.num_stages - 1:  # The last stage would keep its logits.
        held = max_in_flight(config.pipeline.schedule, config.pipeline.depth, index, microbatching)

    def make_inputs(size: float) -> list[torch.Tensor]:
        # The size counts rows of the longest sample, and is spread over whole rows.
        rows = math.ceil(size)
        shortened = model.copy_for_length(max(1, round(size * extent.longest) // rows))
        return example_inputs(shortened, index, config.num_stages, rows, place.device)

    spreads = bool(config.recompute_above(place.rank))
    widest, *others = microbatching.max_microbatch_rows(extent, held, len(samples), spreads)
    in_flight = [stage(*make_inputs(size)) for size in others]
    time_stage(stage, make_inputs(widest), extent.most_trained, warm_ups=0, runs=1)
    del in_flight
