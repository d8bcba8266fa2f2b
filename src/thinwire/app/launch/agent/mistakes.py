"""Sends an error in one machine's command to the machines that wait for it."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.app.config.spelling import CONFIG_FILE, read_tables
from thinwire.app.launch.local import processes
from thinwire.app.launch.messages import print_exit_reason
from thinwire.app.launch.peers import find_peers


@contextlib.contextmanager
def share_config_errors(argv: Sequence[str]) -> Iterator[None]:
    """Show a ConfigError of the block, tell it to the other machines, and end this process.

    If there are no other machines, the error is raised as it is.

    Args:
        argv: The arguments that were typed after ``thinwire``.
    """
    try:
        yield
    except ConfigError as error:
        address = _find_address(argv)
        by_torchrun = (find_peers().world_size or 1) > 1
        if address is None and not by_torchrun:
            raise
        print_exit_reason(f"error: {error}")
        if by_torchrun:
            from thinwire.app.launch.rendezvous import open_rendezvous

            open_rendezvous().publish_failure(str(error), 2)
        else:
            processes.preload_modules(["numpy", "torch"])
            from thinwire.app.launch.local.same_line import send_setup_error

            send_setup_error(address or "", str(error))
        sys.exit(2)


def _find_address(argv: Sequence[str]) -> str | None:
    """Return the coordinator's address from a command line that can't be parsed.

    It is the value of ``--address``, or else that in a settings file or run folder in ``argv``.
    """
    for arg, following in itertools.pairwise([*argv, ""]):
        name, _, value = arg.partition("=")
        if name == "--address":
            return value or following
    for path in map(Path, argv):
        with contextlib.suppress(ConfigError, OSError, ValueError):  # A word may be any text.
            file = path / CONFIG_FILE if path.is_dir() else path
            if not file.is_file():
                continue
            address = read_tables(file).get("address")
            if address:
                return str(address)
    return None
