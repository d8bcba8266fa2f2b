"""A moved or copied run trains on as its original would, and writes to none of its places."""

import shutil
from pathlib import Path

import pytest

from tests import forks
from tests.app.pooled_runs import TINIEST, digests, text_in
from tests.chaos import Cluster
from thinwire.app.config.config import ConfigError
from thinwire.app.runs import result
from thinwire.app.runs.copies import separate_copy
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun

PLACES = ["--checkpoint.dir=shards", "--export-to=tuned"]
STATE = ("model", "optimizer", "link")


def read_files(*folders):
    paths = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    return {path: path.read_bytes() for path in paths}


def train(home, *words):
    options = [*TINIEST, f"--data.path={text_in(home)}", "--checkpoint.every=2", "--steps=4"]
    forks.done("train", *options, "--out=run", *words, cwd=home)


def resume(home, run, *words, code=0):
    return forks.done("train", f"--resume={run}", "--steps=10", *words, cwd=home, code=code).stderr


def test_a_copy_goes_on_to_the_bit_and_leaves_the_places_of_its_original_alone(tmp_path):
    train(tmp_path, *PLACES)
    places = [tmp_path / name for name in ("run", "shards", "tuned")]
    before = read_files(*places)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    assert "note: copy was moved or copied from" in resume(tmp_path, "copy")
    assert read_files(*places) == before
    assert "copy" not in resume(tmp_path, "run")
    assert digests(tmp_path / "copy", STATE) == digests(tmp_path / "shards", STATE) != {}
    weights = (tmp_path / name / "model.safetensors" for name in ("tuned", "copy/export"))
    assert len({path.read_bytes() for path in weights}) == 1


@pytest.mark.long
def test_checkpoints_in_a_folder_of_the_original_are_not_replaced(tmp_path):
    train(tmp_path, "--checkpoint.dir=run/shards")
    before = read_files(tmp_path / "run")
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    resume(tmp_path, "copy")
    assert read_files(tmp_path / "run") == before


@pytest.mark.long
def test_a_copy_does_not_take_the_steps_that_its_original_has_trained_since(tmp_path, monkeypatch):
    train(tmp_path, *PLACES)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    resume(tmp_path, "run")
    monkeypatch.chdir(tmp_path)
    assert result.list_local_steps(Path("copy")) == []
    assert "though step 4 was" in forks.done("eval", "copy", cwd=tmp_path, code=2).stderr
    assert "though step 4 was" in resume(tmp_path, "copy", code=2)


@pytest.mark.long
def test_an_original_does_not_take_the_checkpoints_of_its_copy(tmp_path):
    train(tmp_path)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    resume(tmp_path, "copy", "--checkpoint.dir=shards")
    shown = resume(tmp_path, "run", "--checkpoint.dir=shards", code=2)
    assert "holds checkpoints of another run" in shown


@pytest.mark.long
def test_a_moved_run_and_its_copy_go_on_alike_and_leave_the_earlier_places_alone(tmp_path):
    train(tmp_path, *PLACES)
    before = read_files(tmp_path / "shards", tmp_path / "tuned")
    (tmp_path / "run").rename(tmp_path / "moved")
    shutil.copytree(tmp_path / "moved", tmp_path / "copy")
    for name in ("moved", "copy"):
        assert f"keeps its checkpoints in {name} instead of" in resume(tmp_path, name)
        assert "thinwire_step: 10" in (tmp_path / name / "export/README.md").read_text()
    assert read_files(tmp_path / "shards", tmp_path / "tuned") == before
    assert digests(tmp_path / "copy", STATE) == digests(tmp_path / "moved", STATE) != {}


@pytest.mark.long
def test_a_run_finds_the_checkpoints_that_were_moved_with_it(tmp_path):
    (tmp_path / "old").mkdir()
    train(tmp_path / "old", *PLACES)
    home = (tmp_path / "old").rename(tmp_path / "new")
    assert 4 in result.list_local_steps(home / "run")
    resume(home, "run", f"--data.path={text_in(home)}")
    assert (home / "run/rank-0/step-00000010").exists()


@pytest.fixture
def copy(tmp_path, monkeypatch):
    """The copy of a run that has not begun, and whose places are taken."""
    monkeypatch.chdir(tmp_path)
    for folder in ("run", "shards/rank-0/step-00000004", "tuned"):
        Path(folder).mkdir(parents=True)
    Path("run/config.toml").write_text('push = "me/tuned"\n[checkpoint]\ndir = "shards"\n')
    places = {"parts": ["shards"], "export_to": str(tmp_path / "tuned")}
    RunInfo.create(Path("run"), path=str(tmp_path / "run"), **places)
    return Path(shutil.copytree("run", "copy"))


def test_only_a_run_at_its_recorded_path_has_not_moved(copy):
    Path("link").symlink_to("run")
    assert StoredRun(copy).has_moved
    assert not StoredRun(Path("link")).has_moved
    RunInfo.update(Path("run"), path="")
    assert StoredRun(Path("run")).has_moved


def test_a_run_that_has_recorded_no_path_takes_its_own_places(copy):
    RunInfo.update(copy, path="")
    assert "copy may be a copy, so it keeps its checkpoints in copy" in separate_copy(copy, {})


def test_a_copy_neither_uploads_nor_exports_through_a_link(copy):
    (copy / "export").symlink_to("../tuned")
    assert "does not upload to me/tuned" in separate_copy(copy, {})
    run = StoredRun(copy)
    assert run.read_config().push is None
    assert run.find_export({}) == "copy/export-2"


@pytest.mark.parametrize("typed", [{"checkpoint.dir": "shards"}, {"export_to": "tuned"}])
def test_a_place_of_the_original_is_refused_if_it_is_typed_again(copy, typed):
    for _ in ("before the copy has its own places", "afterwards"):
        with pytest.raises(ConfigError, match="is taken, and copy may be a moved run or a copy"):
            separate_copy(copy, typed)
        separate_copy(copy, dict.fromkeys(typed, "new"))


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_machine_that_joins_a_copy_keeps_its_shards_of_the_original(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.completes(cluster.train("--steps=4"), cluster.join())
        joined = cluster.joined
        before = read_files(cluster.run, joined)
        shutil.copytree(cluster.run, cluster.run.with_name("copy"))
        cluster.completes(cluster.start("--resume=copy", "--steps=8"), cluster.join())
        assert read_files(cluster.run, joined) == before
        cluster.completes(cluster.start("--resume=run", "--steps=8"), cluster.join())
    # Otherwise the machine would not find its folder again.
    branches = {
        RunInfo.read(x).branch for x in tmp_path.rglob("copy*") if (x / "run.json").exists()
    }
    assert len(branches) == 1
    assert digests(joined.with_name("copy-joined"), STATE) == digests(joined, STATE) != {}
