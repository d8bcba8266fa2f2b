"""Every form of a chat with images gives the same record, and a fault is named with its line."""

import base64
import csv
import json
import struct
import zlib

import datasets
import pytest
from PIL import Image

from thinwire.app.data import large, records
from thinwire.app.data.columns import Wanted
from thinwire.app.data.images import chat_files
from thinwire.utils.errors import DataError

WANTED = Wanted(labelled=False, images=True)


def chat(question, answer="Red.", **more):
    asked = {"role": "user", "content": question, **more}
    return {"messages": [asked, {"role": "assistant", "content": answer}]}


def with_part(**part):
    return chat([part, {"type": "text", "text": "Colour?"}])


TAGGED = chat("<image>Colour?")
LLAVA = [{"from": "human", "value": "<image>Colour?"}, {"from": "gpt", "value": "Red."}]
FORMS = {
    "trl": with_part(type="image", index=0, text=None) | {"images": ["in/red.png"]},
    "no mark": chat("Colour?") | {"image": "in/red.png"},
    "one path": TAGGED | {"images": "in/red.png"},
    "llava": {"conversations": LLAVA, "image": "in/red.png"},
    "windows": TAGGED | {"image_paths": [" in\\red.png"]},
    "any name": chat("Colour?") | {"scan": "in/red.png"},
    "file_name": {"question": "Colour?", "answer": "Red.", "file_name": "in/red.png"},
    "with its url": TAGGED | {"image_path": "in/red.png", "image_url": "http://localhost/a.png"},
    "base64": TAGGED | {"image": "BASE64"},
    "openai": with_part(type="image_url", image_url={"url": "data:image/png;base64,BASE64"}),
    "anthropic": with_part(type="image", source={"type": "base64", "data": "BASE64"}),
    "unsloth": with_part(type="image", image="in/red.png"),
    "ollama": chat("Colour?", images=["BASE64"]),
    "gemini": with_part(inlineData={"mimeType": "image/png", "data": "BASE64"}),
    "one part": chat({"text": "Colour?", "image": "in/red.png"}),
    "alpaca": {"instruction": "Colour?", "input": "in/red.png", "output": "Red."},
    "prompt of parts": {"prompt": [{"image": "in/red.png"}, {"text": "Colour?"}], "answer": "Red."},
    "qwen-vl": chat("<img>in/red.png</img>Colour?"),
}


@pytest.fixture
def red(tmp_path):
    (tmp_path / "in").mkdir()
    Image.new("RGB", (8, 6), "red").save(tmp_path / "in/red.png")
    return (tmp_path / "in/red.png").read_bytes()


def load(folder, rows, embedded=b"", wanted=WANTED):
    text = "".join(json.dumps(row) + "\n" for row in rows)
    (folder / "chats.jsonl").write_text(text.replace("BASE64", base64.b64encode(embedded).decode()))
    return records.load(str(folder / "chats.jsonl"), wanted)


def assert_shows_red(record):
    (image,) = record.images
    assert record.content == chat(f"{image.mark}Colour?")["messages"]
    assert chat_files.decode_image(image).tobytes() == b"\xff\0\0" * 48


@pytest.mark.parametrize("form", FORMS)
def test_each_form_gives_the_same_chat_beside_one_of_text(tmp_path, red, form):
    shown, plain = load(tmp_path, [FORMS[form], chat("Hello")], red).train
    assert_shows_red(shown)
    assert shown.content == load(tmp_path, [FORMS["trl"]]).train[0].content
    assert (plain.content, plain.images) == (chat("Hello")["messages"], ())


def test_images_are_found_after_many_chats_of_text(tmp_path, red):
    assert_shows_red(load(tmp_path, [*map(chat, map(str, range(1200))), FORMS["trl"]]).train[-1])


@pytest.mark.parametrize("is_large", [False, True])
def test_the_parquet_of_datasets_is_read(tmp_path, red, monkeypatch, is_large):
    row = FORMS["trl"] | {"images": [{"bytes": red, "path": "elsewhere.png"}]}
    row["messages"] = [row["messages"][0], {"role": "assistant", "content": [{"text": "Red."}]}]
    table = datasets.Dataset.from_list([row]).cast_column("images", [datasets.Image()])
    table.to_parquet(tmp_path / "chats.parquet")
    monkeypatch.setattr(large, "LARGE", 1000 if is_large else large.LARGE)
    assert_shows_red(large.load(large.Request(str(tmp_path / "chats.parquet"), WANTED)).train[0])


def test_a_csv_may_have_a_printed_list(tmp_path, red):
    with (tmp_path / "chats.csv").open("w", newline="") as file:
        rows = [["prompt", "answer", "images"], ["Colour?", "Red.", ["in/red.png"]]]
        csv.writer(file).writerows(rows)
    assert_shows_red(records.load(str(tmp_path / "chats.csv"), WANTED).train[0])


