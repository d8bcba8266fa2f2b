"""The workers of a script, which get signals and time to end, as under torchrun."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import sys
import time

from thinwire.app.config.config import Config
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local import stdin
from thinwire.app.launch.local.workers import DEBOUNCE_S, Workers, send_byte
from thinwire.app.launch.protocol.conversation import TICK_S
from thinwire.app.launch.script.signals import ABANDONED
from thinwire.utils.console.screen import notify

GRACE_S = 30.0  # as torchrun gives it


class ScriptWorkers(Workers):
    """Runs the ranks of a script on the machine that has the slot ``machine``."""

    def __init__(self, config: Config, machine: int) -> None:
        self._kill_at = math.inf
        with stdin.share_stdin_with_workers():
            super().__init__(config, machine=machine, is_script=True)

    @property
    def _are_running(self) -> bool:
        return any(process.poll() is None for process in self.processes)

    def handle_signal(self, signum: int) -> bool:
        """Pass a first signal on to the scripts; after a second one, kill them and return False."""
        if time.monotonic() < self.signaled_at + DEBOUNCE_S:
            return True
        if self._kill_at < math.inf or not self._are_running:
            self.kill()
            return False
        self.signal = signum
        self.signaled_at = time.monotonic()
        name = signal.Signals(signum).name
        notify(f"the script gets {name}, and {GRACE_S:g} s to end; once more to stop at once")
        self._signal_scripts(signum)
        return True

    def abandon(self) -> None:
        self._signal_scripts(ABANDONED)

    def _signal_scripts(self, signum: int) -> None:
        if self._kill_at == math.inf:
            self._kill_at = time.monotonic() + GRACE_S
            for process in self.processes:
                send_byte(process, signum)

    def exit_codes(self) -> list[int | None]:
        codes = super().exit_codes()
        for number, code in enumerate(codes):
            # A rank reports its failure before its exit handlers run, which may wait for others.
            if code is None and self.read_failure(number) is not None:
                codes[number] = 1
        return codes

    def poll_ended(self, grace_s: float) -> bool:
        if self.signal:
            return not self._are_running or time.monotonic() > self._kill_at
        return super().poll_ended(grace_s)

    def collect_result(self) -> int | Failure:
        return 128 + self.signal if self.signal else super().collect_result()

    async def wait_or_kill(self) -> None:
        """Wait until the scripts have ended or their time is up, also if the run ends meanwhile."""
        self.abandon()
        while self._are_running and time.monotonic() < self._kill_at:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(TICK_S)
        if self._are_running:
            notify(f"the script has not ended within {GRACE_S:g} s, and is killed")
            self.kill()

    def kill(self) -> None:
        for process in self.processes:
            if sys.platform != "win32" and process.poll() is None:
                with contextlib.suppress(OSError):  # It leads a group only once its script runs.
                    os.killpg(process.pid, signal.SIGKILL)
        super().kill()
