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
@pytest.mark.parametrize(("rules", "lines"), [(6, [4, 5, 6]), (5, [1, 2, 3, 4, 5, 6])])
def test_only_new_runs_leave_them_out(rules, lines, is_stored, tmp_path):
    for name, chats in (("a.jsonl", LEAKED + OTHERS), ("b.jsonl", HELD)):
        (tmp_path / name).write_text("".join(json.dumps({"messages": x}) + "\n" for x in chats))
    loaded = records.load(
        str(tmp_path / "a.jsonl"),
        Wanted(labelled=False, rules=rules),
        validation=str(tmp_path / "b.jsonl"),
        folder=tmp_path / "stored" if is_stored else None,
    )
    assert [record.place for record in loaded.train] == [f"line {line}" for line in lines]
    assert sum(loaded.skipped.values()) == 6 - len(lines)
