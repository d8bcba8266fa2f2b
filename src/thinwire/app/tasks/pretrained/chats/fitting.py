"""Rewrites a client's chat where a template would refuse it, or would silently drop a part."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Sequence

from thinwire.app.data.conversations import ASSISTANT, SYSTEM, TOOL, USER, Message, reasoning_of
from thinwire.app.data.message_parts import REASONING
from thinwire.app.tasks.pretrained.chats import schemas, tool_calls
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate
from thinwire.app.tasks.pretrained.chats.tool_calls import Tools

_SYSTEM_MARK = "probe4x7s"


def fit_chat(template: ChatTemplate, messages: Sequence[Message], tools: Tools) -> list[Message]:
    """Return a chat that a template writes whole. Its first message has the tools."""
    if any(message["role"] == TOOL or "tool_calls" in message for message in messages):
        messages = _fit_calls(template, messages)
    if tools:
        fitted = _fit_tools(template, tools)
        text = _render_tools(template, fitted)
        if text and text == _render_tools(template, ()):  # It knows no tools.
            messages = _list_tools_as_text(messages, tools)
            fitted = ()
        tools = fitted
    return _add_tools(_place_system_messages(template, messages, tools), tools)


def _add_tools(messages: Sequence[Message], tools: Tools) -> list[Message]:
    first, *others = messages
    return [first | {"tools": [*tools]} if tools else first, *others]


def _render_tools(template: ChatTemplate, tools: Tools) -> str:
    """Return the prompt of a question with these tools, or "" if the template refuses them."""
    with contextlib.suppress(TemplateError):
        return template.render(_add_tools([{"role": USER, "content": "a"}], tools), prompt=True)
    return ""


def _fit_tools(template: ChatTemplate, tools: Tools) -> Tools:
    text = _render_tools(template, tools)
    schema = json.dumps(tools)
    # A template that does not copy a schema shows the model no type behind these keywords.
    if text and not any(word in schema and word not in text for word in ("$ref", "anyOf")):
        return tools
    defaults = {"description": "", "parameters": {"type": "object", "properties": {}}}
    functions = [defaults | tool["function"] for tool in tools]
    for function in functions:
        function["parameters"] = schemas.prepare_for_template(function["parameters"])
    return [{"type": "function", "function": function} for function in functions]


def _list_tools_as_text(messages: Sequence[Message], tools: Tools) -> list[Message]:
    """Return a chat whose first system message also describes the tools."""
    lines = [json.dumps(tool["function"], ensure_ascii=False) for tool in tools]
    listing = {"role": SYSTEM, "content": "\n".join(["You can call these tools:", *lines])}
    count = len([*itertools.takewhile(lambda message: message["role"] == SYSTEM, messages)])
    joined = {"role": SYSTEM, "content": _join_contents([*messages[:count], listing])}
    return [joined, *messages[count:]]


def _fit_calls(template: ChatTemplate, messages: Sequence[Message]) -> Sequence[Message]:
    messages = _order_results(messages)
    if not tool_calls.writes_calls(template):
        return _write_calls_as_text(messages)
    if not tool_calls.writes_calls(template, count=2):
        messages = _separate_calls(messages)
    if not tool_calls.writes_calls(template, content="a", reasoning_content="b"):  # as gpt-oss's
        messages = [*map(_move_text_into_thought, messages)]
    return messages


def _order_results(messages: Sequence[Message]) -> list[Message]:
    """Return a chat whose results follow their calls at once, and in their order.

    Templates match the two by their places, and may drop a result that stands elsewhere.
    """
    groups: list[list[Message]] = []
    calling = None  # the last group that begins with calls
    for message in messages:
        if message["role"] != TOOL:
            groups.append([message])
            calling = groups[-1] if message.get("tool_calls") else calling
        elif calling is None:  # The client has cut the call from the history.
            groups.append([{"role": USER, "content": message["content"]}])
        else:
            calling.append(message)
    ordered = []
    for first, *results in groups:
        ids = [call.get("id") for call in first.get("tool_calls", ())]
        if all(result.get("tool_call_id") in ids for result in results):
            results.sort(key=lambda result: ids.index(result.get("tool_call_id")))
        ordered += [first, *results]
    return ordered


def _separate_calls(messages: Sequence[Message]) -> list[Message]:
    """Return a chat in which each further call of an answer stands alone before its result."""
    separated: list[Message] = []
    waiting: list[Message] = []
    for message in messages:
        if message["role"] == TOOL:
            is_due = waiting and separated[-1]["role"] == TOOL
            separated += [waiting.pop(0), message] if is_due else [message]
            continue
        calls = message.get("tool_calls", [])
        separated += [*waiting, message | {"tool_calls": calls[:1]} if calls else message]
        waiting = [{"role": ASSISTANT, "content": "", "tool_calls": [call]} for call in calls[1:]]
    return separated + waiting


def _move_text_into_thought(message: Message) -> Message:
    if not (message.get("tool_calls") and message["content"] and reasoning_of(message)):
        return message
    thought = f"{reasoning_of(message)}\n\n{message['content']}"
    return message | dict.fromkeys(REASONING, thought) | {"content": ""}


def _write_calls_as_text(messages: Sequence[Message]) -> list[Message]:
    """Return a chat in which answers have their calls as text, and the user gives the results."""
    written = []
    for is_result, group in itertools.groupby(messages, lambda message: message["role"] == TOOL):
        if is_result:
            written.append({"role": USER, "content": _join_contents([*group])})
            continue
        for message in map(dict, group):
            functions = (call["function"] for call in message.pop("tool_calls", ()))
            calls = [tool_calls.write_plain_call(x["name"], x["arguments"]) for x in functions]
            text = "\n".join(filter(None, [message["content"], *calls]))
            written.append(message | {"content": text})
    return written


def _place_system_messages(
    template: ChatTemplate, messages: Sequence[Message], tools: Tools
) -> Sequence[Message]:
    """Return a chat whose system messages are where the template writes them all."""
    systems = [message for message in messages if message["role"] == SYSTEM]
    if not systems or _writes_systems(template, messages, tools):
        return messages
    others = [message for message in messages if message["role"] != SYSTEM]
    joined = [{"role": SYSTEM, "content": _join_contents(systems)}, *others]
    if _writes_systems(template, joined, tools):
        return joined
    # The template knows no system messages, or refuses the chat for a reason that it will name.
    if others[0]["role"] == USER:
        return [others[0] | {"content": _join_contents([*systems, others[0]])}, *others[1:]]
    return [{"role": USER, "content": _join_contents(systems)}, *others]


def _writes_systems(template: ChatTemplate, messages: Sequence[Message], tools: Tools) -> bool:
    marks = {at: f"{_SYSTEM_MARK}{at}s" for at, m in enumerate(messages) if m["role"] == SYSTEM}
    marked = [m | {"content": m["content"] + marks.get(at, "")} for at, m in enumerate(messages)]
    with contextlib.suppress(TemplateError):
        text = template.render(_add_tools(marked, tools), prompt=True)
        return all(mark in text for mark in marks.values())
    return False


def _join_contents(messages: Sequence[Message]) -> str:
    return "\n\n".join(message["content"] for message in messages)
