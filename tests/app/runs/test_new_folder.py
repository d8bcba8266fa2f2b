"""An export that replaces another never loses the files that a user has put there."""

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from tests import forks
from thinwire.app.runs import new_folder

OWN = {"notes.txt": "mine", "gguf/model.gguf": "mine too"}


def fill(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def content(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): path.read_text() for path in files}


def replace(out, renames=None):
    """Replace ``out``, and die instead of the next rename once so many are done."""
    rename = Path.rename

    def rename_or_die(path, target):
        nonlocal renames
        if not renames:
            os.kill(os.getpid(), signal.SIGKILL)
        renames -= 1
        return rename(path, target)

    if renames is not None:
        Path.rename = rename_or_die
    with new_folder.atomic_folder(out, lambda name: name.endswith(".bin")) as temporary:
        fill(temporary, {"new.bin": "new"})


@pytest.mark.long_except("1-False")
@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.parametrize("renames", [0, 1, 2])
def test_a_killed_replacement_leaves_one_whole_folder(tmp_path, renames, is_link):
    out = tmp_path / "disk/adapter"
    fill(out, OWN | {"old.bin": "old"})
    if is_link:
        (tmp_path / "link").symlink_to(out)
        out = tmp_path / "link"
    with forks.Fork(partial(replace, out, renames), tmp_path) as process:
        assert process.wait(100) == -signal.SIGKILL
    new_folder.discard_temporary(out)
    assert content(out) == OWN | ({"new.bin": "new"} if renames == 2 else {"old.bin": "old"})
    assert [path.name for path in (tmp_path / "disk").iterdir()] == ["adapter"]


def test_a_subfolder_that_is_written_anew_keeps_the_users_files(tmp_path):
    fill(tmp_path / "adapter", {"templates/tools.jinja": "old", "templates/own.jinja": "mine"})
    with new_folder.atomic_folder(tmp_path / "adapter", lambda name: False) as temporary:
        fill(temporary, {"templates/tools.jinja": "new"})
    assert content(tmp_path / "adapter/templates") == {"tools.jinja": "new", "own.jinja": "mine"}


def test_a_disk_without_hard_links_keeps_the_users_files_too(tmp_path, monkeypatch):
    def refuse(*paths, **options):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    fill(tmp_path / "adapter", OWN | {"old.bin": "old"})
    replace(tmp_path / "adapter")
    assert content(tmp_path) == {f"adapter/{k}": x for k, x in (OWN | {"new.bin": "new"}).items()}
