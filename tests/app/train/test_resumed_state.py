"""The records of a run, and the state that a resumed run takes over from its checkpoint."""

import json
import shutil

import pytest
from safetensors.torch import load_file

from tests.app import pooled_runs as runs
from tests.app.one_process import summary_of, tiny_gpt, train
from thinwire.app.planning import precision
from thinwire.app.runs import metrics
from thinwire.app.runs.checkpoint import checkpoint_part
from thinwire.app.runs.checkpoint.checkpoint_part import DamagedError
from thinwire.app.train.report.journal import StepTimeTotals

OPTIONS = ["--steps=5", "--train.eval-steps=2", "--checkpoint.every=2", "--train.measure-every=3"]


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """A run of 5 steps that was stopped after 3."""
    folder = tmp_path_factory.mktemp("stopped")
    assert train(folder / "run", [*tiny_gpt(folder), *OPTIONS], stop_at=3).how == "stopped"
    return folder / "run"


@pytest.fixture
def copy(stopped, tmp_path):
    return shutil.copytree(stopped, tmp_path / "run")


@pytest.fixture(scope="module")
def resumed(stopped):
    folder = shutil.copytree(stopped, stopped.with_name("resumed"))
    assert train(folder, [], resumed=True).how == "complete"
    return folder


def values_of(folder, name):
    """Return a field of the records that have it, by their step."""
    return {one["step"]: one[name] for one in metrics.read_metrics(folder) if name in one}


def last_shard(folder):
    return list(checkpoint_part.iter_shards(folder / "rank-0"))[-1]


@pytest.mark.parametrize(
    ("name", "steps"),
    [("val_loss_codec", [2, 4]), ("fidelity", [3, 5]), ("checkpoint", [2, 3, 4, 5])],
)
def test_periodic_work_keeps_its_steps_across_a_stop(name, steps, resumed):
    assert list(values_of(resumed, name)) == steps


def test_the_summary_has_the_times_of_the_steps_before_the_stop_too(resumed):
    summary, steps_ms = summary_of(resumed), sorted(values_of(resumed, "step_ms").values())
    assert summary["train_s"] == pytest.approx(sum(steps_ms) / 1000)
    assert summary["step_ms_median"] == pytest.approx(steps_ms[2])


def test_the_summary_has_the_tokens_of_the_steps_before_the_stop_too(resumed):
    summary = summary_of(resumed)
    assert summary["tokens"] == sum(values_of(resumed, "tokens").values())
    assert summary["tokens_per_s"] == pytest.approx(summary["tokens"] / summary["train_s"])


def test_the_summary_has_the_checkpoints_before_the_stop_too(resumed):
    saved = values_of(resumed, "checkpoint").values()
    totals = {name: sum(one[name] for one in saved) for name in ("bytes", "seconds")}
    assert summary_of(resumed)["checkpoints"] == pytest.approx({"count": 4, **totals})


def test_the_speed_of_a_step_is_its_tokens_over_its_time(resumed):
    first = metrics.read_metrics(resumed)[0]
    assert first["tokens_per_s"] == pytest.approx(8 * 16 / (first["step_ms"] / 1000))


def test_times_of_other_settings_are_left_out_of_the_summary(copy):
    train(copy, ["--pipeline.microbatches=2"], resumed=True)
    steps_ms = values_of(copy, "step_ms")
    assert summary_of(copy)["train_s"] == pytest.approx((steps_ms[4] + steps_ms[5]) / 1000)


def test_a_run_that_is_resumed_in_one_stage_has_the_same_losses(copy, resumed):
    train(copy, ["--pipeline.stages=1"], resumed=True)
    assert values_of(copy, "loss") == pytest.approx(values_of(resumed, "loss"), abs=1e-6)


def test_a_run_is_not_resumed_on_other_data(copy):
    other = copy.with_name("other.txt")
    other.write_text(runs.TEXT[::-1])
    refusal = train(copy, [f"--data.path={other}"], resumed=True).how
    assert refusal == "--resume run: the text is not the one that it was trained on"


