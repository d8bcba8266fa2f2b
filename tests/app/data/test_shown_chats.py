"""``thinwire data`` shows all of a chat, and no control character reaches the terminal."""

from __future__ import annotations

import json

import pytest

from thinwire.app.cli.data import run

ESCAPE = "\x1b[2J\x9b\x1c"


def show(capsys, path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert run([str(path)]) == 0
    return capsys.readouterr().out


def make_chat(word):
    call = {"function": {"name": f"fare{word}", "arguments": {"stop": f"pier{word}"}}}
    messages = [
        {"role": "user", "content": f"Fare?{word}"},
        {"role": "assistant", "content": "", "thinking": f"Hm.{word}", "tool_calls": [call]},
        {"role": f"tool{word}", "content": "3", f"key{word}": 1},
    ]
    arguments = {"effort": f"low{word}"}
    tools = [{"name": f"fare{word}"}]
    return {"messages": messages, "tools": tools, "chat_template_kwargs": arguments}


def test_calls_and_thoughts_are_shown(capsys, tmp_path):
    lines = show(capsys, tmp_path / "a.jsonl", [make_chat("")]).splitlines()
    assert [line for line in lines if line.startswith("  ")] == [
        "  tools: fare",
        '  template arguments: {"effort": "low"}',
        "  user: Fare?",
        "  assistant thinks: Hm.",
        '  assistant calls: fare({"stop": "pier"})',
        "  tool: 3",
    ]


@pytest.mark.parametrize(
    "rows",
    [
        [make_chat(ESCAPE) | {f"column{ESCAPE}": 1}],
        [{"text": f"a{ESCAPE}b", "label": f"{name}{ESCAPE}x"} for name in "abab"],
    ],
)
def test_control_characters_are_shown_as_text(capsys, tmp_path, rows):
    shown = show(capsys, tmp_path / "a\x9b.jsonl", rows)
    assert shown.replace("\n", "").isprintable()
    assert r"\x1b[2J\x9b\x1c" in shown
