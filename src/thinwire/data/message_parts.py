"""Rewrites the messages of Anthropic, LLaMA-Factory and others in the form of chat templates."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

REASONING = ("reasoning_content", "reasoning", "thinking")
#: A message is learned unless one of the former is false or 0, or one of the latter is true.
_LEARNED = ("weight", "train", "loss", "loss_weight", "loss_mask", "training", "trainable", "learn")
_MASKED = ("masked", "mask", "ignore")
MARKS = (*_LEARNED, *_MASKED)
_MEDIA = ("image", "images", "image_url", "audio", "audios", "video", "videos")
_OF_PARTS = {"type", "text", "value", "content", "thought", "data", *REASONING}
_OF_PARTS |= {"id", "name", "input", "tool_use_id"}
_TRUTHS = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}


def truth(value: Any) -> bool | None:
    """Return the value of a flag in any spelling of JSON or a table, or None if it is not a
    flag."""
    return _TRUTHS.get(str(value).strip().lower()) if isinstance(value, str | int | float) else None


def rewritten(entry: Mapping[str, Any], speaker: str, said: str | None) -> list[dict[str, Any]]:
    """Return a message with its mask as ``weight``, and its typed parts as fields or as messages.

    Args:
        entry: The message.
        speaker: The key of its role.
        said: The key of its content, if it has any.

    Raises:
        ValueError: The message has an image, sound or video.
    """
    message = {key: value for key, value in entry.items() if value is not None or key == said}
    if media := next((key for key in _MEDIA if message.get(key)), None):
        raise ValueError(f"has a message with '{media}'; only texts can be trained on")
    flags = {key: flag for key in MARKS if (flag := truth(message.get(key))) is not None}
    message = {key: value for key, value in message.items() if key not in flags}
    if any(flag == (key in _MASKED) for key, flag in flags.items()):
        message["weight"] = False
    parts = None if said is None else message[said]
    is_json = isinstance(parts, Mapping) and not parts.keys() & {"parts", "content", "type"}
    if isinstance(parts, int | float) or (is_json and [*(parts or ())] != ["text"]):
        message[str(said)] = json.dumps(parts, ensure_ascii=False, default=str)
    if said is None or not isinstance(parts, list):
        return [message]
    results, message[said] = [], []
    for part in parts:
        kind = part.get("type") if isinstance(part, Mapping) else None
        if isinstance(part, Mapping):
            kind = "thinking" if part.get("thought") is True else kind
            others = {key for key, value in part.items() if value not in (None, [])} - _OF_PARTS
            unread = {f"{key} in a part": True for key in sorted(others)}  # so that it is counted
            message |= {} if kind == "tool_result" else unread
        if kind == "tool_result":
            call = {"tool_call_id": part.get("tool_use_id"), **unread}
            results.append({speaker: "tool", "content": _inside(part, "content") or "", **call})
        elif kind in ("tool_use", "tool_call"):
            function = {"name": part.get("name"), "arguments": _inside(part, "input") or {}}
            call = _inside(part) or {"id": part.get("id"), "function": function}
            message["tool_calls"] = [*message.get("tool_calls", ()), call]
        elif kind in REASONING:
            thought = str(_inside(part, str(kind)) or "")
            message[REASONING[0]] = message.get(REASONING[0], "") + thought
        elif kind in ("redacted_thinking", "tools"):
            message[str(kind)] = _inside(part, "data")
        else:
            is_text = kind in ("text", "input_text", "output_text")
            message[said].append(_inside(part) or "" if is_text else part)
    is_empty = not message[said] and message.keys() == {speaker, said}
    return results if results and is_empty else [*results, message]


def _inside(part: Mapping[str, Any], *keys: str) -> Any:
    return next((part[key] for key in (*keys, "text", "value") if part.get(key) is not None), None)
