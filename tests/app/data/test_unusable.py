"""A row that can't be used is left out and named, and all other rows give their records."""

import json

import pytest
from PIL import Image

from thinwire.app.data import large, records
from thinwire.app.data.columns import Wanted
from thinwire.utils.errors import DataError

CHATS = Wanted(labelled=False, images=True)


def said(number, question="Q"):
    asked = {"role": "user", "content": question}
    return [asked, {"role": "assistant", "content": f"A {number}"}]


def chat(number, **columns):
    return json.dumps({"messages": said(number)} | columns)


def save(path, lines):
    path.write_bytes("".join(f"{line}\n" for line in lines).encode(errors="surrogateescape"))
    return str(path)


def list_places(found):
    return [(fault.places, fault.count) for fault in found.unusable]


def nested_call(depth, is_text=False):
    arguments = '{"a": ' * depth + "1" + "}" * depth
    call = {"role": "assistant", "tool_calls": [{"name": "f", "arguments": "@"}]}
    line = chat(0, messages=[said(0)[0], call])
    return line.replace('"@"', json.dumps(arguments) if is_text else arguments)


BAD_LINES = {
    "deep arguments": nested_call(600),
    "deep arguments in a text": nested_call(600, is_text=True),
    "too deep to be parsed": nested_call(100_000),
    "cut in a text": chat(0)[:-8],
    "cut after a bracket": '{"messages": [',
    "without its beginning": '"content": "A"}]}',
    "with a tail": chat(0) + "}",
    "a log": "2031-05-01 12:00 timeout",
    "no object": "null",
    "a list": "[1, 2]",
    "a number": chat(0, messages=5),
    "no role": chat(0, messages=[{"content": "Q", "mood": "good"}]),
    "a surrogate": chat(0, messages=said(0, "\ud83d")),
    "a part of video": chat(0, messages=said(0, [{"type": "video", "video": "a.mp4"}])),
    "a column of video": chat(0, video="a.mp4"),
    "a missing image": chat(0, images=["gone.png"]),
}


@pytest.mark.parametrize("at", [0, 3, 6])
@pytest.mark.parametrize("bad", BAD_LINES)
def test_a_bad_line_is_left_out_wherever_it_is(tmp_path, bad, at):
    lines = [chat(number, system="S") for number in range(6)]
    lines.insert(at, BAD_LINES[bad])
    path = tmp_path / "a.jsonl"
    save(path, [line.replace('"messages"', '"dialog"') for line in lines])
    found = records.load(str(path), CHATS)
    system = {"role": "system", "content": "S"}
    assert [record.content for record in found.train] == [[system, *said(n)] for n in range(6)]
    assert list_places(found) == [((f"line {at + 1}",), 1)]
    assert [(x.what, x.places) for x in found.left_out] == [(str(path), (f"line {at + 1}",))]


def test_a_cell_of_another_type_does_not_hide_the_images_of_other_rows(tmp_path):
    Image.new("RGB", (2, 2)).save(tmp_path / "a.png")
    lines = [chat(0, messages=5), chat(1, image="a.png"), chat(2, image="a.png")]
    found = records.load(save(tmp_path / "a.jsonl", lines), CHATS)
    assert [len(record.images) for record in found.train] == [1, 1]


def test_missing_images_make_one_entry(tmp_path):
    lines = [chat(n, images=[f"{n}.png"] if n % 20 == 19 else []) for n in range(100)]
    found = records.load(save(tmp_path / "a.jsonl", lines), CHATS)
    assert [record.content for record in found.train] == [
        said(n) for n in range(100) if n % 20 != 19
    ]
    assert list_places(found) == [(("line 20", "line 40", "line 60"), 5)]


def test_more_than_a_twentieth_is_refused_but_rows_without_text_are_not(tmp_path):
    lines = [chat(1), *['{"messages": []}'] * 94, *["{"] * 5]
    assert len(records.load(save(tmp_path / "a.jsonl", lines), CHATS).train) == 1
    with pytest.raises(DataError, match=r"line 96: the row is not valid JSON.* 6 of its 101 rows"):
        records.load(save(tmp_path / "a.jsonl", [*lines, "{"]), CHATS)


