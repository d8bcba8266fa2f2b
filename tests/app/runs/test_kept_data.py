"""A run goes on with the data that it began with, whatever happens to the user's files."""

import errno
import json
import os
import shutil
from pathlib import Path

import pytest

from tests import forks
from tests.app.launch.test_inputs import CASES, Machines, rows, samples, write
from tests.app.pooled_runs import TINY, text_in
from tests.chaos import Cluster
from thinwire.app.config import by_name
from thinwire.app.launch.transfer import inputs
from thinwire.app.runs import kept_data, run_folder
from thinwire.app.tasks.registry import task_of
from thinwire.app.train.checkpoint import run_data
from thinwire.utils.console.screen import console

FILES = {"d/a.txt": "first " * 400, "d/b.txt": "second " * 400, "other.txt": "third " * 800}
CHANGES = {
    "d/a.txt has changed": lambda: Path("d/a.txt").write_text(FILES["d/a.txt"].upper()),
    "d/b.txt is gone": lambda: Path("d/b.txt").unlink(),
    "d/a.txt is gone": lambda: Path("d").rename("e"),
    "d/c.txt is new": lambda: Path("d/c.txt").write_text("more " * 400),
}


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    """A command's scratch folder. The working folder is ``first``, beside it."""
    write(tmp_path / "first", FILES)
    monkeypatch.chdir(tmp_path / "first")
    (tmp_path / "scratch").mkdir()
    return tmp_path / "scratch"


def begin(scratch, settings):
    """Keep the data as a new run does, and return its settings and its folder."""
    config = by_name.build(settings | {"out": "run"})
    run_data.keep_run_data(config, scratch, None)
    folder = run_folder.create_new_run_folder(config)
    kept_data.store_kept_data(scratch, folder)
    return config, folder


def load(config, scratch=None):
    return task_of(config).load_data(config, scratch)