def test_a_resumed_run_goes_on_with_its_loss_scale(tmp_path, monkeypatch):
    monkeypatch.setattr(precision, "_INITIAL_SCALE", 2.0**40)  # so that every step overflows
    options = [*tiny_gpt(tmp_path), "--steps=3", "--train.precision=fp16", "--pipeline.stages=1"]
    train(tmp_path / "run", options, stop_at=1)
    train(tmp_path / "run", [], resumed=True, stop_at=1)
    progress = load_file(last_shard(tmp_path / "run").folder / "progress.safetensors")
    assert progress["loss_scale"][0] == 2.0**38


def test_a_rare_checkpoint_is_completed_while_the_run_goes_on(tmp_path):
    options = [*tiny_gpt(tmp_path), "--steps=40", "--checkpoint.every=20", "--pipeline.stages=1"]
    options += ["--train.eval-steps=100", "--train.optimizer=sgd", "--model.layers=1"]
    train(tmp_path / "run", options, crash_after=30)
    assert list(values_of(tmp_path / "run", "checkpoint")) == [20]
    assert last_shard(tmp_path / "run").manifest["step"] == 20


def test_a_shard_under_the_name_of_another_step_is_damaged(copy):
    folder = last_shard(copy).folder
    with pytest.raises(DamagedError, match="is that of step 3"):
        checkpoint_part.read_shard(folder.rename(folder.with_name("step-00000004")))


def test_a_shard_with_half_a_manifest_is_passed_over(copy):
    manifest = last_shard(copy).folder / "manifest.json"
    manifest.write_text(manifest.read_text()[:100])
    assert last_shard(copy).manifest["step"] == 2


def test_a_shard_that_is_being_copied_stays_unless_the_run_has_gone_back_from_it(copy):
    shard = last_shard(copy)
    later = shutil.copytree(shard.folder, shard.folder.with_name("step-00000009"))
    manifest = {**shard.manifest, "step": 9, "world_size": 2}  # Its other part is missing.
    document = {"manifest": manifest, "xxh3": checkpoint_part._hash_manifest(manifest)}
    (later / "manifest.json").write_text(json.dumps(document))
    assert last_shard(copy).folder == later
    for step in (2, 9):
        (copy / "rank-0" / checkpoint_part.HELD.format(step)).touch()
    assert train(copy, [], resumed=True).how == "complete"
    assert sorted(checkpoint_part.step_folders(copy / "rank-0")) == [2, 4, 5]


def test_records_after_the_checkpoint_are_dropped_on_a_resume(tmp_path):
    lines = [json.dumps({"step": step}) for step in (1, 2, 3)]
    (tmp_path / "metrics.jsonl").write_text("\n".join([*lines, '{"step": 4, "lo']))
    metrics.MetricsWriter(tmp_path, done=2).close()
    assert (tmp_path / "metrics.jsonl").read_text().splitlines() == lines[:2]


def test_the_clock_counts_the_cpu_time_of_an_exchange_as_coding_and_the_rest_as_waiting():
    timers = {"compute_s": 1, "optimizer_s": 2, "encode_s": 4, "decode_s": 8, "wait_s": 16}
    timers |= {"exchange_s": 96, "average_s": 32, "hidden_s": 5}
    clock = StepTimeTotals()
    for _ in range(2):
        clock.add_step(tokens=10, step_s=127, cpu_s=47, link_s=7, timers=timers)
    of_a_step = {name: seconds / 2 for name, seconds in clock.seconds_by_activity().items()}
    assert of_a_step == {
        "step_s": 127,
        "cpu_s": 47,
        "compute_s": 1 + 2,
        "codec_s": 4 + 8 + 32,
        "wait_s": 16 + 96 - 32,
        "link_s": 7,
        "exchange_s": 96,
        "hidden_s": 5,
    }
