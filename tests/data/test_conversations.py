"""Conversations in all the forms that people have become the same messages."""

from __future__ import annotations

import json

import pytest

from thinwire.data import conversations

HI = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]


@pytest.mark.parametrize(
    "value",
    [
        HI,
        [{"role": "User", "content": "Hi"}, {"role": "Assistant:", "content": "Hello"}],
        [{"role": "### Human", "content": "Hi"}, {"role": "ＡＩ", "content": "Hello"}],
        [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hello"}],
        [{"speaker": "You", "text": "Hi"}, {"speaker": "Bot", "text": "Hello"}],
        [{"role": "user", "content": [{"type": "text", "text": "H"}, "i"]}, HI[1]],
        [{"human": "Hi", "assistant": "Hello"}],
        [["Hi", "Hello"]],
        ["Hi", "Hello"],
        [{"input": "Hi", "output": "Hello"}],
        [
            {"role": "user", "parts": [{"text": "Hi"}]},
            {"role": "model", "parts": [{"text": "Hello"}]},
        ],
        {"messages": HI},
        {"role": ["user", "assistant"], "content": ["Hi", "Hello"]},
        json.dumps(HI),
        str(HI),  # as pandas saves a list
        str(HI).replace("}, {", "}\n {"),  # and an array
        [{**message, "name": None, "tool_calls": None} for message in HI],  # as parquet has them
    ],
)
def test_all_forms_are_the_same_messages(value: object) -> None:
    assert conversations.read(value) == HI


def test_calls_of_tools_have_their_arguments_as_an_object() -> None:
    call = {"name": "add", "arguments": {"a": 2}}
    function = {"type": "function", "function": call}
    as_text = {"name": "add", "arguments": '{"a": 2}'}
    for said in (
        {"role": "assistant", "content": None, "tool_calls": [{"function": as_text}]},
        {"role": "assistant", "tool_calls": json.dumps([function])},
        {"role": "assistant", "content": None, "function_call": as_text},
        {"from": "function_call", "value": json.dumps(call)},
    ):
        read = conversations.read([HI[0], said, {"from": "observation", "value": "3"}])
        assert read[1] == {"role": "assistant", "content": "", "tool_calls": [function]}
        assert read[2] == {"role": "tool", "content": "3"}


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ("plain words", "is a text, neither JSON"),
        ([], "is not a list of messages"),
        ([HI[0], "Hello"], "has str as message 2"),
        ([{"content": "Hi", "id": 3}], "has no role in message 1, only content, id"),
        ([{"role": "user"}], "has nothing that the user says in message 1"),
        (
            [{"role": "user", "content": [{"type": "image_url", "image_url": "x"}]}],
            "has a part of type image_url; only texts",
        ),
    ],
)
def test_what_is_no_conversation_is_said(value: object, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        conversations.read(value)


def test_tools_and_what_is_not_to_be_learned_are_kept_with_the_messages() -> None:
    function = {"name": "add", "parameters": {"type": "object"}}
    whole = [{"type": "function", "function": function}]
    for tools in (whole, [function], json.dumps([function])):
        assert conversations.equipped(HI, tools) == [{**HI[0], "tools": whole}, HI[1]]
    assert conversations.equipped(HI, None) == conversations.equipped(HI, "[]") == HI
    for mark, learned in (
        ({"weight": 0}, False),
        ({"train": False}, False),
        ({"weight": 1.0}, True),
    ):
        read = conversations.read([HI[0], {**HI[1], **mark}])
        assert [*map(conversations.is_learned, read)] == [False, learned]


def test_a_system_column_opens_what_has_no_opening() -> None:
    opening = {"role": "system", "content": "Be brief."}
    assert conversations.opened(HI, "Be brief.") == [opening, *HI]
    assert conversations.opened([opening, *HI], "Be long.") == [opening, *HI]
    for said in ({"parts": [{"text": "Be brief."}]}, [{"text": "Be brief."}]):
        assert conversations.opened(HI, said) == [opening, *HI]
    assert conversations.opened(HI, None) == HI
