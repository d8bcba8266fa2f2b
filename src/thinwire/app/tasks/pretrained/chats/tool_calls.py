"""Finds the format in which a model calls tools, and parses its calls with transformers' parser.

A format is the model's if a call that its template writes is parsed back equal.

The formats themselves are ambiguous in these cases:

* Qwen3.5, Nemotron and GLM write all values as texts. A text such as ``7`` or ``true`` is decoded,
  unless its schema allows only a string.
* A string ends at ``</parameter>`` before ``<parameter=`` or ``</function>``, and with GLM at
  ``</arg_value>`` before ``<arg_key>`` or ``</tool_call>``.
* A call of Gemma 4 stays text if a string has the token that quotes strings, or if a key has one of
  ``,:"[]{}``. A key loses the blanks at its edges.
* In a string, a special token that is no part of the format is left out, or ends the reply.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from thinwire.app.data.conversations import USER
from thinwire.app.tasks.pretrained.chats import schemas
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.reply_marks import write_reply
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate
from thinwire.app.tasks.replies import TAG, ReplyMarks, ToolCall

#: The descriptions of functions, as OpenAI's API and chat templates take them.
Tools = Sequence[Mapping[str, Any]]

#: The words of probes. Mistral asks for ids of nine letters and digits.
NAME, KEY, OTHER_KEY, TEXT = (f"probe{number}x7s" for number in range(4))
NUMBER = 7654321
_PROPERTIES = {
    KEY: {"type": "integer", "description": "a"},
    OTHER_KEY: {"type": "string", "description": "a"},
}
_PARAMETERS = {"type": "object", "properties": _PROPERTIES, "required": [KEY]}
_FUNCTION = {"name": NAME, "description": "a", "parameters": _PARAMETERS}
_TOOLS = [{"type": "function", "function": _FUNCTION}]
#: The parser raises these for a call that is damaged or incomplete.
_MALFORMED = (ValueError, TypeError, LookupError, AttributeError, RecursionError)
_JSON_STRING = r'"(?:[^"\\]|\\.)*"'
#: A template puts one line break on either side of this value.
_PARAMETER = (
    r"<parameter=(?P<key>[^>\n]+)>\n?(?P<value>(?s:.*?))\n?</parameter>"
    r"(?=\s*(?:<parameter=|</function>|\Z))"
)
_GLM_PAIR = (
    r"<arg_key>(?P<key>[^<\n]*)</arg_key>\s*<arg_value>(?P<value>(?s:.*?))</arg_value>"
    r"(?=\s*(?:<arg_key>|</tool_call>|\Z))"
)
_GEMMA_STRING = r'<\|"\|>(?P<text>(?s:.*?))<\|"\|>'
_GEMMA_WORD = re.compile(rf'{_GEMMA_STRING}|{_JSON_STRING}|(?<=[{{,])(?P<key>[^][{{}},:"]+):|None')


@dataclasses.dataclass(frozen=True)
class _Syntax:
    """The ``fields`` of a response template of transformers, and what a probe can't show.

    Attributes:
        read_arguments: Gets the text of the arguments and their schema, where the parser would
            pass over damage, or would not read all keys and types.
        marks: Further texts with which calls begin.
        preamble: The text before an answer that announces a call.
        other_call: Another way to write a call of ``NAME`` without arguments.
    """

    fields: Mapping[str, Any]
    read_arguments: Callable[[str, Any], Any] | None = None
    marks: Sequence[str] = ()
    preamble: str = ""
    other_call: str = ""


def _describe_calls(opening: str, closing: str, content: str) -> dict[str, Any]:
    """Return the fields for calls between two patterns, of which the first may have the name."""
    named = {"name": "{name}", "arguments": "{content}"}
    calls = {
        "open_pattern": opening,
        "close_pattern": closing,
        "repeats": True,
        "content": content,
        "transform": {"function": named if "?P<name>" in opening else "{content}"},
    }
    return {"tool_calls": calls, "content": {"content": "text"}}


def _skip_strings(string: str, closing: str) -> str:
    """Return a pattern that finds ``closing`` only outside of the matches of ``string``."""
    return f"{string}(*SKIP)(*FAIL)|{closing}"


def _read_pairs(pattern: str, text: str, parameters: Any) -> dict[str, Any]:
    """Return arguments whose values are all texts, so that only their schema tells 7 from "7"."""
    if re.sub(pattern, "", text).strip():
        raise ValueError("there is more than keys and values")
    texts = {pair["key"]: pair["value"] for pair in re.finditer(pattern, text)}
    return schemas.restore_types(texts, parameters)


def _read_gemma_arguments(text: str, parameters: Any) -> Any:
    return json.loads(_GEMMA_WORD.sub(_quote_gemma_word, text))


def _quote_gemma_word(word: re.Match[str]) -> str:
    """Return a string, a key or None of Gemma's arguments as JSON."""
    if word["text"] is not None:
        return json.dumps(word["text"])
    if word["key"] is not None:
        return f"{json.dumps(word['key'].strip())}:"
    return "null" if word[0] == "None" else word[0]


