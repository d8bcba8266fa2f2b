"""Rewrites the messages of OpenAI, Anthropic, Gemini and others in the form of chat templates."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from thinwire.app.data import image_values
from thinwire.app.data.broken_rows import CellError
from thinwire.utils.console.words import counted

REASONING = ("reasoning_content", "reasoning", "thinking")
#: A message is learned unless one of the former is false or 0, or one of the latter is true.
_LEARNED = ("weight", "train", "loss", "loss_weight", "loss_mask", "training", "trainable", "learn")
_MASKED = ("masked", "mask", "ignore")
MARKS = (*_LEARNED, *_MASKED)
_MEDIA = ("image", "images", "image_url", "audio", "audios", "video", "videos")
_IMAGE_KEYS = ("image", "images", "image_url", "image_path", "image_paths")
_OF_PARTS = {"type", "text", "value", "content", "thought", "data", *REASONING}
_OF_PARTS |= {"id", "name", "input", "tool_use_id"}
#: The names that files have for the arguments of a call.
ARGUMENT_KEYS = ("arguments", "input", "args", "parameters")
_TEXT_TYPES = (
    None,
    "text",
    "input_text",
    "output_text",
    "summary_text",
    "reasoning_text",
    "refusal",
)
_TEXT_KEYS = ("text", "value", "content", "refusal", "summary", *REASONING)
_RESULT_KEYS = ("content", "response", "result", "output", "text", "value")
_CALL_IDS = ("tool_use_id", "tool_call_id", "call_id", "toolUseId", "toolCallId", "id")
#: The names of calls and results. Gemini and Bedrock have no types, but wrap a part in such a key.
_CALLS = ("tool_use", "tool_call", "tool-call", "function_call", "functionCall", "toolUse")
_RESULTS = ("tool_result", "tool-result", "function_response", "functionResponse", "toolResult")
#: These keys say something about a part, so a part that has no others is empty rather than unknown.
_ABOUT = {"type", "id", "index", "thought", "cache_control", "is_error", "status", "signature"}
_ABOUT |= {"thoughtSignature", "thought_signature", "encrypted_content"}
_TRUTHS = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}


def parse_flag(value: Any) -> bool | None:
    """Return the value of a flag in any spelling of JSON or a table, or None if it is not a
    flag."""
    return _TRUTHS.get(str(value).strip().lower()) if isinstance(value, str | int | float) else None


def rewrite(entry: Mapping[str, Any], speaker: str, said: str | None) -> list[dict[str, Any]]:
    """Return a message with its mask as ``weight``, and its typed parts as fields or as messages.

    Args:
        entry: The message.
        speaker: The key of its role.
        said: The key of its content, if it has any.

    Raises:
        ValueError: The message has sound or video, or a part in an unknown form.
    """
    message = {key: value for key, value in entry.items() if value is not None or key == said}
    if said is not None:
        _convert_images(message, said)
    if media := next((key for key in _MEDIA if message.get(key)), None):
        raise ValueError(f"has a message with '{media}', which can't be trained on")
    flags = {key: flag for key in MARKS if (flag := parse_flag(message.get(key))) is not None}
    message = {key: value for key, value in message.items() if key not in flags}
    if any(flag == (key in _MASKED) for key, flag in flags.items()):
        message["weight"] = False
    parts = None if said is None else message[said]
    is_json = isinstance(parts, Mapping) and not parts.keys() & {"parts", "content", "type"}
    if isinstance(parts, int | float) or (is_json and [*(parts or ())] != ["text"]):
        message[str(said)] = json.dumps(parts, ensure_ascii=False, default=str)
    elif isinstance(parts, Mapping):
        parts = [parts] if "type" in parts else parts.get("parts", parts)
    if said is None or not isinstance(parts, list):
        return [message]
    return _unpack_parts(message | {said: []}, parts, speaker, said)


def _convert_images(message: dict[str, Any], said: str) -> None:
    """Write the images of a message into its text, where the reader of its row finds them."""
    # Ollama lists the images beside the text.
    keys = [
        key for key in _IMAGE_KEYS if key in message and image_values.list_sources(message[key])
    ]
    content = message[said]
    if image_values.is_image_part(content):
        content = [content]
    if not isinstance(content, list) and not (keys and isinstance(content, str)):
        return
    parts = [*map(image_values.write_part, image_values.list_sources([*map(message.pop, keys)]))]
    if isinstance(content, list):
        message[said] = [*parts, *map(image_values.convert_part, content)]
    elif image_values.TAG in content:
        first, *others = content.split(image_values.TAG)
        if len(others) != len(parts):
            marks = counted(len(others), f"{image_values.TAG} mark")
            fault = f"has a message with {marks}, but {counted(len(parts), 'image')}"
            raise CellError(fault, "marks that don't match the images")
        message[said] = first + "".join(map(str.__add__, parts, others))
    else:
        message[said] = "".join(parts) + content


def _unpack_parts(
    message: dict[str, Any], parts: list[Any], speaker: str, said: str
) -> list[dict[str, Any]]:
    """Add its parts to a message; the results of tools become messages that precede it."""
    results = []
    for part in map(_normalize_part, parts):
        kind = part.get("type") if isinstance(part, Mapping) else None
        if isinstance(part, Mapping):
            kind = "thinking" if part.get("thought") is True else kind
            others = {key for key, value in part.items() if value not in (None, [])} - _OF_PARTS
            unread = {f"{key} in a part": True for key in sorted(others)}  # so that it is counted
            message |= {} if kind == "tool_result" else unread
        if kind == "tool_result":
            call = {"tool_call_id": part.get("tool_use_id"), **unread, "name": part.get("name")}
            results.append({speaker: "tool", "content": _get_value(part, "content") or "", **call})
        elif kind in ("tool_use", "tool_call"):
            function = {"name": part.get("name"), "arguments": _get_value(part, "input") or {}}
            call = _get_value(part) or {"id": part.get("id"), "function": function}
            message["tool_calls"] = [*message.get("tool_calls", ()), call]
        elif kind in REASONING:
            thought = str(_get_value(part, str(kind)) or "")
            message[REASONING[0]] = message.get(REASONING[0], "") + thought
        elif kind in ("redacted_thinking", "tools"):
            message[str(kind)] = _get_value(part, "data")
        else:
            is_text = kind in ("text", "input_text", "output_text")
            message[said].append(_get_value(part) or "" if is_text else part)
    says_more = message[said] or message.keys() & {"tool_calls", *REASONING}
    if results and not says_more:
        fields = {key: value for key, value in message.items() if key not in (speaker, said)}
        return [fields | result for result in results]
    is_empty = not message[said] and message.keys() == {speaker, said}
    return results if results and is_empty else [*results, message]


def _normalize_part(given: Any) -> Any:
    """Return a part as Anthropic writes it, with the keys that are not read, which get counted."""
    if not isinstance(given, Mapping):
        return given
    part = _drop_empty(given)
    kind = part.get("type")
    for key in (*_CALLS, *_RESULTS, "function"):
        if isinstance(part.get(key), Mapping):
            inner = _drop_empty(part.pop(key))
            part |= inner
            kind = "tool_call" if key == "function" else key
    if kind in ("redacted_thinking", "tools"):
        return {"type": kind, "data": _pop_value(part, ("data", *_TEXT_KEYS))} | part
    if kind in (*_CALLS, *_RESULTS):
        number = next((part.pop(key) for key in _CALL_IDS if key in part), None)
        name = part.pop("name", None) or part.pop("toolName", None)
        if kind in _RESULTS:
            read = {"tool_use_id": number, "content": format_result(_pop_value(part, _RESULT_KEYS))}
            return part | read | {"type": "tool_result", "name": name}
        if name is None:  # LLaMA-Factory has the whole call as JSON.
            read = {"value": _pop_value(part, _TEXT_KEYS)}
        else:
            read = {"id": number, "name": name, "input": _pop_value(part, ARGUMENT_KEYS)}
        return part | read | {"type": "tool_use"}
    if kind not in (*_TEXT_TYPES, *REASONING):
        raise ValueError(f"has a part of type {kind}, which can't be trained on")
    text = join_text(_pop_value(part, _TEXT_KEYS))
    return part | {"type": "thinking" if kind in REASONING else "text", "text": text}


def _drop_empty(part: Mapping[str, Any]) -> dict[str, Any]:
    """Return a part without the empty keys that a table gives it for the sake of other parts."""
    return {key: value for key, value in part.items() if value not in (None, "")}


def _pop_value(part: dict[str, Any], keys: tuple[str, ...]) -> Any:
    """Remove from a part the value that one of the keys has, and return it; None if it is empty.

    Raises:
        ValueError: Several keys have different values, or only unknown keys have any.
    """
    found = {key: part.pop(key) for key in keys if key in part}
    values = [value for value in found.values() if value != []]
    if any(value != values[0] for value in values):
        raise ValueError(f"has a part with both {' and '.join(found)}; keep one of them")
    unknown = [key for key, value in part.items() if key not in _ABOUT and value != []]
    if unknown and not values:
        raise ValueError(
            f"has a part with '{unknown[0]}' instead of '{keys[0]}', which can't be trained on"
        )
    return next(iter(values or found.values()), None)


def is_part(value: Any) -> bool:
    """Return whether a value is a part of a message, by its type or by the key that wraps it."""
    if not isinstance(value, Mapping):
        return False
    if "type" in value:
        return value["type"] in (*_TEXT_TYPES, *REASONING, *_CALLS, *_RESULTS, *_MEDIA)
    return [*value] == ["text"] or any(key in value for key in (*_CALLS, *_RESULTS))


def join_text(value: Any) -> str:
    """Return the text of a value that may be a part or a list of parts, as thoughts can be."""
    if isinstance(value, list):
        return "".join(map(join_text, value))
    if isinstance(value, Mapping):
        part = _normalize_part(value)
        if part["type"] != "text":
            raise ValueError(f"has a part of type {part['type']} where a text belongs")
        return str(part["text"])
    if isinstance(value, bytes):
        raise ValueError("has bytes where a text belongs")
    return "" if value is None else str(value)


def format_result(value: Any) -> str:
    """Return the result of a tool as a text, which is its JSON unless it consists of parts."""
    if is_tool_data(value) or isinstance(value, Mapping):
        return json.dumps(value, ensure_ascii=False, default=str)
    return join_text(value)


def is_tool_data(result: Any) -> bool:
    """Return whether the result of a tool is a number or a list of its data, rather than parts."""
    if not isinstance(result, list):
        return isinstance(result, int | float)
    if result and all(isinstance(value, str) for value in result):
        return False
    keys = {"type", "text", "inlineData", "inline_data", *_RESULTS, *_MEDIA}
    return not any(isinstance(value, Mapping) and value.keys() & keys for value in result)


def _get_value(part: Mapping[str, Any], *keys: str) -> Any:
    return next((part[key] for key in (*keys, "text", "value") if part.get(key) is not None), None)