@pytest.mark.parametrize(
    "row",
    [
        chat("<image><image>") | {"image_2": "b.png", "image_1": "in/red.png"},
        chat("<image><image>") | {"images": "['in/red.png'\n 'b.png']"},
        chat([{"type": "image", "index": k} for k in (1, 0)]) | {"images": ["b.png", "in/red.png"]},
    ],
)
def test_several_images_keep_their_order(tmp_path, red, row):
    (tmp_path / "b.png").write_bytes(red)
    assert [x.name for x in load(tmp_path, [row]).train[0].images] == ["in/red.png", "b.png"]


def test_the_frames_of_a_video_are_refused(tmp_path, red):
    with pytest.raises(DataError, match="come with 'video'"):
        load(tmp_path, [chat("<video>What?") | {"video": ["in/red.png"]}])


def test_texts_about_images_stay_texts(tmp_path):
    row = chat("What are <image> and <img>x</img>?", "<img>a.png</img>")
    assert not load(tmp_path, [chat("Colour?") | {"source": "scan.png"}]).train[0].images
    found = load(tmp_path, [row])
    assert found.train[0].content == row["messages"]
    assert any("<image> without an image" in note for note in found.notes)


@pytest.mark.parametrize(
    ("row", "fault"),
    [
        (TAGGED | {"images": ["gone.png"]}, "gone.png is missing in"),
        (TAGGED | {"images": ["chats.jsonl"]}, "not in a known image format"),
        (TAGGED | {"images": ["torn.jpg"]}, "torn.jpg can't be decoded"),
        (TAGGED | {"images": ["huge.png"]}, "more than 120,000,000 pixels"),
        (TAGGED | {"images": ["http://localhost/a.png"]}, "is a URL"),
        (TAGGED | {"images": []}, "1 <image> mark, but 0 images"),
        (TAGGED | {"images": ["in/red.png"] * 2}, "1 <image> mark, but 2 images"),
        (with_part(type="image"), "1 image part, but 0 images"),
        (with_part(type="video", video="a.mp4"), "of type video"),
        (chat("Draw", [{"type": "image", "image": "in/red.png"}]), "an answer has an image"),
    ],
)
def test_a_fault_is_named_with_its_line(tmp_path, red, row, fault):
    Image.effect_noise((64, 64), 50).save(tmp_path / "torn.jpg")
    (tmp_path / "torn.jpg").write_bytes((tmp_path / "torn.jpg").read_bytes()[:-500])
    header = b"IHDR" + struct.pack(">II", 12000, 12000) + red[24:29]
    (tmp_path / "huge.png").write_bytes(
        red[:12] + header + zlib.crc32(header).to_bytes(4) + red[33:]
    )
    with pytest.raises(DataError, match=f"line 2.*{fault}"):
        load(tmp_path, [FORMS["trl"], *[row] * 4])


def test_pairs_with_images_are_refused(tmp_path, red):
    row = {"prompt": "Colour?", "chosen": "Red.", "rejected": "Blue.", "photo": "in/red.png"}
    with pytest.raises(DataError, match="--dpo can't train on images"):
        load(tmp_path, [row], wanted=Wanted(labelled=False, preferences=True))


def test_a_photograph_is_turned_upright(tmp_path):
    upright = Image.effect_noise((4, 8), 50).convert("RGB")
    exif = Image.Exif()
    exif[0x112] = 6
    upright.rotate(90, expand=True).save(tmp_path / "photo.png", exif=exif)
    (image,) = load(tmp_path, [TAGGED | {"image": "photo.png"}]).train[0].images
    assert (image.width, image.height) == (4, 8)
    assert chat_files.decode_image(image).tobytes() == upright.tobytes()


@pytest.mark.parametrize(
    ("name", "transparency", "expected"),
    [
        ("opaque.png", None, [0, 60, 0]),
        ("one colour.png", 0, [255, 60, 0]),
        ("one colour.gif", 0, [255, 60, 0]),
        ("alpha values.png", bytes([0, 255, 51]), [255, 60, 255 - 51]),
    ],
)
def test_transparent_colours_of_a_palette_become_white(tmp_path, name, transparency, expected):
    drawing = Image.frombytes("P", (3, 1), bytes([0, 1, 2]))
    drawing.putpalette([0, 0, 0, 60, 60, 60, 0, 0, 0])
    options = {} if transparency is None else {"transparency": transparency}
    drawing.save(tmp_path / name, optimize=False, **options)
    (image,) = load(tmp_path, [TAGGED | {"image": name}]).train[0].images
    assert list(chat_files.decode_image(image).getchannel("R").tobytes()) == expected
    assert image.is_converted == (transparency is not None)
