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
from typing import Any

from thinwire.config import run_exports
from thinwire.config.config import ConfigError
from thinwire.config.model_kind import get_model_source, read_model_file, read_model_json
from thinwire.config.run_info import RunInfo
from thinwire.utils.disk import write_json

CHAT_FILE = "thinwire_chat.json"
_GENERATION_FILE = "generation_config.json"
#: The entries of that file which are settings of ``data`` too, with their types.
_SETTINGS = {"system": str, "date": str, "max_pixels": int}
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
        max_pixels: The limit with which the model has learned to see images, if it has.
        sampling: The result of ``read_sampling``.
    """

    template: str | dict[str, str] | None = None
    arguments: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    system: str = ""
    stop_tokens: tuple[int, ...] = ()
    thinks: bool = False
    date: str | None = None
    max_pixels: int | None = None
    sampling: Mapping[str, float] = dataclasses.field(default_factory=dict)

    def write(self, export: Path) -> None:
        """Write into the folder ``export`` the entries for which transformers has no file."""
        entries = {name: getattr(self, name) for name in (*_SETTINGS, "thinks")}
        write_json(export / CHAT_FILE, {name: x for name, x in entries.items() if x is not None})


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


def _derive_settings(source: str, given: Mapping[str, Any]) -> dict[str, Any]:
    record = read_model_json(source, CHAT_FILE)
    if read_model_file(source, CHAT_FILE) is None:
        record = {"system": _read_run_system(source)}
    values = {}
    for name, kind in _SETTINGS.items():
        value = record.get(name)
        is_left_out = value is None and name != "system"
        if f"data.{name}" in given or is_left_out:
            continue
        if type(value) is not kind:
            option = f"--data.{name.replace('_', '-')}"
            raise ConfigError(f"{source}: its {CHAT_FILE} is damaged; set {option}")
        if value:
            values[f"data.{name}"] = value
    # Supervised answers without reasoning would teach the model not to think with thinking on.
    if record.get("thinks") is True and given.get("train.dpo"):
        values["data.thinking"] = "on"
    return values


def _read_run_system(source: str) -> str:
    """Return the system prompt of an export of an earlier release, if it is in its run folder."""
    run = run_exports.find_owner(Path(source))
    return "" if run is None else RunInfo.read_if_any(run).system or ""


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
