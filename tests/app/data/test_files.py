"""Which files a path stands for, and what is left out beside them."""

import gzip
import io
import tarfile
import zipfile
from pathlib import Path

import pytest

from thinwire.app.data import tables
from thinwire.utils.errors import DataError

CSV = "text,label\nFine,good\n"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


def save(name, content=CSV):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())


def paths(path):
    contents = tables.read(path)
    return [thing.path for thing in (*contents.tables, *contents.documents)]


def test_a_path_is_a_file_a_folder_a_pattern_or_several(folder):
    save("a/one.csv")
    save("a/in/two.csv", CSV.replace("Fine", "Two"))
    save("b, c.csv")
    assert paths("a/one.csv") == ["a/one.csv"]
    assert paths("a") == ["a/in/two.csv", "a/one.csv"]
    assert paths("a/*.csv") == ["a/one.csv"]
    assert paths("a/**/*.csv") == ["a/in/two.csv", "a/one.csv"]
    assert paths("a/one.csv, a/in") == ["a/one.csv", "a/in/two.csv"]
    assert paths("b, c.csv") == ["b, c.csv"]


@pytest.mark.parametrize("path", ["none.csv", "a.csv,none.csv", "*.parquet", "empty"])
def test_a_path_without_files_is_an_error_that_names_it(folder, path):
    save("a.csv")
    (folder / "empty").mkdir()
    with pytest.raises(DataError, match=r"none\.csv|parquet|empty"):
        tables.read(path)


def test_what_stands_beside_tables_is_left_out_and_counted(folder):
    for name in ("._train.csv", ".git/config", "__MACOSX/train.csv", "Thumbs.db", "~$train.csv"):
        save(f"data/{name}")
    save("data/README.md", "# Reviews, good and bad")
    save("data/LICENSE", "MIT")
    save("data/train.csv")
    save("data/photo.png", b"\x89PNG\r\n\x1a\n\0\0\0\0")
    contents = tables.read("data")
    assert [table.path for table in contents.tables] == ["data/train.csv"]
    assert {thing.why: thing.count for thing in contents.left_out} == {
        "left by a Mac": 2,
        "hidden": 1,
        "left by Windows": 1,
        "the lock of a file that is open elsewhere": 1,
        "describes other files": 2,
        "a picture": 1,
    }
    assert paths("data/README.md") == ["data/README.md"]


def test_a_table_that_is_there_packed_and_unpacked_is_read_once(folder):
    save("data/train.csv")
    with zipfile.ZipFile("data/all.zip", "w") as archive:
        archive.writestr("train.csv", CSV)
        archive.writestr("more.csv", CSV)
    contents = tables.read("data")
    assert [table.path for table in contents.tables] == [
        "data/all.zip/more.csv",
        "data/all.zip/train.csv",
    ]
    assert [thing.what for thing in contents.left_out] == ["data/train.csv"]


@pytest.mark.parametrize("mode", ["", "gz", "bz2", "xz"])
def test_texts_are_read_from_a_tar(folder, mode):
    with tarfile.open("texts.tar", f"w:{mode}") as archive:
        for name in ("pos/b.txt", "pos/a.txt", "._a.txt"):
            member = tarfile.TarInfo(f"./{name}")
            member.size = len(name)
            archive.addfile(member, io.BytesIO(name.encode()))
    assert [(d.path, d.text) for d in tables.read("texts.tar").documents] == [
        ("texts.tar/pos/a.txt", "pos/a.txt"),
        ("texts.tar/pos/b.txt", "pos/b.txt"),
    ]


def test_packing_has_a_limit(folder):
    content = CSV.encode()
    for _ in range(4):
        content = gzip.compress(content)
    save("a.gz", content)
    with pytest.raises(DataError, match="packed more than 3 times"):
        tables.read("a.gz")


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.csv", b"", "is empty"),
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\noid", "git lfs pull"),
        ("a.csv.gz", gzip.compress(CSV.encode() * 999, mtime=0)[:-20], "damaged"),
        ("a.zip", b"PK\x03\x04 and no more", "damaged"),
        ("a.pkl", b"\x80\x04\x95", "a pickle"),
        ("a.xls", b"<html><table>", "a web page"),
        ("a.parquet", b"PAR1 and no more", "not a valid parquet file"),
    ],
)
def test_a_file_that_cannot_be_read_is_named_with_the_cause(folder, name, content, cause):
    save(name, content)
    with pytest.raises(DataError, match=rf"{name}.*{cause}"):
        [list(table.rows()) for table in tables.read(name).tables]