#: Llama 3's calls are plain JSON, so any model can be made to write them.
_PLAIN = _Syntax(
    _describe_calls(r'\A\{"name":\s*"(?P<name>[^"]+)",\s*"parameters":', r"\}\Z", "json")
)
_SYNTAXES = (
    # Qwen2.5 and Qwen3
    _Syntax(_describe_calls("<tool_call>", _skip_strings(_JSON_STRING, "</tool_call>"), "json")),
    # Qwen3.5 and Nemotron
    _Syntax(
        _describe_calls(
            r"<tool_call>\s*<function=(?P<name>[^>\n]+)>",
            _skip_strings(_PARAMETER, r"</function>\s*(?:</tool_call>|\Z)"),
            "text",
        ),
        functools.partial(_read_pairs, _PARAMETER),
    ),
    # GLM
    _Syntax(
        _describe_calls(
            r"<tool_call>\s*(?P<name>[^<\s{]+)\s*(?=<arg_key>|</tool_call>)",
            _skip_strings(_GLM_PAIR, "</tool_call>"),
            "text",
        ),
        functools.partial(_read_pairs, _GLM_PAIR),
    ),
    # Gemma 4
    _Syntax(
        _describe_calls(
            r"<\|tool_call>call:(?P<name>[^{\s]+)",
            _skip_strings(r'<\|"\|>(?s:.*?)<\|"\|>', r"<tool_call\|>(?:<\|tool_response>)?"),
            "text",
        ),
        _read_gemma_arguments,
    ),
    # gpt-oss, whose template names the function before the channel, and the model after it
    _Syntax(
        _describe_calls(
            r"\A[^{]*?to=functions\.(?P<name>[^\s<]+)[^{]*?<\|message\|>", r"<\|call\|>\Z", "json"
        ),
        marks=("commentary to=functions.", "analysis to=functions.", "<|end|>"),
        preamble="commentary<|message|>",
        other_call=f"<|channel|>commentary to=functions.{NAME} json<|message|>{{}}",
    ),
    _PLAIN,
)


@dataclasses.dataclass(frozen=True)
class CallSamples:
    """The texts of calls of ``NAME``.

    Attributes:
        empty: Without arguments.
        number: With ``NUMBER`` for ``KEY``.
        texts: With ``TEXT`` for ``OTHER_KEY`` and then for ``KEY``.
    """

    empty: str
    number: str
    texts: str


_SAMPLE_ARGUMENTS: tuple[dict[str, Any], ...] = ({}, {KEY: NUMBER}, {OTHER_KEY: TEXT, KEY: TEXT})


