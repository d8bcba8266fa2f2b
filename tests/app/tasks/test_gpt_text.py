"""Text, its split, and the batches that come of it."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from thinwire.app.config.config import ConfigError, DataConfig
from thinwire.app.tasks.base import IGNORED
from thinwire.app.tasks.gpt import text as data


def test_the_embedded_text_splits_by_topic_and_always_the_same_way() -> None:
    one, two = data.load_text(DataConfig(), 128), data.load_text(DataConfig(), 128)
    assert one == two
    # of every Python, and for ever: stored runs go on with it
    assert one.sha256 == "6bd3e74365a186f0895219b016ada33875bf14aff2c4394f822ef0a41c691c6e"
    assert 0.02 < len(one.validation) / (len(one.train) + len(one.validation)) <= 0.05
    assert one.source == "pydoc_data.topics"


def test_no_paragraph_of_the_validation_text_is_in_the_training_text() -> None:
    text = data.load_text(DataConfig(), 128)
    held = {p.strip() for p in text.validation.split(b"\n\n")}
    trained = {p.strip() for p in text.train.split(b"\n\n")}
    assert [p for p in held & trained if len(p) >= 80] == []


@pytest.mark.parametrize("count", [4, 20])
def test_line_ends_of_windows_split_texts_as_those_of_unix(count: int, tmp_path: Path) -> None:
    shared = "This paragraph stands in several files, as licences and disclaimers do, word by word."
    parts = []
    for name, end in ("unix", "\n"), ("windows", "\r\n"):
        (tmp_path / name).mkdir()
        for number in range(count):
            text = f"Text {number}.\n\n{shared if number % 3 else ''}\n\nThe end of {number}.\n"
            (tmp_path / name / f"{number}.txt").write_bytes(text.replace("\n", end).encode())
        config = DataConfig(path=str(tmp_path / name), validation=0.3)
        found = data.load_text(config, 16)
        parts.append([part.replace(b"\r\n", b"\n") for part in (found.train, found.validation)])
    assert parts[0] == parts[1]


ROWS = "text;stars\n" + "".join(
    f"Review {number}, which is long enough.;5\n" for number in range(20)
)


def test_of_a_table_its_texts_are_trained_on(tmp_path: Path) -> None:
    (tmp_path / "reviews.csv").write_text(ROWS)
    found = data.load_text(DataConfig(path=str(tmp_path / "reviews.csv")), 16)
    texts = sorted((found.train + b"\n\n" + found.validation).decode().split("\n\n"))
    assert texts == sorted(f"Review {number}, which is long enough." for number in range(20))
    as_text = DataConfig(path=str(tmp_path / "reviews.csv"), format="text")
    assert data.load_text(as_text, 16).train.startswith(b"text;stars\n")


def test_tables_beside_texts_are_left_out(tmp_path: Path) -> None:
    (tmp_path / "reviews.csv").write_text(ROWS)
    (tmp_path / "story.txt").write_text("Once upon a time, there was a text. " * 20)
    found = data.load_text(DataConfig(path=str(tmp_path)), 16)
    assert b"Review" not in found.train + found.validation
    assert found.skipped == {"tables beside texts": 1}


def test_a_table_splits_alike_wherever_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = "".join(f"Text {number} is about the number {number**3}.\n" for number in range(60))
    for folder in ("here", "there"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "texts.csv").write_text("text\n" + rows)
    monkeypatch.chdir(tmp_path)
    paths = ["here/texts.csv", "there/texts.csv", str(tmp_path / "here" / "texts.csv")]
    assert len({data.load_text(DataConfig(path=path), 32).sha256 for path in paths}) == 1


def test_a_split_in_the_files_is_kept(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text(ROWS)
    (tmp_path / "valid.csv").write_text(ROWS.replace("Review", "Opinion"))
    found = data.load_text(DataConfig(path=str(tmp_path)), 16)
    assert (b"Opinion" in found.train, b"Review" in found.validation) == (False, False)


def test_another_seed_keeps_other_topics() -> None:
    assert (
        data.load_text(DataConfig(seed=1), 128).sha256 != data.load_text(DataConfig(), 128).sha256
    )


@given(length=st.integers(2, 300), context=st.integers(1, 64))
def test_chunks_cover_each_byte_once_and_never_overlap(length: int, context: int) -> None:
    text = bytes(i % 251 for i in range(length))
    samples = data.ChunkSamples(text, context)
    batch = samples.get_batch(torch.arange(len(samples)))
    valid = batch.target != IGNORED
    assert batch.inputs[valid].tolist() == list(text[:-1])
    assert batch.target[valid].tolist() == list(text[1:])
    assert batch.lengths is not None
    assert batch.lengths.tolist() == valid.sum(1).tolist()
    assert batch.lengths.min() >= 1


def test_a_sample_is_the_same_in_every_batch() -> None:
    samples = data.ChunkSamples(bytes(range(200)), 16)
    together = samples.get_batch(torch.tensor([3, 7]))
    alone = samples.get_batch(torch.tensor([7]))
    assert torch.equal(together.inputs[1:], alone.inputs)
    assert torch.equal(together.target[1:], alone.target)


def test_rows_that_fill_a_batch_count_nothing_and_have_ids_of_their_own() -> None:
    samples = data.ChunkSamples(bytes(range(100)), 8)
    batch = samples.get_batch(torch.tensor([3, 12]))
    filled = samples.pad_batch(batch, 5)
    assert filled.inputs.shape == filled.target.shape == (5, 8)
    assert torch.equal(filled.target[:2], batch.target)
    assert (filled.target[2:] == IGNORED).all()
    assert filled.lengths is None
    assert filled.sample_ids.tolist() == [3, 12, *range(len(samples), len(samples) + 3)]


def test_a_single_file_is_cut_at_its_end(tmp_path: Path) -> None:
    file = tmp_path / "text.txt"
    file.write_bytes(bytes(range(65, 91)) * 100)
    text = data.load_text(DataConfig(path=str(file), validation=0.1), 16)
    assert text.train + text.validation == file.read_bytes()
    assert len(text.validation) == 260


def test_a_folder_is_read_in_order_without_what_is_not_text(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / ".hidden").mkdir()
    (tmp_path / "b.txt").write_text("b" * 300)
    (tmp_path / "sub" / "a.txt").write_text("a" * 300)
    (tmp_path / "picture.png").write_bytes(b"\x89PNG\x00\xff")
    (tmp_path / ".hidden" / "c.txt").write_text("c" * 300)
    text = data.load_text(DataConfig(path=str(tmp_path), validation=0.1), 8)
    assert text.train + text.validation == b"b" * 300 + b"\n\n" + b"a" * 300


def test_files_that_are_left_out_are_counted_by_the_reason(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("b" * 600)
    (tmp_path / "picture.png").write_bytes(b"\x89PNG\xff")
    (tmp_path / "blob").write_bytes(bytes(range(256)) * 2)
    (tmp_path / "nothing.txt").touch()
    (tmp_path / ".hidden").write_text("c" * 300)
    assert data.load_text(DataConfig(path=str(tmp_path), validation=0.1), 8).skipped == {
        "a picture": 1,
        "neither a table nor a text": 1,
        "empty": 1,
        "hidden": 1,
    }


def test_many_files_are_kept_whole(tmp_path: Path) -> None:
    for number in range(40):
        (tmp_path / f"{number:02}.txt").write_text(chr(65 + number) * 100)
    text = data.load_text(DataConfig(path=str(tmp_path), validation=0.1), 16)
    assert not set(text.train) & set(text.validation) - set(b"\n")


def test_many_files_of_which_one_is_nearly_all_are_cut_at_the_end(tmp_path: Path) -> None:
    for number in range(12):
        (tmp_path / f"{number:02}.txt").write_text("small")
    (tmp_path / "large.txt").write_text("large" * 1000)
    text = data.load_text(DataConfig(path=str(tmp_path), validation=0.1), 16)
    assert len(text.validation) == pytest.approx(0.1 * 5100, abs=10)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "is empty"),
        (b"\xff\xfe12345", "is not UTF-16"),
        (b"abc\0\xff\0\x81\x9d\0\0\0", "neither a table nor a text"),
        (b"short", "fewer than the 129 of one sample"),
    ],
)
def test_a_file_that_cannot_be_trained_on_is_one_line(
    tmp_path: Path, content: bytes, message: str
) -> None:
    file = tmp_path / "text"
    file.write_bytes(content)
    with pytest.raises(ConfigError, match=message):
        data.load_text(DataConfig(path=str(file)), 128)


def test_a_missing_path_and_a_folder_without_text_are_one_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"there is no .*nowhere"):
        data.load_text(DataConfig(path=str(tmp_path / "nowhere")), 128)
    (tmp_path / "blob").write_bytes(b"\0" * 500)
    with pytest.raises(ConfigError, match=r"has nothing to read"):
        data.load_text(DataConfig(path=str(tmp_path)), 128)
