"""Words with their tags, as people have them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from thinwire.app.data import records
from thinwire.app.data.columns import Wanted
from thinwire.utils.errors import DataError

TAGGED = Wanted(labelled=True, tagged=True)
MARKED = [("Anna", "B-PER"), ("Berg", "I-PER"), ("sleeps", "O"), (".", "O")]
SPAN = {"start": 0, "end": 9, "label": "PER"}


def read(path: Path, wanted: Wanted = TAGGED) -> list[list[tuple[str, str]]]:
    """The words of each text with their tags."""
    return [
        [(record.content[start:end], tag) for start, end, tag in record.tags]
        for record in records.load(str(path), wanted).train
    ]


@pytest.mark.parametrize("separator", [" ", "\t"])
def test_a_conll_file_has_a_sentence_between_two_empty_lines(
    separator: str, tmp_path: Path
) -> None:
    lines = [separator.join((word, "NN", tag)) for word, tag in MARKED]
    head = separator.join(("-DOCSTART-", "-X-", "O"))
    path = tmp_path / "a.txt"
    path.write_text("\n".join([head, "", *lines, "", "", *lines[:2]]))
    assert read(path) == [MARKED, MARKED[:2]]
    by_column = Wanted(None, "column 2", True, tagged=True)
    assert read(path, by_column)[1] == [("Anna", "NN"), ("Berg", "NN")]
    path.write_text("\n".join([*lines, "odd O", *lines]))
    with pytest.raises(DataError, match="plain text, whose words have no tags"):
        read(path)


@pytest.mark.parametrize(
    "row",
    [
        {"tokens": [word for word, _ in MARKED], "ner_tags": [tag for _, tag in MARKED]},
        {"words": [word for word, _ in MARKED], "labels": [tag for _, tag in MARKED]},
        {"text": "Anna Berg sleeps.", "entities": [SPAN]},
        {"text": "Anna Berg sleeps.", "label": [[0, 9, "PER"]]},
        {"text": "Anna Berg sleeps.", "entities": [{"start_offset": 0, "end_offset": 9, **SPAN}]},
        {
            "data": {"text": "Anna Berg sleeps."},
            "annotations": [
                {
                    "result": [
                        {"type": "labels", "value": {**SPAN, "label": None, "labels": ["PER"]}}
                    ]
                }
            ],
        },
    ],
)
def test_a_table_has_words_and_tags_or_texts_and_entities(
    row: dict[str, Any], tmp_path: Path
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text((json.dumps(row) + "\n") * 2)
    assert read(path) == [MARKED, MARKED]


def test_where_no_blanks_part_words_each_letter_is_one(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    entity = {"start": 1, "end": 3, "label": "LOC"}
    path.write_text((json.dumps({"text": "在北京 ok", "entities": [entity]}) + "\n") * 2)
    assert read(path)[0] == [("在", "O"), ("北", "B-LOC"), ("京", "I-LOC"), ("ok", "O")]


def test_numbered_tags_have_the_names_that_the_table_knows(tmp_path: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    feature = {"feature": {"names": ["O", "B-PER", "I-PER"], "_type": "ClassLabel"}}
    about = {"info": {"features": {"ner_tags": {**feature, "_type": "Sequence"}}}}
    table = pa.table({"tokens": [[word for word, _ in MARKED]] * 2, "ner_tags": [[1, 2, 0, 0]] * 2})
    table = table.replace_schema_metadata({"huggingface": json.dumps(about)})
    pq.write_table(table, tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet") == [MARKED, MARKED]


@pytest.mark.parametrize(
    ("row", "says"),
    [
        ({"tokens": ["a", "b"], "tags": ["O"]}, "line 1: 'tags' has 1 tags for 2 words"),
        (
            {"text": "ab", "entities": [{"start": 0, "end": 9, "label": "X"}]},
            "line 1: 'entities' has an entity from 0 to 9 in 2 characters",
        ),
        ({"text": "ab", "entities": [7]}, "has 7 where an entity belongs"),
        ({"text": "ab", "colour": "red"}, "neither words in 'tokens'"),
    ],
)
def test_mistakes_are_told_where_they_are(row: dict[str, Any], says: str, tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text((json.dumps(row) + "\n") * 2)
    with pytest.raises(DataError, match=says):
        read(path)
