"""Other users can read nothing that a run writes about its data."""

import errno
import os
import stat
from pathlib import Path
from unittest import mock

import pytest

from tests import forks
from tests.app.runs.test_copies import resume, train
from thinwire.app.runs.checkpoint.checkpoint_part import create_rank_folder
from thinwire.app.runs.joined_folder import JoinedFolders
from thinwire.app.runs.out_folder import claim_folder


@pytest.fixture(autouse=True)
def _usual_umask():
    earlier = os.umask(0o022)
    yield
    os.umask(earlier)


def read_mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_an_empty_folder_is_closed_when_a_run_claims_it(tmp_path):
    (tmp_path / "run").mkdir()
    assert read_mode(claim_folder(tmp_path / "run", "")) == 0o700


def test_the_folder_of_a_machine_that_joins_is_closed(tmp_path):
    folders = JoinedFolders(tmp_path / "cache", "laptop", "ours")
    folder, lock = folders.claim(tmp_path / "joined", None, None)
    lock.release()
    assert read_mode(folder) == 0o700


def test_the_files_are_closed_if_their_folder_cannot_be(tmp_path):
    (tmp_path / "run").mkdir()
    with mock.patch.object(Path, "chmod", side_effect=OSError(errno.EPERM, "not permitted")):
        claim_folder(tmp_path / "run", "")
    assert read_mode(tmp_path / "run/config.toml") == 0o600


def test_checkpoints_are_closed_but_not_a_folder_that_has_other_files(tmp_path):
    (tmp_path / "disk/photos").mkdir(parents=True)
    create_rank_folder(tmp_path / "disk/rank-0")
    assert [read_mode(tmp_path / name) for name in ("disk", "disk/rank-0")] == [0o755, 0o700]


@pytest.mark.long
def test_a_stored_run_is_closed_when_it_is_written_to_and_so_is_its_report(tmp_path):
    train(tmp_path, "--checkpoint.dir=shards")
    run, shards = tmp_path / "run", tmp_path / "shards"
    assert read_mode(run) == read_mode(shards) == 0o700
    run.chmod(0o755)
    shards.chmod(0o755)
    resume(tmp_path, "run")
    assert read_mode(run) == read_mode(shards) == 0o700
    for command in ("eval", "export"):
        run.chmod(0o755)
        forks.done(command, "run", cwd=tmp_path)
        assert read_mode(run) == 0o700, command
    forks.done("report", "run", "--out=.", cwd=tmp_path)
    assert read_mode(tmp_path / "report.html") == 0o600
