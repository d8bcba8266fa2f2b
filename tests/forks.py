"""Processes that begin with torch, transformers and thinwire imported, which saves each some 7 s.

They are forks of a server that has done the imports. The imports decide which simulated GPU
there is, and which hub is asked, so each such environment has a server of its own.
"""

from __future__ import annotations

import gc
import hashlib
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import cache, partial
from multiprocessing import forkserver, get_context
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Self
from unittest import mock

from tests.ports import reserve_port
from thinwire.app.cli import main

CONTEXT = get_context("forkserver")
_SIMULATOR = Path(__file__).with_name("fake_gpu")
#: The beginnings of the environment variables that are read on import, such as the hub's address.
_READ_BY_IMPORTS = ("FAKE_GPU", "HF_")


def with_device(kind: str, memory: float = 16e9) -> dict[str, str]:
    """Return the environment variables of a machine with one simulated GPU, or only a ``cpu``."""
    return {
        "FAKE_GPU": "" if kind == "cpu" else kind,
        "FAKE_GPU_COUNT": "1",
        "FAKE_GPU_BYTES": str(memory),
        "PYTHONPATH": os.pathsep.join([str(_SIMULATOR), *sys.path]),
    }


def with_own_cache(home: Path) -> dict[str, str]:
    """Return the environment variables of a machine that works in ``home``, and shares no cache.

    With a shared one, ``join`` would find the run folders of the other machines.
    """
    name = hashlib.sha256(os.fsencode(home)).hexdigest()[:16]
    # Tests compare the files in ``home``. Outside pytest, nothing would delete another place.
    parent = Path(os.environ.get("THINWIRE_CACHE") or home.parent)
    cache = parent / f"cache-{name}"
    return {"THINWIRE_CACHE": str(cache), "XDG_CONFIG_HOME": str(cache / "config")}


def start(process: BaseProcess, environment: Mapping[str, str]) -> None:
    """Start a process of ``CONTEXT`` from the server whose imports have seen this environment."""
    variables = {
        name: value for name, value in environment.items() if name.startswith(_READ_BY_IMPORTS)
    }
    variables.pop("FAKE_GPU_BYTES", None)  # which each fork sets for itself
    server = _server(frozenset(variables.items()))
    with mock.patch.object(forkserver, "connect_to_new_process", server.connect_to_new_process):
        process.start()


@cache
def _server(variables: frozenset[tuple[str, str]]) -> forkserver.ForkServer:
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(_READ_BY_IMPORTS)
    }
    environment |= dict(variables)
    environment["PYTHONPATH"] = os.pathsep.join([str(_SIMULATOR), *sys.path])
    server = forkserver.ForkServer()
    server.set_forkserver_preload(["tests.preloaded"])
    with mock.patch.dict(os.environ, environment, clear=True):
        server.ensure_running()
    return server


