"""An image that is not at its path is looked for by the ends of that path."""

import pytest
from PIL import Image

from tests.app.data.test_image_chats import chat, load
from thinwire.utils import confinement


def draw(folder, *names):
    for shade, name in enumerate(names):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), shade).save(folder / name)


def list_files(found, folder):
    return [x.path.removeprefix(f"{folder}/") for record in found.train for x in record.images]


@pytest.mark.parametrize(
    ("written", "file"),
    [
        ("2.png", "images/2.png"),
        ("C:\\data\\cats\\1.png", "images/cats/1.png"),
        ("/home/ann/dogs/1.png", "dogs/1.png"),
        ("../gone/1.png", "1.png"),
    ],
)
def test_the_longest_end_that_exists_is_taken_and_noted(tmp_path, written, file):
    draw(tmp_path, "1.png", "images/1.png", "images/2.png", "images/cats/1.png", "dogs/1.png")
    found = load(tmp_path, [chat(question) | {"image": written} for question in "ab"])
    assert list_files(found, tmp_path) == [file, file]
    assert found.notes[0].startswith("only the end of the path was found for 1 image")


@pytest.mark.parametrize(("other", "kept"), [("b/1.png", []), ("1.png", ["1.png"])])
def test_two_paths_never_come_to_one_file(tmp_path, other, kept):
    draw(tmp_path, "1.png", "2.png")
    found = load(tmp_path, [chat("What?") | {"image": x} for x in ("a/1.png", other, "2.png")])
    assert list_files(found, tmp_path) == [*kept, "2.png"]
    [fault] = found.unusable
    assert (fault.places[0], fault.count) == ("line 1", 2 - len(kept))


def test_an_end_does_not_make_a_column_of_images(tmp_path):
    draw(tmp_path, "images/1.png")
    [record] = load(tmp_path, [chat("What?") | {"source": "1.png"}]).train
    assert not record.images


def test_an_end_does_not_lead_out_of_the_allowed_folders(tmp_path, monkeypatch):
    draw(tmp_path, "outside/1.png", "data/2.png")
    (tmp_path / "data/images").symlink_to(tmp_path / "outside")
    monkeypatch.setenv(confinement._VARIABLE, "")  # It is restored afterwards.
    confinement.confine([tmp_path / "data"], tmp_path / "private")
    found = load(tmp_path / "data", [chat("What?") | {"image": x} for x in ("1.png", "2.png")])
    assert list_files(found, tmp_path) == ["data/2.png"]
