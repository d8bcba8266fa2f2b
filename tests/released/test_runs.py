"""The stopped runs of a release resume with the losses that the release itself reaches."""

import json
import re
import shutil
import zipfile
from pathlib import Path

import pytest

from tests.released import store

ARCHIVES = {path.stem: path for path in sorted(Path(__file__).parent.glob("*.zip"))}
LOSSES = {
    release: json.loads(zipfile.Path(path, "losses.json").read_text())
    for release, path in ARCHIVES.items()
}


@pytest.mark.long_except(
    "69e97e5-*",
    "126108d-sparseloco",
    "126108d-local-spec",
    "a89ab461-nf4",
    "a89ab461-finetune-pipeline",
    "bea3ee4c-weighted-prefix",
)
@pytest.mark.parametrize(
    ("release", "case"), [(release, case) for release in LOSSES for case in LOSSES[release]]
)
def test_a_stored_run_resumes(release, case, pool, tmp_path):
    shutil.unpack_archive(ARCHIVES[release], tmp_path)
    losses, shown = store.resume(pool, tmp_path, case)
    assert "resume: goes on after step" in shown
    assert not re.search("resume: .*(reset|dropped|from scratch)", shown), shown
    assert losses == pytest.approx(LOSSES[release][case], abs=1e-5)  # Other CPUs round otherwise.
    if case.endswith("-prefix"):
        summary = next((tmp_path / case).rglob("summary.json"))
        assert json.loads(summary.read_text())["prefix_saving"] > 0.1
