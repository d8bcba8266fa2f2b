"""A machine under ``thinwire start`` or ``thinwire join``, which takes the coordinator's job."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ipaddress
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from thinwire.app.config import by_name
from thinwire.app.config.requests import ArrangeRequest, from_json
from thinwire.app.launch.agent import versions
from thinwire.app.launch.agent.environment import Environment
from thinwire.app.launch.agent.shard_holder import ShardHolder
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local.workers import Workers
from thinwire.app.launch.messages import Phase, format_stopped, report_finishing, stop_reason
from thinwire.app.launch.offer import RunOffer, WorkerJob
from thinwire.app.launch.pause import Pause
from thinwire.app.launch.protocol.conversation import SILENT_S, FileRequest, read_clock, safe_join
from thinwire.app.launch.report import Report
from thinwire.app.launch.script.workers import ScriptWorkers
from thinwire.app.launch.transfer import receiving
from thinwire.app.planning.arrange.report import format_duration
from thinwire.app.runs.run_folder import check_checkpoint_dir
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.train.checkpoint.stop import Stopped
from thinwire.native import library
from thinwire.network import interfaces
from thinwire.network.tls.dialling import NoRun, NoThinwire, WrongKey
from thinwire.network.tls.key import Key
from thinwire.network.tls.node import QUIET_S
from thinwire.network.tls.sockets import Address, reason, spawn
from thinwire.utils.console import status_line
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console
from thinwire.utils.console.words import full_disk_line, printable


class Absence(NamedTuple):
    """What a machine that dials again remembers of the coordinator that it has lost.

    Attributes:
        starter_name: The name of that coordinator's machine.
        again: The command that resumes the run there.
        pause: Began when this machine's ranks were ended.
        limit_s: How long to wait.
        is_expected: Whether the coordinator is about to come back, so that no line is needed.
    """

    starter_name: str
    again: str
    pause: Pause
    limit_s: float
    is_expected: bool


class Joiner(ShardHolder):
    """Takes settings, code and files from a coordinator that has the run's key.

    Args:
        environment: This machine.
        address: The address of the coordinator, or of its relay.
        key: The run's key.
        overrides: The settings that this machine has chosen for itself.
        scratch: The command's temporary folder, in which all its workers share the data.
        folder: The run folder, if the run has been started on this machine.
        arguments: Further arguments for the run's script on this machine.

    Attributes:
        absence: Set if this machine has lost a coordinator before.
        next_absence: Set if ``serve`` has ended only so that a new ``Joiner`` dials again.
        redials: Whether this command makes that new ``Joiner``, and does not end instead.
    """

    redials = True

    def __init__(
        self,
        environment: Environment,
        address: Address,
        key: Key,
        overrides: Mapping[str, Any],
        scratch: Path,
        folder: Path | None = None,
        arguments: Sequence[str] = (),
    ) -> None:
        super().__init__(environment, address, key, overrides, folder, arguments)
        self._scratch = scratch
        self._admitted = asyncio.Event()
        self._began = read_clock()
        self._reasons: set[str] = set()  # for which the coordinator has not answered
        #: The workers that have arranged the run, and are to train it.
        self._idle_workers: Workers | None = None
        self._is_running = False
        self._has_trained = False
        self._distrusts_kernels = False
        self.absence: Absence | None = None
        self.next_absence: Absence | None = None
        # At first, this is the wait for the coordinator's greeting.
        self._pause = Pause(environment.read_wall_clock)
        self._pause_line = ""
        self._is_terminal = console(to_stderr=True).is_interactive
        self._awaited_in_pause = ""  # as the coordinator has said it
        self._stopped: Stopped | None = None  # until it is known whether the run only pauses

    def inherit_state(self, previous: Joiner) -> None:
        """Take over from the ``Joiner`` that has lost the last coordinator."""
        self.absence = previous.next_absence
        self.overrides = previous.overrides
        self._distrusts_kernels = previous._distrusts_kernels
        self.moved_to = previous.moved_to
        self.received = previous.received  # It names them if no coordinator comes back.

    async def serve(self) -> int:
        try:
            with status_line.doing("waiting for the other machines"):
                return await super().serve()
        except Exception as error:  # The starting machine writes its own bugs into the log.
            if not self.is_starter:
                from thinwire.app.launch.worker_reports import Reporter

                reporter = Reporter(lambda report: self.send_reports([report]))
                reporter.report_failure("the command", error)
                await self.link.leave(1.0)
            raise
        finally:
            if self.is_starter or self.exit_code == 0:  # Otherwise it may join again.
                report_finishing()
            if self._idle_workers is not None:
                self._idle_workers.close()
            self.release_folder()

    def format_resume_command(self, folder: Path) -> str:
        if self.is_starter:
            return self.offer.again
        hint = self._format_rejoin_hint(";")
        return f"{self.offer.again}  # type it on {self.starter_name}{hint}"

    def _format_rejoin_hint(self, separator: str = ",") -> str:
        return f"{separator} then join again here" if self.redials else ""

    @property
    def _stop_signal(self) -> int | None:
        """The signal with which this machine's user has asked its ranks to save and stop."""
        return self.workers.signal if self.workers else None

    def handle_signal(self, signum: int) -> None:
        if self.next_absence is not None:  # It was about to dial again.
            self.next_absence = None
            self.exit_code = None
        super().handle_signal(signum)

    def leave_on_signal(self, signum: int, phase: Phase | None) -> None:
        if self.offer.can_pause and not self.is_starter:
            hint = "; the same line brings this machine back"
            self.leave_run(128 + signum, stop_reason(signum), hint=hint)
            return
        if phase is None and self.is_starter and self.offer.is_recoverable:
            phase = Phase("training", self.folder)  # A paused run has no workers that know it.
        super().leave_on_signal(signum, phase)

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

    # Waiting for the coordinator.

    def handle_lost_coordinator(self) -> None:
        if self.exit_code is not None:
            return
        if not self.starter_name and self.link.ended:  # It has ended in the middle of the greeting.
            self._dial_again(self._timeout_s, is_expected=True)
        elif not self.starter_name and self.absence is not None:
            self._wait_for_return(self.absence)
        elif not self.starter_name:
            self._handle_connect_failure()
        elif self.link.ended or self.link.silent > SILENT_S:
            self._handle_silent_coordinator()
        elif self._awaited_in_pause:
            self._show_pause(self._pause.format_line(self._awaited_in_pause))
            # At the run's own limit, the coordinator ends it.
            if "pipeline.pause_limit" in self.overrides and self._pause.check_expired(self.limit_s):
                self.leave_run(1, f"this machine has waited for {format_duration(self.limit_s)}")

    @property
    def _timeout_s(self) -> float:
        """How long to wait for a coordinator that is expected, even without pauses."""
        return max(self.limit_s, self.config.pipeline.first_deadline)

    @property
    def greeting_timeout_s(self) -> float:
        """How long to wait for the first coordinator."""
        return self.limit_s or self._timeout_s

    def _handle_connect_failure(self) -> None:
        """Say why the coordinator has not greeted this machine yet, and give up in the end."""
        error = self.caller.error
        target = "{} port {}".format(*self.caller.address)
        limit_s = self.greeting_timeout_s
        if isinstance(error, WrongKey):
            self.leave_run(2, f"{target}: {error}; type the line that thinwire start has shown")
        elif self._pause.check_expired(limit_s) and not self.link.connection:
            self.leave_run(1, f"{target} has not answered for {format_duration(limit_s)}")
        elif error is not None and reason(error) not in self._reasons:
            self._reasons.add(reason(error))
            self.on_say(f"waiting for {target} ({reason(error)}): {self._connection_advice(error)}")
        elif error is None and read_clock() > self._began + QUIET_S:
            line = f"waiting for {target}, which answers, to send the run's settings"
            self.on_say(line, is_status=True)
        if error is not None and read_clock() > self._began + QUIET_S:
            self._show_pause(f"waiting since {self._pause.format_start()} for {target} to answer")

    def _wait_for_return(self, absence: Absence) -> None:
        """Say that the run is paused, and give up in the end."""
        name = absence.starter_name
        hint = f"type there: {absence.again}"
        if self._has_other_key():
            self.leave_run(1, f"{name} now has a run with another key; type the line that it shows")
        elif absence.pause.check_expired(absence.limit_s) and not self.link.connection:
            line = f"{name}, which started the run, has not come back"
            limit = format_duration(absence.limit_s)
            self.leave_run(1, f"{line} within {limit}; {hint}, then join again here")
        elif not absence.is_expected or absence.pause.elapsed_s > QUIET_S:
            if not self._pause_line:
                line = f"if {name} has completed the run meanwhile, press Ctrl-C here"
                self.on_say(f"{line}; if its command has died, {hint}")
                self._suspect_address()
            self._show_pause(absence.pause.format_line(f"waiting for {name} to answer"))

    def _has_other_key(self) -> bool:
        error = self.caller.error
        is_refused = isinstance(error, WrongKey) and not isinstance(error, NoThinwire)
        return is_refused and not self.caller.has_relay

    def _handle_silent_coordinator(self) -> None:
        timeout = self.config.pipeline.deadline
        name = self.starter_name
        hint = f"type there: {self.offer.again}"
        returns = self.offer.is_recoverable and not self.is_starter
        # A port that refuses connections may be that of a router or a tunnel which restarts.
        is_gone = self._has_other_key() if returns else self.is_coordinator_gone()
        is_over = self.link.silent > timeout
        # Another machine's stop may have been meant as a pause.
        has_stopped = self._stop_signal or not self._stopped
        code = self.result if isinstance(self.result, int) and has_stopped else 0
        if code and (self.link.silent > 2 * SILENT_S or self.link.ended):
            self.on_stopped()
            self.on_end(code, "")
        elif returns and self.link.ended:  # It has been restarted, or has given this machine up.
            self._dial_again(self._timeout_s, is_expected=True)
        elif returns and is_over and self.limit_s:
            self._dial_again(self.limit_s, is_expected=False)
        elif is_gone or is_over:
            line = f"{name}, which started the run, is gone or has given this machine up"
            self.leave_run(1, f"{line}; if it is gone, {hint}{self._format_rejoin_hint()}")
        elif returns and self._pause_line:
            self._show_pause(self._pause.format_line(f"waiting for {name} to answer"))
        else:
            if self.caller.has_relay:
                name += " or its relay"
            if not returns:
                hint += self._format_rejoin_hint()
            line = f"{self._format_silence(name)}. If it has died, {hint}"
            self.on_say(line, is_status=self._has_status_line)

    def _format_silence(self, name: str) -> str:
        timeout = self.config.pipeline.deadline
        if self.offer.can_pause:
            return f"{name} is silent; the run pauses after {timeout:g} s"
        return f"{name} is silent; waiting up to {timeout:g} s"

    def _dial_again(self, limit_s: float, is_expected: bool) -> None:
        """End the ranks and this link, so that a new ``Joiner`` meets the next coordinator."""
        if self._stop_signal:  # Its user wants this machine back, although nothing can be saved.
            self.leave_on_signal(self._stop_signal, None)
            return
        if self.exit_code is not None:
            return
        is_paused = bool(self._pause_line) and not is_expected
        pause = self._pause if is_paused else Pause(self.environment.read_wall_clock)
        name = self.starter_name or self.caller.address[0]
        absence = Absence(name, self.offer.again, pause, limit_s, is_expected)
        self.next_absence = absence if self.starter_name else self.absence or absence
        self.exit_code = 0

    def handle_task_error(self, error: ValueError | OSError) -> None:
        may_return = not self.starter_name or self.offer.is_recoverable
        if self.is_starter or not (self.link.ended and may_return):
            super().handle_task_error(error)  # Otherwise it has failed since the link has ended.

    # A paused run.

    def on_pause(self, awaited: str, elapsed_s: float) -> None:
        """Show what the paused run waits for, or with an empty text that it goes on."""
        self._awaited_in_pause = printable(awaited)
        self._pause = Pause(self.environment.read_wall_clock, float(elapsed_s))
        self._pause_line = ""
        if awaited:
            self._show_pause(self._pause.format_line(self._awaited_in_pause))
            if not self.is_starter:  # Nobody could return to a starting machine that sleeps.
                self.wake_lock.release()
            if self._idle_workers is not None:  # They hold some of the device's memory.
                self._idle_workers.close()
                self._idle_workers = None

    def _show_pause(self, line: str) -> None:
        if line != self._pause_line:
            self._pause_line = line
            self.on_say(line, is_status=True)

    def on_stopped(self) -> None:
        """Say where the ranks have saved and stopped, now that the whole run ends."""
        if self._stopped is not None and isinstance(self.result, int):
            command = self.format_resume_command(self.folder)
            self.on_say(format_stopped(self.result - 128, self._stopped, command))
        self._stopped = None

    @property
    def _has_status_line(self) -> bool:
        """False while a script or a chat has the screen to itself."""
        return not (self._is_running and (self.offer.script or self.offer.is_generation))

    def on_say(self, line: str, is_status: bool = False) -> None:
        is_in_chat = self.is_starter and self.offer.is_generation and self._is_running
        if is_in_chat and not is_status and line != self.last_line and os.isatty(2):
            os.write(2, b"\n")  # The row of the cursor has a prompt, or a part of an answer.
        super().on_say(line, is_status)

    def status_texts(self) -> tuple[str, str]:
        activity, alert = super().status_texts()
        if self._pause_line:  # A log has that line once, and not every ten seconds of a night.
            return self._pause_line if self._is_terminal else "", self._pause_line
        if self.starter_name and self.link.silent > SILENT_S:
            alert = self._format_silence(self.starter_name)
        if self._is_running:
            activity = "waiting for this machine's processes"
        return (activity, alert) if self._has_status_line else ("", "")

    def _suspect_address(self) -> None:
        """Say that the address may have died, if it is a number that a provider may change."""
        host = self.caller.address[0]
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(host).is_global and not self.caller.has_relay:
                self.on_say(
                    f"if the address {host} has changed, type thinwire join with the new one"
                )

    def _connection_advice(self, error: OSError) -> str:
        if isinstance(error, NoRun):
            return "does thinwire finetune or start run with --via, and has it shown this key?"
        advice = "does thinwire finetune or start run there, and is the port open?"
        if interfaces.is_private(self.caller.address[0]):
            advice += " That address is private, so only machines in its network reach it."
        return f"{advice} Behind a router, it needs a forwarded port, or a relay and --via"

    async def handshake(self) -> None:
        greeting = await self.request("machine", host=self.environment.host)
        for note in versions.compare_greeting(greeting, self.environment.read_wall_clock()):
            self.on_say(note)
        self._pause_line = ""
        self.check_greeting(greeting)
        self.offer = msgspec.convert(greeting, RunOffer)
        self.starter_name = greeting["host"]
        self.config = self.offer.config
        if greeting["is_held"]:  # No slot is free, so this machine may not need the run's files.
            await self._admitted.wait()
        if not self.is_starter:
            await self.prepare_machine(self._scratch)
            if missing := library.why_missing():  # The run is as slow as its slowest machine.
                line = f"note: the CPU does without the compression kernels ({missing})"
                self.send_reports([Report(line, is_shown=True)])
        self._send_ready()

    def on_admitted(self) -> None:
        self._admitted.set()

    def _send_ready(self) -> None:
        info = RunInfo.read(self.folder) if self.offer.run else RunInfo()
        slot = receiving.read_last_slot(self.stages_dir) if self.stages_dir else 0
        self.send(
            "ready",
            shards=[*self.list_shards()],
            slot=slot or info.slot,
            folder_id=info.folder_id,
            device=self.environment.describe_devices(self.config).text if self.offer.run else "",
        )

    def on_arranged(self, settings: dict[str, Any], again: str, request: Any) -> None:
        """Take the settings of the next job, which is training unless there is a ``request``."""
        local = {s.name: s.get_value(self.config) for s in by_name.iter_settings() if s.per_machine}
        local[by_name.KEPT_FILES] = self.config.model.kept
        self.config = self.accept_settings(settings | local)
        self.offer = dataclasses.replace(
            self.offer, settings=settings, request=request, again=again
        )

    def on_stages(self, slot: int, sizes: dict[str, int], partial: list[Any]) -> None:
        self.task = spawn(self._fetch(lambda: self.receive_stages(slot, sizes, partial)))

    def on_copy(self, sizes: dict[str, int]) -> None:
        root = self.checkpoint_dir
        if root == Path():
            raise ValueError("it sends a checkpoint to a machine without a run folder")
        files = {name: FileRequest(safe_join(root, name), size) for name, size in sizes.items()}

        async def fetch_shards() -> None:
            check_checkpoint_dir(self.config, self.folder)  # They would replace another run's.
            with Bar("fetching the checkpoint", sum(sizes.values()), console(True)) as bar:
                await self.fetch(files, bar.advance)

        self.task = spawn(self._fetch(fetch_shards))

    async def _fetch(self, action: Callable[[], Awaitable[None]]) -> None:
        await self.wait_out(action)
        self._send_ready()

    def on_go(self, **orders: Any) -> None:
        self.on_pause("", 0.0)
        self.task = spawn(self._try_ranks(orders))

    async def _try_ranks(self, orders: dict[str, Any]) -> None:
        """Run this machine's ranks. A disk that is full even for their start is their failure."""
        try:
            await self._start_ranks(orders)
        except OSError as error:
            line = full_disk_line(error, self.folder.absolute())
            if line is None or not self.offer.can_pause:
                raise
            self.report_failure(Failure(2, line, is_disk_full=True, is_early=True))

    async def _start_ranks(self, orders: dict[str, Any]) -> None:
        slot = int(orders["slot"])
        if self.config.parallel.elastic and self.offer.run:
            RunInfo.update(self.folder, slot=slot)  # for the same data shard next time
        if "step" in orders and RunInfo.read(self.folder).committed > orders["step"]:
            RunInfo.update(self.folder, committed=int(orders["step"]))  # The run has gone back.
        job = self.make_job(orders)
        if self._distrusts_kernels:
            job = job.without_kernels()
        is_script = bool(self.offer.script)
        workers = self._idle_workers or self.environment.start_workers(self.config, slot, is_script)
        with contextlib.ExitStack() as closing:
            closing.enter_context(workers)
            if workers is self._idle_workers:
                self._idle_workers = None
                workers.start(self.config, machine=slot)
            self._is_running = True
            try:
                await self.run_workers(workers, orders, job)
                self._stopped = workers.stopped
            finally:
                await self.wait_for_workers()
                self._is_running = False
                self._has_trained |= workers.phase is not None
            if self.result == 0 and isinstance(from_json(job.request), ArrangeRequest):
                self._idle_workers = workers
                closing.pop_all()

    def make_job(self, orders: dict[str, Any]) -> WorkerJob:
        """Return the work of this machine's workers, by the orders of the coordinator."""
        from thinwire.app.train import out_of_memory

        changes = {**orders.get("relief", {})}
        if self.offer.is_recoverable and self.config.device == "auto":
            # A GPU may vanish in a sleep. The ranks then have to fail, and not take the CPU.
            changes["device"] = self.environment.describe_devices(self.config).kind
        command = self.format_resume_command(self.folder)
        return WorkerJob(
            by_name.to_values(self.config) | changes,
            request=self.offer.request,
            folder=str(self.folder),
            resumed=bool(orders["resumed"]),
            scratch=str(self._scratch),
            offer=dataclasses.replace(self.offer, settings={}, sources=(), again=command),
            interruption=printable(orders.get("interruption", "")),
            usual_settings=out_of_memory.find_usual_settings(self.config, changes),
            defers_stop=self.offer.is_recoverable,
            opens=not self._has_trained,
        )

    def report_failure(self, failure: Failure) -> None:
        self._distrusts_kernels |= failure.suspects_kernels
        super().report_failure(failure)

    def on_halt(self) -> None:
        self.task = spawn(self._halt_ranks(self.task))

    async def _halt_ranks(self, task: asyncio.Task[None] | None) -> None:
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        self.result = None
        self._stopped = None
        # The ranks have failed before they could save.
        if self._stop_signal and self.offer.is_recoverable:
            self.leave_on_signal(self._stop_signal, None)
        else:
            self._send_ready()

    def on_save_and_stop(self) -> None:
        if self.workers is not None and self.ranks_began is not None:
            self.workers.save_and_stop()

    def on_stop(self, number: int) -> None:
        # This machine may have got the signal itself, and a second one would kill a script.
        if self.workers is not None and not self.workers.signal:
            self.workers.handle_signal(int(number))
