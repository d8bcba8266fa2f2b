"""Compares the settings of machines on which the same line has to be typed.

That is so under torchrun and ``--address``. No key protects their connections, so no machine takes
settings, code or files from another. The ranks later compare their data and their base models.
"""

from __future__ import annotations

import dataclasses
import socket
from collections.abc import Mapping

from thinwire.app.config import by_name, plugins
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.requests import Request
from thinwire.app.launch.agent import versions
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import printable, typed


@dataclasses.dataclass(frozen=True)
class Line:
    """What a machine has been asked to run.

    Attributes:
        version: That of its thinwire.
        settings: The text of each setting that all machines share, unless it has its default.
        plugins: The digest of the plugins' code.
    """

    host: str
    version: str
    settings: Mapping[str, str]
    plugins: str


def describe_line(config: Config, request: Request) -> Line:
    """Return this machine's line. Raises ConfigError."""
    settings = {e.name: typed(x) for e, x in by_name.list_shared(config) if x != e.default}
    settings["the command"] = type(request).__name__ if request else "train"
    with blame("can't read a plugin", OSError):
        digest = plugins.hash_plugins(config.plugin).hex()
    return Line(socket.gethostname(), versions.get_versions()["thinwire"], settings, digest)


def check_same_line(first: Line, other: Line) -> None:
    """Raise ConfigError, with both machines' names, if they would not run the same job."""
    if first.version != other.version:
        line = versions.format_other_version(first.version, other.version, other.host, first.host)
        raise ConfigError(printable(line))
    for name in sorted(first.settings.keys() | other.settings.keys()):
        expected = first.settings.get(name, "not given")
        found = other.settings.get(name, "not given")
        if found != expected:
            difference = f"{name} is {expected} on {first.host} and {found} on {other.host}"
            raise ConfigError(f"{printable(difference)}; type the same line, with the same files")
    if first.plugins != other.plugins:
        hosts = printable(f"{first.host} and {other.host}")
        raise ConfigError(f"plugins on {hosts} differ; give all the same")
