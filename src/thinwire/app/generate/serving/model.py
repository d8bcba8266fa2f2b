"""Turns a client's request into an order for the ranks."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import random

from thinwire.app.config.config import ConfigError
from thinwire.app.data.conversations import TEMPLATE_ARGUMENTS
from thinwire.app.generate.serve import Order
from thinwire.app.generate.serving.answer import Answer
from thinwire.app.generate.serving.request import ChatRequest, refuse, refuse_length
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.models.generate.messages import Sampling
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import printable

#: A prompt with more characters for each token of the context is refused before it is tokenized.
_MAX_TOKEN_CHARS = 32
_SPARE_CHARS = 200_000  # for text that a template leaves out, such as earlier thoughts
_MAX_NOTES = 200


class ServedModel:
    """A model, and the defaults of the requests to it.

    Args:
        name: The id of the tuned model.
        asker: Asks it, with the system prompt that the command has chosen.
        sampling: The default sampling. Its seed gives each request another one.
        max_tokens: The default length of an answer.
    """

    def __init__(self, name: str, asker: Asker, sampling: Sampling, max_tokens: int) -> None:
        self.name = name
        self._asker = asker
        self._sampling = sampling
        self._max_tokens = max_tokens
        self._seeds = random.Random(sampling.seed)
        self._shown_notes: set[str] = set()

    def begin_answer(self, chat: ChatRequest, name: str, context: int) -> Answer:
        """Return the answer of the model ``name``, which holds ``context`` tokens.

        Raises:
            ApiError: All refusals come here, before a request waits in the queue.
        """
        chat = self._fit_to_model(chat)
        prompt = self._encode(chat, context)
        values = {"seed": self._seeds.getrandbits(63), **chat.sampling}
        if chat.enforced_field:
            values["grammar"] = self._write_grammar(chat, prompt, chat.enforced_field)
        order = Order(
            prompt=prompt,
            max_tokens=min(chat.max_tokens or self._max_tokens, context - len(prompt)),
            ends=self._asker.setup.stop_tokens,
            sampling=dataclasses.replace(self._sampling, **values),
            is_base=name != self.name,
        )
        for note in chat.notes:
            if note not in self._shown_notes and len(self._shown_notes) < _MAX_NOTES:
                self._shown_notes.add(note)
                notify(printable(f"note: {note}"))
        reader = self._asker.read_reply(
            prompt, chat.callable_tools, chat.stop, has_grammar=bool(chat.enforced_field)
        )
        return Answer(chat, name, order, reader)

    def _fit_to_model(self, chat: ChatRequest) -> ChatRequest:
        """Return a request with the tools and the template's arguments that the model takes."""
        notes = [*chat.notes]
        tools = chat.tools
        if tools and not chat.required_tools and self._asker.call_format is None:
            notes.append("the model's calls are unknown, so it gets tools only for a required call")
            tools = ()
        arguments = {}
        if chat.reasoning_effort:
            arguments = self._asker.translate_effort(chat.reasoning_effort.lower())
            if not arguments:
                notes.append("the model's chat template has no use for 'reasoning_effort'")
            elif arguments.get("reasoning_effort", chat.reasoning_effort) != chat.reasoning_effort:
                effort = f"'{chat.reasoning_effort[:20]}' is '{arguments['reasoning_effort']}'"
                notes.append(f"the reasoning effort {effort} for the model's chat template")
        arguments |= chat.template_arguments
        return dataclasses.replace(chat, tools=tools, template_arguments=arguments, notes=notes)

    def _encode(self, chat: ChatRequest, context: int) -> list[int]:
        # A template may write any field. The set counts a thought once, under all its names.
        texts = [text for message in chat.messages for text in {*map(str, message.values())}]
        characters = sum(map(len, [*texts, str(chat.tools), str(chat.template_arguments)]))
        size = f"{characters:,} characters"
        if characters <= _MAX_TOKEN_CHARS * context + _SPARE_CHARS:
            try:
                prompt = self._asker.encode_chat(chat.messages, chat.tools, chat.template_arguments)
            except ConfigError as error:
                raise refuse(self._blame(chat), f"can't be put into a prompt: {error}") from None
            if not prompt:
                raise refuse("messages", "give an empty prompt")
            if len(prompt) < context:
                return prompt
            size = f"{len(prompt):,} tokens"
        raise refuse_length(f"{context} tokens, answer included, but 'messages' have {size}")

    def _blame(self, chat: ChatRequest) -> str:
        """Return the field that the chat template refuses: the first without which it does not."""
        for field, tools in ((TEMPLATE_ARGUMENTS, chat.tools), ("tools", ())):
            with contextlib.suppress(ConfigError):
                self._asker.encode_chat(chat.messages, tools)
                return field
        return "messages"

    def _write_grammar(self, chat: ChatRequest, prompt: list[int], field: str) -> str:
        schema = None if chat.required_tools else chat.schema
        try:
            grammar = self._asker.write_grammar(prompt, schema, chat.callable_tools)
        except ConfigError as error:
            raise refuse(field, f"can't be enforced: {error}") from None
        return json.dumps(vars(grammar))
