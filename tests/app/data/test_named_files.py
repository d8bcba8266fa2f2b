"""Every file that is named is read, also a text beside tables."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from thinwire.app.data import records
from thinwire.app.data.columns import Wanted

CAUSAL = Wanted(labelled=False)
MANUAL = "The ferry leaves at noon.\n" * 50
CHAT = [{"role": "user", "content": "Sky?"}, {"role": "assistant", "content": "Blue."}]


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    contents = {
        "all/manual.md": MANUAL,
        "all/chats.jsonl": json.dumps({"messages": CHAT}),
        "docs/one.md": "One.",
        "docs/two.md": "Two.",
        "rows.jsonl": json.dumps({"text": "A row.", "chosen": "a b", "rejected": "a c"}),
        "numbers.csv": "a,b\n1,2\n3,4\n",
    }
    for name, text in contents.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def list_contents(part):
    return [record.content for record in part]


@pytest.mark.parametrize("folder", [None, Path("stored")])
@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("all/manual.md,all/chats.jsonl", [CHAT, MANUAL]),
        ("all/chats.jsonl,all/manual.md", [CHAT, MANUAL]),
        ("all/*", [CHAT, MANUAL]),
        ("all/manual.md,all", [CHAT, MANUAL]),
        ("all,all/manual.md", [CHAT, MANUAL]),
        ("docs,all/chats.jsonl", [CHAT, "One.", "Two."]),
        ("all/manual.md,rows.jsonl", ["A row.", MANUAL]),
    ],
)
def test_named_texts_and_tables_are_both_read(path, expected, folder):
    found = records.load(path, CAUSAL, folder=folder)
    assert list_contents(found.train) == expected
    assert not found.left_out
    assert len(found.sources) == len(expected)


def test_both_are_validated_on():
    found = records.load("docs", CAUSAL, validation="all/manual.md,all/chats.jsonl")
    assert list_contents(found.validation) == [CHAT, MANUAL]


def test_a_text_in_a_folder_of_chats_is_left_out_with_the_remedy():
    found = records.load("all", CAUSAL)
    assert list_contents(found.train) == [CHAT]
    assert "name the file" in str(found.left_out[0])


@pytest.mark.parametrize(
    ("path", "wanted", "unused"),
    [
        ("all/manual.md,numbers.csv", CAUSAL, "numbers.csv"),
        ("all/manual.md,rows.jsonl", Wanted(labelled=False, preferences=True), "all/manual.md"),
    ],
)
def test_a_file_that_the_run_cannot_use_is_counted(path, wanted, unused):
    found = records.load(path, wanted)
    assert len(found.train) == 1
    assert [item.what for item in found.left_out] == [unused]
