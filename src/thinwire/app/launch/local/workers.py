"""Starts one machine's worker processes, forwards signals to them, and finds out why they ended."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.config.config import PLAIN_KERNELS, Config
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.local import files, processes
from thinwire.app.launch.messages import Phase
from thinwire.app.launch.offer import WorkerJob
from thinwire.app.launch.report import Report
from thinwire.app.train.checkpoint.stop import Stop, Stopped, block_signals
from thinwire.utils.console import outcome, status_line
from thinwire.utils.console.screen import console, notify
from thinwire.utils.console.words import Status
from thinwire.utils.disk import patiently
from thinwire.utils.ram import available_memory, count_oom_kills
from thinwire.utils.signals import SIGNALS
from thinwire.utils.units import bytes_text

#: Signals within so many seconds are one: timeout(1) signals a process and then its group.
DEBOUNCE_S = 0.25
_TAIL_LINES = 40
_TERMINATED = 128 + signal.SIGTERM
_STOP_S = 3.0
_CAUSE_S = 1.0
_OOM_KILLS_S = 30.0  # between two readings of the kernel's counter
#: With these signals, native code ends its own process.
_CRASHES = ("SIGSEGV", "SIGABRT", "SIGBUS", "SIGILL", "SIGFPE")


class Workers(contextlib.AbstractContextManager["Workers"]):
    """Starts this machine's workers, which import ``modules`` and then wait for ``submit_job``.

    The stdin of each is a pipe that closes when this process ends for any reason. A byte of 0
    starts a job, and other bytes are signals. A worker that has arranged a run waits to train it,
    since its imports take seconds. Only the first worker writes to the terminal, and
    with ``may_lose_replicas`` the first of each replica; the stderr of the others goes to files,
    which are shown if they fail. The workers of a script all write to the terminal, and are never
    forked, so that they begin and end as under torchrun.
    """

    def __init__(
        self,
        config: Config,
        modules: Sequence[str] = (),
        may_lose_replicas: bool = False,
        machine: int = 0,
        is_script: bool = False,
    ) -> None:
        self._is_script = is_script
        self._modules = modules
        self._folder = tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True)
        self.scratch = Path(self._folder.name)
        self.processes: list[processes.Process] = []
        self._first_rank = 0
        self._earlier_phase: Phase | None = None  # of the workers that these replace
        self._trains = False
        self._job: WorkerJob | None = None
        self._reported_bytes = 0
        self._reports: list[Report] = []
        self._has_conversed = False
        self._oom_kills = collections.deque[int](maxlen=2)  # the last readings of that counter
        self._oom_kills_at = 0.0
        self.signaled_at = -math.inf
        self._give_up_at = math.inf
        self.signal: int | None = None  # that has asked the run to stop
        try:
            self.start(config, may_lose_replicas, machine)
        except BaseException:
            self.close()
            raise

    def start(self, config: Config, may_lose_replicas: bool = False, machine: int = 0) -> None:
        """Start the workers that these settings need, as far as none is waiting."""
        self._sync_every = config.parallel.sync_every
        self._may_lose = may_lose_replicas
        self.processes = [process for process in self.processes if process.poll() is None]
        size = config.processes // config.parallel.data
        with block_signals():
            for number in range(len(self.processes), len(config.get_ranks(machine))):
                is_first = number % size == 0 if may_lose_replicas else number == 0
                stderr = None if is_first or self._is_script else self._stderr_path(number)
                self._spawn_worker(number, stderr)

    def restart(self, config: Config, may_lose_replicas: bool) -> None:
        """Replace workers that have failed and have been stopped."""
        self._earlier_phase = self.phase
        reports = self.scratch.glob(files.FAILURE.format("*"))
        names = files.TRAINING, files.REQUEST, files.PHASE, files.STOPPED
        for path in (*(self.scratch / name for name in names), *reports):
            path.unlink(missing_ok=True)
        self._give_up_at = math.inf
        self.start(config, may_lose_replicas)

    def _spawn_worker(self, local_rank: int, stderr: Path | None) -> None:
        arguments = [str(self.scratch), str(local_rank), *self._modules]
        pipes = [other.stdin for other in self.processes if other.stdin is not None]
        target = None if self._is_script else partial(main, arguments)
        process = processes.start_worker(["_worker", *arguments], target, stderr, pipes)
        self.processes.append(process)

    def _stderr_path(self, local_rank: int) -> Path:
        return self.scratch / f"stderr-{local_rank}"

    def submit_job(self, job: WorkerJob) -> None:
        """Give the workers their job."""
        self._job = job
        self._first_rank = job.first_rank
        self._trains = job.request is None and not self._is_script
        self._oom_kills.clear()
        self._read_oom_kills()
        status_line.share(self.scratch / files.SHOWN)
        (self.scratch / files.JOB).write_text(json.dumps(dataclasses.asdict(job)), encoding="utf-8")
        for index, process in enumerate(self.processes):
            (self.scratch / files.IDLE.format(index)).unlink(missing_ok=True)
            send_byte(process, 0)

    def _read_oom_kills(self) -> None:
        self._oom_kills.append(count_oom_kills())
        self._oom_kills_at = time.monotonic()

    def exit_codes(self) -> list[int | None]:
        """Return the exit code of each worker; 0 if it waits for another job, None if it works."""
        return [
            0 if (self.scratch / files.IDLE.format(index)).exists() else process.poll()
            for index, process in enumerate(self.processes)
        ]

    @property
    def arrangement(self) -> dict[str, Any]:
        """The result of ``finalize_arrangement``, if the first worker has arranged a run."""
        path = self.scratch / files.ARRANGED
        return json.loads(path.read_bytes()) if path.exists() else {}

    @property
    def phase(self) -> Phase | None:
        """How far the run has come, or None before its first step."""
        return self._read_phase() or self._earlier_phase

    def _read_phase(self) -> Phase | None:
        try:
            record = json.loads(patiently((self.scratch / files.PHASE).read_bytes))
        except FileNotFoundError:
            return None
        return Phase(record["phase"], Path(record["folder"]))

    @property
    def stopped(self) -> Stopped | None:
        """Where the run has saved and stopped, if the job leaves it to this process to say so."""
        with contextlib.suppress(OSError, ValueError):
            return Stopped(**json.loads((self.scratch / files.STOPPED).read_bytes()))
        return None

    @property
    def has_conversed(self) -> bool:
        """Whether a chat has begun to read messages, which new workers would not know."""
        return self._has_conversed or (self.scratch / files.CONVERSED).exists()

    def take_reports(self) -> list[Report]:
        """Return what the workers have reported since the last call."""
        reports = self._reports
        self._reports = []
        with contextlib.suppress(OSError), (self.scratch / files.REPORTS).open("rb") as file:
            file.seek(self._reported_bytes)
            for line in file:
                if not line.endswith(b"\n"):  # It is being written.
                    break
                self._reported_bytes += len(line)
                with contextlib.suppress(ValueError):  # A full disk has cut it short.
                    reports.append(msgspec.convert(json.loads(line), Report))
        return reports

    def handle_signal(self, signum: int) -> bool:
        """Handle a signal; returns False if it must end the run immediately.

        The first one during training asks a worker to stop. The other ranks learn of that with the
        result of the step, and other replicas at their next exchange.
        """
        if time.monotonic() < self.signaled_at + DEBOUNCE_S:
            return True  # A wrapper has passed on what the terminal has sent.
        if signum == signal.SIGINT and (self.scratch / files.ANSWERING).exists():
            (self.scratch / files.ANSWERING).unlink(missing_ok=True)  # A chat ends only its answer.
            self.signaled_at = time.monotonic()
            return True
        running = [process for process in self.processes if process.poll() is None]
        phase = self._read_phase()
        if self.signal or not running or phase is None or phase.name != "training":
            return False
        self.signal = signum
        self.signaled_at = time.monotonic()
        every = self._sync_every
        when = f"the replicas' next exchange, every {every} steps" if every else "this step"
        notify(Status(f"stopping after {when}, which will be saved; once more to stop at once"))
        status_line.alert(f"saving and stopping after {when}; once more to stop at once")
        status_line.draw(console(to_stderr=True))
        send_byte(running[0], signum)
        return True

    def save_and_stop(self) -> None:
        """Let the ranks of all machines save after this step and end, without a message."""
        send_byte(self.processes[0], signal.SIGINT)

    def poll_ended(self, grace_s: float) -> bool:
        """Return whether all have ended, or ``grace_s`` seconds have passed since one failed."""
        codes = self.exit_codes()
        # The kernel may have killed other programs hours ago, which says nothing about a worker.
        if time.monotonic() > self._oom_kills_at + _OOM_KILLS_S:
            self._read_oom_kills()
        reports = [self.read_failure(n) for n, code in enumerate(codes) if _has_failed(code)]
        if reports and not (self._may_lose and self._read_phase()):
            # A worker that has only lost another may end before the one that knows the cause.
            if all(report and report.consequence for report in reports):
                grace_s = max(grace_s, _CAUSE_S)
            self._give_up_at = min(self._give_up_at, time.monotonic() + grace_s)
        return None not in codes or time.monotonic() >= self._give_up_at

    def collect_result(self) -> int | Failure:
        """Return the exit code, or the first failure; a lost link only if there is no other."""
        codes = self.exit_codes()
        clean_codes = [code for code in codes if code is not None and not _has_failed(code)]
        failures = {
            n: self._get_failure(n, code) for n, code in enumerate(codes) if _has_failed(code)
        }
        if _TERMINATED in codes and self.stopped and not self.signal:
            # Only the rank has got the signal, so nobody has asked the run to end.
            reason = f"rank {self._first_rank + codes.index(_TERMINATED)} was stopped by SIGTERM"
            return Failure(1, reason, killed=True)
        if not failures or (self._may_lose and clean_codes):
            return max(clean_codes)
        index = min(failures, key=lambda n: (failures[n].distance, failures[n].time))
        if not failures[index].expected and self._stderr_path(index).exists():
            lines = self._stderr_path(index).read_text("utf-8", "replace").splitlines()
            print("\n".join(lines[-_TAIL_LINES:]), file=sys.stderr)
        return dataclasses.replace(
            failures[index],
            killed=any(failure.killed for failure in failures.values()),
            suspects_kernels=any(failure.suspects_kernels for failure in failures.values()),
            is_early=not self._read_phase(),
        )

    def _get_failure(self, local_rank: int, code: Any) -> Failure:
        """Return a worker's report of its failure, or one made from its exit status."""
        reported = self.read_failure(local_rank)
        if reported is not None:
            return reported
        rank = self._first_rank + local_rank
        if sys.platform != "win32" and code == -signal.SIGKILL:
            return self._explain_kill(rank)
        signal_name = signal.Signals(-code).name if code < 0 else ""
        cause = f"was ended by {signal_name}" if signal_name else f"exited with code {code}"
        is_killed = code < 0 or sys.platform == "win32"  # which has no exit code for that
        failure = Failure(1, f"rank {rank} {cause}", is_killed, False, False, time.time())
        if self._is_script or self._job is None:
            return failure
        stack = ""
        with contextlib.suppress(OSError):
            stack = (self.scratch / files.CRASH.format(local_rank)).read_text("utf-8", "replace")
        self._reports.append(Report(f"{failure.reason}\n{stack}".strip(), is_failure=True))
        # torch aborts if CUDA fails in a destructor, and bitsandbytes exits if a launch fails.
        config = self._job.config
        has_crashed = signal_name in _CRASHES or (code > 0 and config.device != "cpu")
        is_suspect = has_crashed and config.kernels != PLAIN_KERNELS
        return dataclasses.replace(failure, suspects_kernels=is_suspect)

    def _explain_kill(self, rank: int) -> Failure:
        """Return the failure of a killed worker. Only the kernel's counter proves a lack of RAM."""
        from thinwire.app.train import out_of_memory

        reason = f"rank {rank} was ended by SIGKILL"
        failure = Failure(1, reason, killed=True, expected=False, time=time.time())
        if count_oom_kills() <= min(self._oom_kills, default=math.inf):
            reason += ", whose usual cause is a lack of RAM"
            return dataclasses.replace(failure, reason=reason, cause=reason)
        reason += ", since the RAM had run out"
        available = available_memory()
        if available is not None:
            reason += f" ({bytes_text(available)} are free without it)"
        memory = out_of_memory.PASS if self._read_phase() else out_of_memory.WEIGHTS
        return dataclasses.replace(
            failure, reason=reason, cause=reason, memory=memory if self._trains else ""
        )

    def read_failure(self, local_rank: int) -> Failure | None:
        """Return a worker's report of its failure, if it has written a complete one."""
        path = self.scratch / files.FAILURE.format(self._first_rank + local_rank)
        try:
            return msgspec.convert(json.loads(path.read_bytes()), Failure)
        except (OSError, ValueError):
            return None

    def abandon(self) -> None:
        """End the workers of a job that has failed or has been given up."""
        self.kill()

    def kill(self) -> None:
        """End all workers immediately."""
        for process in self.processes:
            process.kill()

    def stop(self) -> None:
        """End all workers: by SIGTERM and by closing their stdin, then by SIGKILL."""
        for process in self.processes:
            process.terminate()
            if process.stdin is not None:
                process.stdin.close()
        for process in self.processes:
            try:
                process.wait(_STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def close(self) -> None:
        """End all workers, and delete their files."""
        self.stop()
        self._has_conversed = self.has_conversed
        if (self.scratch / files.PRINTED).exists():
            outcome.expect(False)
        self._folder.cleanup()
        if self.signal:
            status_line.alert("")

    def __exit__(self, *_: object) -> None:
        self.close()


def _has_failed(code: int | None) -> bool:
    """Return whether a worker has ended, neither successfully nor after it was asked to stop."""
    return code is not None and code != 0 and code - 128 not in SIGNALS


def send_byte(process: processes.Process, value: int) -> None:
    assert process.stdin is not None
    with contextlib.suppress(OSError, ValueError):  # it has just ended; on Windows that is EINVAL
        os.write(process.stdin.fileno(), bytes([value]))


def main(arguments: Sequence[str]) -> int:
    """Run ``thinwire _worker SCRATCH LOCAL_RANK MODULE…``, as ``Workers`` starts it."""
    scratch = Path(arguments[0])
    # Until there is a job, a signal ends the starting process without its cleanup.
    processes.preload_and_wait(arguments[2:], partial(shutil.rmtree, scratch, ignore_errors=True))
    from thinwire.app.launch.local import worker
    from thinwire.native import library

    library.announce_absence()  # The starting process has shown that note.
    local_rank = int(arguments[1])
    orders = _PipeReader()
    while True:
        job = msgspec.convert(json.loads((scratch / files.JOB).read_bytes()), WorkerJob)
        code = worker.run_rank(job, scratch, local_rank, orders.attach_stop)
        if code or not worker.should_stay_alive(job):
            return code
        (scratch / files.IDLE.format(local_rank)).touch()
        orders.jobs.acquire()


class _PipeReader:
    """Reads the bytes that the starting process writes to stdin, and exits once that closes."""

    def __init__(self) -> None:
        self.jobs = threading.Semaphore(0)
        self._stop: Stop | None = None
        self._reader = threading.Thread(target=self._read_commands, daemon=True)

    def attach_stop(self, stop: Stop) -> None:
        """Pass the signals on to ``stop`` from now on."""
        is_first = self._stop is None
        self._stop = stop
        if is_first:
            self._reader.start()

    def _read_commands(self) -> None:
        while byte := os.read(processes.detach_stdin(), 1):
            if byte[0] == 0:
                self.jobs.release()
            elif self._stop is not None:
                self._stop.request(byte[0])
        os._exit(1)
