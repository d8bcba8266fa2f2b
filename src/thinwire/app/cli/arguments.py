"""Parse the settings of a run from a command line and a file, and show their help."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli.settings_help import TRAIN_HELP, SettingsHelp
from thinwire.app.config import by_name, foreign, spelling
from thinwire.app.config.by_name import Setting
from thinwire.app.config.config import ConfigError
from thinwire.app.config.given import Given
from thinwire.app.config.model_kind import pin_commit
from thinwire.app.config.traffic import unify_names
from thinwire.app.runs import adapter_config, chat_setup, migration
from thinwire.app.runs.run_exports import find_run
from thinwire.utils.console.errors import UnknownOptionError
from thinwire.utils.console.parser import Parser
from thinwire.utils.console.screen import console, say

#: The settings that ``--help`` shows, unless a command names others.
COMMON = (
    *("model.path", "data.path", "out", "train.epochs", "train.steps", "train.batch", "train.lr"),
    *("lora.rank", "model.context", "device", "nproc", "plan.forward", "link.rate", "train.quick"),
    "train.dpo",
)
FILE_HELP = "a TOML file of settings; options override it"
#: Options with which other tools choose a method, and the methods that we lack.
_METHOD_OPTIONS = ("rl", "stage")
_OTHER_METHODS = ("kto", "orpo", "cpo", "simpo", "ppo", "grpo")
_FLAG_WORDS = ("true", "false", "yes", "no", "on", "off", "0", "1")
_UNUSED_TITLE = "settings that do not apply to this command itself"


def convert_yaml(path: Path) -> tuple[dict[str, Any], list[str]]:
    """Convert a YAML file of axolotl or TRL, and print notes on the keys that are left out.

    Returns:
        The settings, and a line for each key that has no counterpart.
    """
    values, left_out = foreign.convert(path)
    changes = "; ".join(line for line in left_out if not foreign.is_harmless(line))
    harmless = [line for line in left_out if foreign.is_harmless(line)]
    harmless_keys = dict.fromkeys(line.partition(": ")[0] for line in harmless)
    for heading, names in (
        ("the result may differ, since these have no counterpart", changes),
        ("without effect on the result, except for rounding", ", ".join(harmless_keys)),
    ):
        if names:
            say(console(to_stderr=True), f"thinwire: note: {heading}: {names}")
    return values, left_out


def parse_settings(
    arguments: Sequence[str],
    command: str,
    description: str,
    examples: str,
    extras: Mapping[str, str] | None = None,
    *,
    common: Collection[str] = COMMON,
    usage: str | None = None,
    operand: tuple[str, str] = ("FILE", FILE_HELP),
    settings_help: SettingsHelp = TRAIN_HELP,
) -> tuple[str | None, dict[str, Any], dict[str, str]]:
    """Parse the arguments of a command that takes the settings of a run.

    Args:
        arguments: The words after the command.
        command: The name of the command.
        description: The sentences below the usage line.
        examples: The examples with which the help begins; see ``Parser``.
        extras: The help of the command's own options, by their names.
        common: The dotted names of the settings that ``--help`` shows, the most needed first. A
            mapping also replaces their help where its value is not empty.
        usage: The usage line, such as ``thinwire finetune MODEL DATA [options]``. The
            description then has to explain its positional arguments.
        operand: The name and the help of the positional argument.
        settings_help: The defaults of the command, and the settings that it uses.

    Returns:
        The path of the TOML file, the settings on the command line, and the values of ``extras``.

    Raises:
        ConfigError: An option is unknown, or its value is invalid.
    """
    schema = settings_by_name()
    extras = extras or {}
    helps = common if isinstance(common, Mapping) else dict.fromkeys(common, "")
    parser = _SettingsParser(
        f"thinwire {command}",
        description,
        epilog=examples,
        usage=usage,
        argument_default=argparse.SUPPRESS,
    )
    _add_extra_options(parser, operand, extras)
    _add_setting_options(parser, schema, helps, settings_help)
    options = parser.read(_join_option_values(arguments, schema, extras))
    parsed = vars(options)
    extra_values = {name: parsed.pop(name) for name in extras if name in parsed}
    if extra_values.get("resume"):
        extra_values["resume"] = str(find_run(Path(extra_values["resume"])))
    path = parsed.pop("config", parsed.pop("file", None))
    values: dict[str, Any] = {}
    for name, value in parsed.items():
        setting = schema[name]
        values[name] = tuple(value) if setting.repeated else spelling.from_text(setting, value)
    if "pipeline.microbatches" in values and values.get("pipeline.microbatch_tokens"):
        raise ConfigError(
            "--pipeline.microbatches sets the number of micro-batches, and "
            "--pipeline.microbatch-tokens their size; give one of them"
        )
    return path, unify_names(values), extra_values


def split_operands(
    arguments: Sequence[str], count: int, extras: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return the first ``count`` words that belong to no option, and the other arguments."""
    words = _join_option_values(arguments, settings_by_name(), [*extras, "config"], operands=2)
    indices = [index for index, word in enumerate(words) if not word.startswith("-")][:count]
    operands = [words[index] for index in indices]
    rest = [word for index, word in enumerate(words) if index not in indices]
    return operands, rest


