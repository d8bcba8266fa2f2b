"""The stopped runs of all releases resume with their past, and the newest's with its losses too.

The state and the samples do not depend on the CPU, and are compared exactly. The losses do.
"""

import contextlib
import json
import math
import re
from pathlib import Path

import pytest

from tests.app import one_process
from tests.released import state, store, tap

#: The name of an archive begins with its release.
ARCHIVES = {
    path.stem: path
    for path in sorted(Path(__file__).parent.iterdir())
    if path.suffix in (".zip", ".txz")
}
LOSSES = {archive: store.read_losses(path) for archive, path in ARCHIVES.items()}
RUNS = [(archive, case) for archive in LOSSES for case in LOSSES[archive]]
#: The runs of this release go on as it would have. Earlier runs go on under today's rules.
NEWEST = "530b505b"
#: This file has the digests that ``batches.py`` writes.
BATCHES = Path(__file__).with_name("batches.json")
#: The parts of the stored state that a run keeps even if its samples change.
KEPT = {"step", "weights", "optimizer", "journal"}
#: An earlier run keeps all its state but these if its samples stay. Another digest may stand for
#: them, a trial of the model may draw random numbers, and a tied embedding may get one owner.
REPLACEABLE = ("samples", "progress/rng.cpu", "tied/")
CHANGED_SAMPLES = "resume: the samples have changed"

