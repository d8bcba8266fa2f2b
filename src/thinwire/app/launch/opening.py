"""The opening of the commands that run a model, once they have checked their paths.

A command takes its port, wakes its paired machines, shows its status line and imports its
libraries, in this order. So one that can't begin says that at once, all machines load at the same
time, and no fork has to import the libraries again.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator

from thinwire.app.launch import preflight
from thinwire.app.launch.agent.port import hold_port
from thinwire.app.launch.job import Job
from thinwire.app.launch.local import processes
from thinwire.app.launch.pairing.waking import wake_pairs
from thinwire.utils.console.screen import show_torch_loading


@contextlib.contextmanager
def open_command(job: Job, to_stderr: bool) -> Iterator[Job]:
    """Open a command, and yield its job with the port for other machines. Raises ConfigError.

    Args:
        job: Its job so far, which tells its machines, its libraries and its network interface.
        to_stderr: Whether stdout is only for its results.
    """
    with contextlib.ExitStack() as stack:
        port = None
        waking: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if job.machines.is_joined:
            port = stack.enter_context(hold_port(job))
            waking = wake_pairs(port.listener, port.invited, port.describe_meeting())
        with waking, show_torch_loading(to_stderr):
            processes.preload_modules(["numpy", "torch"])
            # Workers that are not forked import the rest by themselves, but a coordinator needs it.
            if job.machines.is_joined or processes.can_fork():
                processes.preload_modules(preflight.modules_to_preload(job.config))
        yield dataclasses.replace(job, port=port)
