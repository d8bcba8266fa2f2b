"""A folder of pictures for each class."""

from __future__ import annotations

import io
import shutil
import struct
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from thinwire.app.config.config import ConfigError, DataConfig
from thinwire.app.tasks.vision import files, images

Image: Any = pytest.importorskip("PIL.Image", reason="Pillow is not installed")


def picture(
    path: Path,
    size: tuple[int, int] = (4, 3),
    mode: str = "RGB",
    gray: int | None = None,
    **more: Any,
) -> None:
    """A picture ``size`` wide and high whose values count up, or are all ``gray``."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if gray is not None:
        Image.new(mode, size, (gray,) * 3).save(path, **more)
        return
    count = size[0] * size[1] * {"L": 1, "RGB": 3, "F": 4}[mode]
    Image.frombytes(mode, size, bytes(i % 251 for i in range(count))).save(path, **more)


def test_classes_are_folders_in_the_order_of_their_names(tmp_path: Path) -> None:
    picture(tmp_path / "cat" / "b.png")
    picture(tmp_path / "cat" / "a.PNG", mode="L")
    picture(tmp_path / "ant" / "deeper" / "c.png")
    (tmp_path / "ant" / "notes.txt").touch()
    (tmp_path / "ant" / ".hidden.png").touch()
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "config").touch()
    found = files.read_images(str(tmp_path), None)
    assert (found.classes, found.test) == (2, None)
    assert found.train.labels.tolist() == [0, 1, 1]
    assert found.train.pixels.shape == (3, 3, 3, 4)
    assert found.train.pixels[0, :, 0, 1].tolist() == [3, 4, 5]  # colours of the second pixel
    assert found.train.pixels[1, :, 0, 1].tolist() == [1, 1, 1]  # a gray one among others
    assert found.skipped == {"no picture": 1, "hidden": 2}


def test_gray_pictures_have_one_channel_and_a_test_part_its_own_folder(tmp_path: Path) -> None:
    for part in ("train", "test"):
        for name in ("a", "b"):
            picture(tmp_path / part / name / "x.png", mode="L")
    found = files.read_images(str(tmp_path), None)
    assert found.train.pixels.shape == (2, 1, 3, 4)
    assert found.test is not None
    assert found.test.labels.tolist() == [0, 1]


@pytest.mark.parametrize(
    "layout", ["{part}/{name}", "Photos/{part}/{part}/{name}", "{name}/{part}"]
)
def test_parts_are_told_by_their_usual_names_wherever_they_stand(
    layout: str, tmp_path: Path
) -> None:
    for number, part in enumerate(("Training", "Valid", "testing")):
        for name in ("a", "b"):
            folder = tmp_path / layout.format(part=part, name=name)
            picture(folder / "x.png", gray=number)
    found = files.read_images(str(tmp_path), None)
    assert found.classes == 2
    assert found.train.labels.tolist() == [0, 1, 0, 1]
    assert found.train.pixels[:, 0, 0, 0].tolist() == [0, 0, 1, 1]
    assert found.num_val == 2
    assert found.test is not None
    assert found.test.pixels[:, 0, 0, 0].tolist() == [2, 2]
    data = images.load_images(DataConfig(path=str(tmp_path)))
    assert (data.training.tolist(), data.validation.tolist()) == ([0, 1], [2, 3])


def test_a_part_without_classes_is_left_out(tmp_path: Path) -> None:
    for name in ("train/a/x", "train/b/x", "test/1", "test/2"):
        picture(tmp_path / f"{name}.png")
    found = files.read_images(str(tmp_path), None)
    assert (found.test, found.skipped) == (None, {"no label": 2})


def test_a_class_besides_is_refused_and_a_class_may_be_called_train(tmp_path: Path) -> None:
    for name in ("train/a", "train/b", "more/a"):
        picture(tmp_path / "split" / name / "x.png")
    with pytest.raises(ConfigError, match="has more beside train, which may be a class or another"):
        files.read_images(str(tmp_path / "split"), None)
    for name in ("bus", "train", "val"):
        picture(tmp_path / "vehicles" / name / "x.png")
    assert files.read_images(str(tmp_path / "vehicles"), None).classes == 3


def test_pictures_of_many_sizes_get_one_if_it_is_given(tmp_path: Path) -> None:
    picture(tmp_path / "a" / "x.png", (8, 4))
    picture(tmp_path / "b" / "x.jpg", (5, 9))
    with pytest.raises(ConfigError, match=r"x\.jpg is 9×5, others are 4×8; set --data\.size"):
        files.read_images(str(tmp_path), None)
    found = files.read_images(str(tmp_path), 4)
    assert found.train.pixels.shape == (2, 3, 4, 4)
    whole = torch.tensor(list(Image.open(tmp_path / "a" / "x.png").tobytes())).view(4, 8, 3)
    assert torch.equal(found.train.pixels[0].long(), whole[:, 2:6].permute(2, 0, 1))  # the middle


def test_a_picture_lies_as_its_camera_says(tmp_path: Path) -> None:
    turned = Image.Exif()
    turned[0x112] = 6
    picture(tmp_path / "a" / "x.png", (3, 4))
    picture(tmp_path / "b" / "x.png", (4, 3), exif=turned)
    assert files.read_images(str(tmp_path), None).train.pixels.shape == (2, 3, 4, 3)


def cut(folder: Path) -> None:
    picture(path := folder / "b" / "y.png", (40, 30))
    path.write_bytes(path.read_bytes()[:-80])


def claiming(folder: Path) -> None:
    picture(path := folder / "b" / "y.png")
    content = bytearray(path.read_bytes())
    content[16:24] = (1 << 20).to_bytes(4, "big") * 2  # its width and height
    path.write_bytes(content)


FAULTS: dict[str, tuple[Any, str]] = {
    "cut": (cut, r"y\.png is damaged: "),
    "no picture": (lambda folder: (folder / "b" / "y.png").write_text("x"), r"y\.png is damaged: "),
    "claims much": (claiming, r"y\.png (is damaged|claims more than 67,108,864 pixels)"),
    "fractions": (
        lambda folder: Image.new("F", (40, 30)).save(folder / "b" / "y.tif"),
        "fractions",
    ),
}


@pytest.mark.parametrize("case", FAULTS)
def test_a_picture_that_cannot_be_read_is_one_line(case: str, tmp_path: Path) -> None:
    spoil, message = FAULTS[case]
    for name in ("a", "b"):
        picture(tmp_path / name / "x.png", (40, 30))
    spoil(tmp_path)
    with pytest.raises(ConfigError, match=message) as caught:
        files.read_images(str(tmp_path), None)
    assert "\n" not in str(caught.value)


def test_whatever_pillow_raises_is_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    picture(tmp_path / "a" / "x.png")
    picture(tmp_path / "b" / "x.png")

    def junk(image: Any) -> Any:
        raise struct.error("required argument is not an integer")

    monkeypatch.setattr("PIL.ImageOps.exif_transpose", junk)
    with pytest.raises(ConfigError, match=r"x\.png is damaged: required argument is not an int"):
        files.read_images(str(tmp_path), None)


def test_folders_without_classes_or_pictures_are_one_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no images in"):
        files.read_images(str(tmp_path), None)
    with pytest.raises(ConfigError, match=r"there is no .*nowhere"):
        files.read_images(str(tmp_path / "nowhere"), None)
    picture(tmp_path / "a" / "x.png")
    with pytest.raises(ConfigError, match="has images in one folder"):
        files.read_images(str(tmp_path), None)
    with pytest.raises(ConfigError, match="has images in no folders"):
        files.read_images(str(tmp_path / "a" / "x.png"), None)
    picture(tmp_path / "b" / "x.png")
    (tmp_path / "c").mkdir()
    assert files.read_images(str(tmp_path), None).skipped == {"no picture in it": 1}
    for name in ("val/a", "test/b"):
        picture(tmp_path / "split" / name / "x.png")
    with pytest.raises(ConfigError, match="has nothing to train on, only validation or test"):
        files.read_images(str(tmp_path / "split"), None)


def test_a_class_that_is_only_tested_on_is_refused(tmp_path: Path) -> None:
    for name in ("train/a", "train/b", "test/a", "test/c"):
        picture(tmp_path / name / "x.png")
    with pytest.raises(ConfigError, match="'c' is a class that is not trained on"):
        files.read_images(str(tmp_path), None)


def test_without_pillow_a_line_says_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    picture(tmp_path / "a" / "x.png")
    for name in ("PIL", "PIL.Image", "PIL.ImageOps"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(ConfigError, match="needs Pillow, which is not installed; pip install"):
        files.read_images(str(tmp_path), None)


FORMATS = {
    "x.webp": {"lossless": True},
    "x.bmp": {},
    "x.gif": {},
    "x.tif": {},
    "x.ppm": {},
    "x.tga": {},
    "wrong.jpg": {"format": "PNG"},
    "none": {"format": "PNG"},
}


@pytest.mark.parametrize("name", FORMATS)
def test_the_content_tells_the_format(name: str, tmp_path: Path) -> None:
    picture(tmp_path / "a" / "x.png", gray=77)
    picture(tmp_path / "b" / name, gray=77, **FORMATS[name])
    found = files.read_images(str(tmp_path), None)
    assert found.train.labels.tolist() == [0, 1]
    assert found.train.pixels.eq(77).all()


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
def test_what_is_transparent_is_white(mode: str, tmp_path: Path) -> None:
    drawing = Image.new("RGBA", (4, 3), (0, 0, 0, 0))
    drawing.putpixel((1, 0), (60, 60, 60, 255))
    (tmp_path / "a").mkdir()
    drawing.convert(mode).save(tmp_path / "a" / "x.png")
    picture(tmp_path / "b" / "x.png", gray=9)
    pixels = files.read_images(str(tmp_path), None).train.pixels
    assert pixels[0, 0, 0].tolist() == [255, 60, 255, 255]


@pytest.mark.parametrize("bits", [8, 12, 16])
def test_values_of_more_than_a_byte_are_scaled_alike(bits: int, tmp_path: Path) -> None:
    for name, value in (("a", 0.5), ("b", 1.0)):
        (tmp_path / name).mkdir()
        size, most = (4, 3), (1 << bits) - 1
        Image.new("I;16", size, int(value * most)).save(tmp_path / name / "x.png")
    found = files.read_images(str(tmp_path), None)
    assert found.train.pixels[:, 0, 0, 0].tolist() == [127, 255]


def test_pictures_are_read_from_a_zip_as_a_mac_packs_it(tmp_path: Path) -> None:
    for name in ("cat", "dog"):
        picture(tmp_path / "all" / "photos" / name / "x.png")
        picture(tmp_path / "all" / "__MACOSX" / "photos" / name / "._x.png")
    packed = shutil.make_archive(str(tmp_path / "photos"), "zip", tmp_path / "all")
    for path in (packed, str(tmp_path / "all")):
        found = files.read_images(path, None)
        assert found.train.labels.tolist() == [0, 1]
        assert found.train.pixels[:, :, 0, 1].tolist() == [[3, 4, 5]] * 2
        assert found.skipped == {"left by a Mac": 2}


def test_what_was_read_before_gives_the_same_run(tmp_path: Path) -> None:
    """The digest is that of the first release, over pixels, their order, split and scale."""
    names = ["b/10.png", "b/9.png", "b/x/1.png", "b/x-1.png", "b/x y.png", "a/z.PNG", "a/Z.png"]
    for number, name in enumerate([*names, "C/1.png"]):
        picture(tmp_path / name, mode="L" if number % 2 else "RGB", gray=None)
        Image.open(tmp_path / name).point(lambda v, n=number: v + n).save(tmp_path / name)
    assert (
        images.load_images(DataConfig(path=str(tmp_path))).sha256
        == "a2b5214e502af7fcd3b46a623f4f814941e3c08a71d38900af70fc1db4c4c482"
    )


def _clear() -> bytes:
    """A picture that nothing is drawn on."""
    Image.new("RGBA", (4, 3)).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def test_other_pictures_may_be_validated_on(tmp_path: Path) -> None:
    for folder, gray in (("ours", 3), ("theirs", 7)):
        for name in ("b", "a"):
            picture(tmp_path / folder / name / "x.png", gray=gray)
    data = images.load_images(
        DataConfig(path=str(tmp_path / "ours"), validation=str(tmp_path / "theirs"))
    )
    assert data.train.pixels[data.validation, 0, 0, 0].tolist() == [7, 7]
    picture(tmp_path / "theirs" / "c" / "x.png")
    with pytest.raises(ConfigError, match="'c' is a class that is not trained on"):
        files.read_images(str(tmp_path / "ours"), None, str(tmp_path / "theirs"))
