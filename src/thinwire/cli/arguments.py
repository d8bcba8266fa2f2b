"""Parse the settings of a run from a command line and a file, and show their help."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from thinwire.config import adapter_config, by_name, foreign, spelling
from thinwire.config.by_name import Setting
from thinwire.config.config import (
    CAUSAL,
    CLASSIFIER,
    IMAGE_CLASSIFIER,
    LANGUAGE,
    SEQ2SEQ,
    TOKEN_CLASSIFIER,
    VISION,
    ConfigError,
    Typed,
)
from thinwire.config.traffic import spelled_out
from thinwire.utils.console.parser import Parser
from thinwire.utils.console.screen import console, say, waiting
from thinwire.utils.console.words import typed

#: The settings that ``--help`` shows, unless a command names others.
COMMON = (
    *("model.path", "data.path", "out", "train.epochs", "train.steps", "train.batch", "train.lr"),
    *("lora.rank", "model.context", "device", "nproc", "plan.forward", "link.rate", "train.quick"),
)
_FILE = "a TOML file of settings; options override it"
_NAMES = {  # as options call tasks
    LANGUAGE: "gpt",
    CAUSAL: "causal-lm",
    CLASSIFIER: "classifier",
    TOKEN_CLASSIFIER: "token-classifier",
    SEQ2SEQ: "seq2seq",
    IMAGE_CLASSIFIER: "image-classifier",
    VISION: "resnets",
}


def _loading() -> AbstractContextManager[None]:
    """Return a context that shows on stderr that torch is being imported."""
    return waiting(console(to_stderr=True), "loading torch …")


def _converted(path: Path) -> tuple[dict[str, Any], list[str]]:
    """Convert a YAML file of axolotl or TRL, and print notes on the keys that are left out.

    Returns:
        The settings, and a line for each key that has no counterpart.
    """
    values, left_out = foreign.convert(path)
    changes = "; ".join(line for line in left_out if not foreign.is_harmless(line))
    harmless = [line for line in left_out if foreign.is_harmless(line)]
    others = dict.fromkeys(line.partition(": ")[0] for line in harmless)
    for heading, names in (
        ("the result may differ, since these have no counterpart", changes),
        ("without effect on the result, except for rounding", ", ".join(others)),
    ):
        if names:
            say(console(to_stderr=True), f"thinwire: note: {heading}: {names}")
    return values, left_out


def read_settings(
    arguments: Sequence[str],
    command: str,
    description: str,
    examples: str,
    others: Mapping[str, str] | None = None,
    *,
    common: Collection[str] = COMMON,
    usage: str | None = None,
    operand: tuple[str, str] = ("FILE", _FILE),
    listed: tuple[str, ...] | None = None,
) -> tuple[str | None, dict[str, Any], dict[str, str]]:
    """Parse the arguments of a command that takes the settings of a run.

    Args:
        arguments: The words after the command.
        command: The name of the command.
        description: The sentences below the usage line.
        examples: The examples with which the help begins; see ``Parser``.
        others: The help of the command's own options, by their names.
        common: The dotted names of the settings that ``--help`` shows, the most needed first. A
            mapping also replaces their help where its value is not empty, as for other defaults.
        usage: The usage line, such as ``thinwire finetune MODEL DATA [options]``. The
            description then has to explain its positional arguments.
        operand: The name and the help of the positional argument.
        listed: The prefixes of the settings that ``--help-all`` shows. By default it shows all.

    Returns:
        The path of the TOML file, the settings on the command line, and the values of ``others``.

    Raises:
        ConfigError: An option is unknown, or its value is invalid.
    """
    setting_of = _settings_by_name()
    others = others or {}
    helps = common if isinstance(common, Mapping) else dict.fromkeys(common, "")
    parser = _SettingsParser(
        f"thinwire {command}",
        description,
        epilog=examples,
        usage=usage,
        argument_default=argparse.SUPPRESS,
    )
    _add_own_options(parser, operand, others)
    _add_settings(parser, setting_of, helps, listed)
    options = parser.read(_joined(arguments, setting_of, others))
    given = vars(options)
    own = {name: given.pop(name) for name in others if name in given}
    path = given.pop("config", given.pop("file", None))
    values: dict[str, Any] = {}
    for name, value in given.items():
        entry = setting_of[name]
        values[name] = tuple(value) if entry.repeated else spelling.from_text(entry, value)
    if "pipeline.microbatches" in values and values.get("pipeline.microbatch_tokens"):
        raise ConfigError(
            "--pipeline.microbatches sets the number of micro-batches, and "
            "--pipeline.microbatch-tokens their size; give one of them"
        )
    if "link.rate" in values:
        values["link.rate"] = Typed(values["link.rate"])
    return path, spelled_out(values), own


def operands(
    arguments: Sequence[str], count: int, others: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return the first ``count`` words that belong to no option, and the other arguments."""
    words = _joined(arguments, _settings_by_name(), [*others, "config"])
    places = [place for place, word in enumerate(words) if not word.startswith("-")][:count]
    found = [words[place] for place in places]
    rest = [word for place, word in enumerate(words) if place not in places]
    return found, rest