@pytest.mark.parametrize("path", ["d", "d/*.txt", "other.txt,d"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_resumed_run_reads_its_copy_and_names_the_change_once(path, change, scratch, capsys):
    config, folder = begin(scratch, {"data.path": path})
    expected = load(config).sha256
    CHANGES[change]()
    (later := scratch / "later").mkdir()
    run_data.keep_run_data(config, later, folder)
    for _ in range(2):
        data = load(config, later)
        assert data.sha256 == expected
    assert data.source == ",".join(str(Path.cwd() / part) for part in path.split(","))
    (line,) = capsys.readouterr().err.splitlines()
    assert change in line


def test_a_file_that_is_only_touched_has_not_changed(scratch):
    config, _ = begin(scratch, {"data.path": "d"})
    os.utime("d/a.txt", (0, 0))
    assert kept_data.find_replacement(config.data, scratch) is None


@pytest.mark.long_except("a table", "a mix", "validation", "images")
@pytest.mark.parametrize("case", CASES)
def test_a_machine_is_sent_the_copy_of_data_that_are_gone(case, scratch, monkeypatch):
    settings, read, unread = CASES[case]
    shutil.rmtree("d")
    write(Path(), read | unread)
    expected = samples(settings)
    config, folder = begin(scratch, settings)
    before = inputs.list_sources(config, None, ["data"], console(True), scratch)
    for name in read:
        Path(name).unlink()
    machines = Machines(scratch.parent, monkeypatch)
    machines.settings = settings
    machines.sources = inputs.list_sources(config, None, ["data"], console(True), scratch)
    # A machine that has received the data earlier finds them in the same folder.
    assert [*map(inputs.download_dir, machines.sources)] == [*map(inputs.download_dir, before)]
    offered = kept_data.locate_copies(inputs.offered_files(machines.sources), folder)
    monkeypatch.setattr(inputs, "offered_files", lambda _: offered)
    assert samples(machines.join()) == expected


def test_a_machine_uses_its_own_file_although_the_starters_has_changed(scratch, monkeypatch):
    machines = Machines(scratch.parent, monkeypatch)
    machines.settings = {"data.path": "other.txt"}
    config, _ = begin(scratch, machines.settings)
    shutil.copy("other.txt", machines.second)
    Path("other.txt").write_text(rows("new"))
    machines.sources = inputs.list_sources(config, None, [], console(True), scratch)
    assert machines.join()["data.path"] == "other.txt"


def test_data_at_a_new_path_are_not_replaced_by_the_copy(scratch):
    _, folder = begin(scratch, {"data.path": "d"})
    config = by_name.build({"data.path": "other.txt"})
    (later := scratch / "later").mkdir()
    run_data.keep_run_data(config, later, folder)
    assert load(config, later).sha256 == load(config).sha256


def test_large_data_are_not_copied_but_their_change_is_named(scratch, monkeypatch, capsys):
    monkeypatch.setattr(kept_data, "MAX_BYTES", 1000)
    config, folder = begin(scratch, {"data.path": "d"})
    assert "no copy of its data (they have more than 1 kB)" in capsys.readouterr().err
    assert not [*folder.rglob("*.txt")]
    os.utime("d/a.txt", (0, 0))
    Path("d/b.txt").write_text("less")
    assert kept_data.read_kept_data(folder).find_change(config.data) == "d/b.txt has changed"


@pytest.mark.parametrize("function", ["copyfile", "move"])
def test_a_full_disk_is_a_note(function, scratch, monkeypatch, capsys):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left")

    monkeypatch.setattr(shutil, function, fail)
    config, folder = begin(scratch, {"data.path": "d"})
    assert "No space left" in capsys.readouterr().err
    assert not (folder / kept_data.KEPT_DATA).exists()
    assert load(config, scratch).sha256 == load(config).sha256


def test_a_run_that_has_not_begun_leaves_no_copy_in_the_way(scratch):
    _, folder = begin(scratch, {"data.path": "d"})
    run_data.tidy_run_folder(folder, has_failed=True, is_new=True)
    assert not [*folder.iterdir()]


@pytest.mark.long
def test_a_waiting_machine_goes_on_with_its_copy_of_a_file_that_is_not_sent(tmp_path):
    with Cluster(tmp_path) as cluster:
        first = cluster.train("--steps=40", "--checkpoint.every=2", "--link.latency=30ms")
        second = cluster.join()
        cluster.until(lambda: len(cluster.losses()) > 4)
        first.end()
        cluster.started.remove(first)
        Path(text_in(tmp_path)).write_text("other words " * 400)
        cluster.completes(cluster.start("--resume=run"), second)
        assert "has changed, so the run goes on" in second.err.read_text()


@pytest.mark.long
def test_a_run_outlasts_a_change_of_its_file_and_names_that_once_it_is_complete(tmp_path):
    data = Path(text_in(tmp_path))
    original = data.read_text()
    words = [*TINY, f"--data.path={data}", "--steps=40", "--checkpoint.every=2"]
    forks.done("train", *words, "--out=quiet", cwd=tmp_path)
    with Cluster(tmp_path) as cluster:
        first = cluster.start(*words, "--out=run", "--send=data", "--link.latency=30ms")
        cluster.until(lambda: "thinwire join" in first.err.read_text())
        data.write_text(original + "one more line\n" * 20)
        second = cluster.join()
        cluster.until(lambda: len(cluster.losses()) > 4)
        first.end()
        cluster.started.remove(first)
        data.unlink()
        first = cluster.start("--resume=run")
        cluster.completes(first, second)
        assert first.err.read_text().count(f"{data} is gone, so the run goes on") == 1
        summary, quiet = (
            json.loads((run / "summary.json").read_text())
            for run in (cluster.run, tmp_path / "quiet")
        )
        assert summary["data"] == quiet["data"]
        assert not [*tmp_path.rglob(kept_data.KEPT_DATA)]

        data.write_text(original[::-1])
        second = cluster.join()
        cluster.until(lambda: "waiting for" in second.err.read_text())
        refused = cluster.start("--resume=run", "--steps=41")
        assert refused.wait(60) == 2
        (line,) = refused.err.read_text().splitlines()
        assert f"{data} has changed" in line
        cluster.started.remove(refused)
        (tmp_path / "earlier.txt").write_text(original)
        first = cluster.start("--resume=run", "--steps=41", "--data.path=../earlier.txt")
        cluster.completes(first, second)
