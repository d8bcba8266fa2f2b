"""Write the generated pages of the manual: commands, settings, JSON keys and the Python API.

python -m scripts.reference [FOLDER]
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import re
import sys
import textwrap
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from scripts import json_keys
from scripts.api_pages import API_PAGES, ApiPage
from thinwire.app import cli
from thinwire.app.cli.settings_help import TRAIN_HELP
from thinwire.app.config import by_name
from thinwire.utils.console.parser import Parser
from thinwire.utils.internal import has_internal_mark, is_internal

FOLDER = Path(__file__).parents[1] / "docs" / "reference"
_NOTE = "<!-- `make docs` writes this page from the code. Do not edit it. -->"
#: The public modules, and the prefixes under which the manual uses their names.
MODULES = {
    "thinwire": "tw",
    "thinwire.optim": "tw.optim",
    "thinwire.linear": "thinwire.linear",
    "thinwire.data_parallel": "thinwire.data_parallel",
    "thinwire.exchange": "thinwire.exchange",
    "thinwire.predict": "thinwire.predict",
}
_LISTS = ("Args:", "Attributes:", "Keys:", "Raises:")


def _cell(text: str) -> str:
    """Escape text for a table, with options as code."""
    text = re.sub(r"(?<![\w`-])--[a-z][\w.-]*\w", r"`\g<0>`", " ".join(text.split()))
    return re.sub(r"[|*<]", r"\\\g<0>", text).replace(r"\<", "&lt;")


def _parser(command: str) -> Parser:
    with (
        mock.patch.object(Parser, "print_help", autospec=True) as shown,
        contextlib.suppress(SystemExit),
    ):
        cli.main([*command.split(), "--help"])
    parser: Parser = shown.call_args.args[0]
    return parser


def commands() -> Iterator[str]:
    yield "# Commands"
    yield "`thinwire COMMAND --help` shows the same examples and options."
    settings = {entry.name for entry in by_name.iter_settings()}
    benches = [f"bench {kind}" for kind in ("codecs", "pipeline", "exchange")]
    for command in sorted([*cli.COMMANDS.keys() - {"bench"}, *benches]):
        parser = _parser(command)
        examples, _, remarks = (parser.epilog or "").strip().partition("\n\n")
        yield f"## `thinwire {command}`"
        yield _cell(f"{parser.description} {remarks}")
        yield f"```text\n{textwrap.dedent(examples.partition(chr(10))[2])}\n```"
        actions = [one for one in parser._actions if one.dest not in ("help", "help_all")]  # noqa: SLF001
        shared = [one for one in actions if one.dest in settings and len(actions) > len(settings)]
        rows = parser.option_rows(one for one in actions if one not in shared)
        lines = (f"| `{label.replace('|', ', ')}` | {_cell(text)} |" for label, text in rows)
        yield "\n".join(["| Argument | Meaning |", "|---|---|", *lines])
        if shared:
            yield "It also takes the [settings](settings.md) of a run."


def settings() -> Iterator[str]:
    yield "# Settings"
    yield (
        "Each setting is an option, such as `--train.batch 32`, and a key of a [TOML file]"
        "(../guides/train.md#settings), such as `batch = 32` under `[train]`. Options override the "
        "file. `thinwire finetune` has [other defaults](../guides/fine-tuning.md#defaults). A "
        "setting that begins with kinds of models applies only to these."
    )
    sections: dict[str, list[str]] = {}
    short = {name: f", `--{alias}`" for alias, name in by_name.ALIASES.items()}
    for entry in by_name.iter_settings():
        text = _cell(TRAIN_HELP.format_whole(entry))
        row = f"| `--{entry.name}`{short.get(entry.name, '')} | {text} |"
        sections.setdefault(entry.name.rpartition(".")[0], []).append(row)
    for section, rows in sections.items():
        yield f"## `[{section}]`" if section else "## The run"
        yield "\n".join(["| Setting | Meaning |", "|---|---|", *rows])


def _docstring(thing: Any) -> Iterator[str]:
    """Convert a docstring with Google's sections and reST's literal blocks to Markdown."""
    text = re.sub(r":\w+:`~?|``", "`", inspect.getdoc(thing) or "")
    for block in re.split(r"\n\n(?=\S)", text):
        match = re.match(r"(.*?)(?::\n+( {4}.*))?$", block, re.S)
        assert match is not None  # The pattern matches any text.
        head, body = match.groups()
        if body is None:
            yield head
        elif f"{head}:" in _LISTS:
            items = (item.partition(": ") for item in re.split(r"\n(?=\S)", textwrap.dedent(body)))
            yield f"**{head}**"
            yield "\n".join(f"* `{name}`: {' '.join(about.split())}" for name, _, about in items)
        elif head.endswith(":") or head.startswith("Example"):
            yield f"{head.rstrip(':')}:"
            language = "py" if head.startswith("Example") else "text"
            yield f"```{language}\n{textwrap.dedent(body)}\n```"
        else:
            yield f"**{head}:** {' '.join(body.split())}"


def _signature(name: str, thing: Any) -> Iterator[str]:
    with contextlib.suppress(ValueError, TypeError):  # exceptions and constants have none
        signature = inspect.signature(thing)
        own = [one for one in signature.parameters.values() if one.name not in ("self", "cls")]
        shown = [one for one in own if not has_internal_mark(one.annotation)]
        bare = [one.replace(annotation=one.empty) for one in shown]
        text = str(signature.replace(parameters=bare, return_annotation=signature.empty))
        text = re.sub(
            r"<function (\w+) at \w+>|<[^<>]*(<[^<>]*>[^<>]*)*>", lambda m: m[1] or "...", text
        )
        yield f"```text\n{textwrap.fill(name + text, 88, subsequent_indent='    ')}\n```"


def _members(kind: type, public: set[int]) -> dict[str, Any]:
    """Return the documented members of a class, and those of its bases that have no entry."""
    bases = [base for base in kind.__mro__[1:] if base.__module__.startswith("thinwire")]
    if kind.__module__.startswith("thinwire.schemes.prediction") and kind.__name__ != "Source":
        return {}  # their members are not kept from release to release
    owners = [*reversed([base for base in bases if id(base) not in public]), kind]
    members = {
        name: getattr(kind, name) for owner in owners for name in vars(owner) if name[0] != "_"
    }
    # scikit-learn adds these to each estimator, with its own documentation.
    members = {name: x for name, x in members.items() if not re.fullmatch(r"set_\w+_request", name)}
    kinds = property, functools.cached_property
    return {
        name: member
        for name, member in members.items()
        if (isinstance(member, kinds) or inspect.isroutine(member))
        and not is_internal(kind, name)
        and member.__doc__
        and not member.__doc__.startswith(("Alias for field", "Configure whether"))
    }


def public_names() -> dict[str, Any]:
    """Return every public object by the name that the manual uses for it."""
    names = {}
    for path, prefix in MODULES.items():
        module = importlib.import_module(path)
        for name in sorted(module.__all__, key=str.lower):
            if not inspect.ismodule(thing := getattr(module, name)):
                names[f"{prefix}.{name}"] = thing
    return names


def _is_described(thing: Any) -> bool:
    """Return whether this is a class or a function, and not a constant or a type alias."""
    return callable(thing) and not typing.get_origin(thing)


def aliases_by_name(names: dict[str, Any]) -> dict[str, list[str]]:
    """Return the other public names of each object that ``API_PAGES`` lists.

    Raises:
        ValueError: if a public object has no page or several, or a page lists an unknown name.
    """
    listed = [name for page in API_PAGES for name in page.names()]
    if unknown := [name for name in listed if name not in names]:
        raise ValueError(f"API_PAGES lists names that are not public: {', '.join(unknown)}")
    aliases: dict[str, list[str]] = {name: [] for name in listed}
    for name, thing in names.items():
        entries = [
            other
            for other in listed
            if other == name or (names[other] is thing and _is_described(thing))
        ]
        if len(entries) != 1:
            raise ValueError(
                f"{name} stands on {len(entries)} pages; list it once in scripts/api_pages.py"
            )
        if entries != [name]:
            aliases[entries[0]].append(name)
    return aliases


def _entry(title: str, thing: Any, aliases: list[str], public: set[int]) -> Iterator[str]:
    yield f"### `{title}`"
    if not _is_described(thing):
        is_constant = isinstance(thing, tuple | str | int | dict)
        yield f"`{thing!r}`" if is_constant else "A type alias, for annotations."
        return
    yield from _signature(title, thing)
    yield from _docstring(thing)
    if aliases:
        yield f"It is also exported as {' and '.join(f'`{alias}`' for alias in aliases)}."
    if inspect.isclass(thing):
        for key, member in _members(thing, public).items():
            yield f"#### `{title.rpartition('.')[2]}.{key}`"
            yield from _signature(key, member)
            yield from _docstring(member)


def api_page(page: ApiPage, names: dict[str, Any]) -> Iterator[str]:
    aliases = aliases_by_name(names)
    public = {id(thing) for thing in names.values()}
    yield f"# API: {page.title}"
    yield f"{page.summary} The [index](../api.md) lists the other pages."
    for heading, titles in page.sections.items():
        yield f"## {heading}"
        for title in titles.split():
            yield from _entry(title, names[title], aliases[title], public)


def api_index() -> Iterator[str]:
    yield "# Python API"
    yield (
        "The manual imports the package by `import thinwire as tw`. The public modules are "
        f"{', '.join(f'`{path}`' for path in MODULES)}. Each of their names is described on one of "
        "these pages."
    )
    rows = (f"| [{page.title}](api/{page.file}) | {page.summary} |" for page in API_PAGES)
    yield "\n".join(["| Page | Contents |", "|---|---|", *rows])


def write_pages(folder: Path) -> None:
    names = public_names()
    aliases_by_name(names)  # fails before any page is written
    pages = {"commands.md": commands(), "settings.md": settings(), "api.md": api_index()}
    pages["json.md"] = json_keys.build_page()
    pages |= {f"api/{page.file}": api_page(page, names) for page in API_PAGES}
    (folder / "api").mkdir(exist_ok=True)
    for file, blocks in pages.items():
        (folder / file).write_text("\n\n".join([*blocks, _NOTE]) + "\n", encoding="utf-8")


if __name__ == "__main__":
    write_pages(Path(sys.argv[1]) if sys.argv[1:] else FOLDER)
