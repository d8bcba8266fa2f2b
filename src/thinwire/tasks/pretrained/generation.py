"""Generates text with a fine-tuned model."""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from thinwire.config.config import Config, ConfigError
from thinwire.config.stored_settings import has_learned_answers
from thinwire.data.conversations import TEMPLATE_ARGUMENTS, USER
from thinwire.data.record import Record
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.tasks.base import GenerationSetup, Reply
from thinwire.tasks.pretrained.chats import chat_setup
from thinwire.tasks.pretrained.chats.rendering import TemplateError
from thinwire.tasks.pretrained.chats.replies import ReplyParser
from thinwire.tasks.pretrained.chats.tool_calls import ToolCallReader
from thinwire.tasks.pretrained.exports.exporting import config_source
from thinwire.tasks.pretrained.image_chats.catalog import show_images
from thinwire.tasks.pretrained.image_chats.image_set import ImageSet
from thinwire.tasks.pretrained.model import Pretrained
from thinwire.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.console.errors import blame

_GENERATION = "generation_config.json"
#: Settings of generation_config.json that are not followed, and the values that turn them off.
_IGNORED = {
    "num_beams": 1,
    "num_return_sequences": 1,
    "guidance_scale": 1,
    "stop_strings": None,
    "penalty_alpha": None,
}


class PretrainedGeneration(GenerationSetup):
    """A causal language model with its tokenizer and its generation_config.json."""

    def __init__(self, config: Config, folder: Path, limit: int) -> None:
        source = config_source(config, folder)
        self._config = config
        self._folder = folder
        self._tokenizer = Tokenizer.of_run(config, folder)
        self._hf_tokenizer = self._tokenizer.hf
        with blame(str(folder), OSError):
            model = Pretrained(config, 1, (), source)
        self.model, self.eos_token, self.max_length = model, self._tokenizer.eos_id, limit
        self._hf_model: Any = model.base
        settings = _load_generation_config(source, self._hf_model.config)
        self._hf_model.generation_config = settings
        self.notes = [
            f"{name} of {_GENERATION} is ignored"
            for name, off in _IGNORED.items()
            if getattr(settings, name, None) not in (None, off)
        ]
        for name, off in _IGNORED.items():
            setattr(settings, name, off)
        if self.needs_processor():
            self.processor_for = self._make_processors

    def needs_processor(self) -> bool:
        return bool(self._make_processors(torch.zeros(1, 1, dtype=torch.int64), 1))

    def _make_processors(self, prompt: Tensor, max_tokens: int) -> Any:
        """Return the logits processors that ``generate`` applies in greedy decoding.

        A custom decoding loop receives them and only returns them, so the model does not run.
        """

        def get_processors(model: Any, input_ids: Tensor, logits_processor: Any, **_: Any) -> Any:
            return logits_processor

        options = {"max_new_tokens": max_tokens, "max_length": None, "do_sample": False}
        quiet = warnings.catch_warnings(action="ignore")  # of a model without its weights
        with blame(_GENERATION, ValueError, TypeError), quiet:
            return self._hf_model.generate(
                prompt,
                attention_mask=torch.ones_like(prompt),
                custom_generate=get_processors,
                use_cache=False,
                cache_implementation=None,
                **options,
            )

    @functools.cached_property
    def _parser(self) -> ReplyParser:
        return ReplyParser.of_run(self._config, self._folder, self._tokenizer)

    def stop_tokens(self, as_message: bool) -> Collection[int]:
        """Return the run's stop tokens for a message. A text ends where ``generate`` stops, and at
        the token that training ends it with, which ``Trainer`` and TRL add to those."""
        if as_message:
            return self._parser.stop_tokens
        eos = self._hf_model.generation_config.eos_token_id
        stops = {*(eos if isinstance(eos, list) else [eos]), self.eos_token}
        return {token for token in stops if token is not None}

    def find_system_prompt(self) -> str | None:
        return chat_setup.find_system_prompt(self._config, self._folder)

    def parse_reply(self, prompt: Sequence[int], tokens: Sequence[int], is_final: bool) -> Reply:
        return self._parser.parse(prompt, tokens, is_final)

    def encode(self, text: str, as_message: bool) -> Tensor:
        if not as_message:
            # After a run on plain texts, a prompt begins as they did; otherwise as in transformers.
            is_chat_run = has_learned_answers(self._config, self._folder)
            encode = self._tokenizer.encode_texts if is_chat_run else self._tokenizer.encode_plain
            return torch.tensor(encode([text])[0], dtype=torch.int64)
        if not self._hf_tokenizer.chat_template:
            raise ConfigError("--chat: the model's tokenizer has no chat template")
        return self.encode_chat([{"role": USER, "content": text}])

    def encode_chat(self, messages: Sequence[dict[str, Any]]) -> Tensor:
        if not self._hf_tokenizer.chat_template:
            return super().encode_chat(messages)
        template = self._tokenizer.get_prompt_template(messages[0].get(TEMPLATE_ARGUMENTS, {}))
        with blame("the model can't be asked this", TemplateError):
            text = template.render(messages, prompt=True)
        for tool in messages[0].get("tools", ()):
            if tool["function"]["name"] not in text:
                raise ConfigError("the model's chat template leaves out 'tools'")
        return torch.tensor(self._tokenizer.encode_verbatim(text), dtype=torch.int64)

    def encode_image_chat(self, chat: Record) -> tuple[Tensor, ImageSet]:
        tokenizer = self._tokenizer
        show_images(self._config, tokenizer, [chat])
        assert tokenizer.images is not None
        # Otherwise the chat would be asked without thinking, since it has no reasoning.
        chat.content[0][TEMPLATE_ARGUMENTS] = tokenizer.arguments
        return torch.tensor(tokenizer.encode_prompt(chat, len(chat.content))), tokenizer.images

    def read_tool_calls(
        self, prompt: Sequence[int], tools: Sequence[Mapping[str, Any]]
    ) -> ToolCallReader | None:
        return ToolCallReader.create(self._hf_tokenizer, self._hf_model.config, prompt, tools)

    def decode(self, tokens: Sequence[int]) -> str:
        text: str = self._hf_tokenizer.decode(list(tokens), skip_special_tokens=True)
        return text


def _load_generation_config(source: str, config: Any) -> Any:
    """Return the generation settings of the model in ``source``, as ``from_pretrained`` does."""
    from transformers import GenerationConfig

    file = None
    with contextlib.suppress(HubError):  # many models have none, and need no hub for that
        file = Files(source).find(_GENERATION)
    if file is None:
        return GenerationConfig.from_model_config(config)
    with blame(str(file), OSError, ValueError, TypeError):
        return GenerationConfig.from_pretrained(file.parent)