def remove_options(arguments: Sequence[str], *names: str) -> list[str]:
    """Return the arguments without some options and their values."""
    words = []
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        name, equals, _ = word.removeprefix("--").partition("=")
        if not word.startswith("--") or name not in names:
            words.append(word)
        elif not equals and rest and (name != "json" or rest[0] in ("true", "false")):
            rest.pop(0)  # This is the option's value; only --json may stand without one.
    return words


def read_settings_file(path: str | None) -> dict[str, Any]:
    """Return the settings in a TOML or YAML file, or none without a ``path``."""
    if path and path.lower().endswith(foreign.SUFFIXES):
        return convert_yaml(Path(path))[0]
    return migration.read_settings_file(Path(path)) if path else {}


def load_settings(path: str | None, overrides: Mapping[str, Any]) -> Given:
    """Return the settings in the file ``path``, if there is one, overridden by ``overrides``."""
    return merge_settings(read_settings_file(path), overrides)


def merge_settings(settings: dict[str, Any], overrides: Mapping[str, Any]) -> Given:
    """Return what the user gives by the ``settings`` of a file, and the options that override them.

    A model on the hub stands for its present commit, and an export for its own settings.
    """
    # Some settings say the same in another way. The file's way must not win over an option.
    if "train.epochs" in overrides:
        settings.pop("train.steps", None)
    if "pipeline.microbatch_tokens" in overrides:
        settings.pop("pipeline.microbatches", None)
    if "train.warmup" in overrides:
        settings.pop("train.warmup_steps", None)
        settings.pop("train.warmup_limit", None)
    if "data.max_pixels" in overrides:
        settings.pop("data.raise_pixels", None)
    if overrides.keys() & {"model.path", "model.revision", "lora.adapter"}:
        settings.pop("model.commit", None)
    values = adapter_config.complete_settings({**settings, **overrides})
    by_name.check_bounds(values)  # Some commands read data or build a model before they resolve.
    return Given(chat_setup.complete_settings(pin_commit(values)), typed=[*overrides])


def settings_by_name() -> dict[str, Setting]:
    return {entry.name: entry for entry in by_name.iter_settings()}


class _SettingsParser(Parser):
    """A parser that recognizes the options of other trainers that have no counterpart."""

    def unknown_option(self, option: str) -> ConfigError:
        name = option.lstrip("-").lower()
        if name in _OTHER_METHODS:
            return UnknownOptionError(
                f"unknown option {option}; {name.upper()} is not built, but --dpo trains on pairs "
                "of a chosen and a rejected answer"
            )
        if name in _METHOD_OPTIONS:
            return UnknownOptionError(
                f"unknown option {option}; did you mean '--dpo'? Without it, training is supervised"
            )
        return super().unknown_option(option)

    def is_ignorable_option(self, option: str) -> bool:
        name = option.lstrip("-").replace("-", "_")
        return name == "train" or ("." not in name and foreign.is_harmless(f"{name}: True"))


