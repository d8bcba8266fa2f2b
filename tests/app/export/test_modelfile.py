"""The Modelfile and its notes. tests/ollama.py gives such files to Ollama."""

import json

import pytest

from tests.app.export.gguf_runs import CHATML
from thinwire.app.export.gguf.modelfile import list_template_notes
from thinwire.app.runs.chat_setup import ChatSetup, read_sampling


@pytest.mark.parametrize(
    ("template", "arguments", "system", "beginnings"),
    [
        ("{{ 'You think, and have no tools.' }}" + CHATML, {}, 'Say """hi""".\n{{', []),
        ("{%- if tools %}{% endif %}", {}, "", ["for tools, use llama-server, or Ollama 0.30"]),
        ("[THINK]", {}, "", ["for thinking, use llama-server, or Ollama 0.30"]),
        ("{{ tools | tojson }}[THINK]", {}, "", ["for tools and thinking,"]),
        ({"default": CHATML, "tool_use": "{{ tools }}"}, {}, "", ["for tools, use llama-server;"]),
        ("<think></think>", {"enable_thinking": True}, "", []),
        ("[THINK]", {"enable_thinking": False}, "", []),
        (CHATML, {}, '"""\nhi', ["a Modelfile can't hold"]),
    ],
)
def test_a_note_names_what_ollama_may_lack(template, arguments, system, beginnings):
    notes = list_template_notes(ChatSetup(template, arguments, system, ()), "llama")
    for note, beginning in zip(notes, beginnings, strict=True):
        assert note.startswith(beginning)


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"eos_token_id": 1}, {}),
        (
            {"do_sample": False, "repetition_penalty": 1.1},
            {"temperature": 0, "repetition_penalty": 1.1},
        ),
        (
            {"do_sample": True, "temperature": 0.6, "top_p": None},
            {"temperature": 0.6, "top_k": 50, "top_p": 1, "min_p": 0},
        ),
        ({"temperature": "warm"}, {}),
        ([], {}),
    ],
)
def test_ollama_samples_as_transformers_does(stored, expected, tmp_path):
    (tmp_path / "generation_config.json").write_text(json.dumps(stored))
    assert read_sampling(str(tmp_path)) == expected
