"""Records of all that people have: what is kept, in which part, and what is said of the rest."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import pytest

from thinwire.app.data import records
from thinwire.app.data.columns import Wanted
from thinwire.app.data.records import Records
from thinwire.utils.errors import DataError

ROWS = [{"id": i, "body": f'text {i}, "quoted"\nand long', "stars": i % 3} for i in range(5)]


def load(path: Path, **wanted: Any) -> Records:
    validation = wanted.pop("validation", None)
    return records.load(str(path), Wanted(**wanted), validation=validation)


def sizes(found: Records) -> dict[str, int]:
    return {name: len(part) for name, part in found.parts.items()}


def write(folder: Path, kind: str) -> Path:
    path = folder / f"rows.{kind}"
    if kind == "jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    elif kind in ("csv", "tsv"):
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, ROWS[0], delimiter="," if kind == "csv" else "\t")
            writer.writeheader()
            writer.writerows(ROWS)
    elif kind == "parquet":
        import pyarrow
        from pyarrow import parquet

        parquet.write_table(pyarrow.Table.from_pylist(ROWS), path)
    else:
        import datasets

        path = folder / "saved"
        datasets.Dataset.from_list(ROWS).save_to_disk(str(path))
    return path


@pytest.mark.parametrize("kind", ["jsonl", "csv", "tsv", "parquet", "datasets"])
def test_all_tables_hold_the_same_records(kind: str, tmp_path: Path) -> None:
    path = write(tmp_path, kind)
    found = load(path, text="body", label="stars", labelled=True)
    assert [record.content for record in found.train] == [row["body"] for row in ROWS]
    assert [record.label for record in found.train] == [str(row["stars"]) for row in ROWS]
    assert found.validation is None


def test_no_other_column_is_taken_for_the_label_of_a_test_split(tmp_path: Path) -> None:
    rows = [f"This is text {n},{'ab'[n % 2]}\n" for n in range(40)]
    (tmp_path / "train.csv").write_text("".join(["text,label\n", *rows[:20]]))
    (tmp_path / "test.csv").write_text("".join(["text,annotator\n", *rows[20:]]))
    found = load(tmp_path, labelled=True)
    assert found.test is None
    assert ("the test split", "no labels") in [(one.what, one.why) for one in found.left_out]


def test_parts_are_told_by_files_folders_splits_and_columns(tmp_path: Path) -> None:
    import datasets

    parts = {"train": 3, "val": 2, "test": 1}
    rows = {name: [{"text": f"{name} {i}"} for i in range(n)] for name, n in parts.items()}
    for place in ("{}.jsonl", "{}/a.jsonl", "reviews_{}.jsonl", "data/{}-00000-of-00001.jsonl"):
        root = tmp_path / place.replace("/", "-")
        for name, some in rows.items():
            file = root / place.format(name)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text("\n".join(map(json.dumps, some)))
    column = tmp_path / "column.jsonl"
    lines = [{**row, "Split": name.upper()} for name, some in rows.items() for row in some]
    column.write_text("\n".join(map(json.dumps, lines)))
    saved = {name: datasets.Dataset.from_list(some) for name, some in rows.items()}
    datasets.DatasetDict(saved).save_to_disk(str(tmp_path / "saved"))
    for path in sorted(tmp_path.iterdir()):
        found = load(path)
        assert sizes(found) == {"train": 3, "validation": 2, "test": 1}, path
        assert [record.content for record in found.train] == ["train 0", "train 1", "train 2"]


def test_a_file_that_is_named_is_trained_on_whatever_its_name(tmp_path: Path) -> None:
    for name in ("test.csv", "dev.csv"):
        (tmp_path / name).write_text("text\none more\ntwo more\n")
    assert sizes(load(tmp_path / "test.csv")) == {"train": 2}
    found = load(tmp_path / "test.csv", validation=str(tmp_path / "dev.csv"))
    assert sizes(found) == {"train": 2, "validation": 2}
    with pytest.raises(DataError, match="only validation or test splits"):
        load(tmp_path)


def test_folders_of_texts_are_classes_and_parts(tmp_path: Path) -> None:
    for part in ("train", "test"):
        for name in ("neg", "pos"):
            for number in range(2):
                file = tmp_path / "one" / "aclImdb" / part / name / f"{number}.txt"
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(f"{part} {name} {number}")
    (tmp_path / "one" / "aclImdb" / "train" / "unsup").mkdir()
    (tmp_path / "one" / "aclImdb" / "train" / "unsup" / "0.txt").write_text("no label")
    (tmp_path / "one" / "aclImdb" / "README").write_text("Reviews.")
    for root in (tmp_path / "one", tmp_path / "one" / "aclImdb"):
        found = load(root, labelled=True)
        assert sizes(found) == {"train": 4, "test": 4}
        assert found.classes == {"neg": 2, "pos": 2}
        assert found.test is not None
        assert found.test[0].content == "test neg 0"
        assert found.skipped == {"in no folder of a class": 2}


def test_a_collection_of_texts_stays_whole(tmp_path: Path) -> None:
    for name in ("development.txt", "testing.txt", "usage.txt"):
        (tmp_path / name).write_text(f"About {name}.")
    assert sizes(load(tmp_path)) == {"train": 3}
    for name in ("development", "testing", "sport"):
        (tmp_path / "by-topic" / name).mkdir(parents=True)
        (tmp_path / "by-topic" / name / "1.txt").write_text(f"About {name}.")
    found = load(tmp_path / "by-topic", labelled=True)
    assert list(found.classes) == ["development", "sport", "testing"]


def test_rows_that_lack_something_are_left_out_and_counted(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text,label\nfine,good\n,bad\nwell,\nsad,bad\nwet, \n")
    found = load(path, labelled=True)
    assert [record.content for record in found.train] == ["fine", "sad"]
    assert [(thing.why, thing.count) for thing in found.left_out] == [
        ("no text", 1),
        ("no label", 2),
    ]


@pytest.mark.parametrize("test", ["text\nunseen\n", "text,label\nunseen,\n", "text,label\nno,-1\n"])
def test_a_part_without_labels_is_left_out(test: str, tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("text,label\nfine,good\nsad,bad\n")
    (tmp_path / "test.csv").write_text(test)
    (tmp_path / "sample_submission.csv").write_text("id,label\n1,good\n")
    found = load(tmp_path, labelled=True)
    assert sizes(found) == {"train": 2}
    assert {"no column with texts": 1, **found.skipped} == found.skipped
    assert sum(found.skipped.values()) == 2
    assert sizes(load(tmp_path, labelled=False))["test"] == 1


def test_questions_and_answers_are_conversations(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    row = {"instruction": "Add", "input": "1 and 2", "output": "3", "system": "Count."}
    path.write_text(json.dumps(row) + "\n" + json.dumps({**row, "input": "", "system": None}))
    first, second = load(path).train
    said = [message["content"] for message in first.content]
    assert (said, first.exchange) == (["Count.", "Add\n\n1 and 2", "3"], True)
    assert second.content == [
        {"role": "user", "content": "Add"},
        {"role": "assistant", "content": "3"},
    ]


def test_usual_data_sets_of_questions_are_read(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    asked = {"role": "user", "content": "Why?"}
    said = {"role": "assistant", "content": "So."}
    for row in (
        {"prompt": "Why?", "chosen": [asked, said], "rejected": [asked, asked]},
        {"prompt": [asked], "completion": [said]},
        {
            "id": "7",
            "question": "Why?",
            "answers": {"text": ["So.", "Thus."], "answer_start": [0, 1]},
        },
    ):
        path.write_text(json.dumps(row))
        assert load(path).train[0].content == [asked, said]
    row = {"instruction": "Why?", "output": "So.", "history": [["Hi", "Hello"]], "system": "S"}
    path.write_text(json.dumps(row))
    assert [m["content"] for m in load(path).train[0].content] == [
        "S",
        "Hi",
        "Hello",
        "Why?",
        "So.",
    ]


def test_one_column_beside_the_numbers_of_rows_keeps_its_name(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text(",review\n0,Fine and warm.\n1,Cold and wet.\n")
    found = load(path)
    assert found.columns == ("review",)
    assert [record.content for record in found.train] == ["Fine and warm.", "Cold and wet."]


def test_reading_ends_when_its_time_is_over(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text\n" + "some words\n" * 1000)
    found = records.load(str(path), seconds=0)
    assert not found.complete
    assert 0 < len(found.train) < 1000


def test_a_table_has_the_lines_that_its_quotes_leave(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    texts = ["one\u2028two", "form\x0cfeed", "next\x85line", "plain"]
    path.write_text("text\n" + "\n".join(texts), encoding="utf-8")
    assert [record.content for record in load(path).train] == texts


GOOD = '{"text": "one", "label": 1}\n'


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("a.jsonl", GOOD * 16 + "{oops\n" * 4 + GOOD, "a.jsonl line 17"),
        (
            "a.jsonl",
            GOOD + '{"text": 5, "label": 1}\n' * 4,
            "a.jsonl line 2: 'text' is int, neither",
        ),
        ("a.jsonl", '{"id": 1, "label": 1}', "line 1: there is neither a column 'text'"),
        ("a.jsonl", '{"text": "\\ud83d", "label": 1}', "line 1: 'text' has half a character"),
        ("a.jsonl", '{"text": "a", "label": [1, 2]}', "line 1: 'label' is list, not a class"),
        ("a.jsonl", '{"text": "a", "label": null}', "has no records but 1 with no label"),
        (
            "a.jsonl",
            '{"messages": [{"role": "user"}], "label": 1}',
            "has no records but 1 with no text",
        ),
        (
            "a.csv",
            """messages,label\n"[{'role': 'user', 'content': 'H",1\n""",
            "line 2: 'messages' is a text, neither JSON",
        ),
        ("a.txt", "plain", "a.txt is a plain text, which has no classes"),
    ],
)
def test_what_is_wrong_is_named_with_its_line(
    name: str, content: str, says: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_text(content)
    with pytest.raises(DataError) as error:
        load(tmp_path / name, labelled=True)
    assert says in str(error.value)
