"""Conversations in all the forms that people have become the same messages."""

from __future__ import annotations

import json

import pytest

from thinwire.app.data import conversations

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
        [{**m, "content": [{"type": "text", "content": m["content"]}]} for m in HI],  # torchtune
        [{**m, "content": [{"type": "text", "text": "", "content": m["content"]}]} for m in HI],
        [{**m, "content": [{"content": m["content"]}]} for m in HI],
        [{**m, "content": [{"type": "text", "text": {"value": m["content"]}}]} for m in HI],
        [{**m, "content": {"type": "input_text", "text": m["content"]}} for m in HI],
        [
            HI[0],
            {**HI[1], "content": [{"type": "output_text", "text": "Hello", "annotations": []}]},
        ],
        [HI[0], {**HI[1], "content": [{"type": "refusal", "refusal": "Hello"}]}],
        [HI[0], {**HI[1], "content": None, "refusal": "Hello"}],
        [HI[0], {"role": "assistant", "refusal": "Hello"}],
        [{"role": "system"}, *HI],
        [{"role": "developer", "content": [], "weight": 0}, *HI],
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
            [{"role": "user", "content": [{"type": "video_url", "video_url": "x"}]}],
            "has a part of type video_url, which can't be trained on",
        ),
    ],
)
def test_what_is_no_conversation_is_said(value: object, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        conversations.read(value)


@pytest.mark.parametrize(
    ("part", "says"),
    [
        ({"type": "text", "body": "Hi"}, "part with 'body' instead of 'text'"),
        ({"type": "text", "text": "", "data": "Hi"}, "part with 'data'"),
        ({"type": "text", "text": "Hi", "content": "Bye"}, "both text and content"),
        ({"type": "thinking", "steps": "Hm"}, "part with 'steps'"),
        ({"type": "tool_result", "payload": "3"}, "part with 'payload'"),
        ({"type": "tool_use", "name": "add", "values": {"a": 2}}, "part with 'values'"),
        ({"type": "video", "content": "a.mp4"}, "part of type video"),
        ({"type": "input_audio", "text": "", "audio_url": "a.mp4"}, "part of type input_audio"),
        ({"type": "tool_result", "content": [{"type": "video", "text": ""}]}, "of type video"),
        ({"text": "", "inlineData": {"data": "AA"}}, "part with 'inlineData'"),
    ],
)
def test_an_unknown_part_is_refused_rather_than_empty(part: object, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        conversations.read([{"role": "user", "content": ["Hi", part]}, HI[1]])


def test_a_system_message_with_an_unknown_key_is_refused() -> None:
    with pytest.raises(ValueError, match="no text in message 1, only role, rules"):
        conversations.read([{"role": "system", "rules": ["Be brief."]}, *HI])


@pytest.mark.parametrize("role", ["user", "assistant"])
@pytest.mark.parametrize(
    "said", [{}, {"content": None, "name": "A"}, {"content": []}, {"content": [{"type": "text"}]}]
)
def test_a_turn_without_a_text_leaves_its_row_out(role: str, said: dict[str, object]) -> None:
    with pytest.raises(conversations.EmptyError):
        conversations.read([*HI, {"role": role, **said}])


@pytest.mark.parametrize(
    "part",
    [
        {"type": "thinking", "content": "Hm"},
        {"type": "thinking", "thinking": [{"type": "text", "text": "Hm"}]},
        {"type": "reasoning", "summary": [{"type": "summary_text", "text": "Hm"}]},
        {"text": "Hm", "thought": True},
    ],
)
def test_a_thought_in_a_part_is_the_reasoning(part: object) -> None:
    read = conversations.read([HI[0], {"role": "assistant", "content": [part, "Hello"]}])
    assert read == [HI[0], {**HI[1], "reasoning_content": "Hm"}]


ADD = {"type": "function", "function": {"name": "add", "arguments": {"a": 2}}}
TWICE = {"name": "add", "arguments": json.dumps(json.dumps({"a": 2}))}


@pytest.mark.parametrize(
    "said",
    [
        {"tool_calls": [{"function": TWICE}]},
        {"tool_calls": [{"name": "add", "args": {"a": 2}}]},
        {"content": [{"type": "tool_call", **TWICE}]},
        {"content": [ADD]},
        {"content": [{"type": "tool_call", "value": json.dumps(ADD["function"])}]},
        {"parts": [{"functionCall": {"name": "add", "args": {"a": 2}}}]},
    ],
)
def test_a_call_keeps_its_arguments(said: dict[str, object]) -> None:
    read = conversations.read([HI[0], {"role": "assistant", **said}])
    assert read[1] == {"role": "assistant", "content": "", "tool_calls": [ADD]}


def test_damaged_arguments_are_refused_with_the_name_of_their_tool() -> None:
    call = {"name": "add", "arguments": json.dumps('{"a": ')}
    with pytest.raises(ValueError, match="call of add whose arguments are not JSON"):
        conversations.read([HI[0], {"role": "assistant", "tool_calls": [call]}])


@pytest.mark.parametrize("result", [{"sum": 3}, [{"sum": 3}], [], 0])
def test_a_result_that_is_no_text_becomes_json(result: object) -> None:
    expected = [{"role": "tool", "content": json.dumps(result), "name": "add"}]
    part = {"functionResponse": {"name": "add", "response": result}}
    assert conversations.read([{"role": "user", "parts": [part]}]) == expected
    assert conversations.read([{"role": "tool", "content": result, "name": "add"}]) == expected


def test_the_functions_that_gemini_groups_are_tools() -> None:
    first, _ = conversations.add_tools(HI, [{"functionDeclarations": [{"name": "add"}]}])
    assert first["tools"] == [{"type": "function", "function": {"name": "add"}}]


def test_a_system_message_without_a_text_keeps_its_tools() -> None:
    opening = {"role": "system", "content": None, "tools": [{"name": "add"}]}
    tools = [{"type": "function", "function": {"name": "add"}}]
    assert conversations.read([opening, *HI])[0]["tools"] == tools


def test_tools_and_what_is_not_to_be_learned_are_kept_with_the_messages() -> None:
    function = {"name": "add", "parameters": {"type": "object"}}
    whole = [{"type": "function", "function": function}]
    for tools in (whole, [function], json.dumps([function])):
        assert conversations.add_tools(HI, tools) == [{**HI[0], "tools": whole}, HI[1]]
    assert conversations.add_tools(HI, None) == conversations.add_tools(HI, "[]") == HI
    for mark, learned in (
        ({"weight": 0}, False),
        ({"train": False}, False),
        ({"weight": 1.0}, True),
    ):
        read = conversations.read([HI[0], {**HI[1], **mark}])
        assert [*map(conversations.is_learned, read)] == [False, learned]


def test_a_system_column_opens_what_has_no_opening() -> None:
    opening = {"role": "system", "content": "Be brief."}
    assert conversations.add_system(HI, "Be brief.") == [opening, *HI]
    assert conversations.add_system([opening, *HI], "Be long.") == [opening, *HI]
    for said in ({"parts": [{"text": "Be brief."}]}, [{"text": "Be brief."}]):
        assert conversations.add_system(HI, said) == [opening, *HI]
    assert conversations.add_system(HI, None) == HI


CALL = {"name": "fare", "arguments": {"zones": 2}}
SWIFT_CALL = {"role": "tool_call", "content": json.dumps(CALL)}
OPENAI_CALL = {"type": "function", "function": CALL}


def test_the_text_and_the_calls_of_a_turn_are_one_message():
    result = {"role": "tool", "content": "3"}
    assert conversations.read([*HI, SWIFT_CALL, SWIFT_CALL, result, SWIFT_CALL]) == [
        HI[0],
        HI[1] | {"tool_calls": [OPENAI_CALL] * 2},
        result,
        {"role": "assistant", "content": "", "tool_calls": [OPENAI_CALL]},
    ]


@pytest.mark.parametrize(
    ("first", "second"),
    [({"loss": False}, {}), ({}, {"loss": False}), ({"thinking": "a"}, {"reasoning": "b"})],
)
def test_a_call_stays_apart_if_joining_would_lose_a_mask_or_a_thought(first, second):
    assert len(conversations.read([HI[0], HI[1] | first, SWIFT_CALL | second])) == 3


def test_messages_as_texts_are_not_alternating_turns():
    chat = [{"role": "system", "content": "Be brief."}, *HI]
    assert conversations.read([json.dumps(message) for message in chat]) == chat


@pytest.mark.parametrize("whole", [[], [json.dumps(HI[0])]])
def test_a_damaged_message_as_text_is_refused(whole):
    with pytest.raises(ValueError, match="message"):
        conversations.read([*whole, json.dumps(HI[1])[:-2]])
