"""Place the stages of a model of which two share a matrix, such as a tied embedding.

On a V schedule the first and the last are in one process, and on a looped one an encoder's first
and its decoder's. Then the matrix's gradient crosses no link, but activations cross each link twice
as often. The placement that sends less is chosen. An embedding of which only the used rows are sent
is no reason for either, since a token's row and its gradient take less than two further crossings.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence

import thinwire as tw
from thinwire.app.config.config import BY_EPOCHS, BY_FORWARD, Config, ConfigError
from thinwire.app.config.plans import build_plan
from thinwire.app.planning.estimate import step_time
from thinwire.app.planning.resolve import budgets
from thinwire.app.planning.resolve.replication import V_SHAPED
from thinwire.app.tasks.base import (
    Data,
    Model,
    TiedParameter,
    filter_cross_rank_ties,
    find_row_tie,
    is_averaging_weights,
)
from thinwire.app.tasks.registry import task_of
from thinwire.utils.console.words import Detail
from thinwire.utils.units import bytes_text

V_SCHEDULE = "V1F1B"
LOOPED = "Interleaved1F1B"
#: Instead of ``tile`` on a V, where activations cross each link twice and lose something each time.
TILE_ON_A_V = "tile:bits=6"


def to_data_parallel(config: Config) -> Config:
    """Return the settings for data parallelism, with the whole model in each process."""
    replicas = config.processes
    count = math.gcd(config.pipeline.microbatches, max(1, config.train.batch // replicas))
    pipeline = dataclasses.replace(
        config.pipeline, stages=1, stages_per_rank=1, microbatches=count, is_open=False
    )
    if pipeline.schedule in V_SHAPED:  # These need two stages.
        pipeline = dataclasses.replace(pipeline, schedule=LOOPED)
    parallel = dataclasses.replace(config.parallel, data=replicas)
    return dataclasses.replace(config, parallel=parallel, pipeline=pipeline)


def place_tied_stages(config: Config, data: Data, log: Callable[[str], None]) -> Config:
    """Put two stages on each process if no schedule was set and this sends fewer bytes.

    Stages that share a matrix are then in one process. ``log`` is called with the choice and its
    reason.
    """
    if not config.pipeline.is_open or config.train.frozen or config.lora.rank is not None:
        return config  # the embedding is not trained
    names = [V_SCHEDULE]
    if config.pipeline.microbatch_tokens or config.pipeline.microbatches % config.ranks == 0:
        names.append(LOOPED)  # an encoder and its decoder begin in the same process
    options = [_use_two_stages(config, name) for name in names]
    task = task_of(config)
    try:
        model = task.build_model(options[0], data)
    except ConfigError:  # it has too few blocks
        return config
    # Replicas that average their weights need all copies of a matrix in one process.
    row_tie = None if is_averaging_weights(config) else find_row_tie(config, model.ties)
    ties = [tie for tie in model.ties if tie != row_tie]
    if not ties:
        return config
    remaining = [
        _tied_gradient_bytes(option, filter_cross_rank_ties(option, ties)) for option in options
    ]
    option = options[remaining.index(min(remaining))]
    gradient = _tied_gradient_bytes(config, ties) - min(remaining)
    if not gradient:
        return config
    extra = _link_bytes_per_step(option, model) - _link_bytes_per_step(config, model)
    is_less = extra < gradient or is_averaging_weights(config)
    chosen = option if is_less else config
    stages = "the first stage and the last" if option is options[0] else "two stages"
    line = (
        f"schedule {chosen.pipeline.schedule}, since {stages} share a matrix: "
        f"in two processes they send {bytes_text(gradient)} of its gradient a step, in one "
        f"{bytes_text(abs(extra))} {'more' if extra > 0 else 'less'} of activations"
    )
    log(Detail(line))
    return chosen


def _use_two_stages(config: Config, schedule: str) -> Config:
    """Return the settings with two stages on each process, under this schedule."""
    pipeline = dataclasses.replace(
        config.pipeline,
        schedule=schedule,
        stages=2 * config.ranks,
        stages_per_rank=2,
        is_open=False,
    )
    return dataclasses.replace(config, pipeline=pipeline)


def _tied_gradient_bytes(config: Config, ties: Sequence[TiedParameter]) -> int:
    """Return the bytes of the gradients of ``ties`` that cross links per step."""
    exchange = _provisional_plan(config).tied_exchange
    return 2 * sum(exchange.nbytes(tie.shape) for tie in ties)


def _provisional_plan(config: Config) -> tw.Plan:
    """Return the plan, with schemes about as small as those that will be chosen."""
    plan = config.plan
    links = len(step_time.list_links(config))
    forward, backward = budgets.list_budgets(config, caches=False, links=links)[-1]
    if plan.forward == BY_EPOCHS and budgets.can_use_bit_budgets(config):
        plan = dataclasses.replace(plan, forward=forward)
    elif plan.forward == BY_EPOCHS:
        is_plain = not task_of(config).predicts  # else less than a tile is sent
        tile = TILE_ON_A_V if is_plain and config.pipeline.schedule == V_SCHEDULE else "tile"
        plan = dataclasses.replace(plan, forward=tile)
    if plan.backward == BY_FORWARD and budgets.parse_bit_budget(plan.forward) is not None:
        plan = dataclasses.replace(plan, backward=backward)
    return build_plan(plan)


def _link_bytes_per_step(config: Config, model: Model) -> float:
    """Return the bytes that cross all links per step at later visits, in both directions."""
    plan = _provisional_plan(config)
    total = 0.0
    for link in step_time.list_links(config):
        values = model.boundary_numel(link.edge)
        for scheme in plan.schemes(link.edge) or map(tw.scheme, ("raw", "raw")):
            total += step_time.sample_bytes(values, scheme, cached=1.0)
    return config.replica_batch * total
