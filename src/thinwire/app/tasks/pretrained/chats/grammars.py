"""Writes the grammar, in llguidance's form of Lark, that lets a reply be only JSON or a call.

A thought before either is free. A call is written as the model's template writes it, which the
samples of its format show.
"""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from thinwire.app.tasks.pretrained.chats import schemas
from thinwire.app.tasks.pretrained.chats.schemas import Schema
from thinwire.app.tasks.pretrained.chats.tool_calls import (
    KEY,
    NAME,
    NUMBER,
    OTHER_KEY,
    TEXT,
    CallFormat,
    CallSamples,
    Tools,
)
from thinwire.app.tasks.replies import ReplyMarks, ThoughtMarks

#: Without a limit on white space, a model may never end a bounded value.
_JSON_BLANKS = r"[ \t]{1,2}|\r?\n[ \t]{0,32}"
_BLANKS = r"/[ \n]{1,4}/?"
_MAX_DEPTH = 16  # of the arrays and objects that are written in a format's own way
_MAX_RULES = 20_000  # after which they are JSON too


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
    bodies = [] if schema is None else [_join(_quote(header), writer.add_json(dict(schema)))]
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
        self.lines: list[str] = []

    def add(self, *alternatives: str, attributes: str = "") -> str:
        return self.define(self.reserve(), alternatives, attributes)

    def reserve(self) -> str:
        """Return the name for a rule that refers to itself, and is defined later."""
        self.lines.append("")
        return f"rule{len(self.lines) - 1}"

    def define(self, name: str, alternatives: Sequence[str], attributes: str = "") -> str:
        body = " | ".join(alternative or '""' for alternative in alternatives)
        self.lines[int(name.removeprefix("rule"))] = f"{name}{attributes}: {body}"
        return name

    def add_words(self, words: Iterable[str]) -> str:
        """Add any one of some texts as a terminal, which may have thousands."""
        name = f"WORDS{len(self.lines)}"
        self.lines.append(f"{name}: {' | '.join(map(_quote, words))}")
        return name

    def add_json(self, schema: Schema, is_lenient: bool = False) -> str:
        """Add a JSON value. If ``is_lenient``, keywords that can't be enforced are ignored."""
        options = {"whitespace_pattern": _JSON_BLANKS, "lenient": is_lenient}
        options["coerce_one_of"] = is_lenient
        prepared = schemas.prepare_for_grammar(schema, is_lenient) | {"x-guidance": options}
        return self.add(f"%json {json.dumps(prepared)}")

    def add_text(self, end: str, least: Any = None, most: Any = None) -> str:
        """Add any text up to and including ``end``, within the lengths that are numbers."""
        text = f"/(?s:.){_write_bounds(least, most)}/"
        return self.add(_join(text, _quote(end)), attributes="[lazy]")

    def finish(self, start: str) -> str:
        return "\n".join([f"start: {start}", *self.lines])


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
    parameters = dict(function.get("parameters") or {"properties": {}})
    if "$ref" not in parameters:  # llguidance takes no keyword beside a recursive reference.
        parameters.setdefault("type", "object")
    if parameters.get("properties") == {}:  # This tool has no arguments, rather than any.
        parameters.setdefault("additionalProperties", False)
    empty = calls.samples.empty.lstrip()
    if pairs is not None:
        before, _, after = empty.partition(NAME)
        arguments = _PairWriter(writer, pairs, parameters).add_arguments(after)
        return [_join(_quote(before + function["name"]), arguments)]
    arguments = writer.add_json(parameters, is_lenient=True)
    ways = []
    for sample in filter(None, (empty, calls.other_call)):
        before, _, after = sample.rpartition("{}")
        ways.append(_join(_quote(before.replace(NAME, function["name"])), arguments, _quote(after)))
    return ways


