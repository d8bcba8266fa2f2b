"""Generates text with a fine-tuned model."""

from __future__ import annotations

import contextlib
import copy
import functools
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.record import Record
from thinwire.app.runs.chat_setup import ChatSetup, read_sampling
from thinwire.app.runs.run_info import STAND_IN
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.base import GenerationSetup
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.chats import chat_setup
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.image_chats.catalog import show_images
from thinwire.app.tasks.pretrained.meta_model import load_hf_config, read_max_positions
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.pretrained.tokens import Tokenizer
from thinwire.models.files import Files
from thinwire.models.hub import HubError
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


class GenerationSettings:
    """The generation_config.json in ``source``, for a model of transformers. Raises ConfigError.

    Attributes:
        config: Its settings, without those that are not followed.
        notes: A line on each of those.
    """

    def __init__(self, hf_model: Any, source: str) -> None:
        self.config = _load_generation_config(source, hf_model.config)
        self.notes = [
            f"{name} of {_GENERATION} is ignored"
            for name, off in _IGNORED.items()
            if getattr(self.config, name, None) not in (None, off)
        ]
        for name, off in _IGNORED.items():
            setattr(self.config, name, off)
        self._hf_model = copy.copy(hf_model)  # A run's own model stays as it is.
        self._hf_model.generation_config = self.config

    def find_processors(self) -> Callable[[Tensor, int], Any] | None:
        """Return the ``processor_for`` of ``TextGenerator``; None if no setting needs one."""
        is_needed = self._make_processors(torch.zeros(1, 1, dtype=torch.int64), 1)
        return self._make_processors if is_needed else None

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


class PretrainedGeneration(GenerationSetup):
    """A causal language model with its tokenizer and its generation_config.json."""

    def __init__(self, config: Config, folder: Path) -> None:
        self.max_length = read_max_positions(load_hf_config(config))
        source = config.model.files
        self._config = config
        self._folder = folder
        self._tokenizer = Tokenizer.of_run(config, folder)
        with blame(str(folder), OSError):
            model = Pretrained(config, 1, (), trains=False)
        self.model = model
        self.sampling = read_sampling(source)
        settings = GenerationSettings(model.base, source)
        self.notes = settings.notes
        self.follow_settings(model.base, settings)
        # A text ends where ``generate`` stops, and at the token that training ends it with, which
        # ``Trainer`` and TRL add to those.
        eos = settings.config.eos_token_id
        stops = {*(eos if isinstance(eos, list) else [eos]), self._tokenizer.eos_id}
        self.stop_tokens = {token for token in stops if token is not None}

    def follow_settings(self, hf_model: Any, settings: GenerationSettings) -> None:
        """Let generation with a model of transformers follow its settings."""
        self.processor_for = settings.find_processors()

    @functools.cached_property
    def asker(self) -> Asker | None:
        """Asks the model with chats, if it has a chat template."""
        if not self._tokenizer.hf.chat_template:
            return None
        return Asker(self._tokenizer, self.setup)

    @functools.cached_property
    def setup(self) -> ChatSetup:
        """How the model was asked in training."""
        return chat_setup.load_chat_setup(self._config, self._folder, self._tokenizer)

    def show_images(self, chat: Record) -> ImageSet:
        show_images(self._config, self._tokenizer, [chat])
        assert self._tokenizer.images is not None
        return self._tokenizer.images

    def find_system_prompt(self) -> str | None:
        return chat_setup.find_system_prompt(self._config, self._folder)

    def encode(self, text: str) -> list[int]:
        # After a run on plain texts, a prompt begins as they did; otherwise as in transformers.
        run = StoredRun(self._folder)
        is_foreign = run.is_asked_in_template is None and run.info.run == STAND_IN
        if run.is_asked_in_template or is_foreign:
            return self._tokenizer.encode_texts([text])[0]
        return self._tokenizer.encode_plain([text])[0]

    def decode(self, tokens: Sequence[int]) -> str:
        text: str = self._tokenizer.hf.decode(list(tokens), skip_special_tokens=True)
        return text


def get_asker(generation: GenerationSetup) -> Asker:
    """Return the object that asks a model with chats. Raises ConfigError."""
    if not isinstance(generation, PretrainedGeneration) or generation.asker is None:
        raise ConfigError("this model has no chat template; use thinwire generate without --chat")
    return generation.asker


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
