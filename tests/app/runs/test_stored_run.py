"""The answers of ``StoredRun`` follow the files that docs/formats/run-folder.md describes."""

import json

import pytest

from thinwire.app.config import by_name
from thinwire.app.runs import out_folder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun


@pytest.fixture
def run(tmp_path):
    out_folder.write_config(tmp_path, by_name.build({}))
    RunInfo.create(tmp_path)
    return StoredRun(tmp_path)


def test_a_run_is_complete_while_it_has_its_summary(run):
    assert (run.is_complete, run.is_unfinished) == (False, True)
    run.write_summary({"steps": 3})
    assert json.loads((run.folder / "summary.json").read_text()) == run.read_summary()
    assert (run.is_complete, run.is_unfinished) == (True, False)
    run.delete_summary()
    assert not run.is_complete


def test_a_complete_run_whose_export_is_pending_is_unfinished(run):
    run.write_summary({})
    out_folder.write_config(run.folder, by_name.build({"export_to": "out"}))
    assert run.is_unfinished


def test_a_machine_that_has_joined_lacks_the_result_and_does_not_resume(run):
    (run.folder / ".joined").touch()
    assert (run.is_result_elsewhere, run.is_unfinished) == (True, False)
    run.write_summary({})  # In elastic training, it may have taken the run over.
    assert not run.is_result_elsewhere


def test_the_command_of_a_run_is_recorded_or_else_follows_from_its_meeting(run):
    assert run.command == "train"
    RunInfo.update(run.folder, meeting={})
    assert run.command == "start"
    RunInfo.update(run.folder, command="finetune")
    assert run.resume_command == f"thinwire finetune --resume {run.folder}"


def test_a_missing_folder_is_no_run(tmp_path):
    run = StoredRun(tmp_path / "missing")
    assert (run.is_complete, run.is_unfinished, run.has_joined) == (False, False, False)
