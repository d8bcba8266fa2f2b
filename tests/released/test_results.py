"""The stopped runs of all releases have the scores and the exports that their releases gave."""

import json
import shutil

import pytest
import torch

from tests import forks
from tests.released import record_results as results
from tests.released import store
from tests.released.test_runs import ARCHIVES

RESULTS = {path.stem: json.loads(path.read_text()) for path in sorted(results.RESULTS.iterdir())}


def run_command(run, command, *words):
    return forks.done(command, run.name, *words, cwd=run.parent).stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("archive", "case"), [(archive, case) for archive in RESULTS for case in RESULTS[archive]]
)
def test_a_stored_run_has_the_results_of_its_release(archive, case, tmp_path):
    shutil.unpack_archive(ARCHIVES[archive], tmp_path)
    store.restore_files(tmp_path, case)
    run = results.find_run(tmp_path, case)
    expected = dict(RESULTS[archive][case])
    if case == "new-pooler":  # The release's adapter has lacked the pooler of the trained model.
        expected["adapter"] = expected["original"]
    score = results.read_score(run_command(run, "eval", *results.SCORE))
    assert score == pytest.approx(expected.pop("score"), 1e-4)
    for name, logits in expected.items():
        run_command(run, "export", *results.EXPORTS[name], f"--out={tmp_path / name}")
        stored = torch.tensor([float(word) for word in logits.split()])
        computed = results.compute_logits(tmp_path / name, run)
        torch.testing.assert_close(computed, stored, rtol=1e-4, atol=1e-4)
