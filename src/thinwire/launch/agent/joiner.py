"""A machine under ``thinwire start`` or ``thinwire join``, which takes the coordinator's job."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire.config import by_name
from thinwire.config.requests import ArrangeRequest, from_json
from thinwire.launch import preparing
from thinwire.launch.agent.shard_holder import ShardHolder
from thinwire.launch.job import Job, RunOffer
from thinwire.launch.local.workers import Workers
from thinwire.launch.messages import stop_reason
from thinwire.launch.protocol.conversation import SILENT_S, FileRequest, safe_join
from thinwire.launch.script.workers import ScriptWorkers
from thinwire.launch.transfer import receiving
from thinwire.network import interfaces
from thinwire.network.tls.dialling import NoRun, WrongKey
from thinwire.network.tls.key import Key
from thinwire.network.tls.node import QUIET_S
from thinwire.network.tls.sockets import Address, reason, spawn
from thinwire.utils.console import status_line
from thinwire.utils.console.words import printable


class Joiner(ShardHolder):
    """Takes settings, code and files from a coordinator that has the run's key.

    Args:
        address: The address of the coordinator, or of its relay.
        key: The run's key.
        overrides: The settings that this machine has chosen for itself.
        scratch: The command's temporary folder, in which all its workers share the data.
        folder: The run folder, if the run has been started on this machine.
        arguments: Further arguments for the run's script on this machine.
    """

    def __init__(
        self,
        address: Address,
        key: Key,
        overrides: Mapping[str, Any],
        scratch: Path,
        folder: Path | None = None,
        arguments: Sequence[str] = (),
    ) -> None:
        super().__init__(address, key, overrides, folder, arguments)
        self._scratch = scratch
        self._admitted = asyncio.Event()
        self._began = time.monotonic()
        self._reasons: set[str] = set()  # for which the coordinator has not answered
        #: The workers that have arranged the run, and are to train it.
        self._idle_workers: Workers | None = None
        self._is_running = False
        self._has_trained = False

    async def serve(self) -> int:
        try:
            with status_line.doing("waiting for the other machines"):
                return await super().serve()
        finally:
            if self._idle_workers is not None:
                self._idle_workers.close()
            self.release_folder()

    def format_resume_command(self, folder: Path) -> str:
        if self.is_starter:
            return self.offer.again
        return f"{self.offer.again}  # type it on {self.starter_name}; then join again here"

    def request_stop(self, signum: int) -> bool:
        if self.exit_code is None and (self.is_starter or not self.config.parallel.elastic):
            return super().request_stop(signum)
        # The run goes on without this machine, or has ended. A script has its time to save.
        workers = self.workers
        if isinstance(workers, ScriptWorkers) and workers.handle_signal(signum):
            self.leave_run(128 + signum, stop_reason(signum))
        return False

    async def wait_for_workers(self) -> None:
        if isinstance(self.workers, ScriptWorkers):
            await self.workers.wait_or_kill()

    def handle_lost_coordinator(self) -> None:
        if not self.starter_name:
            self._handle_connect_failure()
        elif self.link.ended or self.link.silent > SILENT_S:
            self._handle_silent_coordinator()

    def _handle_connect_failure(self) -> None:
        """Say why the coordinator has not greeted this machine yet, and give up in the end."""
        error = self.caller.error
        target = "{} port {}".format(*self.caller.address)
        if isinstance(error, WrongKey):
            self.leave_run(2, f"{target}: {error}; type the line that thinwire start has shown")
        elif self.link.down > self.config.pipeline.first_deadline:
            self.leave_run(1, f"{target} has not answered for {self.link.down:.0f} s")
        elif error is not None and reason(error) not in self._reasons:
            self._reasons.add(reason(error))
            self.on_say(f"waiting for {target} ({reason(error)}): {self._connection_advice(error)}")
        elif error is None and time.monotonic() > self._began + QUIET_S:
            line = f"waiting for {target}, which answers, to send the run's settings"
            self.on_say(line, is_detail=True)

    def _handle_silent_coordinator(self) -> None:
        timeout = self.config.pipeline.deadline
        name = self.starter_name
        hint = f"type there: {self.offer.again}, then join again here"
        if isinstance(self.result, int) and self.result and self.link.silent > 2 * SILENT_S:
            self.on_end(self.result, "")  # The ranks have stopped, and have said so.
        elif self.is_coordinator_gone() or self.link.silent > timeout:
            line = f"{name}, which started the run, is gone or has given this machine up"
            self.leave_run(1, f"{line}; if it is gone, {hint}")
        else:
            if self.caller.has_relay:
                name += " or its relay"
            line = f"{name} is silent; waiting up to {timeout:g} s. If it has died, {hint}"
            self.on_say(line, is_detail=self._has_status_line)

    @property
    def _has_status_line(self) -> bool:
        """False while a script or a chat has the screen to itself."""
        return not (self._is_running and (self.offer.script or self.offer.is_generation))

    def on_say(self, line: str, is_detail: bool = False) -> None:
        is_in_chat = self.is_starter and self.offer.is_generation and self._is_running
        if is_in_chat and not is_detail and line != self.last_line and os.isatty(2):
            os.write(2, b"\n")  # The row of the cursor has a prompt, or a part of an answer.
        super().on_say(line, is_detail)

    def status_texts(self) -> tuple[str, str]:
        activity, alert = super().status_texts()
        if self.starter_name and self.link.silent > SILENT_S:
            timeout = self.config.pipeline.deadline
            alert = f"{self.starter_name} is silent; waiting up to {timeout:g} s"
        if self._is_running:
            activity = "waiting for this machine's processes"
        return (activity, alert) if self._has_status_line else ("", "")

    def _connection_advice(self, error: OSError) -> str:
        if isinstance(error, NoRun):
            return "does thinwire start --via run, and is this the key that it has shown?"
        advice = "does thinwire start run there, and is the port open?"
        if interfaces.is_private(self.caller.address[0]):
            advice += " That address is private, so only machines in its network reach it."
        return f"{advice} Behind a router, it needs a forwarded port, or a relay and --via"

    async def handshake(self) -> None:
        greeting = await self.fetch_greeting()
        self.check_greeting(greeting)
        self.offer = RunOffer.from_dict(greeting)
        self.starter_name = greeting["host"]
        self.config = by_name.build(self.offer.settings)
        if greeting["is_held"]:  # No slot is free, so this machine may not need the run's files.
            await self._admitted.wait()
        if not self.is_starter:
            await self.prepare_machine()
        self._send_ready()

    def on_admitted(self) -> None:
        self._admitted.set()

    def _send_ready(self) -> None:
        from thinwire.train.checkpoint import run_folder

        slot = receiving.read_last_slot(self.stages_dir) if self.stages_dir else None
        if not slot and self.offer.run:
            slot = run_folder.read_run_info(self.folder).get("slot")
        self.send("ready", parts=[[*part] for part in self.resumable_shards()], slot=slot or 0)

    def on_arranged(self, settings: dict[str, Any], again: str) -> None:
        """Take the settings that have been chosen for training, beside this machine's own."""
        local = {s.name: s.of(self.config) for s in by_name.settings() if s.per_machine}
        self.config = by_name.build(settings | local)
        self.offer = dataclasses.replace(self.offer, request=None, again=again)

    def on_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        self.task = spawn(self._fetch_stages(slot, sizes, partial))

    async def _fetch_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        await self.receive_stages(slot, sizes, partial)
        self._send_ready()

    def on_go(self, copies: dict[str, int], resumed: bool, **orders: Any) -> None:
        self.task = spawn(self._start_ranks(copies, resumed, orders))

    async def _start_ranks(
        self, copies: dict[str, int], resumed: bool, orders: dict[str, Any]
    ) -> None:
        """Run this machine's ranks, after fetching the ``copies`` of their checkpoint."""
        from thinwire.train.checkpoint import run_folder

        root = self.checkpoint_dir
        await self.fetch({n: FileRequest(safe_join(root, n), size) for n, size in copies.items()})
        slot = int(orders["slot"])
        if self.config.parallel.elastic and self.offer.run:
            run_folder.update_run_info(self.folder, slot=slot)  # for the same data shard next time
        command = self.format_resume_command(self.folder)
        job = Job(
            by_name.values_of(self.config) | orders["relief"],
            request=self.offer.request,
            folder=str(self.folder),
            resumed=resumed,
            scratch=str(self._scratch),
            offer=dataclasses.replace(self.offer, settings={}, sources=(), again=command),
            interruption=printable(orders["interruption"]),
            opens=not self._has_trained,
        )
        if self.offer.script:
            workers: Workers = ScriptWorkers(self.config, slot)
        else:
            modules = preparing.modules_to_preload(self.config)
            workers = self._idle_workers or Workers(self.config, modules, machine=slot)
        with contextlib.ExitStack() as closing:
            closing.enter_context(workers)
            if workers is self._idle_workers:
                self._idle_workers = None
                workers.start(self.config, machine=slot)
            self._is_running = True
            try:
                await self.run_workers(workers, orders, job)
            finally:
                await self.wait_for_workers()
                self._is_running = False
                self._has_trained |= workers.phase is not None
            if self.result == 0 and isinstance(from_json(job.request), ArrangeRequest):
                self._idle_workers = workers
                closing.pop_all()

    def on_halt(self) -> None:
        self.task = spawn(self._halt_ranks(self.task))

    async def _halt_ranks(self, task: asyncio.Task[None] | None) -> None:
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        self._send_ready()

    def on_stop(self, number: int) -> None:
        # This machine may have got the signal itself, and a second one would kill a script.
        if self.workers is not None and not self.workers.signal:
            self.workers.handle_signal(int(number))
