"""A file whose images would not reach the model has a refusal that says what to do."""

import base64
import dataclasses

import pytest

from tests.app.data.test_image_chats import WANTED, chat, load
from tests.app.data.test_path_ends import draw
from thinwire.app.data import large, records

CAPTION = {"file_name": "my cat.png", "text": "A cat."}


@pytest.fixture(autouse=True)
def cat(tmp_path):
    draw(tmp_path, "my cat.png")
    return (tmp_path / "my cat.png").read_bytes()


@pytest.mark.parametrize("image", ["my cat.png", "BASE64"])
def test_the_option_for_captions_reads_their_images(tmp_path, cat, image):
    rows = [CAPTION | {"file_name": image}]
    refusal = load(tmp_path, rows, cat).unused_images
    assert refusal.startswith(str(tmp_path / "chats.jsonl"))
    assert "--data.text file_name,text, or set --data.max-pixels 0" in refusal
    found = load(tmp_path, rows, cat, dataclasses.replace(WANTED, text="file_name,text"))
    assert (len(found.train[0].images), found.unused_images) == (1, None)


@pytest.mark.parametrize(
    "row",
    [
        chat("See <|vision_start|>my cat.png<|vision_end|>"),
        chat("What is ![this](my cat.png)?"),
        chat("What?") | {"meta": {"files": [{"name": "/elsewhere/my cat.png"}]}},
        chat(f"What is data:image/png;base64,{base64.b64encode(b'x').decode()}?"),
        chat("<image>Find <ref-object>", "<bbox>") | {"images": ["my cat.png"], "objects": [1]},
    ],
)
def test_other_forms_are_refused_without_an_option(tmp_path, row):
    refusal = load(tmp_path, [row]).unused_images
    assert "--data.max-pixels 0" in refusal
    assert "--data.text" not in refusal


@pytest.mark.parametrize(
    "rows",
    [
        [chat("What is gone.png?")],
        [chat("What is http://localhost/cat.png?")],
        [chat("What is <bbox>?")],
        [chat("What?") | {"image": "my cat.png"}],
        [CAPTION] * 250 + [{"text": "No image."}] * 350,
    ],
)
def test_texts_that_lose_few_images_pass(tmp_path, rows):
    draw(tmp_path, "cat.png")
    assert load(tmp_path, rows).unused_images is None


def test_nothing_is_refused_if_no_images_are_wanted(tmp_path):
    wanted = dataclasses.replace(WANTED, images=False)
    assert load(tmp_path, [CAPTION], wanted=wanted).unused_images is None


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
def test_stored_records_have_the_refusal(tmp_path, name):
    lines = ['{"file_name": "gone.png", "text": "A"}'] * 250
    lines += ['{"file_name": "my cat.png", "text": "A"}'] * 350
    if name == "a.csv":
        lines = ["file_name,text", *["gone.png,A"] * 150, *["my cat.png,A"] * 350]
    (tmp_path / name).write_text("\n".join(lines))
    (tmp_path / "stored").mkdir()
    large._fill(tmp_path / "stored", large.Request(str(tmp_path / name), WANTED))
    assert "--data.text file_name,text" in large._open_records(tmp_path / "stored").unused_images
    assert records.load(str(tmp_path / name), WANTED).unused_images


def test_the_mark_of_xtuner_gets_a_note(tmp_path):
    found = load(tmp_path, [chat("<IMG_CONTEXT>What?") | {"image": "my cat.png"}])
    assert any("<IMG_CONTEXT>" in note for note in found.notes)
