"""Machines work together only if they have the same code of thinwire."""

import shutil
from pathlib import Path

import pytest

import thinwire
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.agent import versions
from thinwire.app.launch.pairing import job_process
from thinwire.utils.installation import Installation

OURS = Installation("1" * 64, "a" * 40, 1_800_000_000)
OLDER = Installation("2" * 64, "b" * 40, 1_700_000_000)


def list_versions(installation):
    """Return the versions of a machine that has this installation."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(versions, "identify_own", lambda: installation)
        return versions.get_versions.__wrapped__()


def compare(theirs, **fields):
    """Return the notes of ``laptop`` on a greeting of ``desk``, which has the code ``theirs``."""
    greeting = {"versions": list_versions(theirs or OURS), "host": "desk", "name": "laptop"}
    greeting |= {"time": 0} | ({"code": [*theirs]} if theirs else {}) | fields
    ours = list_versions(OURS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(versions, "identify_own", lambda: OURS)
        patch.setattr(versions, "get_versions", lambda: ours)
        return [*versions.compare_greeting(greeting, 0)]


def with_thinwire(version):
    return list_versions(OURS) | {"thinwire": version}


@pytest.mark.parametrize("theirs", [OLDER._replace(digest=OURS.digest), Installation(OURS.digest)])
def test_the_same_source_of_another_or_an_unknown_commit_is_accepted(theirs):
    assert compare(theirs) == []


@pytest.mark.parametrize(
    ("theirs", "clause"),
    [
        (OLDER, "bbbbbbbb of 2023-11-14 22:13 UTC) on desk; desk has the older one; install"),
        (OLDER._replace(time=1_900_000_000), "; laptop has the older one; install"),
        (OURS._replace(digest="3" * 64, is_modified=True), "to source 33333333) on desk; install"),
        (Installation("3" * 64), "source 33333333 of an unknown commit) on desk; install"),
    ],
)
def test_other_code_is_refused_with_the_older_machine_if_that_is_known(theirs, clause):
    with pytest.raises(ConfigError) as refusal:
        compare(theirs)
    assert clause in str(refusal.value)


@pytest.mark.parametrize(
    ("theirs", "fields", "older"),
    [
        (None, {"versions": with_thinwire("0.1.0")}, "desk"),
        # The protocol decides, whatever the dates of the commits are.
        (OLDER._replace(time=1_900_000_000), {"versions": with_thinwire("0.1.0+3")}, "desk"),
        (OLDER, {"releases": with_thinwire("0.1.0+1000")}, "laptop"),
    ],
    ids=["no protocol", "protocol 3", "a later protocol"],
)
def test_another_protocol_is_refused_with_the_name_of_the_older_machine(theirs, fields, older):
    with pytest.raises(ConfigError, match=f"; {older} has the older one; install the"):
        compare(theirs, **fields)


@pytest.mark.long
def test_a_staying_machine_notices_an_edit_but_not_the_form_of_its_installation(
    tmp_path, monkeypatch
):
    package = tmp_path / "thinwire"
    ignored = shutil.ignore_patterns("*.so", "csrc", "__pycache__")
    shutil.copytree(Path(thinwire.__file__).parent, package, ignore=ignored)
    for module in package.rglob("*.py"):
        module.write_bytes(module.read_bytes().replace(b"\n", b"\r\n"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    own = versions.get_versions()["thinwire"]
    assert job_process.read_installed_version() == own
    with (package / "frame.py").open("a") as file:
        file.write("EDITED = True\n")
    assert job_process.read_installed_version() not in ("", own)
