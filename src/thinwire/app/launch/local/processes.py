"""Starts worker processes.

They are forked from this process if that is safe, since torch takes seconds to import.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any, NoReturn

from thinwire.app.launch.local import stdin
from thinwire.utils.console import status_line
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.streams import erase_on_output

_POLL_S = 0.01
_ENDING_S = 2.0  # for a thread to end
#: numpy and torch read these when they are imported. torch's store would log a stack of C++ beside
#: each of its exceptions, and warn of every machine whose own address has no name.
_IMPORT_VARIABLES = {"OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "FATAL"}
_THREADS = Path("/proc/self/task")


@contextlib.contextmanager
def limit_import_overhead() -> Iterator[None]:
    """Keep imports within the block from starting BLAS threads and from collecting garbage.

    With the threads of numpy's and scipy's BLAS, this process could not fork. Garbage collection
    takes a fifth of the time of an import.
    """
    with contextlib.ExitStack() as stack:
        for name, value in _IMPORT_VARIABLES.items():
            if name not in os.environ:
                os.environ[name] = value
                stack.callback(os.environ.pop, name)
        if gc.isenabled():
            gc.disable()
            stack.callback(gc.enable)
        yield


def preload_modules(modules: Iterable[str]) -> None:
    """Import ``modules``. An ImportError is ignored here, and raised where the module is used."""
    with limit_import_overhead(), contextlib.suppress(ImportError):
        for module in modules:
            if module not in sys.modules:
                importlib.import_module(module)
                gc.freeze()  # Each search for garbage would otherwise visit all its objects.
                # Triton's bindings report what is never collected as leaked.
                atexit.register(gc.unfreeze)


@functools.cache
def detach_stdin() -> int:
    """Return a descriptor of the pipe that was stdin, and make stdin empty from now on.

    While a thread reads a descriptor on Windows, all other calls on it block, and some libraries
    make such a call on stdin when they are loaded.
    """
    pipe = os.dup(0)
    with Path(os.devnull).open("rb") as devnull:
        os.dup2(devnull.fileno(), 0)
    return pipe


def preload_and_wait(modules: Iterable[str], clean_up: Callable[[], None] = lambda: None) -> None:
    """Import ``modules``, and wait for a byte on stdin. If stdin closes, clean up and exit."""

    def wait_for_start() -> None:
        if not os.read(detach_stdin(), 1):
            clean_up()
            os._exit(1)

    detach_stdin()  # Stdin has to be replaced before anything is imported.
    reader = threading.Thread(target=wait_for_start, daemon=True)
    reader.start()
    preload_modules(modules)
    reader.join()


def can_fork() -> bool:
    """Return whether this process can fork safely: it has no other threads and no GPU state.

    It forks only on Linux, since the system libraries elsewhere don't support that.
    """
    if sys.platform != "linux" or not _has_no_other_threads():
        return False
    import torch

    return not torch.accelerator.is_available()


def _has_no_other_threads() -> bool:
    """Return whether this process has no other thread than the pulse, which rests during a fork.

    Python's ``join`` returns before the system has ended a thread, and on busy cores that thread
    waits for its turn. Unlike the idle threads of a native library, it does not sleep.
    """
    harmless = [threading.current_thread(), status_line.STATE.thread]
    known = {str(thread.native_id) for thread in harmless if thread is not None}
    working = {str(thread.native_id) for thread in threading.enumerate()}
    end = time.monotonic() + _ENDING_S
    while others := [path for path in _THREADS.iterdir() if path.name not in known]:
        is_working = any(path.name in working for path in others)
        if is_working or all(map(_is_asleep, others)) or time.monotonic() > end:
            return False
        time.sleep(_POLL_S / 10)
    return True


def _is_asleep(thread: Path) -> bool:
    with contextlib.suppress(OSError):  # It has ended.
        return b"\nState:\tS" in (thread / "status").read_bytes()
    return False


class ForkedProcess:
    """A fork of this process, which is used like a ``subprocess.Popen`` whose stdin is a pipe.

    Args:
        target: The function that the child runs. It returns the exit code.
        stderr: The file for the child's stderr, in which case its stdout is discarded. If None,
            the child shares both with this process.
        close_files: The files of this process that the child must not hold open.
    """

    def __init__(
        self,
        target: Callable[[], int],
        stderr: Path | None = None,
        close_files: Iterable[IO[bytes]] = (),
    ) -> None:
        self.returncode: int | Any = None  # as Popen has it
        read, write = os.pipe()
        # The child would write buffered output a second time.
        sys.stdout.flush()
        sys.stderr.flush()
        # SIGTERM is blocked until the child has handlers of its own.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        with warnings.catch_warnings():  # Python 3.12 warns of any thread, also of the pulse.
            warnings.simplefilter("ignore", DeprecationWarning)
            self.pid = os.fork()
        if self.pid == 0:
            os.close(write)
            for file in close_files:
                os.close(file.fileno())
            _run_child(target, read, stderr, previous_mask)
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        os.close(read)
        self.stdin: IO[bytes] | None = os.fdopen(write, "wb")

    def poll(self) -> int | None:
        """Return the exit code, minus the number of a fatal signal, or None while it runs."""
        if self.returncode is None:
            ended, status = os.waitpid(self.pid, os.WNOHANG)
            if ended:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code. Raises ``TimeoutExpired`` after ``timeout`` seconds."""
        end = None if timeout is None else time.monotonic() + timeout
        while (code := self.poll()) is None:
            if timeout is not None and end is not None and time.monotonic() > end:
                raise subprocess.TimeoutExpired("a worker", timeout)
            time.sleep(_POLL_S)
        return code

    def terminate(self) -> None:
        """End the child with SIGTERM."""
        self._send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """End the child with SIGKILL."""
        self._send_signal(signal.SIGKILL)

    def _send_signal(self, signum: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)


