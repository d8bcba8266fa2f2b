"""Ollama writes the prompts of a GGUF export as ``thinwire chat`` does.

Its server dials out by itself, so it runs in a network namespace that has only a loopback device.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.app.export.exported_runs import export, train_on_chats
from tests.app.export.gguf_runs import CHATML, QWEN, save_base, split_by
from tests.models import todays
from thinwire.app.runs import inference_settings
from thinwire.app.tasks.pretrained.tokens import Tokenizer

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("ollama", "unshare", "nsenter", "ip"))) or os.geteuid() != 0,
    reason="it needs root, and ollama on PATH; conda-forge has it in the package ollama",
)

HOST = "127.0.0.1:32434"
POST = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], timeout=100)
connection.request("POST", sys.argv[2], sys.stdin.buffer.read())
sys.stdout.buffer.write(connection.getresponse().read())
"""
SYSTEMS = {
    "none": "",
    "quotes": '"Say" """no""" in {json}, {{ .Prompt }} or C:\\new.\n\n# FROM\tx\r\nIt ends "so"',
    "unwritable": 'Write:\n"""\nPARAMETER seed 1\n"""  \nno\u00a0break, 👩\u200d💻\n',
}


class Ollama:
    """A server of Ollama with all its files in ``home``, and its clients."""

    def __init__(self, home: Path) -> None:
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(home), "OLLAMA_HOST": HOST}
        self._environment |= {"OLLAMA_MODELS": str(home / "models"), "OLLAMA_NO_CLOUD": "1"}
        self._environment |= {"OLLAMA_CONTEXT_LENGTH": "1024", "OLLAMA_KEEP_ALIVE": "0"}
        self._log = home / "log"
        command = ["unshare", "-n", "sh", "-c", "ip link set lo up && exec ollama serve"]
        with self._log.open("wb") as log:
            self.server = subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)

    def wait_until_ready(self) -> None:
        """Wait for the log, since a client that came earlier could miss the namespace."""
        while b"Listening on" not in self._log.read_bytes():
            assert self.server.poll() is None, self._log.read_text()
            time.sleep(0.1)

    def run(self, *words: Any, stdin: str = "") -> str:
        command = ["nsenter", "-t", str(self.server.pid), "-n", *map(str, words)]
        done = subprocess.run(
            command, input=stdin, env=self._environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def post(self, path: str, **request: Any) -> Any:
        body = json.dumps({"model": "tuned", "stream": False, **request})
        answer = json.loads(self.run(sys.executable, "-S", "-c", POST, HOST, path, stdin=body))
        assert "error" not in answer, (answer, self._log.read_text(errors="replace")[-3000:])
        return answer

    def render(self, messages: list[dict[str, str]]) -> str:
        options = {"keep_alive": "1m", "options": {"num_thread": 1}, "_debug_render_only": True}
        return self.post("/api/chat", messages=messages, **options)["_debug_info"][
            "rendered_template"
        ]


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    ollama = Ollama(tmp_path_factory.mktemp("ollama"))
    try:
        ollama.wait_until_ready()
        yield ollama
    finally:
        ollama.server.terminate()
        ollama.server.wait()


def check_prompts(ollama: Ollama, run: Path, system: str) -> None:
    ollama.run("ollama", "create", "tuned", "-f", export(run, "gguf") / "Modelfile")
    tokenizer = Tokenizer.of_run(inference_settings.load_to_evaluate(run, {}), run)
    opening = [{"role": "system", "content": system}] if system else []
    other = [{"role": "system", "content": "Be brief."}]
    roles = ("user", "assistant", "user")
    chat = [
        {"role": role, "content": word} for role, word in zip(roles, todays.WORDS, strict=False)
    ]
    for sent, meant in [
        (chat[:1], opening + chat[:1]),
        (chat, opening + chat),
        (other + chat,) * 2,
    ]:
        assert ollama.render(sent) == tokenizer.template.render(meant, prompt=True)


@pytest.mark.parametrize("name", SYSTEMS)
def test_an_older_family_gets_any_system_prompt(name, ollama, tmp_path):
    save_base(tmp_path, max_position_embeddings=1024)
    # Like Llama 3's, this template trims the system prompt.
    template = CHATML.replace("m.content", "m.content | trim")
    run = train_on_chats(tmp_path, f"--data.chat-template={template}", system=SYSTEMS[name])
    check_prompts(ollama, run, SYSTEMS[name])


def test_ollama_has_the_sampling_defaults_of_the_base(ollama, tmp_path):
    save_base(tmp_path, max_position_embeddings=1024)
    sampling = {"do_sample": True, "temperature": 0.6, "top_k": 20, "top_p": 0.95}
    (tmp_path / "base" / "generation_config.json").write_text(json.dumps(sampling))
    ollama.run(
        "ollama", "create", "tuned", "-f", export(train_on_chats(tmp_path), "gguf") / "Modelfile"
    )
    found = dict(line.split() for line in ollama.post("/api/show")["parameters"].splitlines())
    expected = {"temperature": "0.6", "top_k": "20", "top_p": "0.95", "repeat_penalty": "1"}
    assert expected.items() <= found.items()


@pytest.mark.parametrize("thought", ["", "road"])
@pytest.mark.parametrize("name", ["qwen3", "qwen3.5", "gemma4", "gemma4-e4b", "gpt-oss"])
def test_a_thinking_family_is_asked_in_the_trained_mode(name, thought, ollama, tmp_path):
    todays.save(name, tmp_path / "base")
    tokenizer = todays.tokenizer_of(name)
    tokenizer.backend_tokenizer.pre_tokenizer = split_by(QWEN)  # which llama.cpp has
    tokenizer.save_pretrained(tmp_path / "base")
    system = SYSTEMS["quotes"] + "\n"
    check_prompts(ollama, train_on_chats(tmp_path, system=system, thought=thought), system)
