"""Finds a chat template's switch for thinking, and writes each chat in the mode that suits it."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from thinwire.app.config.config import ConfigError
from thinwire.app.data.conversations import ASSISTANT, USER, Message, reasoning_of
from thinwire.app.data.message_parts import REASONING
from thinwire.app.tasks.pretrained.chats.rendering import TemplateError
from thinwire.app.tasks.pretrained.chats.template import ChatTemplate

#: The values of ``data.thinking``.
ON, OFF, PER_CHAT = "on", "off", "per-chat"

_USUAL_SWITCH = "enable_thinking"  # which chat programs know, so it is tried first
_NAME = re.compile(r"\w*(?:think|reason|thought)\w*", re.IGNORECASE | re.ASCII)
_NEGATION = re.compile(r"no_?(think|reason)|non_|disable|skip|without", re.IGNORECASE)
_OFF_WORDS = ("none", "off", "disabled", "no_think", "nothink", "chat")
_ON_WORDS = ("high", "on", "enabled", "think", "thinking")
#: Other spellings of a truth value. A template takes the text "false" for true, and 0 for either.
_LOOKALIKES = ("true", "false", "yes", "no", "on", "off", "1", "0", "none")
#: The tags between which data have a thought at the beginning of an answer.
THOUGHT_TAGS = (
    ("<think>", "</think>"),
    ("[THINK]", "[/THINK]"),
    ("<|channel>thought", "<channel|>"),
)


class Switch(NamedTuple):
    """An argument of a template, and its values for answers without and with a thought."""

    name: str
    off: Any
    on: Any


class Thinking:
    """What a chat template knows of thinking.

    Args:
        source: The text of the template.
        template_with: Returns the template with some arguments.
    """

    def __init__(
        self, source: str, template_with: Callable[[Mapping[str, Any]], ChatTemplate]
    ) -> None:
        self._source = source
        self._template_with = template_with

    @functools.cached_property
    def switch(self) -> Switch | None:
        """The argument that changes the prompt of a single question, if the template has one."""
        for switch in self._list_candidates():
            off, on = (self._render_prompt({switch.name: x}) for x in (switch.off, switch.on))
            # A template that takes any word, such as an effort, only repeats the value.
            if off and on and off != on and on.count("True") == off.count("True"):
                return switch
        return None

    @functools.cached_property
    def writes_thoughts(self) -> bool:
        """Whether the template has a form of its own for the reasoning of a message."""
        template = self._template_with(self.arguments_for(True))
        return template.writes_reasoning or template.thought_marks is not None

    @property
    def is_known(self) -> bool:
        """Whether the template is that of a model that thinks."""
        return self.switch is not None or self.writes_thoughts

    def arguments_for(self, thinks: bool) -> dict[str, Any]:
        """Return the arguments that turn thinking on or off."""
        if self.switch is None:
            return {}
        return {self.switch.name: self.switch.on if thinks else self.switch.off}

    def check_switch(self, arguments: Mapping[str, Any], where: str) -> None:
        """Raise ConfigError, which begins with ``where``, if the switch would be misread."""
        if self.switch is None or not isinstance(self.switch.off, bool):
            return
        value = arguments.get(self.switch.name, False)
        if not isinstance(value, bool) and str(value).lower() in _LOOKALIKES:
            raise ConfigError(
                f"{where}: {self.switch.name} is {json.dumps(value)}, which the chat template may "
                "misread; write true or false, without quotes"
            )

    def is_on(self, arguments: Mapping[str, Any], default: bool) -> bool:
        """Return whether ``arguments`` turn thinking on; ``default`` if they do not set it."""
        if self.switch is None or self.switch.name not in arguments:
            return default
        return bool(arguments[self.switch.name] != self.switch.off)

    def has_thought(self, messages: Sequence[Message]) -> bool:
        """Return whether an answer has reasoning that can be trained."""
        return any(
            _split_content(message["content"])[0]
            or (reasoning_of(message) and self.writes_thoughts)
            for message in messages
            if message["role"] == ASSISTANT
        )

    def move_thoughts(self, messages: Sequence[Message], thinks: bool) -> list[Message]:
        """Return a chat with its thoughts where the template looks for them, or without them."""
        return [self._move_thought(m, thinks) if m["role"] == ASSISTANT else m for m in messages]

    def _move_thought(self, message: Message, thinks: bool) -> Message:
        thought, answer = _split_content(message["content"])
        if thinks and thought and not self._takes_thought_as_field(message["content"]):
            return message
        moved = {key: value for key, value in message.items() if key not in REASONING}
        moved["content"] = answer
        thoughts = [*filter(None, dict.fromkeys([reasoning_of(message), thought]))]
        if thinks and thoughts:
            moved[REASONING[0]] = "\n\n".join(thoughts)
        return moved

    def _takes_thought_as_field(self, content: str) -> bool:
        """Return whether the template would not write the thought in ``content`` as a thought."""
        template = self._template_with(self.arguments_for(True))
        if template.writes_reasoning:
            return True
        # A thought in the template's own tags stays as the data have written it.
        marks = template.thought_marks
        return marks is not None and not (marks[1].strip() == "</think>" and "</think>" in content)

    def _list_candidates(self) -> Iterator[Switch]:
        """Yield what could be the switch, by the names and the quoted words in the template."""
        names = sorted(set(_NAME.findall(self._source)), key=lambda x: (x != _USUAL_SWITCH, x))
        quoted = set(re.findall(r"""(?<=["'])\w+(?=["'])""", self._source))
        for name in names:
            is_negated = bool(_NEGATION.search(name))
            if "budget" in name:  # in tokens, where -1 is no limit
                yield Switch(name, 0, -1)
            elif "effort" not in name:
                yield Switch(name, is_negated, not is_negated)
        on = next((word for word in _ON_WORDS if word in quoted), _ON_WORDS[0])
        for name in names:
            yield from (Switch(name, off, on) for off in _OFF_WORDS if off in quoted)

    def _render_prompt(self, arguments: Mapping[str, Any]) -> str | None:
        try:
            return self._template_with(arguments).render([{"role": USER, "content": "a"}], True)
        except TemplateError:
            return None


def _split_content(content: str) -> tuple[str, str]:
    """Return the thought with which an answer begins, or "", and the rest of the answer."""
    for opening, closing in THOUGHT_TAGS:
        thought, is_closed, answer = content.partition(closing)
        # A model whose prompt has the opening tag writes only the closing one.
        thought = thought.lstrip().removeprefix(opening)
        if is_closed and opening not in thought:
            return thought.strip(), answer.lstrip()
    return "", content
