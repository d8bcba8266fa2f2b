"""Names of parts of the data."""

from pathlib import Path

import pytest

from thinwire.app.data import files, records
from thinwire.app.data.images import pictures
from thinwire.app.data.splits import find_split

NAMES = {
    "train": "train Training TRAIN train-00000-of-00001.parquet trainA x.train train_test.csv "
    "train2017 trainset traindata",
    "validation": "val Valid validation eval dev x.dev.tsv validation-00000-of-00001 val2017 "
    "dev_matched my-eval.jsonl Evaluation",
    "test": "TEST testing reviews_test.csv reviewsTest.csv test1 test_train test-dev testset.csv",
    None: "latest contest.csv trainer.txt attested protest value.csv evaluate.py device invalid "
    "prétest reviews.csv 0",
}


@pytest.mark.parametrize(
    ("name", "part"), [(name, part) for part, names in NAMES.items() for name in names.split()]
)
def test_a_part_is_a_word_of_the_name(name, part):
    assert find_split(name) == part


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*names, count=1):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        line = '{{"text": "{} {}"}}\n' if name.endswith(".jsonl") else "This is {} {}\n"
        Path(name).write_text("".join(line.format(name, i) for i in range(count)))


def trained(path):
    return [record.content for record in records.load(path).train]


@pytest.mark.parametrize("ending", [".jsonl", ".txt"])
@pytest.mark.parametrize(
    ("kept", "held"),
    [
        ("chat unit_test_writing web_dev", ""),
        ("chat web_dev", "test Validation val2017 test-00000-of-00002 dev_set"),
        ("train chat", "web_dev"),
        ("sft_train", "human_eval"),
        ("reviews web_dev", "reviews_test dev-reviews"),
        ("reviews1 reviews2_test", ""),
    ],
)
def test_a_word_inside_a_name_holds_out_only_beside_its_counterpart(kept, held, ending):
    names = [f"data/{name}{ending}" for name in f"{kept} {held}".split()]
    write(*names)
    for path in ("data", "./data/", f"data/*{ending}", ",".join(names)):
        found = records.load(path)
        assert {Path(record.path).stem for record in found.train} == {*kept.split()}, path


def test_only_siblings_count():
    write("data/a/train.jsonl", "data/b/web_dev.jsonl", "data/web_dev/a.jsonl", "data/test/a.jsonl")
    assert len(trained("data")) == len(trained("./data")) == 3


@pytest.mark.parametrize(
    ("other", "splits"),
    [
        ("web_dev", {"train": 4}),
        ("photos_test", {"train": 2, "test": 2}),
        ("test", {"train": 2, "test": 2}),
    ],
)
def test_folders_of_images_are_held_out_by_the_same_rule(other, splits):
    image = pytest.importorskip("PIL.Image")
    for folder in ("photos/cat", "photos/dog", f"{other}/cat", f"{other}/dog"):
        Path(folder).mkdir(parents=True)
        image.new("L", (2, 2)).save(f"{folder}/a.png")
    found = pictures.find(f"photos,{other}")
    assert found.classes == ("cat", "dog")
    assert {name: len(part.labels) for name, part in found.parts.items()} == splits


def test_an_entry_with_a_split_is_trained_on_whatever_its_name():
    write("chat.jsonl", "test.jsonl", "a#train", count=3)
    assert trained("test.jsonl#train[1:],chat.jsonl#train[:1]") == [
        "test.jsonl 1",
        "test.jsonl 2",
        "chat.jsonl 0",
    ]
    assert trained("a#train") == [Path("a#train").read_text()]
    assert trained("a#train#train[-1:]") == ["This is a#train 2\n"]


def test_a_folder_with_splits_is_validated_on_by_one_of_them():
    write("data/train.jsonl", "data/test.jsonl")
    found = records.load("data", validation="data")
    assert [record.content for record in found.validation] == ["data/test.jsonl 0"]


def test_each_entry_is_made_absolute_and_keeps_its_split(tmp_path):
    write("a.jsonl")
    found = files.to_absolute("a.jsonl#train[:5%],shop/set/de#test")
    assert found == f"{tmp_path / 'a.jsonl'}#train[:5%],shop/set/de#test"
