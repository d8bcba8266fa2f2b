"""Reads the body of a request to ``/v1/chat/completions``, and refuses what can't be honoured."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any

from thinwire.data.conversations import ASSISTANT, SYSTEM, TEMPLATE_ARGUMENTS, TOOL, USER, Message
from thinwire.data.message_parts import REASONING

_MAX_STOPS = 16
_MAX_STOP_CHARS = 256
_MAX_QUOTED = 80  # characters of a name in an error
_ROLES = {role: role for role in (SYSTEM, USER, ASSISTANT, TOOL)} | {"developer": SYSTEM}
#: These fields change no answer.
_IGNORED = ("user", "metadata", "service_tier", "safety_identifier", "prompt_cache_key")
#: These are not implemented, so they are accepted only with a value that turns them off.
_OFF_VALUES: dict[str, tuple[Any, ...]] = {
    "n": (1,),
    "frequency_penalty": (0,),
    "presence_penalty": (0,),
    "repetition_penalty": (1,),
    "top_k": (0, -1),
    "min_p": (0,),
    "logit_bias": ({},),
    "logprobs": (False,),
    "top_logprobs": (0,),
    "response_format": ({"type": "text"},),
    "modalities": (["text"],),
    "store": (False,),
}
_KIND_NAMES = {
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    str: "a string",
    list: "an array",
    dict: "an object",
}


class ApiError(Exception):
    """An error that the client gets in OpenAI's form; ``param`` is the field that has caused it."""

    def __init__(
        self, status: int, message: str, param: str | None = None, code: str | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.param = param
        self.code = code

    def to_json(self) -> dict[str, Any]:
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        error = {"message": str(self), "type": kind, "param": self.param, "code": self.code}
        return {"error": error}


def refuse(field: str, reason: str) -> ApiError:
    """Return the error for a field with a bad value."""
    return ApiError(400, f"'{field}' {reason}.", field)


@dataclasses.dataclass(frozen=True)
class ChatRequest:
    """The fields of a request. None stands for the server's default.

    Attributes:
        messages: The conversation as chat templates take it. The first message has the ``tools``
            and the template's arguments only after ``make_chat``.
    """

    model: str | None
    messages: Sequence[Message]
    tools: Sequence[Mapping[str, Any]]
    allows_parallel_calls: bool
    template_arguments: Mapping[str, Any]
    max_tokens: int | None
    temperature: float | None
    top_p: float | None
    seed: int | None
    stop: Sequence[str]
    stream: bool
    include_usage: bool

    def make_chat(self, default_system: str) -> list[Message]:
        """Return the conversation with its tools. An empty system message stands for none."""
        messages = [*self.messages]
        if all(message["role"] != SYSTEM for message in messages):
            messages.insert(0, {"role": SYSTEM, "content": default_system})
        first, *others = [m for m in messages if m["role"] != SYSTEM or m["content"]]
        beside = {"tools": self.tools, TEMPLATE_ARGUMENTS: self.template_arguments}
        return [first | {name: value for name, value in beside.items() if value}, *others]


class _Fields:
    """The fields of a JSON object at ``path``, of which each has to be read. Null means absent."""

    def __init__(self, value: Any, path: str = "") -> None:
        if not isinstance(value, dict):
            raise refuse(path, "must be an object")
        self._unread = {name: item for name, item in value.items() if item is not None}
        self._prefix = f"{path}." if path else ""

    def refuse(self, name: str, reason: str) -> ApiError:
        return refuse(self._prefix + name[:_MAX_QUOTED], reason)

    def take(self, name: str, *kinds: type, is_required: bool = False) -> Any:
        """Return a field, which has one of these types if any are given, or else None."""
        value = self._unread.pop(name, None)
        if value is None and is_required:
            raise self.refuse(name, "is missing")
        is_number = type(value) is int and float in kinds
        if value is not None and kinds and type(value) not in kinds and not is_number:
            raise self.refuse(name, f"must be {' or '.join(_KIND_NAMES[kind] for kind in kinds)}")
        return value

    def take_number(self, name: str, kind: type, least: int, most: int) -> Any:
        value = self.take(name, kind)
        if value is not None and not least <= value <= most:
            raise self.refuse(name, f"must be from {least} to {most}")
        return value

    def take_objects(self, name: str) -> list[_Fields]:
        items = self.take(name, list) or []
        return [_Fields(item, f"{self._prefix}{name}[{k}]") for k, item in enumerate(items)]

    def take_function(self) -> _Fields:
        """Return the ``function`` of a tool or of a call."""
        if self.take("type", str) not in (None, "function"):
            raise self.refuse("type", "must be 'function'")
        return _Fields(self.take("function", is_required=True), f"{self._prefix}function")

    def refuse_unread(self) -> None:
        for name, value in self._unread.items():
            if value != []:
                raise self.refuse(name, "is not supported; leave it out")


def parse_request(body: bytes) -> ChatRequest:
    """Return the request in a body. Raises ApiError."""
    try:
        document = json.loads(body)
        json.dumps(document, ensure_ascii=False).encode()  # JSON can spell half a character.
    except (ValueError, RecursionError) as error:
        reason = "it is nested too deeply" if isinstance(error, RecursionError) else error
        raise ApiError(400, f"The body is not valid JSON: {reason}.") from None
    if not isinstance(document, dict):
        raise ApiError(400, "The body must be a JSON object with 'messages'.")
    fields = _Fields(document)
    for name in _IGNORED:
        fields.take(name)
    for name, values in _OFF_VALUES.items():
        if fields.take(name) not in (None, *values):
            raise refuse(name, f"is not supported, except as {json.dumps(values[0])}")
    messages = [*map(_parse_message, fields.take_objects("messages"))]
    if all(message["role"] == SYSTEM for message in messages):
        raise refuse("messages", "must have a message of the user")
    stream_options = _Fields(fields.take("stream_options") or {}, "stream_options")
    legacy_limit = fields.take_number("max_tokens", int, 1, 2**63)
    request = ChatRequest(
        model=fields.take("model", str),
        messages=messages,
        tools=_parse_tools(fields),
        allows_parallel_calls=fields.take("parallel_tool_calls", bool) is not False,
        template_arguments=fields.take(TEMPLATE_ARGUMENTS, dict) or {},
        max_tokens=fields.take_number("max_completion_tokens", int, 1, 2**63) or legacy_limit,
        temperature=fields.take_number("temperature", float, 0, 2),
        top_p=fields.take_number("top_p", float, 0, 1),
        seed=fields.take("seed", int),
        stop=_parse_stop(fields),
        stream=bool(fields.take("stream", bool)),
        include_usage=bool(stream_options.take("include_usage", bool)),
    )
    fields.refuse_unread()
    return request


def _parse_stop(fields: _Fields) -> list[str]:
    stop = fields.take("stop", str, list) or []
    texts = [stop] if isinstance(stop, str) else stop
    are_valid = all(isinstance(text, str) and 0 < len(text) <= _MAX_STOP_CHARS for text in texts)
    if len(texts) > _MAX_STOPS or not are_valid:
        limit = f"{_MAX_STOPS} strings of 1 to {_MAX_STOP_CHARS} characters"
        raise refuse("stop", f"must have at most {limit}")
    return texts


def _parse_tools(fields: _Fields) -> list[dict[str, Any]]:
    tools = []
    for tool in fields.take_objects("tools"):
        function = tool.take_function()
        if function.take("strict", bool):
            raise function.refuse("strict", "is not supported, since decoding is not constrained")
        described = {
            "name": function.take("name", str, is_required=True),
            "description": function.take("description", str),
            "parameters": function.take("parameters", dict),
        }
        given = {name: value for name, value in described.items() if value is not None}
        tools.append({"type": "function", "function": given})
    choice = fields.take("tool_choice")
    if choice not in (None, "auto", "none"):
        raise refuse("tool_choice", "must be 'auto' or 'none', since no call can be forced")
    return [] if choice == "none" else tools


def _parse_message(fields: _Fields) -> Message:
    role = fields.take("role", str, is_required=True)
    if role not in _ROLES:
        raise fields.refuse("role", f"must be one of {', '.join(_ROLES)}")
    content = fields.take("content", str, list, is_required=role != ASSISTANT) or ""
    if isinstance(content, list):
        if not all(map(_is_text_part, content)):
            raise fields.refuse("content", "can only have parts of the type 'text'")
        content = "".join(part["text"] for part in content)
    message: Message = {"role": _ROLES[role], "content": content}
    for name in ("name", "tool_call_id", *REASONING):
        text = fields.take(name, str)
        if text:  # A template knows one of the names for a thought.
            message |= dict.fromkeys(REASONING if name in REASONING else [name], text)
    calls = [*map(_parse_call, fields.take_objects("tool_calls"))]
    if calls:
        message["tool_calls"] = calls
    fields.refuse_unread()
    return message


def _is_text_part(part: Any) -> bool:
    is_text = isinstance(part, dict) and part.get("type") == "text"
    return is_text and isinstance(part.get("text"), str)


def _parse_call(call: _Fields) -> dict[str, Any]:
    """Return an earlier call of a tool. Templates take its arguments as an object."""
    function = call.take_function()
    name = function.take("name", str, is_required=True)
    arguments = function.take("arguments", str, dict) or {}
    try:
        arguments = {**json.loads(arguments)} if isinstance(arguments, str) else arguments
    except (ValueError, TypeError, RecursionError):
        raise function.refuse("arguments", "must be the JSON of an object") from None
    function_call = {"name": name, "arguments": arguments}
    return {"id": call.take("id", str) or "", "type": "function", "function": function_call}
