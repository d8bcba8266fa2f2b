"""The one record of how a model is asked, which runs, adapters and exports carry.

A run has it in its settings and in ``run.json``. An export has the template, the stop tokens and
the sampling in the files of transformers, where other programs read them, and the rest in
``thinwire_chat.json``. Whatever begins with an export takes that rest as its settings.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.model_kind import get_model_source, read_model_file, read_model_json
from thinwire.app.config.spelling import KEPT
from thinwire.app.runs import run_exports
from thinwire.app.runs.migration import exports
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.disk import write_json

CHAT_FILE = "thinwire_chat.json"
_LIMIT_FILE = "pixel_limit.json"  # among the files that a run keeps of its base
_GENERATION_FILE = "generation_config.json"
#: The entries of ``CHAT_FILE`` which are settings of ``data`` too, with their types.
_SETTINGS = {"system": str, "date": str, "max_pixels": int, "raise_pixels": bool}
#: Those which are entries of ``run.json`` too, and say how a prompt is written.
_PROMPT_FORM = {"chats": bool, "prompt_end": str}
_SAMPLING = ("temperature", "top_k", "top_p", "min_p", "repetition_penalty")
#: transformers samples with these, where a model names no others.
_USUAL_SAMPLING = {"temperature": 1.0, "top_k": 50, "top_p": 1.0, "min_p": 0.0}


@dataclasses.dataclass(frozen=True)
class ChatSetup:
    """How a model was asked in training.

    Attributes:
        template: The chat template, or several by name. It has ``arguments`` as its defaults.
        arguments: The template's arguments, such as ``{"enable_thinking": False}``.
        system: The system prompt that most training chats share, or "".
        stop_tokens: The tokens that end an answer, first the one that training ends it with.
        thinks: Whether ``arguments`` turn thinking on.
        date: The date that the template writes, if it writes one.
        max_pixels: The limit with which the model has learned to see images, if it has. It is
            never 0.
        raise_pixels: Whether that limit has also raised the processor's own.
        joins_texts: Whether its run was told to join prompts and completions without the template.
            ``eval`` then joins them too, but further training does not.
        chats: Whether a prompt goes into the template, as in training. It is None if that is not
            known, as for a model that thinwire has not trained.
        prompt_end: The text that training has put after a question, if there is no template. The
            system prompt and an empty line then stand before the question.
        sampling: The result of ``read_sampling``.
    """

    template: str | dict[str, str] | None = None
    arguments: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    system: str = ""
    stop_tokens: tuple[int, ...] = ()
    thinks: bool = False
    date: str | None = None
    max_pixels: int | None = None
    raise_pixels: bool | None = None
    joins_texts: bool = False
    chats: bool | None = None
    prompt_end: str | None = None
    sampling: Mapping[str, float] = dataclasses.field(default_factory=dict)

    @property
    def ignores_template(self) -> bool:
        """Whether the model has a chat template, but was trained without it."""
        return bool(self.template) and self.chats is False

    def write(self, export: Path) -> None:
        """Write into the folder ``export`` the entries for which transformers has no file."""
        names = (*_SETTINGS, "thinks", "joins_texts", *_PROMPT_FORM)
        entries = {name: getattr(self, name) for name in names}
        write_json(export / CHAT_FILE, {name: x for name, x in entries.items() if x is not None})

    def frame_question(self, question: str) -> str:
        """Return the text that training has put before an answer, where it has used no template."""
        if self.prompt_end is None:
            return question
        opening = f"{self.system}\n\n" if self.system else ""
        end = "" if question[-1:].isspace() else self.prompt_end
        return opening + question + end


class PixelLimit(NamedTuple):
    """The settings of ``data`` that decide how large a model sees an image."""

    max_pixels: int
    raise_pixels: bool

    @classmethod
    def from_config(cls, config: Config) -> PixelLimit:
        """Return the limit in a run's settings."""
        return cls(config.data.max_pixels, config.data.raise_pixels)

    @classmethod
    def of_export(cls, source: str) -> PixelLimit | None:
        """Return the limit with which an adapter or a model has learned images, if it has."""
        return cls._parse(_read_record(source))

    @classmethod
    def of_run(cls, config: Config, folder: Path) -> PixelLimit | None:
        """Return the same for the run in ``folder``, which may have inherited it."""
        if (folder / KEPT / _LIMIT_FILE).exists():
            return cls._parse(read_model_json(str(folder / KEPT), _LIMIT_FILE))
        return cls._parse(exports.derive_pixel_record(config, folder))

    @classmethod
    def _parse(cls, record: Mapping[str, Any]) -> PixelLimit | None:
        pixels = record.get("max_pixels")
        if type(pixels) is not int or pixels <= 0:
            return None
        return cls(pixels, record.get("raise_pixels") is True)

    def write(self, kept: Path) -> None:
        """Write the limit into the folder in which a run keeps the files of its base."""
        write_json(kept / _LIMIT_FILE, self._asdict())


