"""Generates text with a fine-tuned model."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from torch import Tensor

from thinwire.train.settings.config import Config, ConfigError
from thinwire.train.tasks.base import Speech
from thinwire.train.tasks.pretrained.exporting import export as export
from thinwire.train.tasks.pretrained.exporting import keep as keep
from thinwire.train.tasks.pretrained.exporting import kept_source, restored
from thinwire.train.tasks.pretrained.tokens import Tokenizer


class Spoken(Speech):
    """A causal language model with its tokenizer."""

    def __init__(self, config: Config, folder: Path, limit: int) -> None:
        tokenizer = Tokenizer(kept_source(config, folder))
        self._own = tokenizer.own
        self.model = restored(config, folder, config.num_stages)
        self.end, self.limit = tokenizer.end, limit

    def encode(self, text: str, as_message: bool) -> Tensor:
        if as_message:
            if not self._own.chat_template:
                raise ConfigError("--chat: the model's tokenizer has no chat template")
            text = self._own.apply_chat_template(
                [{"role": "user", "content": text}], tokenize=False, add_generation_prompt=True
            )
        encoded = self._own(text, add_special_tokens=not as_message, return_tensors="pt")
        found: Tensor = encoded["input_ids"][0].long()
        return found

    def decode(self, tokens: Sequence[int]) -> str:
        text: str = self._own.decode(list(tokens), skip_special_tokens=True)
        return text
