"""Activations that do not have their rows first, on an accelerator."""

import contextlib

import pytest

from tests.devices.common import CLOSE, KIND, on_an_accelerator
from tests.pipeline.layouts import make_pipeline, make_stages, train

pytestmark = on_an_accelerator


def train_on(rank, size, device, layout, coding):
    stages = make_stages(layout, device=device, only=rank)
    with contextlib.closing(make_pipeline(stages, schedule="1F1B", coding=coding)) as pipeline:
        return train(pipeline) + train(pipeline, padded=True)


@pytest.mark.parametrize("coding", ["host", "device"] if KIND == "cuda" else ["host"])
@pytest.mark.parametrize("layout", ["positions", "unpadded"])
def test_a_layout_trains_as_on_the_cpu(pool, layout, coding):
    losses, _ = pool.run(train_on, KIND, layout, coding, world_size=2)
    expected, _ = pool.run(train_on, "cpu", layout, "host", world_size=2)
    assert losses == pytest.approx(expected, abs=CLOSE)
