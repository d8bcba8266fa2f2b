"""The stopped runs of a release resume with the losses that the release itself reaches."""

import json
import math
import re
import shutil
from pathlib import Path

import pytest

from tests.released import store

ARCHIVES = {
    path.stem: path
    for path in sorted(Path(__file__).parent.iterdir())
    if path.suffix in (".zip", ".txz")
}
LOSSES = {release: store.read_losses(path) for release, path in ARCHIVES.items()}
#: The runs, as ``release-case``, whose samples have been corrected since their release. They keep
#: their weights, optimizer and step, but go on with other losses.
MIGRATED = {"2b6fd98b-finetune-mix"}
MIGRATION = "resume: the samples have changed"
#: A codec can amplify a CPU's rounding. These are the last losses that the release itself reaches
#: on an AMD EPYC with AVX-512, where they differ from the stored ones.
OTHER_ENDINGS = {
    "3cc7fdf6-finetune-reasoning": [
        *(4.6767162, 4.6850648, 4.6596668, 4.6594507, 4.6571831, 4.6457945),
        *(4.6616477, 4.6509206, 4.6580186, 4.6412902, 4.6645731),
    ],
}


def check_migration(pool, folder, case, stored_losses):
    """Resume a run of ``finetune`` whose samples have changed, and check that it keeps its past."""
    stop = len(store.read_step_losses(folder / case / "first/run"))
    losses, shown = store.resume(pool, folder, case)
    assert MIGRATION in shown, shown
    assert f"resume: goes on after step {stop} " in shown, shown
    assert losses[:stop] == stored_losses[:stop]
    assert len(losses) == len(stored_losses)
    assert all(map(math.isfinite, losses))


@pytest.mark.long_except("69e97e5-delta", "2b6fd98b-finetune-mix")
@pytest.mark.parametrize(
    ("release", "case"), [(release, case) for release in LOSSES for case in LOSSES[release]]
)
def test_a_stored_run_resumes(release, case, pool, tmp_path):
    shutil.unpack_archive(ARCHIVES[release], tmp_path)
    if f"{release}-{case}" in MIGRATED:
        check_migration(pool, tmp_path, case, LOSSES[release][case])
        return
    losses, shown = store.resume(pool, tmp_path, case)
    assert "resume: goes on after step" in shown
    assert MIGRATION not in shown, shown
    assert not re.search("resume: .*(reset|dropped|from scratch)", shown), shown
    expected = LOSSES[release][case]
    ending = OTHER_ENDINGS.get(f"{release}-{case}")
    if ending and losses[-1] == pytest.approx(ending[-1], abs=1e-5):
        expected = expected[: -len(ending)] + ending
    assert losses == pytest.approx(expected, abs=1e-5)  # Other CPUs round otherwise.
    if case.endswith("-prefix"):
        summary = next((tmp_path / case).rglob("summary.json"))
        assert json.loads(summary.read_text())["prefix_saving"] > 0.1
    if case.startswith("rearranged"):
        info = json.loads((tmp_path / case / "first/run/run.json").read_text())
        assert len(info["machines"]["ranks"]) == 2  # It began on three.
