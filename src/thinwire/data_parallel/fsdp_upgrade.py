"""Converts a state of ``compress_fsdp`` from an earlier release."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from torch import Tensor

from thinwire.data_parallel.rank_state import select_prefix
from thinwire.data_parallel.shards import Shards

_LOG = logging.getLogger(__name__)


def upgrade_state(state: Mapping[str, Tensor], groups: Mapping[int, Shards]) -> dict[str, Tensor]:
    """Give each parameter its own residuals, under its index in its group.

    The reduce-scatter had one residual for all trained parameters of a module. Between replicas,
    their shards that are not empty were numbered from 0.
    """
    upgraded = dict(state)
    dropped = []
    for number, shards in groups.items():
        layout = shards.lay_out(shards.list_trained())
        rows = state.get(f"worker.{number}")
        if rows is not None and rows.dim() == 2 and len(rows) == shards.ranks:
            del upgraded[f"worker.{number}"]
            if rows.shape[1] != layout.width:  # It does not say which parameters had a gradient.
                dropped.append(number)
            else:
                for index, where in layout.columns.items():
                    upgraded[f"worker.{number}.{index}"] = rows[:, where].clone()
        prefix = f"replicas.{number}."
        saved = select_prefix(prefix, state)
        sizes = [piece.stop - piece.start for piece in layout.rows[shards.rank].values()]
        saved_sizes = [x.numel() for name, x in saved.items() if name.startswith("worker.")]
        upgraded = {name: x for name, x in upgraded.items() if not name.startswith(prefix)}
        if saved and sorted(saved_sizes) != sorted(sizes):
            dropped.append(number)
            continue
        for place, index in enumerate(layout.rows[shards.rank]):
            # The part of a shard that a replica averages depends on the shard's number.
            kinds = ("worker", "server") if (index - place) % shards.replicas == 0 else ("worker",)
            for kind in kinds:
                if f"{kind}.{place}" in saved:
                    upgraded[f"{prefix}{kind}.{index}"] = saved[f"{kind}.{place}"]
    if dropped:
        _LOG.warning(
            "the residuals of FSDP2's module %d restart from zero, since other parameters are "
            "trained than when they were saved",
            dropped[0],
        )
    return upgraded
