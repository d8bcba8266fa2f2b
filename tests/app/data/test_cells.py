"""A table that a library has written is read back cell for cell."""

import csv
import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from thinwire.app.data import tables

PIECES = st.sampled_from([*'",;\t|\\ \n\0{[', "\r\n", '\\"', '""', "a", "7", "text", "NA", "é"])
CELLS = st.one_of(st.text(max_size=12), st.lists(PIECES, max_size=6).map("".join))
NAMES = st.sampled_from([["text"], ["text", "label"], ["id", "prompt", "completion"]])


def with_csv(path, names, rows, **options):
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, **options).writerows([names, *rows])


def with_pandas(path, names, rows):
    pandas = pytest.importorskip("pandas")
    pandas.DataFrame(rows, columns=names).to_csv(path, lineterminator="\r\n")


def objects(names, rows):
    return [dict(zip(names, row, strict=True)) for row in rows]


def with_json(path, names, rows):
    path.write_text(json.dumps(objects(names, rows)))


def with_json_lines(path, names, rows):
    lines = (json.dumps(row, ensure_ascii=False) for row in objects(names, rows))
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


WRITERS = {
    "commas.csv": with_csv,
    "quoted.csv": lambda *given: with_csv(*given, quoting=csv.QUOTE_ALL),
    "semicolons.csv": lambda *given: with_csv(*given, delimiter=";"),
    "tabs.tsv": lambda *given: with_csv(*given, delimiter="\t"),
    "pandas.csv": with_pandas,
    "list.json": with_json,
    "lines.jsonl": with_json_lines,
}


@pytest.mark.long_except("semicolons.csv")
@pytest.mark.parametrize("name", WRITERS)
@settings(max_examples=150, deadline=None, derandomize=True)
@given(data=st.data(), names=NAMES)
def test_any_text_in_the_cells_is_read_back(name, tmp_path_factory, data, names):
    row = st.lists(CELLS, min_size=len(names), max_size=len(names)).filter(names.__ne__)
    rows = data.draw(st.lists(row, min_size=1, max_size=6))
    WRITERS[name](path := tmp_path_factory.getbasetemp() / name, names, rows)
    [table] = tables.read(str(path)).tables
    assert [row for _, row in table.rows()] == objects(names, rows)


def test_a_cell_may_have_more_lines_than_are_looked_at_first(tmp_path):
    rows = [["a,b\n" * 100_000, "x"], ["short", "y"]]
    with_csv(tmp_path / "a.csv", ["text", "label"], rows)
    [table] = tables.read(str(tmp_path / "a.csv")).tables
    assert [row for _, row in table.rows()] == objects(["text", "label"], rows)
