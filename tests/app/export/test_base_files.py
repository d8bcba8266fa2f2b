"""An export keeps the layout of its base's files, and replaces the model in a repository."""

from __future__ import annotations

import base64
import dataclasses
import json
import shutil
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import transformers

from tests import forks, hubs
from tests.app.export.exported_runs import export, train_on_chats
from tests.app.export.gguf_runs import save_base
from tests.app.tasks.pretrained.test_adapters import CLASSES, Run, base
from tests.models import saved
from thinwire.app.config.config import ConfigError
from thinwire.app.export import publish


def read(path: Path) -> Any:
    return json.loads(path.read_text())


def older_base(home: Path) -> Path:
    """A base as transformers 4 has saved it, with a licence and the paths of its maker."""
    base(home).bfloat16().save_pretrained(folder := home / "base")
    config = read(folder / "config.json")
    config |= {"rope_theta": config.pop("rope_parameters")["rope_theta"]}
    config |= {"torch_dtype": config.pop("dtype"), "_name_or_path": str(home)}
    (folder / "config.json").write_text(json.dumps(config))
    tokenizer = read(folder / "tokenizer_config.json") | {"chat_template": saved.TEMPLATE}
    (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer | {"x_file": str(home)}))
    (folder / "chat_template.jinja").unlink()
    (folder / "LICENSE.txt").write_text("A licence.")
    return folder


def test_an_export_has_the_files_of_a_base_that_is_gone(tmp_path):
    older_base(tmp_path)
    run = Run(tmp_path, "--lora.rank=none", "--model.dropout=0.5")
    moved = shutil.move(tmp_path / "base", tmp_path / "moved")
    out = Path(run.export("hf"))
    assert {path.name for path in out.iterdir()} == {path.name for path in moved.iterdir()}
    assert read(out / "config.json") == read(moved / "config.json") | {"torch_dtype": "float32"}
    for name in ("tokenizer_config.json", "tokenizer.json", "LICENSE.txt"):
        assert (out / name).read_bytes() == (moved / name).read_bytes()


def test_another_chat_template_is_where_the_base_has_its_own(tmp_path):
    older_base(tmp_path)
    template = "{% for m in messages %}{{ m.role }}: {{ m.content }} <unk>{% endfor %}"
    (tmp_path / "new.jinja").write_text(template)
    out = Path(Run(tmp_path, f"--data.chat-template={tmp_path / 'new.jinja'}").export("adapter"))
    assert read(out / "tokenizer_config.json")["chat_template"] == template
    assert transformers.AutoTokenizer.from_pretrained(out).chat_template == template
    assert transformers.GenerationConfig.from_pretrained(out).eos_token_id == [2, 3]


def test_an_adapter_names_the_revision_of_its_base(tmp_path):
    base(tmp_path)
    run = Run(tmp_path)
    model = dataclasses.replace(run.config.model, path="some/model", revision="v2")
    run.config = dataclasses.replace(run.config, model=model)
    settings = read(Path(run.export("adapter"), "adapter_config.json"))
    assert (settings["base_model_name_or_path"], settings["revision"]) == ("some/model", "v2")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """The repository me/tuned on a mock of the hub."""
    state = SimpleNamespace(files={}, commits=0, is_writable=True, is_private=True)

    class Hub(BaseHTTPRequestHandler):
        def answer(self, body: Any, status: int = 200) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def do_GET(self) -> None:
            tree = [{"type": "file", "path": name, "size": 1, "oid": "0"} for name in state.files]
            info = {"id": "me/tuned", "private": state.is_private}
            self.answer(tree if "/tree/" in self.path else info)

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if not state.is_writable:
                return self.answer({"error": "The token may only read."}, 403)
            if "/preupload/" in self.path:
                mode = {"uploadMode": "regular", "shouldIgnore": False}
                return self.answer({"files": [file | mode for file in json.loads(body)["files"]]})
            for line in map(json.loads, body.splitlines()) if "/commit/" in self.path else ():
                state.commits += line["key"] == "header"
                if line["key"] == "file":
                    state.files[line["value"]["path"]] = base64.b64decode(line["value"]["content"])
                elif line["key"] == "deletedFile":
                    del state.files[line["value"]["path"]]
            url = f"http://127.0.0.1:{server.server_port}/me/tuned"
            return self.answer({"url": url, "commitUrl": f"{url}/commit/1", "commitOid": "1"})

    with hubs.serving(Hub, tmp_path / "cache", monkeypatch) as server:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("HF_TOKEN", "of-the-test")
        yield state


def test_a_token_that_may_only_read_is_refused_before_training(hub):
    hub.is_writable = False
    with pytest.raises(ConfigError, match="a token that may write"):
        publish.check_push_access("me/tuned")


def test_a_repository_that_became_public_during_the_run_gets_no_system_prompt(tmp_path, hub):
    publish.check_push_access("me/tuned", "Be brief.")
    hub.is_private = False
    publish.check_push_access("me/tuned", "")
    with pytest.raises(ConfigError, match=r'is public.* system prompt "Be brief\."'):
        publish.push_to_hub(tmp_path, "me/tuned", "Be brief.")
    assert not hub.commits


@pytest.mark.long
def test_an_export_with_a_system_prompt_is_pushed_only_to_a_private_repository(tmp_path, hub):
    save_base(tmp_path, max_position_embeddings=512)
    run = train_on_chats(tmp_path, system="Be brief.")
    hub.is_private = False
    words = ["finetune", "base", "chats.jsonl", "--out=second", "--push=me/tuned"]
    assert "Be brief" in forks.done(*words, cwd=tmp_path, code=2).stderr
    assert not (tmp_path / "second/metrics.jsonl").exists()
    with pytest.raises(ConfigError, match="Be brief"):
        export(run, "gguf", "--push=me/tuned")
    assert not hub.commits
    hub.is_private = True
    export(run, "adapter", "--push=me/tuned")
    assert b"Be brief." in hub.files["thinwire_chat.json"]


@pytest.mark.long_except("adapter")
@pytest.mark.parametrize("form", ["hf", "adapter"])
def test_a_push_replaces_the_model_in_one_commit_and_has_no_local_path(tmp_path, hub, form):
    older_base(tmp_path)
    run = Run(tmp_path)
    publish.write_model_card(run.config, form, 1, out := Path(run.export(form)))
    others = [".gitattributes", "notes.txt", "older/config.json"]
    stale = ["adapter_config.json", "adapter_model.safetensors", "config.json", "model.safetensors"]
    stale += ["model-00001-of-00002.safetensors", "model.safetensors.index.json"]
    hub.files = dict.fromkeys([*others, *stale, "chat_template.jinja"], b"")
    publish.check_push_access("me/tuned")
    publish.push_to_hub(out, "me/tuned")
    assert (hub.commits, {*hub.files}) == (1, {*others, *(path.name for path in out.iterdir())})
    assert not [name for name, content in hub.files.items() if tmp_path.name.encode() in content]


def test_a_pushed_classifiers_adapter_has_its_repository_as_its_base(tmp_path, hub):
    base(tmp_path, "BertForMaskedLM")
    out = Run(tmp_path, "--model.kind=classifier", classes=CLASSES).export("adapter")
    publish.push_to_hub(Path(out), "me/tuned")
    assert json.loads(hub.files["adapter_config.json"])["base_model_name_or_path"] == "me/tuned"