def _add_extra_options(parser: Parser, operand: tuple[str, str], extras: Mapping[str, str]) -> None:
    """Add the positional argument, ``--config``, and the options that are no settings."""
    metavar, help_text = operand
    if parser.usage:
        help_text = argparse.SUPPRESS
    parser.add_argument("config", nargs="?", metavar=metavar, help=help_text)
    parser.add_argument(
        "--config",
        dest="file",
        help="read the settings of the run from this TOML file, or a YAML file of axolotl or TRL",
    )
    for name, text in extras.items():
        parser.add_argument(f"--{name}", metavar=name.upper(), help=text)


def _add_setting_options(
    parser: Parser,
    schema: dict[str, Setting],
    common: Mapping[str, str],
    settings_help: SettingsHelp,
) -> None:
    """Add an option for each setting, in a group for each section; see ``parse_settings``."""
    aliases = {name: alias for alias, name in by_name.ALIASES.items()}
    groups = {}
    for setting in sorted(schema.values(), key=settings_help.is_used, reverse=True):
        name = setting.name
        section = name.rpartition(".")[0] or "run"
        if not settings_help.is_used(setting):
            section = _UNUSED_TITLE
        if section not in groups:
            groups[section] = parser.add_argument_group(section)
        flags = [f"--{aliases[name]}"] if name in aliases else []
        # argparse expands the help as a format string.
        text = (common.get(name) or settings_help.format_whole(setting)).replace("%", "%%")
        groups[section].add_argument(
            *flags,
            f"--{name}",
            dest=name,
            action="append" if setting.repeated else "store",
            metavar="VALUE" if bool not in setting.alternatives else "true|false",
            help=text,
        )
    for name, text in common.items():
        setting = schema[name]
        label = f"--{aliases.get(name, name)}"
        if bool not in setting.alternatives:
            label += " VALUE"
        elif setting.default:  # A flag needs a value only to be switched off.
            label += " true|false"
        parser.common.append((label, text or settings_help.format_short(setting)))


def _join_option_values(
    arguments: Sequence[str],
    schema: dict[str, Setting],
    extras: Collection[str],
    operands: int = 0,
) -> list[str]:
    """Join each option and its value into one word, ``--name=value``.

    A flag may stand alone, with a config file after it, and a value may begin with a minus;
    argparse would misread both. The first ``operands``, such as MODEL and DATA, may follow a flag
    even if they do not look like files, as in ``--dpo gpt2``.
    """
    long_names = by_name.ALIASES | {name: name for name in schema}
    joined: list[str] = []
    rest = list(arguments)
    while rest:
        word = _normalize_option(rest.pop(0), schema)
        name = long_names.get(word[2:]) if word.startswith("--") else None
        takes_word = name is not None or word.removeprefix("--") in extras
        if name is not None and bool in schema[name].alternatives:
            has_value = bool(rest) and _is_flag_value(rest[0])
            if has_value and sum(not x.startswith("-") for x in joined) < operands:
                has_value = rest[0].lower() in _FLAG_WORDS
            word = f"{word}={rest.pop(0) if has_value else 'true'}"
        elif takes_word and rest and not rest[0].startswith("--"):
            word = f"{word}={rest.pop(0)}"
        joined.append(word)
    return joined


def _normalize_option(word: str, schema: dict[str, Setting]) -> str:
    """Normalize an option's spelling: ``--parallel.sync-every`` may have an underscore too."""
    option, equals, value = word.partition("=")
    name = option[2:].replace("-", "_")
    if option.startswith("--") and name in schema:
        return f"--{name}{equals}{value}"
    return word


def _is_flag_value(word: str) -> bool:
    """Return whether the word after a flag is meant as its value (valid or not), not as a file."""
    if word.lower() in ("true", "false"):
        return True
    if word.startswith("-") or any(character in word for character in "./\\"):
        return False
    return not Path(word).exists()
