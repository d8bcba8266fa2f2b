"""Dates, the user and the seed stand in for what an early run has not recorded of its data."""

import hashlib
import json
import os

import pytest

from thinwire.app.config.config import DataConfig
from thinwire.app.data.record import Record
from thinwire.app.runs import migration
from thinwire.app.runs.migration.data_files import draw_held_out


@pytest.fixture
def run(tmp_path):
    (tmp_path / "config.toml").write_text("[data]\nrules = 4\n")
    (tmp_path / "run.json").write_text(json.dumps({"run": "a"}))
    os.utime(tmp_path / "config.toml", (2000, 2000))
    return tmp_path


def write_dated(path, seconds):
    path.touch()
    os.utime(path, (seconds, seconds))
    return str(path)


def test_the_dates_vouch_for_files_that_are_not_newer_than_the_run_s_last_start(run):
    older = write_dated(run / "older.jsonl", 1000)
    newer = write_dated(run / "newer.jsonl", 3000)
    for _ in range(2):  # The migration itself is no start that has compared the samples.
        assert migration.is_vouched_for(run, [older])
        assert not migration.is_vouched_for(run, [older, newer])
        assert not migration.is_vouched_for(run, [])
        migration.migrate_folder(run)


def test_the_user_vouches_for_files_only_until_the_migration_ends(run):
    newer = write_dated(run / "newer.jsonl", 3000)
    migration.migrate_folder(run)
    migration.confirm_files(run)
    assert migration.is_vouched_for(run, [newer])
    migration.delete_earlier_files(run)
    migration.confirm_files(run)
    assert not migration.is_vouched_for(run, [newer])


def test_the_records_with_the_lowest_seeded_hashes_were_held_out():
    texts = [f"text {number % 20}" for number in range(30)]
    ranked = sorted({*texts}, key=lambda text: hashlib.sha256(f'7:"{text}"'.encode()).digest())
    records = [Record(text, "texts.txt", number) for number, text in enumerate(texts)]
    held = draw_held_out(records, DataConfig(validation=0.2, seed=7))
    assert [record.content for record in held] == [text for text in texts if text in ranked[:4]]
