"""Runs the chat template of a tokenizer, to write a conversation as text.

Templates differ in the form in which they take messages: some need a list of parts as the content,
and others the arguments of a call, or the list of tools, as JSON text. The renderer tries these
forms on a few probes, and converts each message to the one that the template writes.
"""

from __future__ import annotations

import copy
import datetime
import functools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from thinwire.app.data.conversations import ASSISTANT, SYSTEM, USER, Message
from thinwire.app.data.message_parts import REASONING
from thinwire.app.tasks.pretrained.chats.control_tokens import ControlTokens
from thinwire.app.tasks.pretrained.chats.image_tokens import ImageWriter, has_images
from thinwire.app.tasks.pretrained.chats.probes import (
    ASKED,
    CALLED,
    FUNCTION,
    NAME,
    NEXT,
    QUESTION,
    make_message,
)
from thinwire.utils.console.words import one_line

_CLOCK = re.compile(r"""strftime_now\(\s*(["'])([^"']*)\1\s*\)""")
_MARK = "probe7x7r{}r"
_MAX_FORMS = 4096  # of chats, which are remembered as being written whole


class TemplateError(ValueError):
    """The chat template can't write a conversation, or its answers can't be found."""


class ChatRenderer:
    """Writes chats with one template. ``ChatTemplate`` owns it, and describes its arguments."""

    def __init__(
        self,
        tokenizer: Any,
        *,
        with_tools: bool,
        day: datetime.date | None,
        arguments: Mapping[str, Any],
        images: ImageWriter | None,
        controls: ControlTokens | None,
    ) -> None:
        self._tokenizer = tokenizer
        self._tools = [{"type": "function", "function": FUNCTION}] if with_tools else None
        self._day = day
        self._arguments = arguments
        self._images = images
        self._controls = controls
        self._last_prompt: tuple[list[Message] | None, str] = None, ""
        self._whole_forms: set[tuple[Any, ...]] = set()

    def render(self, messages: Sequence[Message], prompt: bool = False) -> str:
        """Render a chat as text. With ``prompt``, append the generation prompt."""
        if prompt and messages == self._last_prompt[0]:  # The two sides of a pair have the same.
            return self._last_prompt[1]
        text: str = self.apply_template(messages, tokenize=False, add_generation_prompt=prompt)
        if self._images is not None and has_images(messages):
            try:
                text = self._images.expand(text, messages)
            except ValueError as error:
                raise TemplateError(f"the chat template refuses it: {error}") from None
        if prompt:
            self._last_prompt = list(messages), text
        return text

    def render_checked(self, messages: Sequence[Message]) -> str:
        """Render a chat, and raise TemplateError if the template silently drops a tool call."""
        text = self.render(messages)
        probe = messages
        if any(len(message.get("tool_calls", ())) > 1 for message in messages):
            probe = [*map(_number_calls, probe)]  # They may all call one tool.
        if any("tool_calls" in message for message in messages) and self._takes_tools_as_text:
            # The list of tools has their names even if no call is written.
            probe = [*map(_remove_system_tools, probe)]
        searched = text if probe is messages else self.render(probe)
        for name, probed_name in zip(_list_called(messages), _list_called(probe), strict=True):
            if probed_name not in searched:
                raise TemplateError(
                    f"it calls the tool {name}, which the model's chat template leaves out; "
                    "choose a model that uses tools, or that takes several calls in a message"
                )
        return text

    def check_inputs(self, messages: Sequence[Message], prompt: bool) -> None:
        """Raise TemplateError if the template drops a message on which an answer may depend."""
        # What a template writes depends on the form of a chat, not on its words.
        form = prompt, *((m["role"], bool(m["content"].strip()), *m) for m in messages)
        if form in self._whole_forms:
            return
        # Mistral's templates omit the system message behind a tool's result, as they do in use.
        skipped = (ASSISTANT, SYSTEM) if prompt and messages[-1]["role"] != USER else (ASSISTANT,)
        inputs = {
            place: m | {"content": m["content"] + _MARK.format(place)}
            for place, m in enumerate(messages)
            if m["role"] not in skipped and m["content"].strip()
        }
        text = self.render([inputs.get(place, m) for place, m in enumerate(messages)], prompt)
        for place, message in inputs.items():
            if _MARK.format(place) not in text:
                raise TemplateError(
                    f"it has a {message['role']} message, which the model's chat template leaves "
                    "out; move its text into the user's message, or give --data.chat-template"
                )
        if len(self._whole_forms) < _MAX_FORMS:
            self._whole_forms.add(form)

    def apply_template(self, messages: Sequence[Message], **options: Any) -> Any:
        """Convert the messages, and call ``apply_chat_template`` of transformers with them."""
        chat, tools = (
            [*map(self._message_converter, messages)],
            messages[0].get("tools", self._tools),
        )
        if any(map(_has_system_tools, chat)) and self._takes_tools_as_text:
            chat = [*map(_tools_to_json, chat)]
        for message in chat:
            if thought := next(filter(None, map(message.get, REASONING)), None):
                message |= dict.fromkeys(REASONING, thought)
        if self._images is not None and has_images(messages):
            for at, message in enumerate(messages):
                if has_images([message]):
                    parts = self._images.split_into_parts(message["content"])
                    chat[at] = chat[at] | {"content": parts}
        if self._controls is not None:
            chat = self._controls.escape_chat(chat)
            tools = self._controls.escape_tools(tools)
        if self._images is not None and has_images(messages):
            chat, tools = self._images.hide_typed_tokens([chat, tools])
        try:
            template = _pin_template_date(self._tokenizer.get_chat_template(tools=tools), self._day)
            return self._tokenizer.apply_chat_template(
                chat, tools=tools, chat_template=template, **self._arguments, **options
            )
        except Exception as error:
            raise TemplateError(f"the chat template refuses it: {one_line(error)}") from error

    # The form of messages that the template takes.

    def _try_template(self, *chat: Message) -> str:
        """Return the text of messages that are not converted, or "" if the template fails."""
        try:
            text: str = self._tokenizer.apply_chat_template(
                list(chat), tools=self._tools, tokenize=False, **self._arguments
            )
        except Exception:  # noqa: BLE001  the first real chat reports it
            return ""
        return text

    @functools.cached_property
    def _takes_tools_as_text(self) -> bool:
        """Whether the template fails on a system message's tools unless they are a text."""
        tools = [{"type": "function", "function": FUNCTION}]
        system = make_message(SYSTEM, NEXT) | {"tools": tools}
        if self._try_template(system, ASKED):
            return False
        return NAME in self._try_template(_tools_to_json(system), ASKED)

    @functools.cached_property
    def _message_converter(self) -> Callable[[Message], Message]:
        """The conversion of messages without which the template fails or loses their text."""

        def is_rendered(word: str, *chat: Message) -> bool:
            return word in self._try_template(*chat)

        if not is_rendered(QUESTION, ASKED) and is_rendered(QUESTION, _content_to_parts(ASKED)):
            return _content_to_parts
        json_call = _arguments_to_json(CALLED)
        if not is_rendered(NAME, ASKED, CALLED) and is_rendered(NAME, ASKED, json_call):
            return _arguments_to_json
        return dict


