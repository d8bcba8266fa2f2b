"""Files too large for memory: their records lie on disk, and are the same as in memory."""

from __future__ import annotations

import dataclasses
import gzip
import json
import random
import subprocess
from pathlib import Path

import pytest

from thinwire.app.data import large, records
from thinwire.app.data.columns import Wanted
from thinwire.app.data.large import Request
from thinwire.app.data.stored import StoredRecords
from thinwire.app.data.stream import TextStream
from thinwire.utils.errors import DataError

TEXTS = [
    "plain",
    'with "quotes"',
    "two\nlines, and a comma",
    "  ",
    "",
    "naïve – 東京",
    "last\r\none",
]


def csv_of(path: Path, count: int, separator: str = ",", end: str = "\n") -> Path:
    """A table of so many rows, of which some have no text and others no label."""
    choose = random.Random(1)
    lines = [separator.join(("id", "text", "label"))]
    for number in range(count):
        text = f"{choose.choice(TEXTS)} {number}" if number % 5 else choose.choice(TEXTS)
        quoted = '"' + text.replace('"', '""') + '"'
        lines.append(
            separator.join((str(number), quoted, choose.choice(["Good", "good", "bad", ""])))
        )
    path.write_text(end.join(lines) + end, encoding="utf-8", newline="")
    return path


@pytest.mark.long_except("*-;-*")
@pytest.mark.parametrize(("separator", "end"), [(",", "\n"), (";", "\r\n"), ("\t", "\n")])
@pytest.mark.parametrize("labelled", [False, True])
def test_a_table_is_stored_as_it_is_read_into_memory(separator, end, labelled, tmp_path):
    path = str(csv_of(tmp_path / "a.csv", 500, separator, end))
    wanted = Wanted(labelled=labelled)
    plain = records.load(path, wanted)
    stored = records.load(path, wanted, folder=tmp_path / "stored")
    assert isinstance(stored.train, StoredRecords)
    assert [*stored.train] == [*plain.train]
    assert (stored.classes, stored.skipped) == (plain.classes, plain.skipped)


def test_conversations_are_stored_with_all_that_they_have(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    rows = [{"question": f"What is {n}²?", "answer": str(n * n)} for n in range(30)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    stored = records.load(str(path), folder=tmp_path / "stored").train
    assert not stored.are_texts
    assert [*stored] == [*records.load(str(path)).train]
    assert stored[3:5] == [stored[3], stored[4]]


@pytest.mark.long
def test_what_is_validated_on_is_never_trained_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large, "LARGE", 0)
    path = csv_of(tmp_path / "a.csv", 400)
    request = Request(str(path), Wanted(labelled=False), fraction=0.1, seed=3)
    found = large.load(request, tmp_path)
    assert found.validation is not None
    trained, held = ([r.content for r in part] for part in (found.train, found.validation))
    assert 20 < len(held) <= 40
    assert not {*trained} & {*held}
    assert sorted(trained + held) == sorted(r.content for r in request.read().train)
    other = large.load(dataclasses.replace(request, seed=4)).validation
    assert other is not None
    assert {r.content for r in other} != {*held}

    def run(*command: object, **options: object) -> None:
        raise AssertionError("it was read already")

    monkeypatch.setattr(subprocess, "run", run)
    again = large.load(request, tmp_path)
    assert [r.content for r in again.train] == trained


def test_a_fault_in_a_large_file_is_told_in_the_same_words(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = csv_of(tmp_path / "a.csv", 300)
    with path.open("a") as file:
        file.write("300,a text, with a comma,good\n" * 30)
    request = Request(str(path), Wanted(labelled=True))
    with pytest.raises(DataError) as small:
        large.load(request)
    monkeypatch.setattr(large, "LARGE", 0)
    with pytest.raises(DataError) as stored:
        large.load(request)
    assert str(stored.value) == str(small.value)


def test_any_part_of_stored_texts_is_read_as_of_one_text(tmp_path: Path) -> None:
    path = csv_of(tmp_path / "a.csv", 50)
    stored = records.load(str(path), Wanted(labelled=False), folder=tmp_path / "stored").train
    assert isinstance(stored, StoredRecords)
    whole = b"".join(record.content.encode() + b"\n\n" for record in stored)
    stream = TextStream(stored, b"\n\n")
    assert len(stream) == len(whole)
    choose = random.Random(2)
    for _ in range(100):
        first, last = sorted(choose.choices(range(len(whole) + 1), k=2))
        assert stream.read(first, last) == whole[first:last]


def test_a_long_text_is_stored_in_parts_and_is_one_all_the_same(tmp_path: Path) -> None:
    text = "".join(f"line {number} of many\n" for number in range(20_000)) + "x" * 150_000
    (tmp_path / "a.txt").write_text(text)
    (tmp_path / "b.txt").write_text("short")
    stored = records.load(f"{tmp_path}/*.txt", folder=tmp_path / "stored").train
    assert isinstance(stored, StoredRecords)
    assert len(stored) > 5
    stream = TextStream(stored, b"|")
    assert stream.read(0, len(stream)).decode() == text + "|short|"


def test_a_compressed_file_counts_with_what_it_unpacks_to(tmp_path: Path) -> None:
    plain = csv_of(tmp_path / "a.csv", 400)
    packed = tmp_path / "b.csv.gz"
    packed.write_bytes(gzip.compress(plain.read_bytes()))
    wanted = Wanted(labelled=False)
    assert Request(str(plain), wanted).size == plain.stat().st_size
    assert Request(str(packed), wanted).size == plain.stat().st_size
    both = 2 * plain.stat().st_size
    assert Request(str(tmp_path), wanted).size == Request(f"{plain},{packed}", wanted).size == both
