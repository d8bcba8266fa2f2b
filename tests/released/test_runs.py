"""The stopped runs of a release resume with their state, their samples and the release's losses.

The state and the samples do not depend on the CPU, and are compared exactly. The losses do.
"""

import json
import math
import re
import shutil
from pathlib import Path

import pytest

from tests.released import state, store, tap

ARCHIVES = {
    path.stem: path
    for path in sorted(Path(__file__).parent.iterdir())
    if path.suffix in (".zip", ".txz")
}
LOSSES = {release: store.read_losses(path) for release, path in ARCHIVES.items()}
#: This folder has the digests that ``batches.py`` writes.
BATCHES = Path(__file__).with_name("batches")
#: The runs, as ``release-case``, whose samples have been corrected since their release. They keep
#: their weights, optimizer and step, but go on with other losses.
MIGRATED = {"2b6fd98b-finetune-mix"}
MIGRATION = "resume: the samples have changed"

#: Another CPU's rounding moves a loss by up to 1e-6. It may also make a codec round one value the
#: other way, and then more and more. The tolerances of runs with codecs are therefore about three
#: times the largest distance that ``faults.round_otherwise`` has caused.
ROUNDING = 1e-5
FINE_CODECS = 5e-4
ENTROPY_CODECS = 2e-3  # They send activations in three or four bits, and gradients in two.
COARSE_CODECS = 3e-2  # They send changes of activations in less than two bits.
#: These releases have stored no run with coarse codecs.
WITHOUT_COARSE_CODECS = {"69e97e5", "126108d", "a89ab461", "126108d-models", "3cc7fdf6-models"}


def choose_tolerance(manifest):
    """Return how far a stored run's losses may be from those of its release, on any CPU."""
    if manifest["world_size"] == 1:
        return ROUNDING
    forward = manifest["plan"]["forward"]
    if manifest["num_stages"] == 1 or "entropy" not in forward:
        return FINE_CODECS
    return COARSE_CODECS if forward.startswith("delta") else ENTROPY_CODECS


def measure_distance(losses, stored_losses):
    """Return the largest difference between two runs' losses."""
    assert all(map(math.isfinite, losses)), losses
    return max(abs(loss - stored) for loss, stored in zip(losses, stored_losses, strict=True))


def list_unrestored(resumed):
    """Return the names of the stored values that a rank has not held before its first step.

    A rank may hold more, since an earlier release has not stored all that is stored today.
    """
    names = []
    for stored, restored in zip(resumed.stored_states, resumed.restored_states, strict=True):
        names += [name for name in stored if name not in restored or restored[name] != stored[name]]
    return names


def find_differences(resumed, release, case):
    """Return how a resumed run differs from its release in ``state``, ``batches`` or ``losses``."""
    differences = {}
    unrestored = list_unrestored(resumed)
    if unrestored:
        differences["state"] = unrestored
    stored_batches = json.loads((BATCHES / f"{release}.json").read_text())[case].split()
    if resumed.batches != stored_batches:
        differences["batches"] = f"{resumed.batches} instead of {stored_batches}"
    distance = measure_distance(resumed.losses, LOSSES[release][case])
    tolerance = choose_tolerance(resumed.manifest)
    if distance > tolerance:
        differences["losses"] = f"{distance:.2g} away, of {tolerance:g} that are allowed"
    return differences


def resume(pool, folder, release, case, fault=""):
    shutil.unpack_archive(ARCHIVES[release], folder)
    return tap.resume(pool, folder, case, fault)


def check_migration(resumed, stored_losses):
    """Check that a run whose samples have changed keeps its past."""
    stop = resumed.manifest["step"]
    assert MIGRATION in resumed.shown, resumed.shown
    kept = ("step", "weights/", "optimizer/", "journal/")
    assert [name for name in list_unrestored(resumed) if name.startswith(kept)] == []
    assert resumed.losses[:stop] == stored_losses[:stop]
    assert len(resumed.losses) == len(stored_losses)
    assert all(map(math.isfinite, resumed.losses))