class _PairWriter:
    """Adds the rules for arguments that follow the schema ``root``, as keys and values."""

    def __init__(self, writer: _RuleWriter, pairs: _PairSyntax, root: Schema) -> None:
        self._writer = writer
        self._pairs = pairs
        self._root = root
        self._values: dict[str, str] = {}  # the rule of each schema
        self._depth = 0

    def add_arguments(self, empty: str) -> str:
        """Add all that follows a function's name, which is ``empty`` without arguments."""
        pairs = self._pairs
        choices = schemas.list_choices(self._root, self._root)
        ways = (self._add_pairs(choice, pairs.opening, pairs.closing, empty) for choice in choices)
        return self._writer.add(*ways)

    def _add_pairs(self, schema: Schema, opening: str, closing: str, empty: str) -> str:
        pairs = self._pairs
        properties = schemas.get_properties(schema)
        required = schemas.list_required(schema)
        # The rules are built from the last key on, each for a first pair and for a later one.
        first = [_quote(empty)]
        rest = _quote(closing)
        for key in reversed(sorted(properties) if pairs.is_sorted else [*properties]):
            value = self._add_value(properties[key])
            pair = self._writer.add(_join(_quote(key + pairs.after_key), value, rest))
            later = [_join(_quote(pairs.separator), pair)]
            if key in required:
                first = []
            else:
                later.append(rest)
            first.append(_join(_quote(opening), pair))
            rest = self._writer.add(*later)
        return self._writer.add(*first)

    def _add_value(self, schema: Any) -> str:
        """Add a value with the ``value_end`` behind it."""
        key = json.dumps(schema)
        if key not in self._values:
            self._values[key] = self._writer.reserve()
            self._depth += 1
            choices = schemas.list_choices(schema, self._root)
            ways = [way for choice in choices for way in self._iter_ways(choice)]
            self._depth -= 1
            self._writer.define(self._values[key], ways)
        return self._values[key]

    def _iter_ways(self, choice: Schema) -> Iterator[str]:
        writer = self._writer
        pairs = self._pairs
        opening = _quote(pairs.quotes[0])
        types = schemas.find_types(choice)
        constants = schemas.list_constants(choice)
        texts = [text + pairs.string_end for text in constants if isinstance(text, str)]
        if texts:
            yield _join(opening, writer.add_words(texts))
        elif "string" in types and not constants:
            lengths = choice.get("minLength"), choice.get("maxLength")
            yield _join(opening, writer.add_text(pairs.string_end, *lengths))
        if texts or not constants:  # As JSON, a string would get its quotes twice.
            types -= {"string"}
        has_room = self._depth < _MAX_DEPTH and len(writer.lines) < _MAX_RULES
        if opening and not constants and has_room:  # As in Gemma 4, inner strings have its quotes.
            if "array" in types and "prefixItems" not in choice:
                types -= {"array"}
                yield self._add_array(choice)
            if "object" in types and schemas.get_properties(choice):
                types -= {"object"}
                yield self._add_pairs(choice, "{", "}", "{}")
        if not (opening or constants):
            yield from (_quote(word + pairs.value_end) for word in schemas.list_python_words(types))
        if types:
            member = schemas.detach(choice | {"type": sorted(types)}, self._root)
            yield _join(writer.add_json(member, is_lenient=True), _quote(pairs.value_end))

    def _add_array(self, schema: Schema) -> str:
        item = self._add_value(schema.get("items"))
        least, most = (schema.get(name) for name in ("minItems", "maxItems"))
        ways = [] if least else ['"[]"']
        if most != 0:
            further = (max(count - 1, 0) if type(count) is int else None for count in (least, most))
            ways.append(f'"[" {item} ("," {item}){_write_bounds(*further)} "]"')
        return self._writer.add(*ways or ['"[]"'])


def _write_bounds(least: Any, most: Any) -> str:
    """Return how often something may be repeated. A bound that is no number is left out."""
    return f"{{{least if type(least) is int else 0},{most if type(most) is int else ''}}}"


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False) if text else ""


def _join(*items: str) -> str:
    return " ".join(filter(None, items))
