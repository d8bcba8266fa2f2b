"""TRL's column ``chat_template_kwargs`` arrives in the first message."""

from __future__ import annotations

import json

import pytest

from thinwire.app.data import records
from thinwire.app.data.columns import Wanted
from thinwire.utils.errors import DataError

ASKED = {"role": "user", "content": "Hi"}
ANSWERED = {"role": "assistant", "content": "Hello"}
ARGUMENTS = {"enable_thinking": False}


def load(folder, rows, is_stored=False, **wanted):
    path = folder / "chats.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    stored = folder / "stored" if is_stored else None
    return records.load(str(path), Wanted(labelled=False, **wanted), folder=stored)


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("value", [ARGUMENTS, json.dumps(ARGUMENTS)])
@pytest.mark.parametrize(
    "row",
    [
        {"messages": [ASKED, ANSWERED]},
        {"messages": [ASKED, ANSWERED], "system": "Be brief."},
        {"prompt": [ASKED], "completion": [ANSWERED]},
        {"prompt": "Hi", "completion": "Hello"},
    ],
)
def test_the_first_message_has_the_arguments_of_its_row(tmp_path, row, value, is_stored):
    found = load(tmp_path, [*[row] * 300, row | {"chat_template_kwargs": value}], is_stored)
    assert "chat_template_kwargs" not in found.train[0].content[0]
    assert found.train[300].content[0]["chat_template_kwargs"] == ARGUMENTS
    assert not any("kwargs" in one.what for one in found.account(lambda field: "lost"))


def test_arguments_that_are_no_object_are_refused_with_their_line(tmp_path):
    with pytest.raises(DataError, match="line 1: 'chat_template_kwargs' is not an object"):
        load(tmp_path, [{"messages": [ASKED, ANSWERED], "chat_template_kwargs": "off"}])
