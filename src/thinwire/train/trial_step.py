"""Tries the widest micro-batches before the first step, so that too little memory shows at once."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from thinwire.config.config import Config
from thinwire.planning.estimate.work import example_inputs
from thinwire.planning.measure.compute import time_stage
from thinwire.tasks.base import Model
from thinwire.tasks.batches import Samples, Splits
from thinwire.tasks.microbatches import Microbatching, estimate_run_lengths
from thinwire.tasks.stage import BuiltInStage
from thinwire.train import out_of_memory
from thinwire.train.place import RankPlace
from thinwire.utils.console.status_line import doing


def dry_run_longest_batches(
    config: Config, model: Model, stages: Sequence[BuiltInStage], samples: Splits, place: RankPlace
) -> None:
    """Pass the widest micro-batch of training, and that of validation, through each stage.

    This draws random numbers, so the run has to be seeded afterwards.
    """
    # A CPU's memory does not fail in an allocation. Shards of a stage can't compute alone, and a
    # compiler would take long over shapes that may never come.
    is_useful = (
        place.device.type != "cpu" and place.tensor_size == 1 and config.train.compile is None
    )
    if not (is_useful and config.has_own_widths):
        return
    with doing("trying the widest micro-batch"), out_of_memory.annotate_oom(place.device, stages):
        for stage in stages:
            _dry_run_longest_batch(config, model, stage, samples.training, place)
            stage.zero_grad(set_to_none=True)
            if len(samples.validation):
                with torch.no_grad():
                    _dry_run_longest_batch(config, model, stage.eval(), samples.validation, place)
                stage.train()


def _dry_run_longest_batch(
    config: Config, model: Model, stage: BuiltInStage, samples: Samples, place: RankPlace
) -> None:
    extent = estimate_run_lengths(config, samples, model)
    microbatching = Microbatching.from_config(config, model, place.data_shard)
    (size,) = microbatching.max_microbatch_rows(extent, held=1, available=len(samples))
    # The size counts rows of the longest sample, and is spread over whole rows.
    rows = math.ceil(size)
    width = max(1, round(size * extent.longest) // rows)
    shortened = model.copy_for_length(width)
    inputs = example_inputs(shortened, stage.stage_index, config.num_stages, rows, place.device)
    time_stage(stage, inputs, extent.most_trained, warm_ups=0, runs=1)
