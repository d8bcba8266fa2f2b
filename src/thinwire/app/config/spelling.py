"""How values of settings are spelled: read from options and TOML files, and written to them.

The order is: the defaults, then a TOML file, then ``--section.field value``.
"""

from __future__ import annotations

import codecs
import contextlib
import errno
import itertools
import json
import math
import re
import tomllib
import unicodedata
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.by_name import Setting, iter_settings, list_stored_settings
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.traffic import TRAFFIC, unify_names
from thinwire.utils.console.words import one_line, typed
from thinwire.utils.spec import nearest
from thinwire.utils.units import parse_duration

CONFIG_FILE = "config.toml"  # in a run folder: the settings of the run
KEPT = "model"  # in the folder of a pretrained model's run: its configuration and tokenizer
BACKUP = "backup"  # in the run folder of a machine that has joined: the weights of one replica
BASE_ROWS = "base-rows.safetensors"  # the base's rows of ``lora.tokens``, which a backup includes

#: Settings that a file may also give as a number, as the command line does.
_QUANTITIES = (
    "link.ports",
    "link.rate",
    "link.latency",
    "ref.budget",
    "ref.disk",
    "train.recompute_above",
    f"{TRAFFIC}.min_bytes",
)
_TIMES = (
    "pipeline.deadline",
    "pipeline.first_deadline",
    "pipeline.pause_limit",
    "parallel.sync_seconds",
)
_MAX_BYTES = 8 << 20  # A run's settings include its chat template and the names of all its files.
_MAX_SYNTAX = 200_000  # characters outside of strings; a parser takes up to 500 bytes for each
MAX_DEPTH = 16
MAX_DIGITS = 1000  # Python can't print a number with more than 4,300.
#: TOML's strings, comments and blanks. An unclosed string matches too, which keeps this linear.
_NO_SYNTAX = re.compile(
    r'"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*+|[ \t]++",
    re.DOTALL,
)
_DEPTH_STEPS = {"[": 1, "{": 1, "]": -1, "}": -1}


def read_text(path: Path) -> str:
    """The text of a file of settings: UTF-8, or what editors on Windows mark as UTF-16.

    Raises OSError, also for too large a file, and UnicodeDecodeError.
    """
    with path.open("rb") as file:
        content = file.read(_MAX_BYTES + 1)  # A pipe or a device tells no size, and may not end.
    if len(content) > _MAX_BYTES:
        raise OSError(errno.EFBIG, f"it is larger than {_MAX_BYTES >> 20} MiB")
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_wide else "utf-8-sig")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_tables(path: Path) -> dict[str, Any]:
    """Return the tables of a TOML file of settings. Raises ConfigError."""
    try:
        return parse_toml(read_text(path), path)
    except IsADirectoryError:
        raise ConfigError(
            f"{path} is a folder; a run is repeated from its config.toml, and goes on with --resume"
        ) from None
    except OSError as error:
        raise ConfigError(f"can't read the config file {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path} is not a TOML file: it is not UTF-8 text") from None


def _describe_invisible(text: str, error: ValueError) -> str:
    """Name the character at which TOML has failed, if it looks like another or like none."""
    if not (place := re.search(r"line (\d+), column (\d+)", str(error))):
        return ""
    line = text.split("\n")[int(place[1]) - 1]
    character = line[int(place[2]) - 1 :][:1]
    if character.isascii() or character.isalnum():
        return ""
    return f"; there is a {unicodedata.name(character, 'control character').lower()}, retype it"


def _check_toml_size(text: str) -> None:
    """Raise ValueError for TOML that would exhaust the memory or the stack of its readers."""
    syntax = _NO_SYNTAX.sub("", text)
    if len(syntax) > _MAX_SYNTAX:
        raise ValueError("it has too many keys and values")
    depths = itertools.accumulate(_DEPTH_STEPS.get(character, 0) for character in syntax)
    # tomllib's memory grows with the square of a key's dots.
    if max(depths, default=0) > MAX_DEPTH or re.search(rf"(\.[\w-]*+){{{MAX_DEPTH}}}", syntax):
        raise ValueError("it is nested too deep")
    if re.search(rf"\b\w{{{MAX_DIGITS}}}", syntax):
        raise ValueError("it has too long a number or name")


def parse_toml(text: str, path: Path) -> dict[str, Any]:
    """Return the tables of TOML text; errors say that it is in ``path``."""
    try:
        _check_toml_size(text)
        return tomllib.loads(text)
    except ValueError as error:
        raise ConfigError(
            f"{path} is not valid TOML: {one_line(error)}{_describe_invisible(text, error)}"
        ) from None


