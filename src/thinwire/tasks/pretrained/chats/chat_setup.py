"""The one record of how a run's model is to be asked, for examples, chats and exports."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from pathlib import Path
from typing import Any

from thinwire.config.adapter_config import CHAT_FILE
from thinwire.config.config import Config, ConfigError
from thinwire.config.run_info import RunInfo
from thinwire.config.spelling import BACKUP
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.tasks.pretrained import texts
from thinwire.tasks.pretrained.tokens import Tokenizer
from thinwire.utils.disk import write_json


@dataclasses.dataclass(frozen=True)
class ChatSetup:
    """How a model was asked in training.

    Attributes:
        template: The chat template, or several by name. It has ``arguments`` as its defaults.
        arguments: The template's arguments, such as ``{"enable_thinking": False}``.
        system: The system prompt that most training chats share, or "".
        stop_tokens: The tokens that end an answer, first the one that training ends it with.
    """

    template: str | dict[str, str] | None
    arguments: dict[str, Any]
    system: str
    stop_tokens: tuple[int, ...]


def load_chat_setup(config: Config, folder: Path, tokenizer: Tokenizer | None = None) -> ChatSetup:
    """Return how the model of the run in ``folder`` is to be asked. Raises ConfigError.

    ``tokenizer`` is the result of ``Tokenizer.of_run``, if the caller has loaded it.
    """
    tokenizer = tokenizer or Tokenizer.of_run(config, folder)
    stops = (tokenizer.end_of_turn, tokenizer.eos_id, *_read_stop_tokens(tokenizer.source))
    return ChatSetup(
        tokenizer.hf.chat_template or None,
        dict(tokenizer.arguments),
        find_system_prompt(config, folder) or "",
        tuple(dict.fromkeys(token for token in stops if token is not None)),
    )


def write_chat_setup(config: Config, folder: Path, adapter: Path) -> None:
    """Write into an ``adapter`` what its chat template does not say of how it is asked."""
    tokenizer = Tokenizer.of_run(config, folder)
    thinks = tokenizer.thinking is not None and tokenizer.thinking.is_on(tokenizer.arguments, False)
    system = find_system_prompt(config, folder) or ""
    write_json(adapter / CHAT_FILE, {"system": system, "thinks": thinks})


def find_system_prompt(config: Config, folder: Path) -> str | None:
    """Return the system prompt of a run's chats; None if only its data know it, and are gone."""
    # A machine with stages from the middle has not read the data, but its backup has the prompt.
    for info in map(RunInfo.read_if_any, (folder / BACKUP, folder)):
        if info.system is not None:
            return info.system
    try:  # Earlier releases did not record it.
        return texts.common_system_prompt(texts.read_records(config).train)
    except ConfigError:
        return config.data.system


def _read_stop_tokens(source: str) -> list[int]:
    """Return the tokens at which transformers' ``generate`` stops with the model in ``source``."""
    # Whoever loads the model reports a damaged file.
    with contextlib.suppress(HubError, OSError, ValueError, AttributeError):
        file = Files(source).find_first("generation_config.json", "config.json")
        if file is not None:
            settings = json.loads(file.read_bytes())
            # A model with a vision tower has the token in the section of its language model.
            eos = (settings.get("text_config", {}) | settings).get("eos_token_id")
            tokens = eos if isinstance(eos, list) else [eos]
            return [token for token in tokens if isinstance(token, int)]
    return []
