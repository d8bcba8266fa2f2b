"""The setup and the loop of ``thinwire join``."""

from __future__ import annotations

import getpass
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.config import by_name
from thinwire.config.address import parse
from thinwire.config.config import ConfigError
from thinwire.config.quantities import get_ports
from thinwire.launch.agent.environment import Environment
from thinwire.launch.agent.joiner import Joiner
from thinwire.launch.local.scratch import scratch_folder
from thinwire.launch.messages import show_activity
from thinwire.network.tls import sockets
from thinwire.network.tls.key import Key
from thinwire.planning.resolve import consistency
from thinwire.utils.console.streams import lasting

KEY = "THINWIRE_KEY"
_EARLY_SETTINGS = ("link.ports", "pipeline.pause_limit")
_REDIAL_S = 0.2  # so that a coordinator that ends each link at once is not flooded


@lasting()
def join_run(
    address: str, key_text: str | None, overrides: Mapping[str, Any], arguments: Sequence[str] = ()
) -> int:
    """Take part in the run at ``address``; returns the exit code. Raises ConfigError."""
    point = parse(address, "join", may_be_here=True)
    # These apply before the run's settings come.
    early = {name: overrides[name] for name in _EARLY_SETTINGS if name in overrides}
    config = by_name.build(early)
    get_ports(config.link)
    consistency.check_bounds(config)
    point.look_up("join")  # which refuses a name that is not known
    key = parse_or_generate_key(key_text or os.environ.get(KEY) or _prompt_for_key())

    joiner: Joiner | None = None

    async def run_joiner(scratch: Path) -> int:
        nonlocal joiner
        previous = joiner
        meeting = point.host, point.port
        joiner = Joiner(Environment(), meeting, key, overrides, scratch, None, arguments)
        if previous is not None:
            joiner.succeed(previous)
        return await joiner.serve()

    is_verbose = bool(overrides.get("verbose"))
    with scratch_folder() as scratch, show_activity(False, "joining", is_verbose):
        while True:  # Each coordinator gets an event loop, whose end leaves nothing of it behind.
            code = sockets.run(run_joiner(scratch))
            if joiner is None or joiner.next_absence is None:
                return code
            time.sleep(_REDIAL_S)


def _prompt_for_key() -> str:
    try:
        return getpass.getpass("Paste the key: ") if sys.stdin.isatty() else input()
    except (EOFError, ValueError):
        return ""


def parse_or_generate_key(text: str | None) -> Key:
    """Return the key with this text, or else a new one. Raises ConfigError."""
    try:
        return Key(text)
    except ValueError as error:
        raise ConfigError(f"--key: {error}") from None
    except OSError as error:
        raise ConfigError(f"can't write a temporary file: {error}") from None
