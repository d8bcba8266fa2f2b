"""Pictures in tables, with their classes and parts."""

from __future__ import annotations

import io
import json
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.images import cifar_bytes, labelled, write_idx
from thinwire.app.data.images import pictures
from thinwire.utils.errors import DataError

Image: Any = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
datasets: Any = pytest.importorskip("datasets", reason="datasets is not installed")
FEATURES = {"image": datasets.Image(), "label": datasets.ClassLabel(names=["dog", "cat"])}


def table(labels: list[int], gray: int = 0) -> Any:
    """A data set of pictures, each darker than the next one."""
    images = [Image.new("L", (3, 2), gray + number) for number in range(len(labels))]
    features = datasets.Features(FEATURES)
    return datasets.Dataset.from_dict({"image": images, "label": labels}, features)


def grays(part: pictures.PicturePart) -> list[int]:
    found = []
    for picture in part.pictures():
        with picture.open() as stream:
            found.append(Image.open(io.BytesIO(stream.read())).getpixel((0, 0)))
    return found


@pytest.mark.parametrize("form", ["parquet", "arrow"])
def test_pictures_are_read_from_what_datasets_writes(form: str, tmp_path: Path) -> None:
    parts = {"train": table([1, 0, -1, 1]), "validation": table([0], 9), "test": table([-1, -1])}
    if form == "arrow":
        datasets.DatasetDict(parts).save_to_disk(str(tmp_path))
    else:
        (tmp_path / "data").mkdir()
        for name, part in parts.items():
            part.to_parquet(str(tmp_path / "data" / f"{name}-00000-of-00001.parquet"))
    found = pictures.find(str(tmp_path))
    assert found is not None
    assert (found.classes, found.format) == (("dog", "cat"), form)
    assert {name: part.labels for name, part in found.parts.items()} == {
        "train": ["cat", "dog", "cat"],
        "validation": ["dog"],
    }
    assert grays(found.parts["train"]) == [0, 1, 3]
    assert grays(found.parts["validation"]) == [9]
    lacking = {thing.what: thing.count for thing in found.left_out if thing.why == "no label"}
    assert lacking == {"the train split": 1, "the test split": 2}


def test_a_table_without_a_column_for_the_classes_is_one_line(tmp_path: Path) -> None:
    more = table([0]).rename_column("label", "x").cast_column("x", datasets.Value("int64"))
    more.add_column("y", [3]).to_parquet(str(tmp_path / "a.parquet"))
    with pytest.raises(DataError, match="has no column 'label' beside 'image' but x, y; name"):
        pictures.find(str(tmp_path))


@pytest.mark.parametrize("ending", ["", ".gz"])
def test_images_of_idx_files_are_pictures_too(ending: str, tmp_path: Path) -> None:
    write_idx(tmp_path / "raw", "train-", *(train := labelled(7)), ending)
    write_idx(tmp_path / "raw", "t10k-", *labelled(2), ending)
    assert pictures.are_meant(str(tmp_path))
    found = pictures.find(str(tmp_path))
    assert found is not None
    assert found.parts["train"].labels == [str(label) for label in train[1]]
    assert len(found.parts["test"].labels) == 2
    assert grays(found.parts["train"]) == train[0][:, 0, 0].tolist()


def test_images_of_cifar_are_pictures_too(tmp_path: Path) -> None:
    (tmp_path / "train.bin").write_bytes(content := cifar_bytes([3, 70], label_bytes=2))
    found = pictures.find(str(tmp_path))
    assert found is not None
    assert found.parts["train"].labels == ["3", "70"]
    second = 2 + 3 * 32 * 32 + 2
    colours = [content[second + plane * 32 * 32] for plane in range(3)]
    assert grays(found.parts["train"])[1] == tuple(colours)
    (tmp_path / "train.bin").write_bytes(content[:-1])
    with pytest.raises(DataError, match="not a multiple of the 3,074"):
        pictures.find(str(tmp_path))


def test_texts_and_tables_of_texts_are_no_pictures(tmp_path: Path) -> None:
    for name in ("a.txt", "b.txt", "c.png"):
        (tmp_path / name).write_text("words")
    assert not pictures.are_meant(str(tmp_path))
    datasets.Dataset.from_dict({"text": ["a"], "b": [b"\xff"]}).to_parquet(tmp_path / "x.parquet")
    assert not pictures.are_meant(str(tmp_path / "x.parquet"))
    table([0, 1]).to_parquet(tmp_path / "y.parquet")
    assert pictures.are_meant(str(tmp_path / "y.parquet"))


def saved(folder: Path, *names: str) -> None:
    """Pictures of these names, each darker than the next one."""
    for number, name in enumerate(names):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (3, 2), number).save(folder / name)


