"""A training chat that equals or begins with a held-out one is left out, whatever its ids."""

import json

import pytest

from thinwire.app.data import records
from thinwire.app.data.columns import Wanted


def chat(*texts, **fields):
    roles = ("user", "assistant")
    return [{"role": roles[k % 2], "content": text, **fields} for k, text in enumerate(texts)]


def called(number, **arguments):
    call = {"id": number, "type": "function", "function": {"name": "fare", "arguments": arguments}}
    return [
        *chat("How much?"),
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": "3", "tool_call_id": number},
        {"role": "assistant", "content": "Three."},
    ]


HELD = [chat("When?", "At six.", id="a"), called("a", zones=2, child=True)]
LEAKED = [
    chat("When?", "At six.", id="b", time=7),
    chat("When?", "At six.", "Where?", "Here."),
    called("b", child=True, zones=2),
]
OTHERS = [
    chat("When?", "At six. Or later."),
    chat("Who?", "Me.", "When?", "At six."),
    called("a", zones=3, child=True),
]


@pytest.mark.parametrize("is_stored", [False, True])
def test_loading_leaves_them_out(is_stored, tmp_path):
    for name, chats in (("a.jsonl", LEAKED + OTHERS), ("b.jsonl", HELD)):
        (tmp_path / name).write_text("".join(json.dumps({"messages": x}) + "\n" for x in chats))
    loaded = records.load(
        str(tmp_path / "a.jsonl"),
        Wanted(labelled=False),
        validation=str(tmp_path / "b.jsonl"),
        folder=tmp_path / "stored" if is_stored else None,
    )
    assert [record.place for record in loaded.train] == ["line 4", "line 5", "line 6"]
    assert sum(loaded.skipped.values()) == 3
