"""Formats of files that plugins read."""

import gzip
import sqlite3

import pytest

import thinwire as tw
from tests.blocks import ROOT
from thinwire.app.cli import main
from thinwire.app.config import plugins
from thinwire.app.data import formats, tables
from thinwire.utils.errors import DataError

SQLITE = ROOT / "examples" / "plugins" / "sqlite.py"
REVIEWS = [{"text": "The coffee was hot.", "label": "good"}, {"text": "007", "label": "bad"}]


@pytest.fixture(autouse=True)
def _forgotten_afterwards(registry, monkeypatch):
    monkeypatch.setattr(formats, "_FORMATS", {})


def database(path):
    with sqlite3.connect(path) as connection:
        connection.execute("CREATE TABLE reviews (text TEXT, label TEXT)")
        connection.executemany("INSERT INTO reviews VALUES (:text, :label)", REVIEWS)
    connection.close()
    return path


def test_the_example_reads_a_database_also_packed(tmp_path):
    plain = database(tmp_path / "reviews.db")
    packed = tmp_path / "reviews.db.gz"
    packed.write_bytes(gzip.compress(plain.read_bytes()))
    with pytest.raises(DataError, match=r"a database; export its table as \.csv"):
        tables.read(str(plain))
    plugins.load(SQLITE)
    for path in (plain, packed):
        [table] = tables.read(str(path)).tables
        assert (table.format, table.columns) == ("sqlite", ("text", "label"))
        assert [row for _, row in table.rows()] == REVIEWS == [row for _, row in table.rows()]


def test_thinwire_data_shows_what_a_plugin_reads(tmp_path, capsys):
    path = database(tmp_path / "reviews.db")
    assert main(["data", str(path), "--plugin", str(SQLITE)]) == 0
    assert "sqlite, 2 rows" in capsys.readouterr().out
    assert main(["check", str(SQLITE)]) == 2
    assert "nothing to check: sqlite is not a codec" in capsys.readouterr().err


def test_a_fault_of_a_reader_is_one_line_with_the_file(tmp_path):
    @tw.register_format("wrong", endings=(".wrong",))
    def read(stream):
        yield {"text": int(stream.read())}

    (tmp_path / "a.wrong").write_text("word")
    with pytest.raises(DataError, match=r"can't read .*a\.wrong as wrong: invalid literal"):
        tables.read(str(tmp_path / "a.wrong"))
    with pytest.raises(TypeError, match="say how blank is recognised"):
        tw.register_format("blank")


def test_a_reader_of_lines_is_told_to_yield_dictionaries(tmp_path):
    @tw.register_format("lines", endings=(".lines",))
    def read(stream):
        yield from stream.read().decode().splitlines()

    (tmp_path / "a.lines").write_text("word\n")
    with pytest.raises(DataError, match=r"its reader yields str, not .*'text'.* for each row"):
        tables.read(str(tmp_path / "a.lines"))