def test_a_file_that_is_wrong_throughout_is_refused_by_its_beginning(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "PATIENCE", 10)
    path = save(tmp_path / "a.jsonl", [chat(n, video="a.mp4") for n in range(50)])
    with pytest.raises(DataError, match=r"line 1: .* --data.text messages; none of its first 10"):
        records.load(path, CHATS)


@pytest.mark.parametrize("form", ["[{}]", '{{"data": [{}]}}'])
@pytest.mark.parametrize("item", ["7", "null", "[1]"])
@pytest.mark.parametrize("at", [0, 2])
def test_the_items_of_a_list_in_one_line_are_named_by_their_numbers(tmp_path, form, item, at):
    items = [json.dumps({"text": text}) for text in "abc"]
    items.insert(at, item)
    found = records.load(save(tmp_path / "a.json", [form.format(", ".join(items))]), CHATS)
    places = [f"row {number}" for number in range(1, 5)]
    assert list_places(found) == [((places.pop(at),), 1)]
    assert [(x.content, x.place) for x in found.train] == [*zip("abc", places, strict=True)]


def test_the_items_of_an_indented_list_are_named_by_their_lines(tmp_path):
    path = save(tmp_path / "a.json", [json.dumps([{"text": "a"}, {"text": "b"}], indent=1)])
    assert [record.place for record in records.load(path).train] == ["line 2", "line 5"]


@pytest.mark.parametrize("row", ["9,Well, no,bad", '9,"a "b", c",bad'])
def test_a_row_with_too_many_cells_is_left_out(tmp_path, row):
    lines = ["id,text,label", '1,"One,\ntwo",good', row, '2,"Say ""three""",bad', "3,Four,good"]
    found = records.load(save(tmp_path / "a.csv", lines))
    texts = [(record.content, record.label) for record in found.train]
    assert texts == [("One,\ntwo", "good"), ('Say "three"', "bad"), ("Four", "good")]
    assert list_places(found) == [(("line 4",), 1)]


TEXT = '{"text": "a"}'


@pytest.mark.parametrize(
    ("name", "lines", "cause"),
    [
        ("a.json", [f"[{TEXT}, {TEXT}"], "ends within its list"),
        ("a.json", [f"[{TEXT},", "{oops},", f"{TEXT}]"], "line 2 is not valid JSON"),
        ("a.jsonl", [TEXT, "{", ' "text" "b"', "}", TEXT], "line 3 is not valid JSON"),
        ("a.jsonl", ["{", '"text": "a"}', "{oops}", TEXT], "line 3 is not valid JSON"),
        ("a.csv", ["text,label", "a,b", '"c, d,e', "f,g"], "line 3 has a quote"),
        ("a.csv", ["text,label", "a b,c", "d e", "f g,h"], "line 3 has 1 field"),
        ("a.jsonl", ['{"chat_id": 1, "role": "bot", "text": "a"}', "{"], "line 2 is not valid"),
    ],
)
def test_damage_that_may_reach_other_rows_is_refused(tmp_path, name, lines, cause):
    with pytest.raises(DataError, match=cause):
        records.load(save(tmp_path / name, lines))


def test_damaged_settings_beside_code_are_no_table(tmp_path):
    save(tmp_path / "main.py", ["x = 1"])
    save(tmp_path / "words.json", ['[{"text": "Longer than all the code"}, 1]'])
    assert [record.content for record in records.load(str(tmp_path)).train] == ["x = 1\n"]


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
def test_stored_records_have_the_same_faults(tmp_path, name):
    lines = [chat(n) for n in range(100)] + [chat(0)[:-8]] * 5 + [chat(100)]
    if name == "a.csv":
        lines = ["id,text", *(f"{n},Text {n}" for n in range(100)), "1,a,b", "2,End"]
    request = large.Request(save(tmp_path / name, lines), CHATS)
    (tmp_path / "stored").mkdir()
    large._fill(tmp_path / "stored", request)
    stored = large._open_records(tmp_path / "stored")
    in_memory = request.read()
    assert [*stored.train] == [*in_memory.train]
    assert (stored.unusable, stored.left_out) == (in_memory.unusable, in_memory.left_out)
    assert (len(stored.train), len(stored.unusable)) == (101, 1)