@functools.lru_cache(maxsize=4)
def _pin_template_date(template: str, day: datetime.date | None) -> str:
    """Return a template that writes ``day``; transformers lets nobody replace its clock."""
    if day is None:
        return template
    for call, literal in evaluate_clock_calls(template, day).items():
        template = template.replace(call, literal)
    return template


def evaluate_clock_calls(template: str, day: datetime.date) -> dict[str, str]:
    """Return the calls with which a template reads the clock, each with its value on ``day``."""
    calls = _CLOCK.finditer(template)
    return {call[0]: f"({json.dumps(day.strftime(call[2]))})" for call in calls}


def _list_called(messages: Sequence[Message]) -> list[str]:
    return [call["function"]["name"] for m in messages for call in m.get("tool_calls", ())]


def _number_calls(message: Message) -> Message:
    """Return a message in which each call names a tool of its own."""
    calls = []
    for number, call in enumerate(message.get("tool_calls", ())):
        name = call["function"]["name"] + _MARK.format(number)
        calls.append(call | {"function": call["function"] | {"name": name}})
    return message | {"tool_calls": calls} if calls else message


def _content_to_parts(message: Message) -> Message:
    """Return a message with a list of parts as its content, as some vision models expect."""
    return message | {"content": [{"type": "text", "text": message["content"]}]}


def _arguments_to_json(message: Message) -> Message:
    """Return a message with the arguments of its calls as JSON text, as DeepSeek-V3 expects."""
    calls = copy.deepcopy(message.get("tool_calls", []))
    for function in (call["function"] for call in calls):
        function["arguments"] = json.dumps(function.get("arguments", {}), ensure_ascii=False)
    return message | {"tool_calls": calls} if calls else message


def _has_system_tools(message: Message) -> bool:
    return message["role"] == SYSTEM and isinstance(message.get("tools"), list)


def _tools_to_json(message: Message) -> Message:
    """Return a system message with its tools as JSON text, as Phi-4-mini expects."""
    if not _has_system_tools(message):
        return message
    return message | {"tools": json.dumps(message["tools"], ensure_ascii=False)}


def _remove_system_tools(message: Message) -> Message:
    if not _has_system_tools(message):
        return message
    return {key: value for key, value in message.items() if key != "tools"}
