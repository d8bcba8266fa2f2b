"""The codecs of tensor parallelism, and the messages too small to compress."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

import thinwire as tw
from thinwire.app.config.config import BY_REPLICAS, Config
from thinwire.app.config.plans import OFF, read_edges, write_edges
from thinwire.app.config.quantities import get_min_bytes
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import listed

if TYPE_CHECKING:
    from thinwire.app.tasks.base import Model


def tensor_parallel_codecs(config: Config) -> list[tw.Codec]:
    """Return the codecs of partial sums and of their gradients; raises ConfigError."""
    from thinwire.model_parallel.collective import stateless
    from thinwire.pipeline.plan import exact_or

    codecs = []
    for direction in ("forward", "backward"):
        spec = getattr(config.traffic, f"tensor_{direction}")
        with blame(f"--plan.traffic.tensor_{direction}", tw.SpecError):
            codecs.append(stateless(spec or exact_or(getattr(config.plan, direction), "int8")))
    return codecs


def is_per_tensor_codec(gradients: str) -> bool:
    """Whether replicas average all values by a codec, each tensor by itself."""
    from thinwire.data_parallel.exchanges import Requantized, exchange

    return gradients == BY_REPLICAS or type(exchange(gradients)) is Requantized


def keeps_shards_in_sync(config: Config) -> bool:
    """Return whether the replicas' exchange gives all tensor-parallel shards of a stage the same
    values for the tensors that are not sharded."""
    from thinwire.optim import optimizer

    is_plain = (
        is_per_tensor_codec(config.plan.gradients)
        and not optimizer(config.train.optimizer).exchanges
    )
    return is_plain and not config.parallel.is_tolerant


def skip_small_link_codecs(config: Config, model: Model, log: Callable[[str], None]) -> Config:
    """Return the settings with ``raw`` for the links whose messages are below ``min_bytes``."""
    values = get_min_bytes(config) / 4
    plan = config.plan
    small = []
    edges = read_edges(plan.edges or "")
    for edge in range(0 if plan.forward == OFF else config.num_stages - 1):
        if edge not in edges and model.boundary_numel(edge) * config.microbatch_rows < values:
            edges[edge] = "raw", "raw"
            small.append(f"edge {edge}")
    plan = dataclasses.replace(plan, edges=write_edges(edges))
    averages = config.parallel.data > 1 and plan.gradients != BY_REPLICAS
    # a rank sends each replica an equal part of its gradients
    if (
        averages
        and is_per_tensor_codec(plan.gradients)
        and model.num_parameters / config.processes < values
    ):
        plan = dataclasses.replace(plan, gradients="raw")
        small.append("gradients")
    if model.ties and all(math.prod(tie.shape) < values for tie in model.ties):
        plan = dataclasses.replace(plan, tied="raw")
        small.append("embeddings")
    if small:
        log(f"not compressed, since below plan.traffic.min_bytes: {listed(small)}")
    return dataclasses.replace(config, plan=plan)
