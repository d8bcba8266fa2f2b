"""The options with which ``eval``, ``generate`` and ``chat`` let other machines join."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli import start_join
from thinwire.app.cli.run_options import get_setting_help
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.runs import stored_settings
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.parser import Parser

_OPTIONS = {
    "nodes": "the number of machines, this one included; the others type thinwire join, and "
    "meet this one as in training",
    "via": start_join.OPTIONS["via"],
    "listen": start_join.OPTIONS["listen"],
    "with": start_join.OPTIONS["with"],
}


def add_options(parser: Parser) -> None:
    """Add ``--nodes``, and the options that say how the machines meet."""
    for name, text in _OPTIONS.items():
        parser.add_argument(f"--{name}", metavar="VALUE", help=text)
    parser.add_argument(
        "--link.ports", dest="link.ports", metavar="VALUE", help=get_setting_help("link.ports")
    )


def pop_options(options: dict[str, Any]) -> dict[str, str]:
    """Remove and return those options of ``add_options`` that are no settings."""
    return {name: options.pop(name) for name in _OPTIONS if name in options}


def share_errors_unless_joined(words: Sequence[str]) -> contextlib.AbstractContextManager[None]:
    """Return a context that tells a ConfigError to the machines that wait for this one.

    These exist only under ``--address`` alone, with which the same line is typed on all.
    """
    is_joined = any(word.partition("=")[0][2:] in _OPTIONS for word in words if word[:2] == "--")
    return contextlib.nullcontext() if is_joined else share_config_errors(words)


def count_nodes(folder: Path, options: Mapping[str, str], has_address: bool = False) -> int:
    """Return the number of machines for the run in ``folder``. Raises ConfigError.

    ``has_address`` says that ``--address`` has been given for other machines to join at.
    """
    stored = StoredRun(folder).read_config()
    is_for_several = has_address or bool(options.keys() - {"nodes"})
    default = max(2, stored_settings.count_machines(stored)) if is_for_several else 1
    nodes = start_join.parse_nodes(options.get("nodes", str(default)))
    if nodes == 1 and is_for_several:
        option = min(options.keys() - {"nodes"}, default="address")
        raise ConfigError(f"--{option} is for several machines; raise --nodes")
    return nodes
