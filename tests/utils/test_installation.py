"""The digest and the commit by which machines tell each other's code apart."""

import json
import os
import shutil
import subprocess

import pytest

from thinwire.utils.installation import RECORD, Installation, identify

TIME = 1_800_000_000  # 15 January 2027, 8:00 UTC
needs_git = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")


def write_package(folder, end="\n"):
    (folder / "train").mkdir(parents=True)
    (folder / "__init__.py").write_text("A = 1\nB = 2\n", newline=end)
    (folder / "train/loop.py").write_text("C = 3\n", newline=end)
    return folder


def commit_all(root):
    """Make a repository of ``root``, and return the hash of its one commit."""
    git = ["git", "-c", "user.name=A", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=no"]
    environment = os.environ | {"GIT_COMMITTER_DATE": f"{TIME} +0900"}
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "Begin"], ["rev-parse", "HEAD"]):
        output = subprocess.check_output([*git, *words], cwd=root, env=environment, text=True)
    return output.strip()


def test_the_digest_ignores_the_place_line_ends_and_what_is_not_imported(tmp_path):
    other = write_package(tmp_path / "site-packages/thinwire", "\r\n")
    (other / ".ipynb_checkpoints").mkdir()
    for name in ("._loop.py", "loop.py~", "libthinwire.so", ".ipynb_checkpoints/loop.py"):
        (other / name).write_text("other")
    assert identify(other) == identify(write_package(tmp_path / "thinwire"))


def test_an_edited_and_a_moved_module_change_the_digest(tmp_path):
    package = write_package(tmp_path)
    digests = {identify(package).digest}
    (package / "train/loop.py").write_text("C = 4\n")
    digests.add(identify(package).digest)
    (package / "train/loop.py").rename(package / "train/step.py")
    assert len({*digests, identify(package).digest}) == 3


@needs_git
def test_a_clone_has_its_commit_and_knows_of_edits(tmp_path):
    package = write_package(tmp_path / "src/thinwire")
    commit = commit_all(tmp_path)
    (tmp_path / "train.py").touch()
    assert str(identify(package)) == f"commit {commit[:8]} of 2027-01-15 08:00 UTC"
    (package / "train/loop.py").write_text("C = 4\n")
    assert identify(package)[1:] == (commit, TIME, True)


@needs_git
def test_an_environment_inside_a_clone_does_not_take_its_commit(tmp_path):
    package = write_package(tmp_path / "site-packages/thinwire")
    commit_all(tmp_path)
    assert not identify(package).commit


def test_a_clone_needs_no_git(tmp_path, monkeypatch):
    (tmp_path / ".git").mkdir()
    monkeypatch.setenv("PATH", "")
    assert "unknown commit" in str(identify(write_package(tmp_path / "src/thinwire")))


def test_a_wheel_has_the_commit_of_its_build_and_knows_of_edits(tmp_path):
    package = write_package(tmp_path)
    built = Installation(identify(package).digest, "abc", TIME)
    (package / RECORD).write_text(json.dumps(built))
    assert identify(package) == built
    (package / "train/loop.py").write_text("C = 4\n")
    assert identify(package)[1:] == ("abc", TIME, True)


@pytest.mark.parametrize("text", ["", "{}", '["a", "b", 1e99, false]', '["a", "b", -1, false]'])
def test_a_damaged_record_means_an_unknown_commit(tmp_path, text):
    (write_package(tmp_path) / RECORD).write_text(text)
    assert not identify(tmp_path).commit
