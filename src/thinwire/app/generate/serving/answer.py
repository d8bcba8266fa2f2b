"""Turns the tokens of an answer into OpenAI's chunks, or into one completion."""

from __future__ import annotations

import contextlib
import json
import secrets
import time
from typing import Any

from thinwire.app.generate.serve import Order
from thinwire.app.generate.serving.request import ChatRequest, refuse
from thinwire.app.tasks.replies import ReplyReader


class Answer:
    """The answer of the model ``name`` to one request, for which the ranks have got ``order``.

    Attributes:
        tokens: The tokens so far.
        cached_tokens: The tokens of the prompt that were not computed again.
        finish_reason: ``stop``, ``length`` or ``tool_calls``, once the answer is complete.
    """

    def __init__(self, request: ChatRequest, name: str, order: Order, reader: ReplyReader) -> None:
        self.request = request
        self.name = name
        self.order = order
        self.tokens = reader.tokens
        self.cached_tokens = 0
        self.finish_reason: str | None = None
        self._reader = reader
        self._thought = ""  # as a stream has it, also if it turns out to be the answer
        self._head = {"id": f"chatcmpl-{secrets.token_hex(12)}", "created": int(time.time())}

    def add_token(self, token: int) -> dict[str, Any]:
        """Take the next token, and return what it adds to the message. Raises ApiError."""
        reader = self._reader
        pieces = [reader.add_token(token)]
        if reader.has_ended or len(self.tokens) == self.order.max_tokens:
            pieces.append(reader.finish())
            self.finish_reason = self._find_finish_reason()
        field = self.request.enforced_field
        if field and token in self.order.ends and not reader.reply.calls:
            self._check_form(field)
        thought = "".join(piece.thought for piece in pieces)
        self._thought += thought
        delta = {
            "reasoning_content": thought,
            "content": "".join(piece.answer for piece in pieces),
            "tool_calls": [{"index": k, **call} for k, call in enumerate(self._format_calls())],
        }
        return {name: value for name, value in delta.items() if value}

    def _find_finish_reason(self) -> str:
        if self._reader.reply.calls:
            return "tool_calls"
        return "stop" if self._reader.has_ended else "length"

    def _check_form(self, field: str) -> None:
        """Raise ApiError if an answer has left its grammar, as when that was too complex."""
        with contextlib.suppress(ValueError, RecursionError):
            json.loads(self._reader.reply.answer)
            if not self.request.required_tools:
                return
        raise refuse(field, "could not be enforced to the end of the answer; simplify the schema")

    def _format_calls(self) -> list[dict[str, Any]]:
        calls = self._reader.reply.calls[: None if self.request.allows_parallel_calls else 1]
        # Mistral's templates want ids of nine letters and digits.
        return [
            {
                "id": f"{self._head['id']}{k:02x}"[-9:],
                "type": "function",
                "function": call._asdict(),
            }
            for k, call in enumerate(calls)
        ]

    def format_usage(self) -> dict[str, Any]:
        return {
            "prompt_tokens": len(self.order.prompt),
            "completion_tokens": len(self.tokens),
            "total_tokens": len(self.order.prompt) + len(self.tokens),
            "prompt_tokens_details": {"cached_tokens": self.cached_tokens},
        }

    def format_chunks(self, delta: dict[str, Any]) -> list[dict[str, Any]]:
        """Return the chunks of a stream for the last token, which has added ``delta``."""
        head = self._head | {"object": "chat.completion.chunk", "model": self.name}
        choices: list[dict[str, Any]] = []
        if len(self.tokens) == 1:
            choices.append({"delta": {"role": "assistant", "content": ""}, "finish_reason": None})
        if delta:
            choices.append({"delta": delta, "finish_reason": None})
        if self.finish_reason:
            choices.append({"delta": {}, "finish_reason": self.finish_reason})
        chunks = [head | {"choices": [{"index": 0, **choice}]} for choice in choices]
        if self.finish_reason and self.request.include_usage:
            chunks.append(head | {"choices": [], "usage": self.format_usage()})
        return chunks

    def format_completion(self) -> dict[str, Any]:
        """Return the whole answer."""
        reply = self._reader.reply
        message: dict[str, Any] = {"role": "assistant", "content": reply.answer}
        if self._thought:
            message["reasoning_content"] = self._thought
        if reply.calls:
            message["content"] = reply.answer or None
            message["tool_calls"] = self._format_calls()
        choice = {"index": 0, "message": message, "finish_reason": self.finish_reason}
        head = self._head | {"object": "chat.completion", "model": self.name}
        return head | {"choices": [choice], "usage": self.format_usage()}
