"""An argument parser with one-line errors, without abbreviations, and with a short help."""

from __future__ import annotations

import argparse
import itertools
import re
import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn

from thinwire.utils.console.errors import ConfigError, UnknownOptionError
from thinwire.utils.console.suggestions import meant
from thinwire.utils.spec import find_closest, nearest

_WIDTH, _LINES = 80, 60  # of --help
_COLUMN = 26  # at which the help of an option begins
_LISTED = 12  # the most names that an error lists
_OPTION = re.compile(r"--[^\s=]+(?==|$)")
_Row = tuple[str, str]


class Parser(argparse.ArgumentParser):
    """``ArgumentParser`` that raises ``ConfigError`` instead of printing its usage.

    ``--help`` begins with the examples in ``epilog``, in which two spaces separate a command from
    its remark. It has at most 60 lines of 80 columns. Argument groups, and options that do not fit,
    are shown only by ``--help-all``.

    Attributes:
        common: Pairs of an option and its help, which ``--help`` shows in place of the groups.
    """

    def __init__(self, prog: str, description: str, **options: Any) -> None:
        super().__init__(prog=prog, description=description, allow_abbrev=False, **options)
        self.common: list[_Row] = []
        self.add_argument("--help-all", action=_HelpAll, nargs=0, default=argparse.SUPPRESS)

    def read(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Like ``parse_args``, but suggest the option that was meant by an unknown one."""
        try:
            options, unknown = self.parse_known_args(list(arguments))
        except ConfigError:
            self._check_options(arguments)  # A wrong option explains other errors.
            raise
        self._check_options(arguments)
        if unknown and unknown[0].startswith("-"):
            raise self.unknown_option(unknown[0].partition("=")[0])
        if unknown:
            raise ConfigError(f"unexpected argument '{unknown[0]}'; {self._usage()}")
        return options

    def _check_options(self, arguments: Sequence[str]) -> None:
        for word in itertools.takewhile("--".__ne__, arguments):
            if (found := _OPTION.match(word)) and found[0] not in self._option_string_actions:
                raise self.unknown_option(found[0])

    def unknown_option(self, option: str) -> ConfigError:
        """Return the error for an option that this command does not have."""
        flags = [flag for flag in self._option_string_actions if flag.startswith("--")]
        if found := meant(option, flags):
            return UnknownOptionError(
                f"unknown option {option}; did you mean {' or '.join(map(repr, found))}?"
            )
        if self.is_ignorable_option(option):
            return UnknownOptionError(
                f"unknown option {option}; it has no counterpart here, so leave it out"
            )
        section, dot, field = option[2:].rpartition(".")
        names = [flag[2:].rpartition(".") for flag in flags if "." in flag]
        if not (dot and names):
            return UnknownOptionError(f"unknown option {option}{self._known(flags)}")
        if fields := [last for first, _, last in names if first == section]:
            return ConfigError(f"unknown field '{field}' in {option}{self._nearest(field, fields)}")
        sections = {first for first, _, _ in names}
        return ConfigError(
            f"unknown section '{section}' in {option}{self._nearest(section, [*sections])}"
        )

    def is_ignorable_option(self, option: str) -> bool:
        """Return whether an unknown option is another tool's, and can be left out."""
        return False

    def _nearest(self, word: str, names: Sequence[str]) -> str:
        return nearest(word, names) if find_closest(word, names) else self._known(names)

    def _known(self, names: Sequence[str]) -> str:
        if len(names) > _LISTED:
            return f"; {self.prog} --help-all lists all options"
        return f"; known: {', '.join(sorted(names))}"

    def format_help(self, everything: bool = False) -> str:
        """Return the text of ``--help``, or with ``everything`` that of ``--help-all``."""
        positional, own, *groups = (self.option_rows(g._group_actions) for g in self._action_groups)  # noqa: SLF001
        options = [row for row in own if not row[0].startswith(("-h,", "--help-all"))]
        sections = {"arguments": positional, "options": options}
        if everything:
            options += [("-h, --help", "show the short help"), ("--help-all", "show this help")]
            titles = [str(group.title) for group in self._action_groups[2:]]
            return self._page(sections | dict(zip(titles, groups, strict=True)))
        sections["common settings"] = common = list(self.common)
        footer = f"{self.prog} --help-all shows all options."
        while (page := self._page(sections, footer)).count("\n") > _LINES and (common or options):
            rows = common or options  # The settings of a run, which have a dot, go first.
            rows.remove(max(reversed(rows), key=lambda row: rows is options and "." in row[0]))
        return page

    def option_rows(self, actions: Iterable[argparse.Action]) -> list[_Row]:
        formatter = self._get_formatter()
        label, text = formatter._format_action_invocation, formatter._expand_help  # noqa: SLF001
        shown = [one for one in actions if one.help != argparse.SUPPRESS]
        return [(label(one), text(one) if one.help else "") for one in shown]

    def _usage(self) -> str:
        """Return the usage line, which names only the positional and the required arguments."""
        formatter = self._get_formatter()
        needed = [one for one in self._actions if one.required or not one.option_strings]
        formatter.add_usage(self.usage, needed, [])
        return " ".join(formatter.format_help().split()) + ("" if self.usage else " [options]")

    def _page(self, sections: dict[str, list[_Row]], footer: str = "") -> str:
        examples, _, remarks = (self.epilog or "").strip().partition("\n\n")
        blocks = [_examples(examples), _wrap(self._usage(), "", " " * 7)]
        blocks += map(_paragraph, f"{self.description}\n\n{remarks}".split("\n\n"))
        blocks += [
            [f"{title}:", *_table(rows, _COLUMN)] for title, rows in sections.items() if rows
        ]
        blocks += [_wrap(footer)]
        return "\n\n".join("\n".join(block) for block in blocks if block) + "\n"

    def add_json(self) -> None:
        self.add_argument("--json", action="store_true", help="print one JSON document on stdout")

    def error(self, message: str) -> NoReturn:
        raise ConfigError(message)


class _HelpAll(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        assert isinstance(parser, Parser)
        print(parser.format_help(everything=True), end="")
        parser.exit()


def _wrap(text: str, first: str = "", later: str = "", width: int = _WIDTH) -> list[str]:
    return textwrap.wrap(
        text,
        width,
        initial_indent=first,
        subsequent_indent=later,
        break_long_words=False,
        break_on_hyphens=False,
    )


def _table(rows: Iterable[_Row], column: int) -> list[str]:
    """Return two columns; a text begins on the next line if its label reaches ``column``."""
    lines, indent = [], " " * column
    for label, text in rows:
        if text and len(label) + 4 <= column:
            lines += _wrap(text, f"  {label}".ljust(column), indent)
        else:  # A long command is continued as in a shell, and only before an option.
            parts = _wrap(re.sub(" (?!--)", "\0", label), "  ", " " * 6, _WIDTH - 2)
            lines += " \\\n".join(parts).replace("\0", " ").splitlines()
            lines += _wrap(text, indent, indent)
    return lines


def _split(lines: Iterable[str]) -> list[_Row]:
    parts = (line.strip().partition("  ") for line in lines)
    return [(label, text.strip()) for label, _, text in parts]


def _examples(text: str) -> list[str]:
    """Return the examples, with their remarks as far to the left as these need to fit."""
    rows = _split(line for line in text.splitlines() if line.strip() != "examples:")
    widest = max((len(command) for command, remark in rows if remark), default=0)
    room = _WIDTH - max((len(remark) for _, remark in rows), default=0)
    return ["examples:", *_table(rows, max(_COLUMN, min(widest + 4, room)))] if rows else []


def _paragraph(text: str) -> list[str]:
    """Fill a paragraph. A heading with indented lines below it is a table instead."""
    heading, *lines = text.split("\n")
    if not (lines and lines[0].startswith("  ")):
        return _wrap(text)
    rows = _split(lines)
    return [heading, *_table(rows, min(_COLUMN, 4 + max(len(label) for label, _ in rows)))]


def within(least: float, most: float) -> Callable[[str], float]:
    """Return the ``type`` of an option that takes a number in this range, whole if its ends are."""

    def number(text: str) -> float:
        if not least <= (value := type(least)(text)) <= most:
            raise argparse.ArgumentTypeError(f"{text} is not from {least} to {most}")
        return value

    return number
