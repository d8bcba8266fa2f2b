"""The opening of the commands that run a model, once they have checked their paths.

A command takes its port, wakes its paired machines, shows its status line and imports its
libraries, in this order. So one that can't begin says that at once, all machines load at the same
time, and no fork has to import the libraries again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from thinwire.app.config.config import Config
from thinwire.app.launch import preflight
from thinwire.app.launch.agent.port import HeldPort, StartRequest, hold_port
from thinwire.app.launch.local import processes
from thinwire.app.launch.pairing.waking import wake_pairs
from thinwire.utils.console.screen import show_torch_loading


@contextlib.contextmanager
def open_command(
    config: Config, request: StartRequest | None, to_stderr: bool
) -> Iterator[HeldPort | None]:
    """Open a command, and yield its port if other machines are to join it. Raises ConfigError.

    Args:
        config: Its settings so far, which tell its libraries and its network interface.
        request: How other machines meet it, or None if it has none.
        to_stderr: Whether stdout is only for its results.
    """
    with contextlib.ExitStack() as stack:
        port = None
        waking: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if request is not None:
            port = stack.enter_context(hold_port(request, config.link))
            opening = port.opening
            waking = wake_pairs(opening.listener, opening.invited, opening.describe_meeting())
        with waking, show_torch_loading(to_stderr):
            processes.preload_modules(["numpy", "torch"])
            # Workers that are not forked import the rest by themselves, but a coordinator needs it.
            if request is not None or processes.can_fork():
                processes.preload_modules(preflight.modules_to_preload(config))
        yield port
