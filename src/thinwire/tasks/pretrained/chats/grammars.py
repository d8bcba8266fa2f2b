"""Writes the grammar, in llguidance's form of Lark, that lets a reply be only JSON or a call.

A thought before either is free. A call is written as the model's template writes it, which the
samples of its format show.
"""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Mapping
from typing import Any

from thinwire.tasks.pretrained.chats import schemas
from thinwire.tasks.pretrained.chats.tool_calls import (
    KEY,
    NAME,
    NUMBER,
    OTHER_KEY,
    TEXT,
    CallFormat,
    CallSamples,
    Tools,
)
from thinwire.tasks.replies import ReplyMarks, ThoughtMarks

#: Without a limit on white space, a model may never end a bounded value.
_JSON_OPTIONS = {"whitespace_pattern": r"[ \t\r\n]{1,24}", "coerce_one_of": True}
_BLANKS = r"/[ \n]{1,4}/?"


@dataclasses.dataclass(frozen=True)
class Grammar:
    """The replies that a model may give.

    Attributes:
        lark: The grammar.
        thought_opening: The text before a thought; "" if the prompt has opened one.
        thought_end: The text that ends a thought; "" if there can be none.
        string_end: The text that ends a string.
    """

    lark: str
    thought_opening: str = ""
    thought_end: str = ""
    string_end: str = '"'


def write_grammar(
    marks: ReplyMarks,
    thought: ThoughtMarks | None,
    schema: Mapping[str, Any] | None,
    calls: CallFormat | None,
    tools: Tools,
) -> Grammar:
    """Return the grammar of a reply that follows ``schema``, or that calls one of the ``tools``.

    Args:
        marks: The marks of the reply.
        thought: Those of a thought, if the model may think.
        schema: The JSON schema of an answer; None if a call is required.
        calls: The format of calls, if there are tools.
        tools: The tools that may be called.
    """
    writer = _RuleWriter()
    header = marks.header.strip()
    if any(x.end in header for x in marks.thoughts):  # That is only an empty thought.
        header = ""
    bodies = [] if schema is None else [_join(_quote(header), writer.add_json(schema))]
    string_end = '"'
    if calls is not None:
        pairs = _PairSyntax.find(calls.samples)
        for tool in tools:
            bodies += _write_calls(writer, calls, pairs, tool["function"])
        if pairs is not None and schema is None:
            string_end = pairs.string_end
    start = _join(_BLANKS, writer.add(*bodies))
    if thought is None:
        return Grammar(writer.finish(start), string_end=string_end)
    rest = thought.closing.partition(thought.end)[2].strip().removesuffix(header)
    thinking = _join(writer.add_text(thought.end), _quote(rest))
    opening = ""
    if marks.opened is None:
        opening = thought.opening.strip()
        start = f"{start} | {_join(_BLANKS, _quote(opening), thinking, start)}"
    else:
        start = _join(thinking, start)
    return Grammar(writer.finish(start), opening, thought.end, string_end)


class _RuleWriter:
    """Collects rules. Each method returns the name of the one that it has added."""

    def __init__(self) -> None:
        self._lines: list[str] = []

    def add(self, *alternatives: str, attributes: str = "") -> str:
        name = f"rule{len(self._lines)}"
        body = " | ".join(alternative or '""' for alternative in alternatives)
        self._lines.append(f"{name}{attributes}: {body}")
        return name

    def add_json(self, schema: Mapping[str, Any], is_lenient: bool = False) -> str:
        """Add a JSON value. If ``is_lenient``, keywords that can't be enforced are ignored."""
        options = _JSON_OPTIONS | {"lenient": is_lenient}
        closed = schemas.close_objects(schema) | {"x-guidance": options}
        return self.add(f"%json {json.dumps(closed)}")

    def add_text(self, end: str, least: Any = None, most: Any = None) -> str:
        """Add any text up to and including ``end``, within the lengths that are numbers."""
        bounds = (length if type(length) is int else "" for length in (least or 0, most))
        text = "/(?s:.){{{},{}}}/".format(*bounds)
        return self.add(_join(text, _quote(end)), attributes="[lazy]")

    def finish(self, start: str) -> str:
        return "\n".join([f"start: {start}", *self._lines])


