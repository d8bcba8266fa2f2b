"""A command runs the plugins that a run folder names only if this user has trained with them."""

import shutil

import pytest

from tests import forks
from tests.app.runs.test_copies import train
from thinwire.app.config import plugins
from thinwire.app.config.given import Given
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun

PLUGIN = """
import dataclasses
import pathlib

import thinwire as tw

pathlib.Path("ran").touch()

@tw.register_codec("own")
@dataclasses.dataclass(frozen=True)
class Own(type(tw.codec("raw"))):
    pass
"""
COMMANDS = [
    ["export", "run"],
    ["eval", "run"],
    ["generate", "run", "a", "--tokens=2"],
    ["data", "run"],
    ["train", "--steps=6", "--resume=run"],
]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    home = tmp_path_factory.mktemp("trained")
    (home / "own.py").write_text(PLUGIN)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(home / "config"))
        train(home, "--plugin=own.py")
    return home


@pytest.mark.long
@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
def test_a_stranger_needs_the_option_and_the_owner_does_not(words, trained, tmp_path, monkeypatch):
    for user in ("stranger", "owner"):
        shutil.copytree(trained / "run", tmp_path / user / "run")
    home = tmp_path / "stranger"
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home / "config"))
    assert "name it with --plugin" in forks.done(*words, cwd=home, code=2).stderr
    assert not (home / "ran").exists()
    forks.done(*words, f"--plugin={trained / 'own.py'}", cwd=home)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(trained / "config"))
    forks.done(*words, cwd=tmp_path / "owner")
    assert (tmp_path / "owner/ran").exists()


def test_the_id_of_an_own_run_allows_no_other_plugin(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    plugins.allow("id", ["own.py"])
    RunInfo.create(tmp_path, "id")
    (tmp_path / "config.toml").write_text('plugin = ["own.py", "other.py"]\n')
    assert StoredRun(tmp_path).read_config().plugin == ("own.py",)


def test_the_recorded_options_of_a_run_name_no_plugin_of_their_own(tmp_path):
    RunInfo.create(tmp_path, given=Given({"plugin": ["other.py"]}))
    (tmp_path / "config.toml").write_text("")
    assert resuming.load_to_resume(tmp_path, {}).plugin == ()
