"""The benchmarks of the AQ-SGD paper count their times and answers as they say."""

import json

import pytest

from benchmarks.papers import aq_sgd_clock, aq_sgd_guarantee, aq_sgd_replicas, paper_size
from benchmarks.papers import clock_runs as clock
from tests.app.train_line import read_arguments
from thinwire.app.config import by_name
from thinwire.app.config.config import ConfigError
from thinwire.app.config.spelling import to_toml


def make_run(step_s, probe_s=0.0):
    """Return the summary and the records of four steps of 1 MB, of which the second is probed."""
    records = [{"step": step, "step_ms": 1e3 * step_s, "timers_ms": {}} for step in (1, 2, 3, 4)]
    records[1]["timers_ms"]["probe"] = 1e3 * probe_s
    records.insert(2, {"step": 2, "val_loss_codec": 4.0})
    summary = {
        "val_loss": 2.9,
        "val_loss_codec": 3.0,
        "links": [{"payload_bytes": 1_900_000, "header_bytes": 100_000}] * 2,
        "bits_per_value": {"forward": 32.0, "backward": 32.0},
    }
    return summary, records


def test_the_time_to_a_loss_counts_probes_and_lies_between_two_validations():
    row = clock.summarize_run(*make_run(step_s=10, probe_s=3))
    assert row["seconds"] == [23, 43]
    assert clock.find_seconds(row, 3.5) == pytest.approx(33)
    assert clock.find_seconds(row, 2.95) is None  # The loss with the codec on decides.


def test_the_bandwidth_slows_the_baseline_as_in_the_paper(tmp_path, monkeypatch):
    def time_step(mbit):
        return max(2.0, 0.5 + 8 / mbit)  # A slow link hides most of the computing.

    def train(words, count, mbit, **options):
        return make_run(time_step(mbit))

    monkeypatch.setattr(clock, "train_shaped", train)
    monkeypatch.setattr(clock, "download_model", str)
    settings = clock.choose_settings([])
    mbit = clock.choose_bandwidth(clock.Runs("clock", tmp_path, settings), 6.3)
    assert time_step(mbit) == pytest.approx(6.3 * 2.0)

    monkeypatch.delattr(clock, "train_shaped")  # A second start repeats no run.
    assert clock.choose_bandwidth(clock.Runs("clock", tmp_path, settings), 6.3) == mbit
    with pytest.raises(ConfigError, match="has runs with other settings"):
        clock.Runs("clock", tmp_path, clock.choose_settings(["train.epochs=2"]))


def test_the_plans_differ_only_in_their_links_and_their_schedule(tmp_path):
    file = tmp_path / "clock.toml"
    file.write_text(to_toml(by_name.build({**clock.choose_settings([]), "data.path": "text"})))
    rivals = [f"{clock.BF16} {schedule}" for schedule in aq_sgd_clock.SCHEDULES]
    plans = [*aq_sgd_clock.PLANS.values(), *aq_sgd_clock.OVERHEADS.values(), *rivals]
    # Only thinwire's default probes its links.
    configs = [read_arguments([str(file), *f"{plan} {clock.NO_PROBES}".split()]) for plan in plans]
    for config in configs:
        assert (config.model, config.data, config.train) == (
            configs[0].model,
            configs[0].data,
            configs[0].train,
        )
        assert config.pipeline.cuts == configs[0].pipeline.cuts
        assert config.train.frozen  # No plan pays for the tied embedding.


def test_with_replicas_a_rival_has_its_unlimited_losses_and_its_best_step(
    tmp_path, monkeypatch, capsys
):
    def train(words, count, mbit, **options):
        assert count == 4
        bits = 32 if "raw" in words else 16 if "bf16" in words else 4
        step_s = 8 / mbit * bits / 32 + (2 if "GPipe" in words else 1)
        summary, records = make_run(step_s)
        if "--steps" in words:  # A short run has another schedule of learning rates.
            summary["val_loss_codec"] = 9.0
        return summary, records

    monkeypatch.setattr(clock, "train_shaped", train)
    monkeypatch.setattr(clock, "download_model", str)
    aq_sgd_replicas.compare(tmp_path, [])
    (line,) = (x for x in capsys.readouterr().out.splitlines() if clock.DEFAULT in x)
    over_bf16, over_float32 = map(float, line.split("|")[5:7])
    # Float32 computes for 2 s, and sends for 34.
    assert over_bf16 == pytest.approx((1 + 34 / 2) / (1 + 34 / 8), abs=0.01)
    assert over_float32 == pytest.approx((2 + 34) / (1 + 34 / 8), abs=0.01)


@pytest.mark.long_except("100-*")
@pytest.mark.parametrize(("short", "long"), [(100, 400), (400, 1600)])
def test_the_gradient_of_aq_sgd_falls_as_in_float32_while_direct_quantization_stalls(short, long):
    schemes = aq_sgd_guarantee.SCHEMES
    exact = aq_sgd_guarantee.train(schemes["float32"], long)
    direct = aq_sgd_guarantee.train(schemes["direct"], long)
    earlier = aq_sgd_guarantee.train(schemes["AQ-SGD"], short)
    later = aq_sgd_guarantee.train(schemes["AQ-SGD"], long)
    assert later.squared_gradient < earlier.squared_gradient * (short / long) ** 0.5
    assert later.squared_gradient == pytest.approx(exact.squared_gradient, rel=0.05)
    assert direct.squared_gradient > 2 * exact.squared_gradient
    assert later.errors[-1] < min(later.errors[1], earlier.errors[-1])
    assert direct.errors[-1] > 0.9 * direct.errors[0]


def test_the_export_is_asked_about_devices_that_no_chat_names():
    trained = paper_size.CHATS.read_text()
    chats = paper_size.make_new_chats()
    assert len({json.dumps(chat) for chat in chats}) == 8 * len(paper_size.NEW_DEVICES)
    for prompt, answer in chats:
        device = prompt["content"].split()[1]
        assert device not in trained
        assert answer["content"].startswith(f"Sorry about your {device}! ")
