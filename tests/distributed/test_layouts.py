"""Activations that do not have their rows first, between real processes."""

import contextlib

import pytest

from tests.distributed.pool import Pool
from tests.pipeline.layouts import make_pipeline, make_stages, train


def train_on_rank(rank: int, world_size: int, layout: str, padded: bool) -> list[float]:
    stages = make_stages(layout, only=rank)
    with contextlib.closing(make_pipeline(stages, schedule="1F1B")) as pipeline:
        return train(pipeline, padded=padded) + train(pipeline, padded=padded, length=5, dense=True)


@pytest.mark.long_except("positions-*")
@pytest.mark.parametrize(
    ("layout", "padded", "tolerance"),
    [("positions", True, 0), ("folded", False, 0), ("unpadded", True, 0.01)],
)
def test_a_layout_trains_as_with_rows_first(
    pool: Pool, layout: str, padded: bool, tolerance: float
) -> None:
    losses, _ = pool.run(train_on_rank, layout, padded, world_size=2)
    expected, _ = pool.run(train_on_rank, "rows", padded, world_size=2)
    assert losses == pytest.approx(expected, rel=0, abs=tolerance)
