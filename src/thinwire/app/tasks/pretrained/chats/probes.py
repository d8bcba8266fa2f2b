"""Short chats with known contents, which show how a chat template writes messages.

Their words occur in no template, so each can be found again in the template's text.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from thinwire.app.data.conversations import ASSISTANT, SYSTEM, TOOL, USER, Message, reasoning_of
from thinwire.app.data.message_parts import REASONING

# The words of probes have nine letters and digits, which Mistral asks of the id of a call.
QUESTION, ANSWER, NEXT, NAME, CALL_ID = (f"probe{number}x7q" for number in range(5))
_PARAMETERS = {"type": "object", "properties": {"a": {"type": "string", "description": "a"}}}
FUNCTION = {"name": NAME, "description": "a", "parameters": _PARAMETERS | {"required": ["a"]}}
_CALL = {"id": CALL_ID, "type": "function", "function": {"name": NAME, "arguments": {"a": ANSWER}}}
ASKED: Message = {"role": USER, "content": QUESTION}
ANSWERED: Message = {"role": ASSISTANT, "content": ANSWER}
CALLED: Message = {"role": ASSISTANT, "content": "", "tool_calls": [_CALL]}

THOUGHT_END = "</think>"


def make_message(role: str, content: str) -> Message:
    """Return a message of a probe. That of a tool answers the call in ``CALLED``."""
    call = {"name": NAME, "tool_call_id": CALL_ID} if role == TOOL else {}
    return {"role": role, "content": content, **call}


class ChatForm(NamedTuple):
    """The properties of a chat by which templates decide how they write it."""

    has_history: bool  # an answer that is not the last message
    has_system: bool
    has_calls: bool
    has_reasoning: bool  # in a field
    has_thoughts: bool  # in a content

    @classmethod
    def of_chat(cls, messages: Sequence[Message]) -> ChatForm:
        """Return the form of a chat."""
        answers = [message for message in messages if message["role"] == ASSISTANT]
        return cls(
            any(message["role"] == ASSISTANT for message in messages[:-1]),
            messages[0]["role"] == SYSTEM,
            any("tool_calls" in answer for answer in answers),
            any(map(reasoning_of, answers)),
            any(THOUGHT_END in answer["content"] for answer in answers),
        )

    def make_probe(self) -> list[Message]:
        """Return a short chat of this form."""
        thought: Message = {REASONING[0]: NEXT} if self.has_reasoning else {}
        answer = ANSWERED | thought
        if self.has_thoughts:
            answer["content"] = f"<think>\n{NEXT}\n{THOUGHT_END}\n\n{ANSWER}"
        calling = [CALLED | thought, make_message(TOOL, QUESTION)] if self.has_calls else []
        chat = [ASKED, *calling, answer] * 3
        if not self.has_history:
            chat = chat[:2]
        return [make_message(SYSTEM, NAME), *chat] if self.has_system else chat