class CallFormat:
    """How a model calls tools. ``tokenizer`` is one of the transformers library.

    Attributes:
        samples: Calls in this format.
        preamble: The text before an answer that announces a call.
        other_call: Another way to write ``samples.empty``, or "".
        marks: The texts with which calls may begin.
    """

    def __init__(self, tokenizer: Any, syntax: _Syntax, samples: CallSamples) -> None:
        self.samples = samples
        self.preamble = syntax.preamble
        self.other_call = syntax.other_call
        before = samples.empty.partition(NAME)[0].strip()
        tag = TAG.match(before)
        self.marks = (tag[0] if tag else before, *syntax.marks)
        self._tokenizer = tokenizer
        self._syntax = syntax

    @classmethod
    def find(cls, tokenizer: Any, template: ChatTemplate, marks: ReplyMarks) -> CallFormat | None:
        """Return a model's format; None if its template shows it no tools, or that is unknown."""
        try:
            question = {"role": USER, "content": "a", "tools": _TOOLS}
            if NAME not in template.render([question], prompt=True):
                return None
            texts = [_write_call(tokenizer, template, marks, x) for x in _SAMPLE_ARGUMENTS]
        except TemplateError:
            return None
        expected = [ToolCall(NAME, json.dumps({KEY: NUMBER}))]
        for syntax in _list_syntaxes(tokenizer):
            found = cls(tokenizer, syntax, CallSamples(*texts))
            if found.marks[0] and found.parse(texts[1].strip(), _TOOLS)[1] == expected:
                return found
        return None

    @classmethod
    def make_plain(cls, tokenizer: Any) -> CallFormat:
        """Return the format for a model that has none."""
        texts = (write_plain_call(NAME, arguments) for arguments in _SAMPLE_ARGUMENTS)
        return cls(tokenizer, _PLAIN, CallSamples(*texts))

    def parse(self, text: str, tools: Tools) -> tuple[str, list[ToolCall]]:
        """Return the text beside some calls, and these; no calls if one of them is damaged."""
        template = {"start_anchor": NAME, "fields": self._syntax.fields}
        with contextlib.suppress(*_MALFORMED):  # or if transformers has no such parser yet
            parser = self._tokenizer.get_response_parser(template, prefix="", tools=[*tools])
            events = parser.feed(text)
            message, last_events = parser.finalize()
            chunks = (event for event in events + last_events if event["type"] == "region_chunk")
            beside = "".join(chunk["text"] for chunk in chunks if chunk["field"] == "content")
            functions = (call["function"] for call in message["tool_calls"])
            return beside, [self._convert_call(function, tools) for function in functions]
        return text, []

    def _convert_call(self, function: Mapping[str, Any], tools: Tools) -> ToolCall:
        name = function["name"]
        arguments = function.get("arguments", function.get("parameters", {}))
        if not isinstance(name, str):
            raise TypeError
        if self._syntax.read_arguments is not None:
            known = {x["function"]["name"]: x["function"].get("parameters") for x in tools}
            arguments = self._syntax.read_arguments(arguments, known.get(name))
        elif isinstance(arguments, str):
            arguments = json.loads(arguments)
        return ToolCall(name, json.dumps({**arguments}, ensure_ascii=False, allow_nan=False))


def write_plain_call(name: str, arguments: Any) -> str:
    """Return a call in the format for models that have none."""
    return json.dumps({"name": name, "parameters": arguments}, ensure_ascii=False)


def writes_calls(template: ChatTemplate, count: int = 1, **fields: Any) -> bool:
    """Return whether a template writes so many calls of an answer that has these fields."""
    answer = _make_call({KEY: NUMBER}) | fields
    answer["tool_calls"] *= count
    with contextlib.suppress(TemplateError):
        return write_reply(template, answer, tools=_TOOLS).count(str(NUMBER)) >= count
    return False


def _list_syntaxes(tokenizer: Any) -> Iterator[_Syntax]:
    yield from _SYNTAXES
    own = getattr(tokenizer, "response_template", None)
    if isinstance(own, dict) and "fields" in own:
        yield _Syntax(own["fields"])


def _make_call(arguments: Mapping[str, Any]) -> dict[str, Any]:
    call = {"id": TEXT, "type": "function", "function": {"name": NAME, "arguments": arguments}}
    return {"content": "", "tool_calls": [call]}


def _write_call(
    tokenizer: Any, template: ChatTemplate, marks: ReplyMarks, arguments: Mapping[str, Any]
) -> str:
    """Return a call as a model generates it, without an empty thought and the end of the turn."""
    before, name, after = write_reply(template, _make_call(arguments), tools=_TOOLS).partition(NAME)
    for thought in marks.thoughts:
        before = before.rpartition(thought.end)[2]
    for end in (marks.ending.strip(), *(tokenizer.decode([token]) for token in marks.stop_tokens)):
        if end.strip():
            after = after.partition(end)[0]
    return before.lstrip("\n") + name + after.rstrip()
