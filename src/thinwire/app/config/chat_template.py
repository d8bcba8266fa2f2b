"""Reads ``data.chat_template``, which names a file or is the template itself, and its arguments.

The file is read once, when the settings are resolved. From then on they hold the template itself,
so that the run folder, its checkpoints and joining machines do not depend on the file.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.spelling import read_text
from thinwire.utils import confinement

_MAX_CHARS = 200_000  # Models have up to a tenth, and Jinja compiles a megabyte for a minute.
#: What transformers' ``apply_chat_template`` takes for itself, and the words of Jinja's syntax.
_RESERVED = re.compile(
    r"self|messages|conversations?|tools|chat_template|add_generation_prompt|continue_final_message"
    r"|tokenize|tokenizer_kwargs|padding|truncation|max_length|return_\w+"
    r"|[Tt]rue|[Ff]alse|[Nn]one|not|and|or|if|else|in|is"
)


def inline_template(config: Config) -> Config:
    """Return the settings with the chat template itself in place of the name of its file."""
    parse_arguments(config.data.chat_template_kwargs)
    if config.data.chat_template is None:
        return config
    data = dataclasses.replace(config.data, chat_template=read(config.data.chat_template))
    return dataclasses.replace(config, data=data)


def read(value: str) -> str:
    """Return the template that a value of the setting stands for. Raises ConfigError."""
    option = "--data.chat-template"
    template = value if _is_jinja(value) else read_file(Path(value).expanduser(), option)
    if len(template) > _MAX_CHARS:
        raise ConfigError(f"{option}: the template has more than {_MAX_CHARS:,} characters")
    return template


def parse_arguments(value: str | None) -> dict[str, Any]:
    """Return the arguments in ``data.chat_template_kwargs``. Raises ConfigError."""
    if not value:
        return {}
    option = "--data.chat-template-kwargs"
    if re.match(r"\s*\w+\s*=", value):
        pairs = (pair.partition("=") for pair in re.split(r",(?=\s*\w+\s*=)", value))
        arguments = {name.strip(): _parse_value(text.strip()) for name, _, text in pairs}
    else:
        arguments = _parse_value(value)
    if not isinstance(arguments, dict):
        raise ConfigError(
            f"{option} is neither a JSON object nor a list of names with values; write it as "
            "reasoning_effort=low"
        )
    check_argument_names(arguments, option)
    return arguments


def check_argument_names(names: Iterable[str], where: str) -> None:
    """Raise ConfigError, which begins with ``where``, for a name that no template can be given."""
    for name in names:
        if not (name.isascii() and name.isidentifier()) or _RESERVED.fullmatch(name):
            raise ConfigError(f"{where}: {name!r} can't be an argument of a chat template")


def _parse_value(text: str) -> Any:
    """Return a JSON value, or else the text itself. Python's True and False count too."""
    try:
        return json.loads(text.lower() if text in ("True", "False") else text, parse_constant=str)
    except (ValueError, RecursionError):
        return text


def read_file(path: Path, option: str) -> str:
    """Return the template in a Jinja file, or in the ``chat_template`` of a JSON file.

    Raises:
        ConfigError: If there is none. The message begins with ``option``.
    """
    text = _read_text(path, option)
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        if path.suffix.lower() == ".json":
            raise ConfigError(f"{option}: {path} is damaged JSON") from None
    else:
        found = found.get("chat_template") if isinstance(found, dict) else found
        if isinstance(found, list):  # several templates with names
            named = {one.get("name"): one.get("template") for one in found if isinstance(one, dict)}
            if [*named] != ["default"]:
                raise ConfigError(
                    f"{option}: {path} has no single chat template; save one in a file of its own"
                )
            found = named["default"]
        text = found if isinstance(found, str) else ""
    if not _is_jinja(text):
        raise ConfigError(f"{option}: {path} has no Jinja chat template")
    return text


def _read_text(path: Path, option: str) -> str:
    """Return the text of a file without its byte order mark, and with Unix line ends."""
    confinement.check(path)
    try:
        if not path.is_file():
            raise ConfigError(f"{option}: there is no file '{path}' with a Jinja template")
        return read_text(path)
    except OSError as error:
        raise ConfigError(f"{option}: can't read {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{option}: {path} is not UTF-8 text") from None


def _is_jinja(text: str) -> bool:
    return "{{" in text or "{%" in text