@pytest.mark.long_except("69e97e5-delta", "2b6fd98b-finetune-mix")
@pytest.mark.parametrize(
    ("release", "case"), [(release, case) for release in LOSSES for case in LOSSES[release]]
)
def test_a_stored_run_resumes(release, case, pool, tmp_path):
    resumed = resume(pool, tmp_path, release, case)
    shown = resumed.shown
    assert f"resume: goes on after step {resumed.manifest['step']} " in shown, shown
    if f"{release}-{case}" in MIGRATED:
        check_migration(resumed, LOSSES[release][case])
        return
    assert MIGRATION not in shown, shown
    assert not re.search("resume: .*(reset|dropped|from scratch)", shown), shown
    if release.endswith("-models"):  # Their releases have not completed them.
        assert set(list_unrestored(resumed)) <= {"progress/rng.cpu"}
        assert all(map(math.isfinite, resumed.losses))
        return
    assert find_differences(resumed, release, case) == {}
    if case.endswith("-prefix"):
        summary = next((tmp_path / case).rglob("summary.json"))
        assert json.loads(summary.read_text())["prefix_saving"] > 0.1
    if case.endswith("-without-data"):
        assert not list((tmp_path / case).rglob("chats.jsonl"))
    if case.startswith("rearranged"):
        info = json.loads((tmp_path / case / "first/run/run.json").read_text())
        assert len(info["machines"]["ranks"]) == 2  # It began on three.


@pytest.mark.long
@pytest.mark.parametrize("release", sorted(ARCHIVES.keys() - WITHOUT_COARSE_CODECS))
def test_some_run_with_coarse_codecs_keeps_its_losses_closely(release, pool, tmp_path):
    """The tolerance could hide a changed codec. That moves every run, and a CPU only a few."""
    shutil.unpack_archive(ARCHIVES[release], tmp_path)
    cases = []
    for case in LOSSES[release]:
        shard, *_ = state.find_newest_shards(tmp_path / case)
        if choose_tolerance(state.read_manifest(shard)) == COARSE_CODECS:
            cases.append(case)
    assert len(cases) >= 3, "a CPU might move all of so few runs"
    distances = {}
    for case in sorted(cases):
        losses, _ = store.resume(pool, tmp_path, case)
        distances[case] = measure_distance(losses, LOSSES[release][case])
        if distances[case] <= ROUNDING:
            break
    assert min(distances.values()) <= ROUNDING, distances


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "case", "noticed_in"),
    [
        ("forget_moments", "delta", {"state", "losses"}),
        ("forget_moments", "weighted-prefix", {"state"}),
        ("zero_references", "weighted-prefix", {"state"}),
        ("forget_exchange", "local-spec", {"state", "losses"}),
        ("skip_a_batch", "delta", {"batches", "losses"}),
        ("widen_loss_mask", "weighted-prefix", {"batches"}),
    ],
)
def test_the_guard_notices_a_wrong_state_or_batch(fault, case, noticed_in, pool, tmp_path):
    resumed = resume(pool, tmp_path, "2b6fd98b", case, fault)
    assert find_differences(resumed, "2b6fd98b", case).keys() >= noticed_in


@pytest.mark.long
@pytest.mark.parametrize("case", ["tied-predicted", "finetune"])
def test_the_losses_alone_show_a_late_schedule(case, pool, tmp_path):
    resumed = resume(pool, tmp_path, "3d215059", case, "delay_schedule")
    assert find_differences(resumed, "3d215059", case).keys() == {"losses"}


@pytest.mark.long
@pytest.mark.parametrize("case", ["tied-predicted", "weighted-prefix"])
def test_the_guard_allows_codecs_to_round_otherwise(case, pool, tmp_path):
    resumed = resume(pool, tmp_path, "2b6fd98b", case, "round_otherwise")
    assert measure_distance(resumed.losses, LOSSES["2b6fd98b"][case]) > ROUNDING
    assert find_differences(resumed, "2b6fd98b", case) == {}