def complete_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``given`` settings with those that ask their adapter or model as it was trained.

    Raises:
        ConfigError: Its record is damaged.
    """
    is_causal = given.get("model.kind") in (None, "causal-lm") and not given.get("data.label")
    if not (is_causal and given.get("model.path")):
        return dict(given)
    source = given.get("lora.adapter") or get_model_source(given)
    values = _derive_settings(source, given) | dict(given)
    if values.get("data.system", "") is None:  # A file of settings would leave None out.
        values["data.system"] = ""
    return values


def joins_texts(source: str) -> bool:
    """Return whether an export has learned prompts and completions without its template."""
    return _read_record(source).get("joins_texts") is True


def read_prompt_form(source: str) -> dict[str, Any]:
    """Return the entries ``chats`` and ``prompt_end`` of an export, as far as it has them."""
    record = _read_record(source)
    form = {name: x for name, x in record.items() if type(x) is _PROMPT_FORM.get(name)}
    if "chats" not in form:  # An earlier release has exported it, or another program.
        run = run_exports.find_owner(Path(source))
        if run is not None:
            form["chats"] = StoredRun(run).is_asked_in_template
        elif exports.has_card_with_template(source):
            form["chats"] = True
    return form


def _derive_settings(source: str, given: Mapping[str, Any]) -> dict[str, Any]:
    record = _read_record(source)
    is_unreadable = "system" not in record and not read_model_json(source, CHAT_FILE)
    if "data.max_pixels" in given:
        record["raise_pixels"] = bool(given["data.max_pixels"])
    values = {}
    for name, kind in _SETTINGS.items():
        value = record.get(name)
        is_left_out = value is None and (name != "system" or not is_unreadable)
        if f"data.{name}" in given or is_left_out:
            continue
        if type(value) is not kind:
            option = f"--data.{name.replace('_', '-')}"
            remedy = f"mend or delete it, or give finetune {option}"
            raise ConfigError(f"{source}: its {CHAT_FILE} is damaged; {remedy}")
        if value:
            values[f"data.{name}"] = value
    # Supervised answers without reasoning would teach the model not to think with thinking on.
    if record.get("thinks") is True and given.get("train.dpo"):
        values["data.thinking"] = "on"
    return values


def _read_record(source: str) -> dict[str, Any]:
    """Return the entries of ``CHAT_FILE``. The models of other programs have no such file."""
    has_file = read_model_file(source, CHAT_FILE) is not None
    record = read_model_json(source, CHAT_FILE) if has_file else None
    run = run_exports.find_owner(Path(source))
    run_system = None if run is None else RunInfo.read_if_any(run).system
    return exports.complete_chat_record(record, source, run_system)


def read_sampling(source: str) -> dict[str, float]:
    """Return the values with which transformers samples from a model, by their names there."""
    stored = read_model_json(source, _GENERATION_FILE)
    settings = {name: value for name, value in stored.items() if value is not None}
    if settings.get("do_sample") is True:
        settings = _USUAL_SAMPLING | settings
    elif settings.get("do_sample") is False:
        settings["temperature"] = 0.0
    sampling: dict[str, float] = {}
    for name in _SAMPLING:
        value = settings.get(name)
        if isinstance(value, int | float) and math.isfinite(value):
            sampling[name] = max(int(value), 0) if name == "top_k" else float(value)
    return sampling


def read_stop_tokens(source: str) -> list[int]:
    """Return the tokens at which transformers' ``generate`` stops with the model in ``source``."""
    # Whoever loads the model reports a damaged file.
    settings = read_model_json(source, _GENERATION_FILE) or read_model_json(source)
    # A model with a vision tower has the token in the section of its language model.
    section = settings.get("text_config")
    if isinstance(section, dict):
        settings = section | settings
    eos = settings.get("eos_token_id")
    return [token for token in (eos if isinstance(eos, list) else [eos]) if isinstance(token, int)]
