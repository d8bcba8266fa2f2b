"""The stopped runs of a release go on with the losses that the release itself reaches."""

import json
import shutil
from pathlib import Path

import pytest

from tests.distributed import runs
from thinwire.checkpoint.metrics import read_metrics

CASES = [("69e97e5", "delta"), ("69e97e5", "local-steps")]
CASES += [("126108d", "delta"), ("126108d", "local-steps"), ("126108d", "nf4")]


@pytest.mark.parametrize(("release", "case"), CASES)
def test_a_stored_run_resumes(release, case, pool, tmp_path):
    shutil.unpack_archive(Path(__file__).with_name(f"{release}.zip"), tmp_path)
    outcome, _ = pool.run(runs.run, [], str(tmp_path / case), True)
    assert outcome.how == "complete"
    losses = [record["loss"] for record in read_metrics(tmp_path / case) if "loss" in record]
    expected = json.loads((tmp_path / "losses.json").read_text())[case]
    assert losses == pytest.approx(expected, abs=1e-5)  # Other CPUs round otherwise.