def flatten_tables(tables: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Return the values in the tables of ``path`` under their dotted names."""
    sections = {entry.name.split(".")[0] for entry in iter_settings() if "." in entry.name}
    values: dict[str, Any] = {}
    for key, value in tables.items():
        if not isinstance(value, dict):
            values[key] = value
        elif key in sections:
            values.update({f"{key}.{inner}": v for inner, v in value.items()})
        else:
            raise ConfigError(
                f"{path}: unknown section [{key}]{nearest(key, {*sections, TRAFFIC})}"
            )
    if isinstance(traffic := values.pop(TRAFFIC, {}), dict):
        values.update({f"{TRAFFIC}.{inner}": v for inner, v in traffic.items()})
    else:
        values[f"{TRAFFIC}.preset"] = traffic
    return convert_values(values, path)


def convert_values(values: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Values from ``path`` under their dotted names, each of its setting's type."""
    setting_of = {s.name: s for s in iter_settings(with_facts=True)}
    for name in values:
        if name not in setting_of:
            hint = nearest(name, [entry.name for entry in iter_settings()])
            raise ConfigError(f"{path}: unknown setting '{name}'{hint}")
    return unify_names({name: _from_toml(setting_of[name], v, path) for name, v in values.items()})


def _from_toml(setting: Setting, value: Any, path: Path) -> Any:
    kinds = setting.alternatives
    if setting.repeated and isinstance(value, list) and all(type(v) is str for v in value):
        return tuple(value)
    if setting.name in _QUANTITIES and type(value) in (int, float):
        return repr(value)
    if float in kinds and type(value) is int:
        return float(value) if abs(value) < 2**63 else math.inf
    if isinstance(value, str):
        with contextlib.suppress(LookupError):
            return _parse_text(setting, value, f"{path}: {setting.name}")
    elif type(value) in kinds:
        return value
    shown = typed(value) if isinstance(value, bool) else repr(value)
    raise ConfigError(f"{path}: {setting.name} = {shown} is not {_describe_type(setting)}")


def from_text(setting: Setting, text: str) -> Any:
    """The value of a command-line option, or ConfigError naming the option."""
    try:
        return _parse_text(setting, text, f"--{setting.name}")
    except LookupError:
        raise ConfigError(f"--{setting.name}: '{text}' is not {_describe_type(setting)}") from None


def _parse_text(setting: Setting, text: str, where: str) -> Any:
    """The value that a text stands for; LookupError where it is none of the setting's type."""
    if setting.optional and text.lower() == "none":
        return None
    for kind in setting.alternatives:
        if kind is bool and text.lower() in ("true", "false"):
            return text.lower() == "true"
        if kind in (int, float):
            try:
                return kind(text)
            except ValueError:
                if setting.name not in _TIMES:
                    continue
            with contextlib.suppress(ValueError):
                return parse_duration(text)
        if kind is str:
            return _match_choice(setting, text, where)
    raise LookupError(text)


def _match_choice(setting: Setting, value: Any, where: str) -> Any:
    if setting.choices is None or value in setting.choices:
        return value
    by_lower = {choice.lower(): choice for choice in setting.choices}
    if value.lower() in by_lower:
        return by_lower[value.lower()]
    close = nearest(value, by_lower)
    meant = next((c for lower, c in by_lower.items() if f"'{lower}'" in close), None)
    close = f"; did you mean '{meant}'?" if meant else f"; known: {', '.join(setting.choices)}"
    raise ConfigError(f"{where}: unknown value '{value}'{close}")


def _describe_type(setting: Setting) -> str:
    if setting.repeated:
        return "a list of texts"
    words = {int: "a whole number", float: "a number", bool: "true or false", str: "text"}
    shown = [words[kind] for kind in setting.alternatives]
    return " or ".join([*shown, "none"] if setting.optional else shown)


def to_toml(config: Config, overrides: Mapping[str, Any] | None = None) -> str:
    """The settings as TOML that ``thinwire train`` reads back; those that are none left out.

    Those that the model's kind has not are left out too, and ``out``, since the folder it names is
    full once the run is over. ``overrides`` has values to write instead, by their dotted names.
    """
    lines, section = [], ""
    for entry in list_stored_settings(config):
        if entry.name == "out" or not entry.applies_to(config.model.kind):
            continue
        prefix, _, field = entry.name.rpartition(".")
        value = (overrides or {}).get(entry.name, entry.get_value(config))
        if prefix != section:
            section = prefix
            lines.append(f"\n[{section}]")
        if value is not None:
            lines.append(f"{field} = {_format_toml_value(value)}")
        elif entry.default is not None:  # Left out, it would have its default again.
            lines.append(f'{field} = "none"')
    return "\n".join(lines) + "\n"


def format_toml(values: Mapping[str, Any]) -> str:
    """Some settings as TOML, by their dotted names."""
    return "".join(
        f"{name} = {_format_toml_value('none' if value is None else value)}\n"
        for name, value in sorted(values.items())
    )


def _format_toml_value(value: Any) -> str:
    if isinstance(value, tuple):
        return f"[{', '.join(map(_format_toml_value, value))}]"
    if isinstance(value, str):  # JSON escapes are TOML escapes, DEL aside
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return str(value).lower() if isinstance(value, bool) else repr(value)
