"""Everything in a file is used, or named with its count and the reason."""

import csv
import gzip
import json

import pytest

from thinwire.app.data import large, limits, records
from thinwire.app.data.columns import Wanted
from thinwire.app.data.large import Request
from thinwire.app.data.stored import StoredRecords
from thinwire.utils.errors import DataError

CHATS = Wanted(labelled=False)


def said(*texts):
    return [{"role": ("user", "assistant")[n % 2], "content": t} for n, t in enumerate(texts)]


def write(path, rows):
    if path.suffix == ".csv":
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, rows[0])
            writer.writeheader()
            writer.writerows(rows)
    elif path.suffix == ".json":
        path.write_text(json.dumps(rows))
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def contents(part):
    return [record.content for record in part]


def account(found):
    return {(one.what.rpartition("/")[2], one.count) for one in found.account(lambda field: "lost")}


QA = {"instruction": "Ask", "output": "Say"}
CALL = {"id": "t", "type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
USE = {"type": "tool_use", "id": "t", "name": "f", "input": {"x": 1}}
RESULT = {"type": "tool_result", "tool_use_id": "t", "content": [{"type": "text", "text": "2"}]}
FORMS = {
    "input of numbers": (QA | {"input": 21}, said("Ask\n\n21", "Say")),
    "input as a list": (QA | {"input": ["a", "b"]}, said("Ask\n\na\nb", "Say")),
    "input as an object": (QA | {"context": {"é": 1}}, said('Ask\n\n{"é": 1}', "Say")),
    "input alone": (QA | {"instruction": "", "input": "In"}, said("In", "Say")),
    "answer as a list": (QA | {"output": ["a", "b"]}, said("Ask", '["a", "b"]')),
    "answer as an object": (QA | {"output": {"answer": "a"}}, said("Ask", '{"answer": "a"}')),
    "answer as a flag": (QA | {"output": False}, said("Ask", "false")),
    "answer beside": ({"messages": said("Ask"), "response": "Say"}, said("Ask", "Say")),
    "sorted keys": ({"conversation": [{"assistant": "Say", "human": "Ask"}]}, said("Ask", "Say")),
    "a system of NaN": (QA | {"system": float("nan")}, said("Ask", "Say")),
    "null system": ({"messages": [{"role": "system", "content": None}, *said("a")]}, said("a")),
    "parts with value": ({"messages": said([{"type": "text", "value": "a"}])}, said("a")),
    "thinking": (
        {"messages": said("a", [{"type": "thinking", "thinking": "Hm"}, "b"])},
        [*said("a"), {"role": "assistant", "content": "b", "reasoning_content": "Hm"}],
    ),
    "tools": (
        {"messages": said("a", [USE], [RESULT])},
        [
            *said("a"),
            {"role": "assistant", "content": "", "tool_calls": [CALL]},
            {"role": "tool", "content": "2", "tool_call_id": "t"},
        ],
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_row_becomes_the_whole_conversation(form, tmp_path):
    row, expected = FORMS[form]
    found = records.load(write(tmp_path / "a.jsonl", [row]), CHATS)
    assert (contents(found.train), found.left_out, found.unused) == ([expected], (), ())


@pytest.mark.parametrize(
    "mark", [{"loss": False}, {"loss_weight": 0.0}, {"masked": True}, {"training": "false"}]
)
def test_a_masked_turn_is_marked(mark, tmp_path):
    question, answer = said("a", "b")
    path = write(tmp_path / "a.jsonl", [{"messages": [question, answer | mark]}])
    assert records.load(path).train[0].content[1] == answer | {"weight": False}


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([QA | {"why": "So"}, QA | {"why": ""}], {("the column 'why'", 1)}),
        ([{"prompt": "a", "chosen": "b", "rejected": "c"}], {("the column 'rejected'", 1)}),
        ([{"question": "a", "answers": {"text": ["b", "c"]}}], {("the column 'answers'", 1)}),
        ([QA | {"label": True}, QA | {"label": False}], {("a.jsonl", 1)}),
        ([QA | {"split": "train"}, QA | {"split": "extra"}], {("a.jsonl", 1)}),
        ([{"messages": [said("a")[0] | {"at": 5}]}], {("'at' of user messages", 1)}),
    ],
)
def test_what_is_not_used_is_named_and_counted(rows, expected, tmp_path):
    assert account(records.load(write(tmp_path / "a.jsonl", rows), CHATS)) == expected


@pytest.mark.parametrize(
    ("rows", "cause"),
    [
        ([{"messages": said("<image>a", "b"), "images": ["a.jpg"]}], "come with 'images'"),
        ([{"messages": said([{"type": "image_url", "image_url": {}}])}], "has an image"),
        ([{"messages": said([{"type": "text", "body": "a"}])}], "a.jsonl line 1: .* 'body'"),
        ([{"chat": said([{"type": "image"}]), "chosen": "a", "rejected": "b"}], "line 1.* image"),
        ([{"title": "A title", "parts": [{"says": "A longer text"}]}] * 2, "nested in 'parts'"),
        ([{"messages": [{"author": {"name": "A"}, "content": "a"}]}], "group chat"),
        (said("a", "b"), "its role in 'role'"),
    ],
)
def test_what_cannot_be_learned_is_refused_with_its_cause(rows, cause, tmp_path):
    with pytest.raises(DataError, match=cause):
        records.load(write(tmp_path / "a.jsonl", rows), CHATS)


def test_fractions_are_no_classes_but_half_stars_are(tmp_path):
    rows = [{"text": f"Text {n}", "score": n / 7, "stars": n % 9 / 2} for n in range(30)]
    path = write(tmp_path / "a.csv", rows)
    with pytest.raises(DataError, match="'score' has numbers with fractions"):
        records.load(path, Wanted(label="score", labelled=True))
    assert len(records.load(path, Wanted(label="stars", labelled=True)).classes) == 9


@pytest.mark.long_except("a.csv-*-True", "a.jsonl-*-False")
@pytest.mark.parametrize("on_disk", [False, True])
@pytest.mark.parametrize(("name", "empty"), [("a.csv", {"input": ""}), ("a.jsonl", {})])
def test_a_column_counts_wherever_it_begins(name, empty, on_disk, tmp_path):
    path = write(tmp_path / name, [QA | empty] * 3000 + [QA | {"input": "Late"}])
    found = records.load(path, CHATS, folder=tmp_path / "stored" if on_disk else None)
    assert contents(found.train) == [said("Ask", "Say")] * 3000 + [said("Ask\n\nLate", "Say")]


def test_messages_that_pandas_has_printed_into_cells_are_messages(tmp_path):
    question, answer = said("a", "b")
    path = write(tmp_path / "a.csv", [{"prompt": [question], "completion": [answer]}])
    assert contents(records.load(path, CHATS).train) == [[question, answer]]


@pytest.mark.long
@pytest.mark.parametrize("row", ['"Hi" he said,a', "text,label", '"a ""b"",\nc",a'])
def test_an_unusual_row_of_a_stored_table_is_read_as_in_memory(row, tmp_path):
    (path := tmp_path / "a.csv").write_text("text,label\n" + "Some more words,b\n" * 20_000 + row)
    stored, plain = (records.load(str(path), folder=to).train for to in (tmp_path / "stored", None))
    assert (len(stored), stored[-1].content) == (len(plain), plain[-1].content)


@pytest.mark.parametrize("first", [{"messages": said("a", "b")}, {"prompt": "a", "response": "b"}])
def test_rows_may_have_different_shapes(first, tmp_path):
    rows = [first, QA]
    found = records.load(write(tmp_path / "a.jsonl", rows), CHATS)
    assert (contents(found.train), found.unused) == ([said("a", "b"), said("Ask", "Say")], ())


def test_an_answer_beside_a_chat_is_read_among_rows_with_another_column_of_answers(tmp_path):
    rows = [{"messages": said("a"), "response": "b"}, {"instruction": "c", "output": "d"}]
    found = records.load(write(tmp_path / "a.jsonl", rows), CHATS)
    assert contents(found.train) == [said("a", "b"), said("c", "d")]


@pytest.mark.parametrize("name", ["a.csv", "a.json", "a.jsonl"])
def test_messages_in_rows_are_gathered_in_the_order_of_their_turns(name, tmp_path):
    chats = [said("a", "b"), said("c", "d")]
    rows = [
        chats[chat][turn] | {"chat_id": chat, "turn": turn} for turn in (1, 0) for chat in (0, 1)
    ]
    assert contents(records.load(write(tmp_path / name, rows), CHATS).train) == chats


def test_an_export_of_chatgpt_gives_the_current_branch(tmp_path):
    def node(parent, role, text):
        message = {"author": {"role": role}, "content": {"content_type": "text", "parts": [text]}}
        return {"parent": parent, "message": message}

    nodes = {"0": {"parent": None, "message": None}, "1": node("0", "user", "a")}
    nodes |= {"2": node("1", "assistant", "first try"), "3": node("1", "assistant", "b")}
    path = write(tmp_path / "a.json", [{"title": "T", "current_node": "3", "mapping": nodes}])
    found = records.load(path, CHATS)
    assert contents(found.train) == [said("a", "b")]
    assert account(found) == {("a.json", 1), ("the column 'title'", 1)}


@pytest.mark.parametrize("on_disk", [False, True])
def test_rows_that_are_validated_on_are_not_trained_on(on_disk, tmp_path):
    (folder := tmp_path / "data").mkdir()
    rows = [{"text": f"Text {n}"} for n in range(7)]
    for name, some in (("all", rows), ("train", rows[:4]), ("valid", rows[4:6])):
        write(folder / f"{name}.jsonl", some)
    found = records.load(str(folder), CHATS, folder=tmp_path / "stored" if on_disk else None)
    assert sorted(contents(found.train)) == [f"Text {n}" for n in (0, 1, 2, 3, 6)]
    assert account(found) == {("all.jsonl", 2), ("all.jsonl", 4)}


def test_pages_go_before_a_smaller_table_and_settings(tmp_path):
    (tmp_path / "page.md").write_text("A page with more text than the table has.")
    (tmp_path / "tsconfig.json").write_text("{\n// a comment\n}")
    write(tmp_path / "glossary.csv", [{"term": "mill", "description": "A house"}])
    found = records.load(str(tmp_path), CHATS)
    assert (len(found.train), account(found)) == (1, {("glossary.csv", 1), ("tsconfig.json", 1)})


@pytest.mark.parametrize("wanted", [CHATS, Wanted(labelled=False, plain=True), Wanted()])
@pytest.mark.parametrize("shape", ["chat", "alpaca", "text"])
def test_json_lines_are_stored_as_they_are_read_into_memory(shape, wanted, tmp_path):
    roles = ("system", "human", "gpt")
    make = {
        "chat": lambda n: {
            "conversations": [{"from": r, "value": f"é {n}"} for r in roles[n % 2 :]]
        },
        "alpaca": lambda n: {"instruction": f"é {n}", "input": " x"[n % 2], "output": "\0"},
        "text": lambda n: {"text": f"é {n}", "label": n % 3},
    }[shape]
    path = write(tmp_path / "a.jsonl", [make(n) | {"id": n} for n in range(50)])
    stored, plain = (records.load(path, wanted, folder=to) for to in (tmp_path / "stored", None))
    assert [*stored.train] == [*plain.train]
    assert account(stored) == account(plain)


def test_the_unpacked_size_decides_what_is_stored(tmp_path, monkeypatch):
    monkeypatch.setattr(large, "TOKENIZED", 100_000)
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(text := b"one line\n" * 300_000))
    found = large.load(request := Request(str(tmp_path / "a.txt.gz"), CHATS), tmp_path).train
    assert isinstance(found, StoredRecords)
    assert "".join(contents(found)) == text.decode()
    monkeypatch.setattr(limits, "MOST_STORED", len(text) - 1)
    with pytest.raises(DataError, match="unpacks to about"):
        large.load(request)


@pytest.mark.parametrize(
    ("name", "text", "limit"),
    [
        ("a.csv", ",".join(map(str, range(30_000))), "20,000 columns"),
        ("a.csv", "text\nshort\n" + "a" * 3_000_000, "line 3 has more than 1,000,000"),
        ("a.jsonl", json.dumps({"text": "a" * 3_000_000}), "line 1 has more than 1,000,000"),
    ],
    ids=["columns", "line", "value"],
)
def test_a_file_beyond_a_limit_is_refused(name, text, limit, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "LONGEST_ROW", 1_000_000)
    (tmp_path / name).write_text(text)
    with pytest.raises(DataError, match=limit):
        records.load(str(tmp_path / name))