def _run_child(
    target: Callable[[], int], stdin_fd: int, stderr: Path | None, mask: Iterable[int]
) -> NoReturn:
    """Call ``target`` in a forked child, and exit without the parent's cleanup or exit handlers."""
    code = 1
    try:
        os.dup2(stdin_fd, 0)
        if stderr is not None:
            with stderr.open("wb") as stderr_file, Path(os.devnull).open("wb") as devnull:
                os.dup2(stderr_file.fileno(), 2)
                os.dup2(devnull.fileno(), 1)
        sys.stdout = sys.__stdout__
        sys.stderr = sys.__stderr__
        _release_sockets()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        import torch

        torch.manual_seed(torch.initial_seed())  # This undoes the parent's random draws.
        gc.freeze()  # Garbage collection would copy the memory that is shared with the parent.
        code = target()
    except BaseException:  # noqa: BLE001  The child must never return into the parent's code.
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError):  # Their reader may be gone.
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


def _release_sockets() -> None:
    """Release the inherited sockets, so that the parent's connections end with the parent.

    Their descriptors stay taken, since the inherited socket objects may still close them.
    """
    signal.set_wakeup_fd(-1)
    with Path(os.devnull).open("rb") as devnull:
        for path in [*Path("/proc/self/fd").iterdir()]:
            if int(path.name) not in (0, 1, 2, stdin.shared_stdin_fd()) and path.is_socket():
                os.dup2(devnull.fileno(), int(path.name))


Process = subprocess.Popen[bytes] | ForkedProcess


def run_in_fork(function: Callable[[], Any]) -> Any:
    """Return the JSON value that ``function`` returns, which runs in a fork if that is possible.

    Reading data leaves threads behind, with which this process could not fork its workers.

    Raises:
        ConfigError: ``function`` has raised ValueError or OSError, or its process has failed.
    """
    with tempfile.TemporaryDirectory(prefix="thinwire-") as name:
        file = Path(name, "result.json")

        def write_result() -> int:
            try:
                with erase_on_output():  # A fork begins with the plain streams.
                    outcome = {"value": function()}
            except (ValueError, OSError) as error:
                outcome = {"error": str(error)}
            except MemoryError:
                outcome = {"error": "this machine has run out of memory while preparing the run"}
            file.write_text(json.dumps(outcome), encoding="utf-8")
            return 0

        exit_code = ForkedProcess(write_result).wait() if can_fork() else write_result()
        if exit_code:
            cause = signal.strsignal(-exit_code) if exit_code < 0 else f"exit code {exit_code}"
            raise ConfigError(f"the process that prepares the run has crashed ({cause})")
        outcome = json.loads(file.read_text(encoding="utf-8"))
    if "error" in outcome:
        raise ConfigError(outcome["error"])
    return outcome["value"]


@contextlib.contextmanager
def run_beside(function: Callable[..., int], *arguments: str) -> Iterator[Process]:
    """Run a function in a silent process until the block ends; a thread would prevent forks.

    Where this one can't fork, the function's module is run with the arguments, and has to call it.
    """
    process: Process
    if can_fork():
        process = ForkedProcess(functools.partial(function, *arguments), Path(os.devnull))
    else:
        argv = [sys.executable, "-m", function.__module__, *arguments]
        silent = subprocess.DEVNULL
        process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=silent, stderr=silent)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdin is not None
        process.stdin.close()


def start_worker(
    argv: Sequence[str],
    target: Callable[[], int] | None,
    stderr: Path | None,
    close_files: Iterable[IO[bytes]],
) -> Process:
    """Start a worker, as a fork if that is possible and otherwise as a new process.

    Args:
        argv: The arguments of ``thinwire`` for a new process.
        target: The function that does the same in a fork. If None, a new process is always started,
            with unbuffered output, as torchrun starts a script.
        stderr: The file for the worker's stderr, as for ``ForkedProcess``.
        close_files: The files of this process that a fork must not hold open.
    """
    if target is not None and can_fork():
        return ForkedProcess(target, stderr, close_files)
    unbuffered = ["-u"] if target is None else []
    command = [sys.executable, *unbuffered, "-m", "thinwire", *argv]
    # Ctrl-C reaches all processes of a console on Windows, except those in a group of their own.
    flags = getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0)
    environment = os.environ.copy()
    if target is not None:
        # CUDA's allocator warns whenever it has to empty its cache, which is usual on a full card.
        environment.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    start: Callable[..., subprocess.Popen[Any]] = functools.partial(
        subprocess.Popen, command, stdin=subprocess.PIPE, creationflags=flags, env=environment
    )
    if stderr is None:
        # Python's own descriptors are not inherited in either case.
        return start(close_fds=stdin.shared_stdin_fd() is None)
    with stderr.open("wb") as stderr_file:
        return start(stdout=subprocess.DEVNULL, stderr=stderr_file)