def in_file(path: str | None, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings in the file ``path``, if there is one, overridden by ``values``."""
    if path and path.lower().endswith(foreign.SUFFIXES):
        read = _converted(Path(path))[0]
    else:
        read = spelling.read_toml(Path(path)) if path else {}
    # Some settings say the same in another way. The file's way must not win over an option.
    if "train.epochs" in values:
        read.pop("train.steps", None)
    if "pipeline.microbatch_tokens" in values:
        read.pop("pipeline.microbatches", None)
    if "train.warmup" in values:
        read.pop("train.warmup_steps", None)
        read.pop("train.warmup_limit", None)
    return adapter_config.completed({**read, **values})


def _settings_by_name() -> dict[str, Setting]:
    return {entry.name: entry for entry in by_name.settings()}


class _SettingsParser(Parser):
    """A parser that recognizes the options of other trainers that can be left out."""

    def is_needless(self, option: str) -> bool:
        name = option.lstrip("-").replace("-", "_")
        return name == "train" or ("." not in name and foreign.is_harmless(f"{name}: True"))


def _add_own_options(parser: Parser, operand: tuple[str, str], others: Mapping[str, str]) -> None:
    """Add the positional argument, ``--config``, and the options that are no settings."""
    metavar, about = operand
    if parser.usage:
        about = argparse.SUPPRESS
    parser.add_argument("config", nargs="?", metavar=metavar, help=about)
    parser.add_argument(
        "--config",
        dest="file",
        help="read the settings of the run from this TOML file, or a YAML file of axolotl or TRL",
    )
    for name, text in others.items():
        parser.add_argument(f"--{name}", metavar=name.upper(), help=text)


def _add_settings(
    parser: Parser,
    known: dict[str, Setting],
    common: Mapping[str, str],
    listed: tuple[str, ...] | None,
) -> None:
    """Add an option for each setting, in a group for each section; see ``read_settings``."""
    short = {name: alias for alias, name in by_name.ALIASES.items()}
    groups = {"": parser.add_argument_group("run")}
    for name, entry in known.items():
        section = name.rpartition(".")[0]
        if section not in groups:
            groups[section] = parser.add_argument_group(section)
        flags = [f"--{short[name]}"] if name in short else []
        if listed is None or name.startswith(listed):
            # argparse expands the help as a format string.
            text = (common.get(name) or help_of(entry)).replace("%", "%%")
        else:
            text = argparse.SUPPRESS
        groups[section].add_argument(
            *flags,
            f"--{name}",
            dest=name,
            action="append" if entry.repeated else "store",
            metavar="VALUE" if bool not in entry.alternatives else "true|false",
            help=text,
        )
    for name, text in common.items():
        entry = known[name]
        label = f"--{short.get(name, name)}"
        if bool not in entry.alternatives:
            label += " VALUE"
        elif entry.default:  # A flag needs a value only to be switched off.
            label += " true|false"
        parser.common.append((label, text or _short_help(entry)))


def help_of(entry: Setting) -> str:
    """Return the whole help of a setting, with its choices and defaults."""
    only = "" if entry.tasks is None else f"{', '.join(_NAMES[task] for task in entry.tasks)}: "
    return f"{only}{entry.help}{_choices(entry)}{_default(entry)}"


def _short_help(entry: Setting) -> str:
    """Return the first sentence of a setting's help, and its default if that is short."""
    first, *later = entry.help.split(". ")
    text = ". ".join([first, *(one for one in later if one.startswith("Default:"))])
    if len(entry.otherwise) > 1:
        return f"{text} (the default depends on the model)"
    if typed(entry.default) in ("false", "default"):
        return f"{text}{_choices(entry)}"
    return f"{text}{_choices(entry)}{_default(entry)}"


def _choices(entry: Setting) -> str:
    return f"; one of {', '.join(entry.choices)}" if entry.choices else ""


def _default(entry: Setting) -> str:
    if entry.default in (None, (), "", "default"):  # the help says what these stand for
        return ""
    others = [
        f", with {_NAMES.get(task, task)} {typed(value)}" for task, value in entry.otherwise.items()
    ]
    return f" (default {typed(entry.default)}{''.join(others)})"


def _joined(
    arguments: Sequence[str], known: dict[str, Setting], others: Collection[str]
) -> list[str]:
    """Join each option and its value into one word, ``--name=value``.

    A flag may stand alone, with a config file after it, and a value may begin with a minus;
    argparse would misread both.
    """
    long_names = by_name.ALIASES | {name: name for name in known}
    joined: list[str] = []
    rest = list(arguments)
    while rest:
        word = _spelled(rest.pop(0), known)
        name = long_names.get(word[2:]) if word.startswith("--") else None
        takes_word = name is not None or word.removeprefix("--") in others
        if name is not None and bool in known[name].alternatives:
            value = rest.pop(0) if rest and _is_flag_value(rest[0]) else "true"
            word = f"{word}={value}"
        elif takes_word and rest and not rest[0].startswith("--"):
            word = f"{word}={rest.pop(0)}"
        joined.append(word)
    return joined


def _spelled(word: str, known: dict[str, Setting]) -> str:
    """Normalize an option's spelling: ``--parallel.sync-every`` may have an underscore too."""
    option, equals, value = word.partition("=")
    other = option[2:].replace("-", "_")
    if option.startswith("--") and other in known:
        return f"--{other}{equals}{value}"
    return word


def _is_flag_value(word: str) -> bool:
    """Return whether the word after a flag is meant as its value (valid or not), not as a file."""
    if word.lower() in ("true", "false"):
        return True
    if word.startswith("-") or any(character in word for character in "./\\"):
        return False
    return not Path(word).exists()
