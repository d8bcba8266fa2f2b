"""A run is read through one door, and migrated on the disk once, in a way that survives a kill."""

import contextlib
import itertools
import json
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

from thinwire.app.cli import main
from thinwire.app.config import by_name, spelling
from thinwire.app.runs import migration
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun

LORA = '[model]\nkind = "causal-lm"\npath = "base"\n[lora]\nrank = 2\n'
EARLIER = ".before-migration"


def store(folder, rules=2, **entries):
    folder.mkdir()
    (folder / "config.toml").write_text(LORA + (f"[data]\nrules = {rules}\n" if rules else ""))
    (folder / "run.json").write_text(json.dumps({"run": "a", "steps": 8, **entries}))
    return folder


def read_files(folder):
    return {str(x.relative_to(folder)): x.read_bytes() for x in folder.rglob("*") if x.is_file()}


def open_run(folder):
    return RunInfo.read(folder), StoredRun(folder).read_config()


def test_reading_migrates_in_memory_and_writes_nothing(tmp_path):
    run = store(tmp_path / "run")
    before = read_files(run)
    assert not StoredRun(run).read_config().model.may_untie_head
    assert read_files(run) == before


@pytest.mark.parametrize("rules", [None, 2, 10])
def test_a_migration_writes_once_and_keeps_the_earlier_files(rules, tmp_path):
    run = store(tmp_path / "run", rules, unknown="kept")
    before = read_files(run)
    opened = open_run(run)
    assert f"from format {rules or 1} to {migration.FORMAT}" in migration.migrate_folder(run)
    assert open_run(run) == opened
    assert read_files(run / EARLIER) == before
    stored = json.loads((run / "run.json").read_text())
    assert (stored["format"], stored["unknown"]) == (migration.FORMAT, "kept")

    after = read_files(run)
    assert migration.migrate_folder(run) == ""
    assert read_files(run) == after
    migration.delete_earlier_files(run)
    assert sorted(read_files(run)) == ["config.toml", "run.json"]
    assert open_run(run) == opened


class Killed(BaseException):
    pass


@contextlib.contextmanager
def kill_at(moment):
    """End the code inside at one of its changes to the disk, without letting it tidy up."""
    moments = itertools.count()

    def wrap(owner, name):
        original = getattr(owner, name)

        def call(*arguments, **options):
            if next(moments) >= moment:
                raise Killed
            return original(*arguments, **options)

        return mock.patch.object(owner, name, call)

    changes = [(Path, "mkdir"), (Path, "replace"), (Path, "rename"), (Path, "unlink")]
    changes += [(os, "fsync"), (os, "utime"), (os, "replace")]
    with contextlib.ExitStack() as patches, contextlib.suppress(Killed):
        for owner, name in changes:
            patches.enter_context(wrap(owner, name))
        yield


@pytest.mark.parametrize("rules", [None, 2, 10])
def test_a_migration_that_is_killed_at_any_moment_leaves_the_same_run(rules, tmp_path):
    for moment in itertools.count():
        run = store(tmp_path / str(moment), rules)
        before = read_files(run)
        opened = open_run(run)
        with kill_at(moment):
            migration.migrate_folder(run)
        assert open_run(run) == opened
        if not migration.migrate_folder(run):
            break
        assert open_run(run) == opened
        assert before.items() <= read_files(run / EARLIER).items()
    assert moment > 10


def test_a_run_has_its_model_s_files_at_any_moment_of_their_renewal(tmp_path):
    for moment in itertools.count():
        run = store(tmp_path / str(moment))
        migration.migrate_folder(run)
        for folder, names in (("model", ["config.json", "stale"]), (".new", ["config.json"])):
            (run / folder).mkdir()
            for name in names:
                (run / folder / name).write_text(folder)
        with kill_at(moment):
            migration.renew_model_files(run, run / ".new")
        assert StoredRun(run).kept_files
        if not migration.has_outdated_model_files(run):
            break
    assert moment > 2
    assert read_files(run / "model") == {"config.json": b".new"}
    assert read_files(run / EARLIER / "model") == {"config.json": b"model", "stale": b"model"}


@pytest.mark.parametrize(
    "command",
    [
        *("train --resume {}", "finetune --resume {}", "start --resume {}", "eval {}"),
        *("export {}", "generate {} hello", "chat {}", "inspect {}", "report {}"),
    ],
)
def test_a_newer_format_is_refused_and_left_alone(command, tmp_path, capsys):
    run = store(tmp_path / "run", None, format=migration.FORMAT + 1, committed=4)
    (run / "config.toml").write_text("a_later_setting = 1\n")
    before = read_files(run)
    assert main([word.format(run) for word in command.split()]) == 2
    assert "stored by a newer thinwire" in " ".join(capsys.readouterr().err.split())
    assert read_files(run) == before


def test_a_stored_file_of_settings_starts_a_run_under_today_s_rules(tmp_path, capsys):
    run = store(tmp_path / "run")
    expected = {"model.kind": "causal-lm", "model.path": "base", "lora.rank": 2}
    assert migration.read_settings_file(run / "config.toml") == expected
    assert "data.rules" in capsys.readouterr().err
    migration.migrate_folder(run)
    assert by_name.build(migration.read_settings_file(run / "config.toml")).model.may_untie_head


def test_a_repeated_run_does_not_take_the_places_of_its_original_s_result(tmp_path):
    run = store(tmp_path / "run")
    text = 'export_to = "run/adapter"\npush = "me/model"\n'
    for folder in (run, tmp_path):
        (folder / "config.toml").write_text(text)
    assert migration.read_settings_file(run / "config.toml") == {}
    assert migration.read_settings_file(tmp_path / "config.toml")["push"] == "me/model"


def test_the_facts_of_a_model_are_stored_and_sent_with_its_settings(tmp_path):
    run = store(tmp_path / "run")
    migration.migrate_folder(run)
    config = by_name.build(by_name.to_values(StoredRun(run).read_config()))
    (run / "config.toml").write_text(spelling.to_toml(config))
    assert not StoredRun(run).read_config().model.may_untie_head


@pytest.mark.parametrize(("rules", "thinking"), [(5, "off"), (6, None)])
def test_a_shard_from_before_thinking_agrees_with_what_its_resume_chooses(
    rules, thinking, tmp_path
):
    present = by_name.build({"data.thinking": "off", "data.date": "2026-01-31"})
    manifest = {"config": LORA, "migrated_from": rules}
    saved = migration.read_saved_settings(manifest, tmp_path, present)
    assert saved.get("data.thinking") == thinking
    assert saved.get("data.date") == (thinking and "2026-01-31")


def test_the_copy_of_an_earlier_run_has_its_format(tmp_path):
    original = store(tmp_path / "run", None)
    copy = shutil.copytree(original, tmp_path / "copy", ignore=shutil.ignore_patterns("run.json"))
    migration.copy_entries(original, copy, {"branch": "-b"})
    assert RunInfo.read(copy).branch == "-b"
    assert "from format 1" in migration.migrate_folder(copy)


def test_the_secrets_leave_the_folder_and_the_run_stays_open_to_others(tmp_path):
    run = store(tmp_path / "run")
    (run / "key").write_text("key")
    (run / "relay-token").write_text(json.dumps({"relay": "relay:1", "token": "token"}))
    keep_token = mock.Mock(return_value=True)
    migration.remove_secrets(run, keep_token)
    keep_token.assert_called_once_with("relay:1", "token")
    assert sorted(read_files(run)) == ["config.toml", "run.json"]
    assert StoredRun(run).has_invited