@dataclasses.dataclass(frozen=True)
class _PairSyntax:
    """The texts around the arguments of a call that has them as keys and values, not as JSON.

    Attributes:
        opening: From the function's name to the first key.
        after_key: From a key to its value.
        quotes: Before and after a string.
        value_end: The beginning of all that may follow a value.
        separator: From there to the next key.
        closing: From there to the end of the call.
        is_sorted: Whether the keys are in the order of the alphabet.
    """

    opening: str
    after_key: str
    quotes: tuple[str, str]
    value_end: str
    separator: str
    closing: str
    is_sorted: bool

    @classmethod
    def find(cls, samples: CallSamples) -> _PairSyntax | None:
        """Return the syntax of some samples; None if their arguments are JSON."""
        if json.dumps({KEY: NUMBER}) in samples.number:
            return None
        opening, _, value = samples.number.partition(NAME)[2].partition(KEY)
        after_key, _, closing = value.partition(str(NUMBER))
        keys = sorted((KEY, OTHER_KEY), key=samples.texts.find)
        before, between, after = samples.texts.partition(keys[0])[2].split(TEXT)[:3]
        quotes = before.removeprefix(after_key), after.removesuffix(closing)
        separator = between.removeprefix(quotes[1]).partition(keys[1])[0]
        value_end = os.path.commonprefix([separator, closing])  # noqa: RUF071  They are no paths.
        separator, closing = (text.removeprefix(value_end) for text in (separator, closing))
        return cls(opening, after_key, quotes, value_end, separator, closing, keys[0] == KEY)

    @property
    def string_end(self) -> str:
        return self.quotes[1] + self.value_end


def _write_calls(
    writer: _RuleWriter, calls: CallFormat, pairs: _PairSyntax | None, function: Mapping[str, Any]
) -> list[str]:
    """Return the ways in which a call of this function may be written."""
    parameters = {"type": "object", **function.get("parameters", {"properties": {}})}
    if "properties" in parameters:  # A tool has no use for other arguments, even if it has none.
        parameters.setdefault("additionalProperties", False)
    empty = calls.samples.empty.lstrip()
    if pairs is None:
        arguments = writer.add_json(parameters, is_lenient=True)
        ways = []
        for sample in filter(None, (empty, calls.other_call)):
            before, _, after = sample.rpartition("{}")
            before = before.replace(NAME, function["name"])
            ways.append(_join(_quote(before), arguments, _quote(after)))
        return ways
    properties = schemas.get_properties(parameters)
    required = parameters.get("required")
    # The rules are built from the last key on. One is for the first pair, and one for the others.
    first = [_quote(empty.partition(NAME)[2])]
    rest = _quote(pairs.closing)
    for key in reversed(sorted(properties) if pairs.is_sorted else [*properties]):
        value = _write_value(writer, pairs, properties[key], parameters)
        pair = writer.add(_join(_quote(key + pairs.after_key), value, rest))
        if isinstance(required, list) and key in required:
            first = [_join(_quote(pairs.opening), pair)]
            rest = writer.add(_join(_quote(pairs.separator), pair))
        else:
            first.append(_join(_quote(pairs.opening), pair))
            rest = writer.add(_join(_quote(pairs.separator), pair), rest)
    return [_join(_quote(empty.partition(NAME)[0] + function["name"]), writer.add(*first))]


def _write_value(writer: _RuleWriter, pairs: _PairSyntax, schema: Any, root: Any) -> str:
    """Add the rule for the value of a key, with the ``value_end`` behind it."""
    opening = _quote(pairs.quotes[0])
    ways = []
    for choice in schemas.list_choices(schema, root):
        types = schemas.find_types(choice)
        constants = schemas.list_constants(choice)
        texts = [text for text in constants if isinstance(text, str)]
        ways += [_join(opening, _quote(text + pairs.string_end)) for text in texts]
        if "string" in types and not constants:
            lengths = choice.get("minLength"), choice.get("maxLength")
            ways.append(_join(opening, writer.add_text(pairs.string_end, *lengths)))
        if types != {"string"}:
            if "string" in types:  # As JSON, a string would get its quotes twice.
                others = types - {"string"}
                is_whole = "integer" in str(choice.get("type"))
                names = [x.replace("number", "integer") if is_whole else x for x in sorted(others)]
                choice = choice | {"type": names}
            value = writer.add_json(choice | schemas.copy_definitions(root), is_lenient=True)
            ways.append(_join(value, _quote(pairs.value_end)))
    return writer.add(*ways)


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False) if text else ""


def _join(*items: str) -> str:
    return " ".join(filter(None, items))
