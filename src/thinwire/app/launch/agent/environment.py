"""What an agent and a coordinator need of their machine: its clock, links, devices and workers."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import time
from collections.abc import Callable

from thinwire.app.config import plugins
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.launch import preflight
from thinwire.app.launch.local import processes
from thinwire.app.launch.local.workers import Workers
from thinwire.app.launch.protocol import conversation
from thinwire.app.launch.script.workers import ScriptWorkers
from thinwire.app.planning.resolve import device
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.network.tls.dialling import Caller
from thinwire.network.tls.key import Key
from thinwire.network.tls.link import Link
from thinwire.network.tls.sockets import Address
from thinwire.utils.console.screen import notify
from thinwire.utils.digest_cache import find_cache_folder
from thinwire.utils.signals import handle_signals


class Environment:
    """This machine. A simulation passes another one in, and runs the event loop in its own time.

    Attributes:
        cache: The folder in which the machine remembers the runs that it has joined.
    """

    def __init__(self) -> None:
        self.host = socket.gethostname()
        self.cache = find_cache_folder()

    def read_wall_clock(self) -> float:
        return time.time()

    def make_link(self, name: bytes | None = None) -> Link:
        return conversation.make_link(name)

    def dial(self, link: Link, address: Address, key: Key, source: str) -> Caller:
        """Keep a link connected to the coordinator."""
        return Caller(link, address, key, source)

    def check_installation(self, config: Config, trains: bool, keep_device: bool) -> Config:
        return preload_and_check(config, trains, keep_device)

    def describe_devices(self, config: Config) -> device.Description:
        return device.describe_devices(config.device)

    def start_workers(self, config: Config, slot: int, is_script: bool) -> Workers:
        if is_script:
            return ScriptWorkers(config, slot)
        return Workers(config, preflight.modules_to_preload(config), machine=slot)

    def handle_signals(
        self, handler: Callable[[int], object]
    ) -> contextlib.AbstractContextManager[None]:
        return handle_signals(lambda signum, _: handler(signum))

    def show(self, line: str) -> None:
        notify(line)


def preload_and_check(config: Config, trains: bool, keep_device: bool = True) -> Config:
    """Import the modules that the ranks need, and check this machine, its device and its codecs.

    Return the settings. Without ``keep_device``, a missing or failing device becomes ``auto``.
    """
    processes.preload_modules(["numpy", "thinwire.app.launch.local.worker"])
    if processes.can_fork():  # Otherwise the workers have to import the rest by themselves.
        processes.preload_modules(preflight.modules_to_preload(config))
    import torch

    from thinwire import reference_hashes
    from thinwire.app.planning.simulation.trial import check_backend
    from thinwire.pipeline import engine

    torch.set_num_threads(1)  # or this process could not fork
    preflight.warn_broken_packages()
    if not trains:  # A script chooses its devices by itself.
        preflight.check_installation("cpu")
    elif keep_device or config.device == "cpu":
        preflight.check_installation(config.device)
    else:
        preflight.check_installation("auto")
    if not keep_device:
        config = dataclasses.replace(config, device=device.device_or_auto(config.device))
    if trains:
        plugins.load_all(config.plugin, quiet=True)
        check_machine(config)
    if not engine.is_tested():
        processes.run_in_fork(check_backend)
    difference = reference_hashes.first_difference()
    if difference:
        raise ConfigError(f"{difference}; see thinwire selftest")
    return config
