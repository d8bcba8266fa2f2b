"""A model on the hub is fetched, or one line says why not. The hub is a server here."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import shutil
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
import torch
import transformers
from huggingface_hub import constants

import thinwire as tw
from tests.hubs import serving
from tests.models import saved
from thinwire.app.cli import main
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.error_reports import make_failure
from thinwire.app.tasks.pretrained.meta_model import wrap_model_errors
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.files import INDEX, WHOLE, Files
from thinwire.models.hub import HubError, explain_errors
from thinwire.utils.environment import cap_hub_timeouts
from thinwire.utils.hub_file import HubFile
from thinwire.utils.hub_requests import is_unreachable

COMMIT = "0123456789abcdef0123456789abcdef01234567"
#: What the hub answers for models of these names.
REFUSALS = {
    "gated": (403, "GatedRepo"),
    "private": (401, "RepoNotFound"),
    "old": (404, "RevisionNotFound"),
    "closed": (403, None),
    "down": (503, None),
}


class Hub(BaseHTTPRequestHandler):
    """``/somebody/MODEL/resolve/REVISION/FILE``: a file of ``folder``, or a refusal."""

    folder: Path

    def do_HEAD(self) -> None:
        name, file = self.path.split("/")[2], self.folder / self.path.rpartition("/")[2]
        status, fault = REFUSALS.get(name, (200, None))
        if status == 200 and not file.is_file():
            status, fault = 404, None if name == "mirrored" else "EntryNotFound"
        self.send_response(status)
        if fault is not None:
            self.send_header("X-Error-Code", fault)
        self.send_header("X-Repo-Commit", COMMIT)
        content = file.read_bytes() if status == 200 else b""
        self.send_header("ETag", f'"{hashlib.sha256(content).hexdigest()}"')
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_GET = do_HEAD

    def log_message(self, *_: object) -> None:
        """Nothing on stderr."""


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder whose files each model there has; the cache is empty."""
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "hub"
    saved.save(folder)
    with serving(type("Own", (Hub,), {"folder": folder}), tmp_path / "cache", monkeypatch):
        monkeypatch.setattr(time, "sleep", lambda seconds: None)  # between the client's tries
        yield folder


@pytest.mark.parametrize(
    ("model", "says"),
    [
        ("somebody/gated", "is gated: ask for access at http://127.0.0.1"),
        ("somebody/private", "no folder somebody/private, and no config.json for that id on http"),
        ("somebody/closed", "for a private model log in with 'hf auth login', or set HF_TOKEN"),
        ("somebody/old", "has no revision 'v0'; name a branch, tag or commit"),
        ("somebody/down", r"can't be reached \(HfHubHTTPError: .*503.*; try again with a network"),
        ("/nowhere/at/all", "there is no folder /nowhere/at/all$"),
        ("hub-", "there is no folder hub-; did you mean 'hub'"),
    ],
)
def test_a_model_that_cannot_be_had_is_one_line_that_says_what_to_do(
    hub: Path, model: str, says: str
) -> None:
    with pytest.raises(HubError, match=says) as caught:
        tw.load(model, 0, 2, revision="v0")
    assert "\n" not in str(caught.value)
    assert is_unreachable(caught.value) == (model == "somebody/down")


def test_an_error_that_is_not_the_networks_does_not_blame_it(hub: Path) -> None:
    explained = explain_errors("somebody/model", "config.json", None)
    with pytest.raises(HubError, match=r"has failed \(OverflowError: odd\)$"), explained:
        raise OverflowError("odd")


