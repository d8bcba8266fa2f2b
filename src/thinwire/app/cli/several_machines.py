"""How ``eval``, ``generate`` and ``chat`` let other machines join: their options and opening."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli import stand_in, start
from thinwire.app.cli.run_options import extract_settings, get_setting_help
from thinwire.app.config.config import ConfigError
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.agent.port import HeldPort
from thinwire.app.launch.opening import open_command
from thinwire.app.runs import inference_settings, stored_settings
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.parser import Parser

_OPTIONS = {
    "nodes": "the number of machines, this one included; the others type thinwire join, and "
    "meet this one as in training",
    "via": start.OPTIONS["via"],
    "listen": start.OPTIONS["listen"],
    "with": start.OPTIONS["with"],
}


def add_options(parser: Parser) -> None:
    """Add ``--nodes``, and the options that say how the machines meet."""
    for name, text in _OPTIONS.items():
        parser.add_argument(f"--{name}", metavar="VALUE", help=text)
    parser.add_argument(
        "--link.ports", dest="link.ports", metavar="VALUE", help=get_setting_help("link.ports")
    )


def select_options(options: Mapping[str, Any]) -> dict[str, str]:
    """Return those options of ``add_options`` that are no settings."""
    return {name: options[name] for name in _OPTIONS if name in options}


@contextlib.contextmanager
def open_stored_job(
    command: str, folder: Path, options: Mapping[str, Any], nodes: int
) -> Iterator[HeldPort | None]:
    """Do ``open_command`` for a run or a stand-in, with all ``options`` of a command."""
    values = extract_settings(dict(options))
    request = start.request_meeting(command, values, select_options(options), nodes, folder)
    ports = {name: x for name, x in values.items() if name in ("link.ports", "plugin")}
    config = inference_settings.load_to_evaluate(folder, ports)
    with open_command(config, request, to_stderr=True) as port:
        stand_in.fit_to_memory(folder, options)
        yield port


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
    nodes = start.parse_nodes(options.get("nodes", str(default)))
    if nodes == 1 and is_for_several:
        option = min(options.keys() - {"nodes"}, default="address")
        raise ConfigError(f"--{option} is for several machines; raise --nodes")
    return nodes
