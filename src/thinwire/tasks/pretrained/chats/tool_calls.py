"""Separates a model's calls of tools from the text of its answer, with transformers' parser."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.models._transformers_internals import find_response_template

#: The parser raises these for a call that is damaged or incomplete.
_MALFORMED = (ValueError, TypeError, LookupError, AttributeError, RecursionError)


class ToolCall(NamedTuple):
    """The name of a function, and its arguments as JSON."""

    name: str
    arguments: str


class ToolCallReader:
    """Reads one reply, token by token.

    Attributes:
        text: The answer so far, without the calls.
    """

    def __init__(self, parser: Any) -> None:
        self._parser = parser
        self._is_damaged = False
        self.text = ""

    @classmethod
    def create(
        cls, tokenizer: Any, config: Any, prompt: Sequence[int], tools: Sequence[Mapping[str, Any]]
    ) -> ToolCallReader | None:
        """Return a reader for the reply to a prompt; None if transformers can't parse its calls."""
        template = find_response_template(tokenizer, config)
        if template is None or "tool_calls" not in template.get("fields", ()):
            return None
        try:
            options = {"prefix": list(prompt), "tools": list(tools), "token_ids": True}
            return cls(tokenizer.get_response_parser(template, **options))
        except _MALFORMED:  # An earlier release has no such parser.
            return None

    def feed(self, token: int) -> None:
        """Take the next token of the reply."""
        if not self._is_damaged:
            try:
                self._add_text(self._parser.feed([token]))
            except _MALFORMED:
                self._is_damaged = True

    def finish(self) -> list[ToolCall]:
        """Return the calls of a reply that has ended, or none if one of them is damaged."""
        if self._is_damaged:
            return []
        try:
            message, events = self._parser.finalize()
            self._add_text(events)
            return [_convert_call(call["function"]) for call in message.get("tool_calls", ())]
        except _MALFORMED:
            return []

    def _add_text(self, events: Sequence[Mapping[str, Any]]) -> None:
        for event in events:
            if event["type"] == "region_chunk" and event["field"] == "content":
                self.text += event["text"]


def _convert_call(function: Mapping[str, Any]) -> ToolCall:
    arguments = function.get("arguments", {})
    if not isinstance(arguments, str):
        arguments = json.dumps(arguments, ensure_ascii=False)
    return ToolCall(str(function["name"]), arguments)