@pytest.mark.parametrize(
    ("name", "content", "classes"),
    [
        ("metadata.csv", "file_name,label\ntrain/2.png,cat\ntrain/1.png,dog\ntest/1.png,cat\n", 1),
        ("metadata.jsonl", '{"file_name": "train/1.png", "label": "dog"}\n', 0),
        ("train.csv", "id,breed,weight\n1,dog,3\n2,cat,3\n", 0),
        ("labels.csv", "Class;Path\ndog;C:\\\\data\\\\train\\\\1.png\ncat;train/2.png\n", 0),
    ],
)
def test_a_table_beside_pictures_names_their_classes(
    name: str, content: str, classes: int, tmp_path: Path
) -> None:
    saved(tmp_path, "train/1.png", "train/2.png", "test/1.png")
    if name == "metadata.jsonl":
        content += content.replace("1.png", "2.png").replace("dog", "cat")
    (tmp_path / name).write_text(content)
    (tmp_path / "sample_submission.csv").write_text("id,breed\n1,cat\n")
    found = pictures.find(str(tmp_path))
    assert found is not None
    assert {part: files.labels for part, files in found.parts.items()} == {
        "train": ["dog", "cat"],
        **({"test": ["cat"]} if classes else {}),
    }
    assert grays(found.parts["train"]) == [0, 1]
    assert [thing.why for thing in found.left_out].count("no label") == 1 - classes


def list_labels(folder: Path) -> list[str]:
    saved(folder, "1.png", "2.png")
    found = pictures.find(str(folder))
    assert found is not None
    return list(found.parts["train"].labels)


def test_stray_quotes_do_not_join_the_rows_of_a_list(tmp_path: Path) -> None:
    (tmp_path / "metadata.csv").write_text('file_name,label\n1.png,"cat\n2.png,dog"\n')
    assert list_labels(tmp_path) == ['"cat', 'dog"']


def test_a_text_beside_a_list_does_not_make_its_object_a_row(tmp_path: Path) -> None:
    rows = [{"file_name": "1.png", "label": "cat"}, {"file_name": "2.png", "label": "dog"}]
    (tmp_path / "metadata.jsonl").write_text(json.dumps({"text": "Pets", "images": rows}))
    assert list_labels(tmp_path) == ["cat", "dog"]


def test_the_labels_of_a_list_are_not_decoded_as_json(tmp_path: Path) -> None:
    import pyarrow.parquet

    labels = pyarrow.array(["true", "false"], pyarrow.json_())
    rows = pyarrow.table({"file_name": ["1.png", "2.png"], "label": labels})
    pyarrow.parquet.write_table(rows, tmp_path / "metadata.parquet")
    assert list_labels(tmp_path) == ["true", "false"]


def test_pictures_in_folders_of_parts_alone_have_no_classes(tmp_path: Path) -> None:
    saved(tmp_path, "train/1.png", "train/2.png", "test/1.png")
    with pytest.raises(DataError, match=r"in test and train, but none in folders of classes"):
        pictures.find(str(tmp_path))


def test_names_with_numbers_are_classes_unless_a_camera_gave_them(tmp_path: Path) -> None:
    saved(tmp_path, "train/cat.0.jpg", "train/cat.1.jpg", "train/dog.0.jpg", "train/dog.1.jpg")
    saved(
        tmp_path, "test/1.jpg", "img/IMG_1.jpg", "img/IMG_2.jpg", "img/DSC_1.jpg", "img/DSC_2.jpg"
    )
    found = pictures.find(f"{tmp_path}/train,{tmp_path}/test")
    assert found is not None
    assert found.parts["train"].labels == ["cat", "cat", "dog", "dog"]
    assert found.notes == ("the classes are in the names of the images",)
    with pytest.raises(DataError, match="in no folders"):
        pictures.find(str(tmp_path / "img"))


def test_pictures_to_predict_classes_of_stay_out(tmp_path: Path) -> None:
    saved(tmp_path, "train/cat/1.png", "train/dog/1.png", "test/cat/1.png", "pred/1.png")
    found = pictures.find(str(tmp_path))
    assert found is not None
    assert {part: files.labels for part, files in found.parts.items()} == {
        "train": ["cat", "dog"],
        "test": ["cat"],
    }


def test_a_picture_of_an_iphone_names_the_library_that_it_needs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "pillow_heif", None)
    saved(tmp_path, "cat/1.png", "dog/1.png")
    (tmp_path / "cat/IMG_2.HEIC").write_bytes(b"\0\0\0\x18ftypheic\0\0\0\0mif1heic")
    assert pictures.are_meant(str(tmp_path))
    with pytest.raises(DataError, match=r"IMG_2\.HEIC.*pip install pillow-heif"):
        pictures.find(str(tmp_path))


@pytest.mark.parametrize("start", ["", "D:/scans/"])
def test_images_of_one_name_get_the_class_of_the_longest_path(start: str, tmp_path: Path) -> None:
    saved(tmp_path, "a/left/0.png", "a/left/1.png", "b/left/0.png")
    rows = ["b/left/1.png,gone", "b/left/0.png,z", "a/left/0.png,x", "a/left/1.png,y"]
    (tmp_path / "metadata.csv").write_text("\n".join(["file,label", *(start + x for x in rows)]))
    found = pictures.find(str(tmp_path))
    assert found is not None
    assert found.parts["train"].labels == ["x", "y", "z"]
    assert grays(found.parts["train"]) == [0, 1, 2]


@pytest.mark.parametrize("rows", ["left/0.png,x\n1.png,y", "c/1.png,x\nd/1.png,y\n2.png,y"])
def test_a_tie_between_paths_is_refused(rows: str, tmp_path: Path) -> None:
    saved(tmp_path, "a/left/0.png", "b/left/0.png", "a/1.png", "a/2.png")
    (tmp_path / "metadata.csv").write_text(f"file,label\n{rows}\n")
    with pytest.raises(DataError, match="could be"):
        pictures.find(str(tmp_path))
