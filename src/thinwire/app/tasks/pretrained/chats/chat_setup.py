"""Records and finds out how the model of a run is asked."""

from __future__ import annotations

from pathlib import Path

from thinwire.app.config.config import CAUSAL, KINDS, Config, ConfigError
from thinwire.app.config.spelling import BACKUP
from thinwire.app.runs.chat_setup import (
    ChatSetup,
    PixelLimit,
    read_prompt_form,
    read_sampling,
    read_stop_tokens,
)
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.pretrained import texts
from thinwire.app.tasks.pretrained.tokens import Tokenizer


def record_prompt_form(config: Config, data: Data, folder: Path) -> None:
    """Note in a run's folder how its prompts are written, unless an earlier start has done so."""
    if KINDS[config.model.kind] != CAUSAL or not isinstance(data, texts.Texts):
        return
    info = RunInfo.read(folder)
    if info.chats is not None:
        return
    form = {"chats": data.arguments is not None, "prompt_end": data.prompt_end}
    # Training on documents does not change how a continued model is asked. A machine that has
    # joined does not get that model's record.
    if "texts" in (data.records or ()) and not info.folder_id:
        inherited = read_prompt_form(config.lora.adapter or config.model.source)
        form = {"chats": bool(inherited.get("chats")), "prompt_end": inherited.get("prompt_end")}
    RunInfo.update(folder, **form)


def load_chat_setup(config: Config, folder: Path, tokenizer: Tokenizer | None = None) -> ChatSetup:
    """Return how the model of the run in ``folder`` is to be asked. Raises ConfigError.

    ``tokenizer`` is the result of ``Tokenizer.of_run``, if the caller has loaded it.
    """
    tokenizer = tokenizer or Tokenizer.of_run(config, folder)
    stops = (tokenizer.end_of_turn, tokenizer.eos_id, *read_stop_tokens(tokenizer.source))
    thinking = tokenizer.thinking
    max_pixels, raise_pixels = PixelLimit.of_run(config, folder) or (None, None)
    run = StoredRun(folder)
    info = run.info
    # Otherwise the loss was chosen for the run's own data, and says nothing about others.
    is_loss_given = info.may_be_given("data.loss")
    return ChatSetup(
        template=tokenizer.hf.chat_template or None,
        arguments=dict(tokenizer.arguments),
        system=find_system_prompt(config, folder) or "",
        stop_tokens=tuple(dict.fromkeys(token for token in stops if token is not None)),
        thinks=thinking is not None and thinking.is_on(tokenizer.arguments, False),
        date=tokenizer.date,
        max_pixels=max_pixels,
        raise_pixels=raise_pixels,
        joins_texts=config.data.loss == "completion" and is_loss_given,
        chats=run.is_asked_in_template,
        prompt_end=info.prompt_end,
        sampling=read_sampling(tokenizer.source),
    )


def find_system_prompt(config: Config, folder: Path) -> str | None:
    """Return the system prompt of a run's chats; None if only its data know it, and are gone."""
    # A machine with stages from the middle has not read the data, but its backup has the prompt.
    for info in map(RunInfo.read_if_any, (folder / BACKUP, folder)):
        if info.system is not None:
            return info.system
    try:  # A run records it only when it begins to train on texts.
        return texts.common_system_prompt(texts.read_records(config).train)
    except ConfigError:
        return config.data.system
