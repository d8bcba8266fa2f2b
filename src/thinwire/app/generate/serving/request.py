"""Reads the body of a request to ``/v1/chat/completions``.

Clients send many fields that they can do without, so an unknown field is only noted. A request is
refused if its answer would have another form than it asks for.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from thinwire.app.data.conversations import (
    ASSISTANT,
    SYSTEM,
    TEMPLATE_ARGUMENTS,
    TOOL,
    USER,
    Message,
)
from thinwire.app.data.message_parts import REASONING
from thinwire.models.generate.messages import MAX_TOP_K

_MAX_DEPTH = 100  # of a body, far below that at which a template would run out of stack
#: The server answers nobody while it reads a request, which takes some microseconds for each value.
_MAX_VALUES = 100_000
_MAX_OBJECTS = 4096  # messages, tools, or calls of a message; templates may compare all pairs
_MAX_STOPS = 16
_MAX_STOP_CHARS = 256
_MAX_QUOTED = 80  # characters of a name in an error
_ROLES = {role: role for role in (SYSTEM, USER, ASSISTANT, TOOL)} | {"developer": SYSTEM}
#: With other values, these ask for an answer of another form.
_FIXED_VALUES: dict[str, tuple[Any, ...]] = {
    "n": (1,),
    "logprobs": (False, 0),
    "top_logprobs": (0,),
    "modalities": (["text"],),
    "audio": (None,),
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
    return ApiError(400, f"'{field}' {reason.rstrip('.')}.", field)


def refuse_length(limit: str) -> ApiError:
    """Return the error for too long a prompt. LiteLLM recognizes it by its first words."""
    message = f"This model's maximum context length is {limit}."
    return ApiError(400, message, "messages", "context_length_exceeded")


@dataclasses.dataclass(frozen=True)
class ChatRequest:
    """The fields of a request. None stands for the server's default.

    Attributes:
        tools: The tools that the model is shown.
        required_tools: If a call is required, the tools of which it may be.
        schema: The JSON schema that the answer has to follow.
        sampling: The values that the request has for the fields of ``Sampling``.
        notes: A line on each field that has no effect, or not its whole effect.
    """

    model: str | None
    messages: Sequence[Message]
    tools: Sequence[Mapping[str, Any]]
    required_tools: Sequence[Mapping[str, Any]]
    allows_parallel_calls: bool
    schema: Mapping[str, Any] | None
    template_arguments: Mapping[str, Any]
    reasoning_effort: str | None
    max_tokens: int | None
    sampling: Mapping[str, Any]
    stop: Sequence[str]
    stream: bool
    include_usage: bool
    notes: Sequence[str]

    @property
    def callable_tools(self) -> Sequence[Mapping[str, Any]]:
        """The tools that the answer may call."""
        return self.required_tools or self.tools

    @property
    def enforced_field(self) -> str | None:
        """The field that a grammar has to enforce, if there is one."""
        if self.required_tools:
            return "tool_choice"
        return None if self.schema is None else "response_format"


class _Fields:
    """The fields of a JSON object at ``path``. Null means absent."""

    def __init__(self, value: Any, path: str = "") -> None:
        if not isinstance(value, dict):
            raise refuse(path, "must be an object")
        self._unread = {name: item for name, item in value.items() if item is not None}
        self._prefix = f"{path}." if path else ""
        self._members: list[_Fields] = []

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

    def take_object(self, name: str, is_required: bool = False) -> _Fields:
        return self.open_object(name, self.take(name, dict, is_required=is_required) or {})

    def take_objects(self, name: str) -> list[_Fields]:
        items = self.take(name, list) or []
        if len(items) > _MAX_OBJECTS:
            raise self.refuse(name, f"must have at most {_MAX_OBJECTS} items")
        return [self.open_object(f"{name}[{k}]", item) for k, item in enumerate(items)]

    def open_object(self, name: str, value: Any) -> _Fields:
        """Return the fields of a value that was taken under this name."""
        self._members.append(_Fields(value, self._prefix + name))
        return self._members[-1]

    def take_function(self) -> _Fields:
        """Return the ``function`` of a tool or of a call."""
        if self.take("type", str) not in (None, "function"):
            raise self.refuse("type", "must be 'function'")
        return self.take_object("function", is_required=True)

    def iter_unread(self) -> Iterator[str]:
        """Yield the names of the fields that were not taken, without their places in arrays."""
        prefix = re.sub(r"\[\d+\]", "", self._prefix)
        yield from (prefix + name[:_MAX_QUOTED] for name, x in self._unread.items() if x != [])
        for member in self._members:
            yield from member.iter_unread()


class _JsonLoader:
    """Loads a body and the JSON in its strings, which share one limit on their values."""

    def __init__(self) -> None:
        self._values = 0

    def load_object(self, text: bytes | str) -> dict[str, Any]:
        """Return a JSON object that a template and a tokenizer can take. Raises ValueError."""
        too_deep = ValueError(f"it is nested more than {_MAX_DEPTH} levels deep")
        try:
            document = json.loads(text)
            json.dumps(document, ensure_ascii=False).encode()  # JSON can spell half a character.
        except RecursionError:
            raise too_deep from None
        if not isinstance(document, dict):
            raise ValueError("it has no braces around it")
        level: list[Any] = [document]
        for _ in range(_MAX_DEPTH):
            self._values += sum(map(len, level))
            if self._values > _MAX_VALUES:
                raise ValueError(f"the request has more than {_MAX_VALUES:,} values")
            values = (
                x for item in level for x in (item.values() if isinstance(item, dict) else item)
            )
            level = [value for value in values if isinstance(value, dict | list)]
            if not level:
                return document
        raise too_deep


def parse_request(body: bytes) -> ChatRequest:
    """Return the request in a body. Raises ApiError."""
    loader = _JsonLoader()
    try:
        fields = _Fields(loader.load_object(body))
    except ValueError as error:
        raise ApiError(400, f"The body is not a valid JSON object: {error}.") from None
    for name, values in _FIXED_VALUES.items():
        if fields.take(name) not in (None, *values):
            raise refuse(name, f"is not supported, except as {json.dumps(values[0])}")
    messages = [_parse_message(message, loader) for message in fields.take_objects("messages")]
    if all(message["role"] == SYSTEM for message in messages):
        raise refuse("messages", "must have a message of the user")
    notes: list[str] = []
    tools, required_tools = _choose_tools(fields, [*_parse_tools(fields, notes)])
    legacy_limit = fields.take_number("max_tokens", int, 1, 2**63)
    request = ChatRequest(
        model=fields.take("model", str),
        messages=messages,
        tools=tools,
        required_tools=required_tools,
        allows_parallel_calls=fields.take("parallel_tool_calls", bool) is not False,
        schema=_parse_schema(fields.take_object("response_format")),
        template_arguments=fields.take(TEMPLATE_ARGUMENTS, dict) or {},
        reasoning_effort=fields.take("reasoning_effort", str),
        max_tokens=fields.take_number("max_completion_tokens", int, 1, 2**63) or legacy_limit,
        sampling=_parse_sampling(fields),
        stop=_parse_stop(fields),
        stream=bool(fields.take("stream", bool)),
        include_usage=bool(fields.take_object("stream_options").take("include_usage", bool)),
        notes=notes,
    )
    notes += [f"the field '{name}' is ignored" for name in dict.fromkeys(fields.iter_unread())]
    return request


def _parse_sampling(fields: _Fields) -> dict[str, Any]:
    sampling = {
        "temperature": fields.take_number("temperature", float, 0, 2),
        "top_p": fields.take_number("top_p", float, 0, 1),
        "top_k": fields.take_number("top_k", int, -1, MAX_TOP_K),
        "min_p": fields.take_number("min_p", float, 0, 1),
        "seed": fields.take("seed", int),
    }
    if sampling["top_p"] == 0:  # No mass leaves the most likely token.
        sampling |= {"temperature": 0.0, "top_p": 1.0}
    if sampling["top_k"] == -1:
        sampling["top_k"] = 0
    if sampling["seed"] is not None:
        sampling["seed"] %= 2**63
    return {name: value for name, value in sampling.items() if value is not None}


def _parse_schema(response_format: _Fields) -> dict[str, Any] | None:
    kind = response_format.take("type", str)
    if kind in (None, "text"):
        return None
    if kind == "json_object":  # llama.cpp's clients may give a schema beside it.
        schema: dict[str, Any] = response_format.take("schema", dict) or {"type": "object"}
        return schema
    if kind != "json_schema":
        raise response_format.refuse("type", "must be 'text', 'json_object' or 'json_schema'")
    described = response_format.take_object("json_schema", is_required=True)
    described.take("name")
    described.take("strict")  # Each schema is enforced.
    return described.take("schema", dict) or {}


def _parse_stop(fields: _Fields) -> list[str]:
    stop = fields.take("stop", str, list) or []
    texts = [stop] if isinstance(stop, str) else stop
    are_valid = all(isinstance(text, str) and 0 < len(text) <= _MAX_STOP_CHARS for text in texts)
    if len(texts) > _MAX_STOPS or not are_valid:
        limit = f"{_MAX_STOPS} strings of 1 to {_MAX_STOP_CHARS} characters"
        raise refuse("stop", f"must have at most {limit}")
    return texts


def _parse_tools(fields: _Fields, notes: list[str]) -> Iterator[dict[str, Any]]:
    for tool in fields.take_objects("tools"):
        kind = tool.take("type", str)
        if kind not in (None, "function"):
            notes.append(f"tools of the type '{kind[:_MAX_QUOTED]}' are ignored")
            continue
        function = tool.take_function()
        if function.take("strict", bool):
            notes.append("'strict' is enforced only for a required or named call")
        described = {
            "name": function.take("name", str, is_required=True),
            "description": function.take("description", str),
            "parameters": function.take("parameters", dict),
        }
        given = {name: value for name, value in described.items() if value is not None}
        yield {"type": "function", "function": given}


def _choose_tools(
    fields: _Fields, tools: list[dict[str, Any]]
) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Return the tools that the model is shown, and those of which it has to call one."""
    choice = fields.take("tool_choice", str, dict)
    if choice == "none":
        return [], []
    if choice in (None, "auto"):
        return tools, []
    required = tools
    wanted = "a call, but 'tools' has no function"
    if isinstance(choice, dict):
        function = fields.open_object("tool_choice", choice).take_function()
        name = function.take("name", str, is_required=True)
        required = [tool for tool in tools if tool["function"]["name"] == name]
        wanted = f"'{name[:_MAX_QUOTED]}', which is not among the 'tools'"
    elif choice != "required":
        raise refuse("tool_choice", "must be 'auto', 'none', 'required' or a function")
    if not required:
        raise refuse("tool_choice", f"asks for {wanted}")
    return tools, required