@pytest.mark.parametrize("name", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
def test_a_timeout_of_decades_is_capped_here_and_for_workers(
    hub: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv(name, "1500000000")
    monkeypatch.setattr(constants, name, 1_500_000_000)
    cap_hub_timeouts()
    assert (os.environ[name], getattr(constants, name)) == ("86400", 86400)
    Files("somebody/model").need("config.json")


def test_a_rank_says_that_the_hub_does_not_answer_for_a_model_that_was_there(
    hub: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Files("somebody/model").need("config.json")
    monkeypatch.setitem(REFUSALS, "model", (503, None))
    with pytest.raises(ConfigError) as caught, wrap_model_errors("somebody/model"):
        Files("somebody/model").need(WHOLE)
    failure = make_failure(caught.value, 0, "")
    assert failure.is_hub_unreachable
    assert f"does not answer, and {WHOLE} of somebody/model is still needed" in failure.reason


def test_a_model_without_the_commit_of_a_run_is_not_asked_for_a_branch(hub: Path) -> None:
    with pytest.raises(HubError, match=f"has no commit {COMMIT}; name the id or a folder"):
        Files("somebody/old", COMMIT).find("config.json")


def test_what_the_cache_has_is_enough_without_the_hub(
    hub: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert Files("somebody/model").find(INDEX) is None
    assert Files("somebody/mirrored").find(INDEX) is None  # its server says no more than 404
    tw.load("somebody/model", 0, 2)
    Files("somebody/other").find("config.json")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert tw.load("somebody/model", 1, 2).stage_index == 1
    with pytest.raises(
        HubError, match=f"{WHOLE} of that id is not in .* HF_HUB_OFFLINE is set"
    ) as caught:
        tw.load("somebody/other", 0, 2)
    assert not is_unreachable(caught.value)


def test_a_full_disk_is_told_as_that(hub: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(HubFile, "_write", full)
    with pytest.raises(HubError, match=r"the disk is full: .* set HF_HOME to a folder on another"):
        Files("somebody/model").need(WHOLE)


@pytest.mark.long
@pytest.mark.parametrize(
    ("lacking", "says"),
    [
        ("config.json", "no config.json for that id"),
        ("tokenizer.json", "has no tokenizer"),
        ("model.safetensors", "has no weights"),
    ],
)
def test_train_says_so_before_a_run_begins(
    hub: Path, lacking: str, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (hub / lacking).unlink()
    Path("texts.txt").write_text("\n".join(saved.texts(200)))
    assert main(["train", "--model.path", "somebody/model", "--data.path", "texts.txt"]) == 2
    shown = capsys.readouterr().err.splitlines()[-1]
    assert shown.startswith("thinwire: error: --model.path")
    assert says in shown
    assert not Path("runs").exists()


def test_a_tokenizer_that_was_saved_is_one_whatever_files_its_class_names(tmp_path: Path) -> None:
    from transformers import GPT2Tokenizer

    GPT2Tokenizer(vocab={"a": 0, "b": 1, "<|endoftext|>": 2}, merges=[]).save_pretrained(tmp_path)
    assert not (tmp_path / "vocab.json").exists()
    assert Tokenizer(str(tmp_path)).hf("ab")["input_ids"] == [0, 1]
    (tmp_path / "tokenizer.json").unlink()
    with pytest.raises(ConfigError, match=r"has no tokenizer: there is no tokenizer.json or vocab"):
        Tokenizer(str(tmp_path))


@pytest.mark.parametrize("source", ["hub", "somebody/model"])
@pytest.mark.parametrize("named", [None, INDEX])
def test_the_weights_are_those_that_transformers_loads(
    hub: Path, source: str, named: str | None
) -> None:
    earlier = transformers.AutoModelForCausalLM.from_pretrained(hub)
    earlier.model.norm.weight.data += 1
    earlier.save_pretrained("shards", max_shard_size="20KB")
    shutil.copytree("shards", hub, dirs_exist_ok=True)
    if named:
        config = json.loads((hub / "config.json").read_text())
        (hub / "config.json").write_text(json.dumps(config | {"transformers_weights": named}))
    expected = transformers.AutoModelForCausalLM.from_pretrained(hub).model.norm.weight
    assert torch.equal(expected, earlier.model.norm.weight) == bool(named)
    assert torch.equal(tw.load(source, 0, 1).named_tensors()["model.norm.weight"], expected)
