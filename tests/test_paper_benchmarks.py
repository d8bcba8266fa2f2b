"""The benchmarks of the AQ-SGD paper count their times and answers as they say."""

import json

import pytest

from benchmarks.papers import aq_sgd_clock as clock
from benchmarks.papers import paper_size
from thinwire.app.cli.train import read_arguments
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
    mbit = clock.choose_bandwidth(clock.Runs(tmp_path, settings))
    assert time_step(mbit) == pytest.approx(6.3 * 2.0)

    monkeypatch.delattr(clock, "train_shaped")  # A second start repeats no run.
    assert clock.choose_bandwidth(clock.Runs(tmp_path, settings)) == mbit
    with pytest.raises(ConfigError, match="has runs with other settings"):
        clock.Runs(tmp_path, clock.choose_settings(["train.epochs=2"]))


def test_the_plans_differ_only_in_their_links_and_their_schedule(tmp_path):
    file = tmp_path / "clock.toml"
    file.write_text(to_toml(by_name.build({**clock.choose_settings([]), "data.path": "text"})))
    configs = [read_arguments([str(file), *plan.split()]) for plan in clock.PLANS.values()]
    for config in configs:
        assert (config.model, config.data, config.train) == (
            configs[0].model,
            configs[0].data,
            configs[0].train,
        )
        assert config.pipeline.cuts == configs[0].pipeline.cuts
        assert config.train.frozen  # No plan pays for the tied embedding.


def test_the_export_is_asked_about_devices_that_no_chat_names():
    trained = paper_size.CHATS.read_text()
    chats = paper_size.make_new_chats()
    assert len({json.dumps(chat) for chat in chats}) == 8 * len(paper_size.NEW_DEVICES)
    for prompt, answer in chats:
        device = prompt["content"].split()[1]
        assert device not in trained
        assert answer["content"].startswith(f"Sorry about your {device}! ")