def _parse_message(fields: _Fields, loader: _JsonLoader) -> Message:
    role = fields.take("role", str, is_required=True)
    if role not in _ROLES:
        raise fields.refuse("role", f"must be one of {', '.join(_ROLES)}")
    content = fields.take("content", str, list, is_required=role != ASSISTANT) or ""
    if isinstance(content, list):
        if not all(map(_is_text_part, content)):
            raise fields.refuse("content", "can only have parts of the type 'text'")
        content = "\n".join(part["text"] for part in content)
    message: Message = {"role": _ROLES[role], "content": content}
    for name in ("name", "tool_call_id", *REASONING):
        text = fields.take(name, str)
        if text:  # A template knows one of the names for a thought.
            message |= dict.fromkeys(REASONING if name in REASONING else [name], text)
    calls = [_parse_call(call, loader) for call in fields.take_objects("tool_calls")]
    if calls:
        message["tool_calls"] = calls
    return message


def _is_text_part(part: Any) -> bool:
    is_text = isinstance(part, dict) and part.get("type") == "text"
    return is_text and isinstance(part.get("text"), str)


def _parse_call(call: _Fields, loader: _JsonLoader) -> dict[str, Any]:
    """Return an earlier call of a tool. Templates take its arguments as an object."""
    function = call.take_function()
    name = function.take("name", str, is_required=True)
    arguments = function.take("arguments", str, dict) or {}
    try:
        arguments = loader.load_object(arguments) if isinstance(arguments, str) else arguments
    except ValueError as error:
        raise function.refuse("arguments", f"must be the JSON of an object: {error}") from None
    call.take("index")  # Clients keep it from a stream.
    function_call = {"name": name, "arguments": arguments}
    return {"id": call.take("id", str) or "", "type": "function", "function": function_call}
