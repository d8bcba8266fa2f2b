"""The default schedule takes any number of micro-batches, also fewer than there are stages."""

import pytest

from tests.app.evaluate.test_scoring import scored
from tests.app.pooled_runs import run
from tests.app.train.distributed.test_pretrained import as_a_whole, losses, options


@pytest.mark.long
@pytest.mark.parametrize(("batch", "stages"), [(1, 2), (1, "none"), (5, 2)])
def test_a_tied_model_trains_as_in_a_single_process(pool, tmp_path, batch, stages):
    words = options(tmp_path, f"--train.batch={batch}", f"--pipeline.microbatches={batch}")
    words += ["--steps=3", "--forward=raw", "--backward=raw", f"--pipeline.stages={stages}"]
    pool.run(run, words, str(tmp_path / "run"), world_size=2)
    assert losses(tmp_path / "run") == pytest.approx(as_a_whole(words, 3)[0], abs=1e-5)
    assert pool.run(scored, ["--nproc=2"], str(tmp_path / "run"), world_size=2)[0][0]["step"] == 3


@pytest.mark.long
@pytest.mark.parametrize(("batch", "is_idle"), [(1, True), (8, False)])
def test_a_run_says_if_its_batch_leaves_the_pipeline_idle(pool, tmp_path, batch, is_idle):
    words = options(tmp_path, f"--train.batch={batch}", f"--pipeline.microbatches={batch}")
    words += ["--steps=1", "--pipeline.stages=2"]
    shown = pool.run(run, words, str(tmp_path / "run"), world_size=2)[0].shown
    assert ("idle for about 50 % of the time" in " ".join(shown.split())) == is_idle
