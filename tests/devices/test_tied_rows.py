"""The rows of a tied embedding, between stages on an accelerator."""

import pytest
import torch

from tests.app import pooled_runs as runs
from tests.devices.common import CLOSE, KIND, on_an_accelerator, simulated
from tests.devices.test_links import demands
from tests.distributed.test_tied_rows import (
    Case,
    assert_is_the_tied_model,
    call_between_steps,
    train,
)

pytestmark = on_an_accelerator


def test_the_result_is_that_of_the_tied_model_on_the_cpu(pool):
    _, last = pool.run(train, Case(device=KIND), world_size=2)
    assert_is_the_tied_model(last, 2, CLOSE)


def test_generation_gets_the_exact_rows_of_its_tokens(pool):
    first, last = pool.run(call_between_steps, KIND, world_size=2)
    assert torch.equal(first, last)


@simulated
@pytest.mark.long
def test_rows_make_the_training_thread_wait_once_a_step(pool, tmp_path):
    words = [*runs.TINY, f"--data.path={runs.text_in(tmp_path)}", "--pipeline.stages=2"]
    words += ["--train.batch=6", "--pipeline.microbatches=3"]
    untied, tied = (
        pool.run(demands, [*words, *more], tmp_path / "run", world_size=2)
        for more in ([], ["--model.tied"])
    )
    for (before, _), (after, _) in zip(untied, tied, strict=True):
        # Without events, as on MPS, each download waits.
        downloads = 0 if KIND == "cuda" else 3
        assert after.calls["sync"] <= before.calls["sync"] + 1 + downloads, after.sites
