"""Turns the tokens of an answer into OpenAI's chunks, or into one completion."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from thinwire.launch.serving.request import ChatRequest
from thinwire.tasks.base import GenerationSetup, Reply
from thinwire.train.jobs.serve import Order

if TYPE_CHECKING:
    from thinwire.tasks.pretrained.chats.tool_calls import ToolCall, ToolCallReader


class Answer:
    """The answer of the model ``name`` to one request, for which the ranks have got ``order``.

    Attributes:
        tokens: The tokens so far.
        cached_tokens: The tokens of the prompt that were not computed again.
        finish_reason: ``stop``, ``length`` or ``tool_calls``, once the answer is complete.
    """

    def __init__(
        self,
        generation: GenerationSetup,
        request: ChatRequest,
        name: str,
        order: Order,
        reader: ToolCallReader | None,
    ) -> None:
        self.request = request
        self.name = name
        self.order = order
        self.tokens: list[int] = []
        self.cached_tokens = 0
        self.finish_reason: str | None = None
        self._generation = generation
        self._reader = reader
        self._reply = Reply("", "")
        self._calls: list[ToolCall] = []
        self._head = {"id": f"chatcmpl-{secrets.token_hex(12)}", "created": int(time.time())}

    def add_token(self, token: int) -> dict[str, Any]:
        """Take the next token, and return what it adds to the message."""
        self.tokens.append(token)
        if token in self.order.ends:
            self.finish_reason = "stop"
        elif len(self.tokens) == self.order.max_tokens:
            self.finish_reason = "length"
        reply = self._generation.parse_reply(
            self.order.prompt, self.tokens, bool(self.finish_reason)
        )
        text = self._remove_calls(token, reply.answer)
        text = self._cut_at_stop(text)
        delta = {
            "reasoning_content": reply.thought[len(self._reply.thought) :],
            "content": text[len(self._reply.answer) :],
            "tool_calls": [{"index": k, **call} for k, call in enumerate(self._format_calls())],
        }
        self._reply = Reply(reply.thought, text)
        return {name: value for name, value in delta.items() if value}

    def _remove_calls(self, token: int, text: str) -> str:
        if self._reader is None:
            return text
        self._reader.feed(token)
        if self.finish_reason == "stop":
            self._calls = self._reader.finish()[: None if self.request.allows_parallel_calls else 1]
        if self._calls:
            self.finish_reason = "tool_calls"
        elif self.finish_reason:  # A call that is damaged or cut off stays text.
            return text.lstrip()
        return self._reader.text.strip()

    def _cut_at_stop(self, text: str) -> str:
        """Return the text before the first stop string, and without an end that may become one."""
        places = [text.index(stop) for stop in self.request.stop if stop in text]
        if places:
            self.finish_reason = "stop"
            self._calls = []
            return text[: min(places)]
        return text if self.finish_reason else _hold_back(text, self.request.stop)

    def _format_calls(self) -> list[dict[str, Any]]:
        # Mistral's templates want ids of nine letters and digits.
        return [
            {
                "id": f"{self._head['id']}{k:02x}"[-9:],
                "type": "function",
                "function": call._asdict(),
            }
            for k, call in enumerate(self._calls)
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
        message: dict[str, Any] = {"role": "assistant", "content": self._reply.answer}
        if self._reply.thought:
            message["reasoning_content"] = self._reply.thought
        if self._calls:
            message["content"] = self._reply.answer or None
            message["tool_calls"] = self._format_calls()
        choice = {"index": 0, "message": message, "finish_reason": self.finish_reason}
        head = self._head | {"object": "chat.completion", "model": self.name}
        return head | {"choices": [choice], "usage": self.format_usage()}


def _hold_back(text: str, stops: Sequence[str]) -> str:
    longest = max(map(len, stops), default=0)
    for start in range(max(0, len(text) - longest), len(text)):
        if any(stop.startswith(text[start:]) for stop in stops):
            return text[:start]
    return text
