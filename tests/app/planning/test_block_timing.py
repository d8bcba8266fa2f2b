"""Other work on a CPU slows all blocks of a plan alike, whichever it has met."""

import time

import pytest
import torch

from tests.app.pooled_runs import text_in
from thinwire.app.config import by_name
from thinwire.app.planning.estimate.work import estimate_work, make_per_block_config
from thinwire.app.planning.measure import timing
from thinwire.app.tasks.registry import task_of

PAUSE_S = 0.1


@pytest.mark.long
def test_a_pause_in_the_last_block_is_not_put_down_to_that_block(tmp_path, monkeypatch):
    values = {"data.path": str(text_in(tmp_path)), "model.context": 16, "train.batch": 8}
    config = make_per_block_config(by_name.build(values | {"data.validation": 0.2}))
    work, model = estimate_work(config, task_of(config).load_data(config, tmp_path))

    time_stage = timing.time_stage

    def time_with_pauses(stage, *args, **kwargs):
        """Take the core away in each pass of the last block, as another program would."""
        seconds = PAUSE_S if stage.stage_index == len(work.blocks) - 1 else 0
        with stage.register_forward_hook(lambda *_: time.sleep(seconds)):
            return time_stage(stage, *args, **kwargs)

    monkeypatch.setattr(timing, "time_stage", time_with_pauses)
    times = timing.time_blocks(config, model, work, torch.device("cpu"), 1e9)
    _, inner, *_, last = (sum(block.fixed) + 8 * sum(block.sample) for block in times)
    # By the clock, the last block would take tens of times as long as the others.
    assert last < 4 * inner