#: Another CPU's rounding moves a loss by up to 1e-6. It may also make a codec round one value the
#: other way, and then more and more. The tolerances of runs with codecs are therefore about three
#: times the largest distance that ``faults.round_otherwise`` has caused.
ROUNDING = 1e-5
FINE_CODECS = 5e-4
ENTROPY_CODECS = 2e-3  # They send activations in three or four bits, and gradients in two.
COARSE_CODECS = 3e-2  # They send changes of activations in less than two bits.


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

    A rank may hold more, since an earlier release has not stored all that is stored today. It may
    also leave a tied embedding to its one owner, which earlier releases kept on both ranks.
    """
    embeddings = {}
    for restored in resumed.restored_states:
        embeddings |= {name: value for name, value in restored.items() if "embed" in name}
    names = []
    for stored, restored in zip(resumed.stored_states, resumed.restored_states, strict=True):
        held = embeddings | restored
        # 126108d has built Qwen3.5 without its vision tower, and so without this prefix.
        held |= {name.replace(".language_model.", "."): value for name, value in held.items()}
        names += [name for name in stored if name not in held or held[name] != stored[name]]
    return names


def find_differences(resumed, case):
    """Return how a resumed run differs from ``NEWEST`` in ``state``, ``batches`` or ``losses``."""
    differences = {}
    unrestored = list_unrestored(resumed)
    if unrestored:
        differences["state"] = unrestored
    stored_batches = json.loads(BATCHES.read_text())[case].split()
    if resumed.batches != stored_batches:
        differences["batches"] = f"{resumed.batches} instead of {stored_batches}"
    distance = measure_distance(resumed.losses, LOSSES[NEWEST][case])
    tolerance = choose_tolerance(resumed.manifest)
    if distance > tolerance:
        differences["losses"] = f"{distance:.2g} away, of {tolerance:g} that are allowed"
    return differences


def evaluate(run):
    """Return the JSON document of ``thinwire eval`` with the codec off."""
    with contextlib.chdir(run.parent):
        document, _ = one_process.evaluate(Path(run.name), "--codec=off")
    return document


def read_held_out(run):
    """Return the contents of the held-out records, if the run lists them."""
    file = run / ".held-out.json"
    records = json.loads(file.read_text())["records"] if file.exists() else []
    return {json.dumps(record["content"]) for record in records}


def check_past(resumed):
    """Check that a run has gone on from its checkpoint, and has come to its end."""
    shown = resumed.shown
    assert f"resume: goes on after step {resumed.manifest['step']} " in shown, shown
    assert "has changed" not in shown, shown
    assert resumed.rewritten == set()
    unrestored = set(list_unrestored(resumed))
    if "is scored again" in shown:
        unrestored -= {"journal/best/loss"}
    assert [name for name in unrestored if name.split("/")[0] in KEPT] == []
    assert len(resumed.losses) > resumed.manifest["step"] + 1
    assert all(map(math.isfinite, resumed.losses)), resumed.losses
    if CHANGED_SAMPLES not in shown:
        assert not re.search("resume: .*(reset|dropped|from scratch)", shown), shown
        assert [name for name in unrestored if not name.startswith(REPLACEABLE)] == []


@pytest.mark.long_except("69e97e5-delta", "126108d-nf4")
@pytest.mark.parametrize(("archive", "case"), RUNS)
def test_a_stored_run_resumes(archive, case, pool, tmp_path):
    run = store.unpack(ARCHIVES[archive], tmp_path, case)
    metrics = (run / "metrics.jsonl").read_text()
    held_out = read_held_out(run)
    scored_before = evaluate(run)
    resumed = tap.resume(pool, tmp_path, case)
    check_past(resumed)
    assert (run / "metrics.jsonl").read_text().startswith(metrics)
    assert read_held_out(run) >= held_out
    # The run has validated on the tokens that ``eval`` has scored before.
    scored_after = evaluate(run)
    assert scored_after["samples"] == scored_before["samples"]
    if not case.endswith("-dpo"):  # That digest has the base's path, which a resume makes absolute.
        assert scored_after["digest"] == scored_before["digest"]
    assert scored_after["scores"][0]["loss"] == pytest.approx(resumed.losses[-1], abs=1e-3)
    if archive == NEWEST:
        assert CHANGED_SAMPLES not in resumed.shown, resumed.shown
        assert find_differences(resumed, case) == {}
    elif not store.is_gpt(case):  # The pool bypasses the command, which shows this line.
        assert resumed.shown.count("resume: migrated") == 1, resumed.shown
    if (archive, case) == ("2b6fd98b", "finetune-mix"):  # It has never trained on some chats.
        assert CHANGED_SAMPLES in resumed.shown, resumed.shown
    if case.endswith("-prefix"):
        assert json.loads((run / "summary.json").read_text())["prefix_saving"] > 0.1
    if case.endswith("-without-data"):
        assert not list((tmp_path / case).rglob("chats.jsonl"))
    if case.startswith("rearranged"):
        info = json.loads((run / "run.json").read_text())
        assert len(info["machines"]["ranks"]) == 2  # It began on three.


def resume_newest(pool, folder, case, fault=""):
    store.unpack(ARCHIVES[NEWEST], folder, case)
    return tap.resume(pool, folder, case, fault)


@pytest.mark.long
def test_some_run_with_coarse_codecs_keeps_its_losses_closely(pool, tmp_path):
    """The tolerance could hide a changed codec. That moves every run, and a CPU only a few."""
    distances = {}
    for case in sorted(LOSSES[NEWEST]):
        folder = tmp_path / case
        store.unpack(ARCHIVES[NEWEST], folder, case)
        shard, *_ = state.find_newest_shards(folder / case)
        if choose_tolerance(state.read_manifest(shard)) == COARSE_CODECS:
            losses, _ = store.resume(pool, folder, case)
            distances[case] = measure_distance(losses, LOSSES[NEWEST][case])
            if distances[case] <= ROUNDING:
                break
    assert min(distances.values()) <= ROUNDING, distances


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "case", "noticed_in"),
    [
        ("forget_moments", "local-steps", {"state", "losses"}),
        ("age_references", "finetune-int6", {"state"}),
        ("forget_exchange", "local-steps", {"state", "losses"}),
        ("skip_a_batch", "local-steps", {"batches", "losses"}),
        ("widen_loss_mask", "nf4", {"batches"}),
    ],
)
def test_the_guard_notices_a_wrong_state_or_batch(fault, case, noticed_in, pool, tmp_path):
    resumed = resume_newest(pool, tmp_path, case, fault)
    assert find_differences(resumed, case).keys() >= noticed_in


@pytest.mark.long
@pytest.mark.parametrize("case", ["local-steps", "finetune"])
def test_the_losses_alone_show_a_late_schedule(case, pool, tmp_path):
    resumed = resume_newest(pool, tmp_path, case, "delay_schedule")
    assert find_differences(resumed, case).keys() == {"losses"}


@pytest.mark.long
@pytest.mark.parametrize("case", ["local-steps", "nf4", "finetune-prefix"])
def test_the_guard_allows_codecs_to_round_otherwise(case, pool, tmp_path):
    resumed = resume_newest(pool, tmp_path, case, "round_otherwise")
    assert measure_distance(resumed.losses, LOSSES[NEWEST][case]) > ROUNDING
    assert find_differences(resumed, case) == {}