class Fork:
    """A process that does ``run`` in ``folder`` and ends with what that returns; used like a
    ``subprocess.Popen`` whose outputs are texts.

    It has this process's environment and ``more``, and leads a process group, which ends with the
    context. ``unread``: its stdout is a pipe that nobody reads.
    """

    def __init__(
        self,
        run: Callable[[], int | None],
        folder: Path,
        more: Mapping[str, str] | None = None,
        unread: bool = False,
    ) -> None:
        self._shown = tempfile.TemporaryDirectory(prefix="thinwire-fork-")
        self.out, self.err = (Path(self._shown.name, name) for name in ("out", "err"))
        for file in (self.out, self.err):
            file.touch()
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), **(more or {})}
        streams = None if unread else self.out, self.err
        self._process = CONTEXT.Process(
            target=_be, args=(run, folder, environment, *streams), daemon=True
        )
        start(self._process, environment)
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, or minus the number of the signal that ended it; None: it runs."""
        return self._process.exitcode

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if (code := self.returncode) is None:
            raise subprocess.TimeoutExpired("a fork", timeout or 0.0)
        return code

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """What it has written to stdout and stderr, once it has ended."""
        self.wait(timeout)
        return self.out.read_text(), self.err.read_text()

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.end()

    def end(self) -> None:
        """End it and all that it has started."""
        self.kill()
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.join()
        self._shown.cleanup()


def _be(
    run: Callable[[], int | None],
    folder: Path,
    environment: Mapping[str, str],
    out: Path | None,
    err: Path,
) -> None:
    os.setsid()
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None  # which was looked up in the earlier environment
    os.chdir(folder)
    if out is None:
        unread, stdout = os.pipe()
        os.close(unread)
    else:
        stdout = os.open(out, os.O_WRONLY)
    stderr = os.open(err, os.O_WRONLY)
    for ours, theirs in ((stdout, 1), (stderr, 2)):
        os.dup2(ours, theirs)
        os.close(ours)
    # what Python made of the streams before depends on what those were
    sys.stdout = sys.__stdout__ = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = sys.__stderr__ = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    if environment.get("FAKE_GPU"):
        _simulate_gpu(float(environment.get("FAKE_GPU_BYTES", "16e9")))
    gc.freeze()  # the modules, which each search would copy for this process
    sys.exit(run())


def _simulate_gpu(memory: float) -> None:
    """Set the size of the simulated GPU, and spare the command the processes that import torch.

    It forks its workers, which a machine with a GPU never does. The simulated device allows that
    until it has been used, as by the launcher's check of memory. The trial of the device is left
    out. ``tests/devices/test_runs.py`` also starts the README's commands without these savings.
    """
    import fake_gpu

    from thinwire.app.launch.local import processes
    from thinwire.app.planning.resolve import device

    fake_gpu.set_memory(int(memory))
    processes.can_fork = lambda: processes._has_no_other_threads() and not fake_gpu.is_used()
    device.probe_device = lambda name: []


def thinwire(
    *words: str, cwd: Path, more: Mapping[str, str] | None = None, unread: bool = False
) -> Fork:
    """The ``thinwire`` command with these words."""
    return Fork(partial(command, words), cwd, more, unread)


def command(words: tuple[str, ...]) -> int:
    sys.argv = ["thinwire", *words]
    return main()


def done(
    *words: str, cwd: Path, code: int = 0, timeout: float = 100
) -> subprocess.CompletedProcess[str]:
    """How the ``thinwire`` command with these words has ended, with this exit code."""
    with thinwire(*words, cwd=cwd) as process:
        out, err = process.communicate(timeout)
    assert process.returncode == code, out + err
    return subprocess.CompletedProcess(["thinwire", *words], code, out, err)


def as_ranks(run: Callable[[], int | None], count: int, folder: Path) -> str:
    """What the first of ``count`` processes writes to stdout that begin as torchrun starts them."""
    port = reserve_port()
    every = {"WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": str(count), "OMP_NUM_THREADS": "1"}
    every |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    with ExitStack() as stack:
        ranks = [
            stack.enter_context(Fork(run, folder, every | {"RANK": rank, "LOCAL_RANK": rank}))
            for rank in map(str, range(count))
        ]
        shown = [rank.communicate(timeout=220) for rank in ranks]
        assert [rank.returncode for rank in ranks] == [0] * count, shown
    return shown[0][0]


def script(*words: str) -> Callable[[], None]:
    """What runs a file of Python with these arguments."""
    return partial(_script, words)


def _script(words: tuple[str, ...]) -> None:
    sys.argv = list(words)
    runpy.run_path(words[0], run_name="__main__")


def descendants(pid: int) -> dict[int, str]:
    """The processes that ``pid`` has started, and those have, with their command lines."""
    parents, found = {}, {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has just ended
            parents[int(folder.name)] = int(
                (folder / "stat").read_text().rpartition(")")[2].split()[1]
            )
            found[int(folder.name)] = (
                (folder / "cmdline").read_text(errors="replace").replace("\0", " ")
            )
    below = {pid}
    while more := {child for child, parent in parents.items() if parent in below} - below:
        below |= more
    return {child: found[child] for child in below - {pid} if child in found}


def has_ended(pid: int) -> bool:
    """Whether a process that others may wait for is gone, or has nothing left but its exit code."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True
