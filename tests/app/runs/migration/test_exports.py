"""The exports of earlier releases are read like today's."""

import json

import pytest

from thinwire.app.config import by_name
from thinwire.app.runs import chat_setup, run_exports
from thinwire.app.runs.chat_setup import PixelLimit
from thinwire.app.runs.migration.exports import find_former_weights
from thinwire.app.runs.run_info import RunInfo

INDEX = "model.safetensors.index.json"


@pytest.fixture
def export(tmp_path):
    """An empty export in the folder of a run that has a system prompt."""
    RunInfo.create(tmp_path, "a1", system="Be long.")
    (tmp_path / "adapter").mkdir()
    return tmp_path / "adapter"


def inherit(export):
    return chat_setup.complete_settings({"model.path": str(export)})


@pytest.mark.parametrize(
    ("card", "is_own"),
    [
        ("A LoRA adapter, trained with thinwire.", True),
        ('---\nthinwire_run: "b2"\n---\nA LoRA adapter, trained with thinwire.', False),
        ("A LoRA adapter, trained with TRL.", False),
    ],
)
def test_a_card_that_names_no_run_belongs_to_the_run_around_it(export, card, is_own):
    (export / "README.md").write_text(card)
    assert run_exports.find_owner(export) == (export.parent if is_own else None)


def test_an_export_without_its_chat_file_takes_the_prompt_of_its_own_run_only(export):
    assert "data.system" not in inherit(export)
    (export / "README.md").write_text('---\nthinwire_run: "a1"\n---\n')
    assert inherit(export)["data.system"] == "Be long."
    (export / chat_setup.CHAT_FILE).write_text(json.dumps({"system": "Be brief."}))
    assert inherit(export)["data.system"] == "Be brief."


def test_the_limit_of_images_is_read_from_the_card_unless_it_is_recorded(export):
    (export / "README.md").write_text("* Images: limited to about 2,600,000 pixels each\n")
    (export / chat_setup.CHAT_FILE).write_text(json.dumps({"system": ""}))
    assert PixelLimit.of_export(str(export)) == (2_600_000, False)
    (export / chat_setup.CHAT_FILE).write_text(json.dumps({"system": "", "max_pixels": 800}))
    assert PixelLimit.of_export(str(export)) == (800, False)


def test_a_run_that_has_listed_images_has_the_limit_of_its_settings(tmp_path):
    config = by_name.build({"data.max_pixels": 900, "data.raise_pixels": False})
    assert PixelLimit.of_run(config, tmp_path) is None
    (tmp_path / ".images.json").write_text("{}")
    assert PixelLimit.of_run(config, tmp_path) == (900, False)


@pytest.mark.parametrize(
    ("recorded", "hidden", "current", "expected"),
    [
        ({}, INDEX, {"digest": "a"}, INDEX),
        ({"digest": "b"}, INDEX, {"digest": "a"}, INDEX),
        ({"commit": "c"}, INDEX, {"commit": "c"}, INDEX),
        ({"digest": "a"}, INDEX, {"digest": "a"}, None),
        ({"commit": "c"}, None, {"commit": "c"}, None),
        ({"commit": "c", "file": "model.safetensors"}, INDEX, {"commit": "c"}, None),
    ],
)
def test_without_a_recorded_file_the_index_was_read(recorded, hidden, current, expected):
    assert find_former_weights(recorded, lambda: hidden, lambda: current) == expected
