"""An export that replaces another never loses the files that a user has edited or put there."""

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
    _, keep_as = new_folder.list_kept_folders(out, "-old")
    with new_folder.atomic_folder(out, keep_as) as temporary:
        fill(temporary, {"new.bin": "new"})


@pytest.mark.long_except("1")
@pytest.mark.parametrize("renames", [0, 1])
def test_a_killed_replacement_leaves_the_earlier_folder_whole(tmp_path, renames):
    fill(tmp_path / "adapter", OWN)
    with forks.Fork(partial(replace, tmp_path / "adapter", renames), tmp_path) as process:
        assert process.wait(100) == -signal.SIGKILL
    assert content(tmp_path / ("adapter-old" if renames else "adapter")) == OWN


def test_no_earlier_folder_is_overwritten_and_a_link_leads_to_the_new_one(tmp_path):
    fill(tmp_path / "disk/adapter", OWN)
    link = tmp_path / "link"
    link.symlink_to("disk/adapter")
    replace(link)
    (link / "new.bin").write_text("edited")
    replace(link)
    kept, _ = new_folder.list_kept_folders(link, "-old")
    assert [*map(content, [*kept, link])] == [OWN, {"new.bin": "edited"}, {"new.bin": "new"}]
