"""Keeps the text of messages from being taken for the tokens with which a template marks turns.

A marker inside of such a text hides it from the tokenizer's search for added tokens, and the
tokenizer then removes the marker. So offsets and masks stay right, which they would not with
transformers' ``sanitize_control_tokens``.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from thinwire.app.data.conversations import ASSISTANT, TOOL, USER, Message
from thinwire.app.tasks.replies import TAG

#: The normalizer removes the first marker, so the text has its usual tokens. The second is for the
#: tokens that are found after normalizing, and cuts the text in two.
_REMOVED = "probe9x7qa"
_CUTTING = "probe9x7qb"
#: A question or a result inside of these tags has been written in a chat format already.
_RESULT_TAGS = ("<tool_response>", "</tool_response>")


class ControlTokens:
    """The tokens of a tokenizer that only its template may write.

    Args:
        tokenizer: A fast tokenizer of the transformers library.
        turn_tags: The tags with which its template closes and opens turns.
        stop_tokens: The tokens at which generation stops.
    """

    def __init__(
        self, tokenizer: Any, turn_tags: Collection[str], stop_tokens: Collection[int]
    ) -> None:
        self._tokenizer = tokenizer
        added = tokenizer.added_tokens_decoder
        self._ids = {token.content: index for index, token in added.items()}
        turns = {*turn_tags, tokenizer.bos_token, tokenizer.eos_token} & self._ids.keys()
        turns |= {added[index].content for index in stop_tokens if index in added}
        in_template = {*TAG.findall(str(tokenizer.chat_template))} & self._ids.keys()
        special = {token.content for token in added.values() if token.special}
        # These are meant for data, such as Qwen's marks around a box, or a user's own tokens.
        special -= {*map(str, tokenizer.extra_special_tokens)}
        self._turn_tags = _compile_any(turns)
        self._all_tags = _compile_any(turns | in_template | special)
        self._choose_marker = functools.cache(self._try_markers)
        self._are_markers_known = False

    def escape_chat(self, messages: Sequence[Message]) -> list[Message]:
        """Return messages whose texts get ordinary tokens."""
        return [*map(self._escape_message, messages)]

    def escape_tools(self, tools: Any) -> Any:
        """Return descriptions of tools whose texts get ordinary tokens."""
        return self._escape(tools, self._all_tags)

    def _escape_message(self, message: Message) -> Message:
        content = message["content"]
        text = content.strip() if isinstance(content, str) else ""
        is_formatted = text.startswith(_RESULT_TAGS[0]) and text.endswith(_RESULT_TAGS[1])
        # System prompts and answers may use a model's other tags, as for thoughts and calls.
        is_plain = message["role"] in (USER, TOOL) and not is_formatted
        escaped: Message = self._escape(message, self._all_tags if is_plain else self._turn_tags)
        if message["role"] == ASSISTANT:  # Data may end their answers with the tag themselves.
            for tag in self._turn_tags.finditer(text):
                if tag.end() == len(text):
                    before, _, after = content.rpartition(tag[0])
                    escaped["content"] = self._escape(before, self._turn_tags) + tag[0] + after
        return escaped

    def _escape(self, value: Any, tags: re.Pattern[str]) -> Any:
        if isinstance(value, dict):
            return {self._escape(key, tags): self._escape(x, tags) for key, x in value.items()}
        if isinstance(value, list):
            return [self._escape(item, tags) for item in value]
        if not isinstance(value, str):
            return value

        def mark(tag: re.Match[str]) -> str:
            return f"{tag[0][0]}{self._choose_marker(tag[0])}{self._escape(tag[0][1:], tags)}"

        return tags.sub(mark, value)

    def _try_markers(self, tag: str) -> str:
        if not self._are_markers_known:  # Most tokenizers never need them.
            _teach_markers(self._tokenizer.backend_tokenizer)
            self._are_markers_known = True
        ids = self._tokenizer.encode(tag[0] + _REMOVED + tag[1:], add_special_tokens=False)
        return _CUTTING if self._ids[tag] in ids else _REMOVED


def _compile_any(tags: Iterable[str]) -> re.Pattern[str]:
    # No marker fits into a single character, and a blank is text anyway.
    longest_first = sorted((tag for tag in tags if len(tag.strip()) > 1), key=len, reverse=True)
    return re.compile("|".join(map(re.escape, longest_first)) or "(?!)")


def _teach_markers(backend: Any) -> None:
    from tokenizers import normalizers, pre_tokenizers

    steps = [normalizers.Replace(_REMOVED, ""), backend.normalizer]
    backend.normalizer = normalizers.Sequence([step for step in steps if step is not None])
    steps = [pre_tokenizers.Split(_CUTTING, "removed"), backend.pre_tokenizer]
    backend.pre_tokenizer = pre_tokenizers.Sequence([step for step in steps if step is not None])
