"""A machine finds the folder with which it has joined a run, wherever ``join`` is typed."""

import errno
from pathlib import Path
from unittest import mock

import pytest

from thinwire.app.config.config import ConfigError
from thinwire.app.runs.joined_folder import JoinedFolders, Place
from thinwire.app.runs.run_info import RunInfo

DEFAULT = Path("runs/tiny-joined")


@pytest.fixture
def folders(tmp_path, monkeypatch):
    """The folders of a run on ``laptop``, whose working folder is ``home``."""
    (tmp_path / "home").mkdir()
    monkeypatch.chdir(tmp_path / "home")
    return JoinedFolders(tmp_path / "cache", "laptop", "ours")


def join_and_leave(folders, out=None):
    folder, lock = folders.claim(DEFAULT, None, out)
    lock.release()
    return folder


@pytest.mark.parametrize("out", [None, "named"])
def test_a_copy_of_a_run_gets_a_copy_of_its_originals_folder(folders, out, tmp_path):
    original = join_and_leave(folders, out)
    (original / "shard").write_text("state")
    of_copy = JoinedFolders(tmp_path / "cache", "laptop", "ours", "-copy")
    copy = join_and_leave(of_copy, out)
    assert copy == original.with_name(f"{original.name}-1")
    assert (copy / "shard").read_text() == "state"
    assert (join_and_leave(of_copy, out), join_and_leave(folders, out)) == (copy, original)


def test_a_folder_is_found_from_another_working_folder(folders, tmp_path, monkeypatch):
    join_and_leave(folders)
    monkeypatch.chdir(tmp_path)
    assert folders.find_earlier() == Place(str(tmp_path / "home"), str(DEFAULT))


@pytest.mark.parametrize(("number", "is_found"), [(errno.ENOSPC, True), (errno.EACCES, False)])
def test_an_unwritable_folder_is_left_unless_the_same_disk_is_full(
    folders, tmp_path, monkeypatch, number, is_found
):
    join_and_leave(folders)
    monkeypatch.chdir(tmp_path)
    write = "thinwire.app.runs.joined_folder.write_json"
    with mock.patch(write, side_effect=OSError(number, "can't write")):
        assert (folders.find_earlier() is not None) == is_found


def test_a_folder_keeps_its_id(folders):
    first, again = (RunInfo.read(join_and_leave(folders)).folder_id for _ in range(2))
    assert first == again != ""


def test_a_folder_that_is_in_use_is_left_to_its_command(folders):
    _, lock = folders.claim(DEFAULT, None, None)
    assert folders.find_earlier() is None
    lock.release()
    assert folders.find_earlier() is not None


@pytest.mark.parametrize(("host", "run"), [("cloud", "ours"), ("laptop", "another")])
def test_a_folder_is_not_found_for_another_host_or_run(folders, tmp_path, host, run):
    join_and_leave(folders)
    assert JoinedFolders(tmp_path / "cache", host, run).find_earlier() is None


def test_a_working_folder_that_is_gone_is_not_returned_to(folders, tmp_path, monkeypatch):
    join_and_leave(folders, out=str(tmp_path / "out"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "home").rmdir()
    place = folders.find_earlier()
    assert place is None or Path(place.working_folder).is_dir()


def test_the_folders_of_other_runs_are_left_alone(folders):
    DEFAULT.mkdir(parents=True)
    RunInfo.create(DEFAULT, "other")
    with pytest.raises(ConfigError, match="has other files"):
        join_and_leave(folders, out=str(DEFAULT))
    folder = join_and_leave(folders)
    assert folder.name == "tiny-joined-1"
    assert [RunInfo.read(one).run for one in (DEFAULT, folder)] == ["other", "ours"]
