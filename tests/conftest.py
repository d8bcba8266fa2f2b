"""The fixtures of all tests, the selection of tests, and those that need the whole machine.

The top of this file does not import torch, since xdist loads it before it starts its workers.
"""

from __future__ import annotations

import atexit
import fcntl
import gc
import os
import signal
import sys
import zlib
from collections.abc import Generator, Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import settings

from thinwire.app.config import plugins
from thinwire.utils import spec
from thinwire.utils.console import details, screen

if TYPE_CHECKING:
    import torch

    from tests.distributed.pool import Pool

# Imports and collection make millions of objects that stay. By default, Python would search for
# garbage after every 700 of them.
gc.set_threshold(50_000)

# Reductions depend on the number of threads, and threads that spin on shared cores make a step many
# times slower. The processes that tests start inherit the variable.
os.environ["OMP_NUM_THREADS"] = "1"

# Otherwise each run would ask the desktop to stay awake, from a process beside its ranks.
os.environ.pop("DBUS_SESSION_BUS_ADDRESS", None)

# On shared cores, the time of an example says nothing about the code. Each run draws new examples.
settings.register_profile("shared cores", deadline=None, max_examples=50)
settings.load_profile("shared cores")

#: These take times by the clock, or look for what is left on the machine.
ALONE = (
    "tests/app/train/test_cuts.py::test_the_named_line",
    "tests/app/tools/bench/test_pipeline.py::test_rows_have",
    "tests/app/jobs/test_doctor.py::test_an_emulated_link",
    "tests/app/launch/networks.py::test_the_arrangement_measures",
    "tests/network/test_emulate.py::test_on_the_clock",
    "tests/test_benchmarks.py::test_shaped_hosts",
)
#: All tests that were collected, before any is deselected.
COLLECTED = pytest.StashKey[list[pytest.Item]]()
_LOGGING = pytest.StashKey[object]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", default="0/1", help="K/N: run part K of N of the tests")


def pytest_collectstart() -> None:
    import torch

    import thinwire.optim  # noqa: F401  registers what is built in, as all below it do

    torch.set_num_threads(1)  # A simulated GPU has imported torch before the variable was set.


@pytest.hookimpl(tryfirst=True)  # before -m selects by the marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        mark = item.get_closest_marker("long_except")
        if mark and not any(fnmatchcase(item.callspec.id, pattern) for pattern in mark.args):
            item.add_marker("long")
    config.stash[COLLECTED] = [*items]
    part = config.getoption("--part")
    config.hook.pytest_deselected(items=[x for x in items if not is_in_part(x.nodeid, part)])
    items[:] = [item for item in items if is_in_part(item.nodeid, part)]


def is_in_part(name: str, part: str) -> bool:
    """Return whether a test belongs to the part ``K/N``.

    Its name decides, so that a new test moves no other into a part that has just run.
    """
    number, count = map(int, part.split("/"))
    return zlib.crc32(name.encode()) % count == number % count


def pytest_collection_finish() -> None:
    gc.freeze()  # Each search for garbage would otherwise visit all modules and tests again.
    atexit.register(gc.unfreeze)  # Triton reports what is never collected as leaked.


@pytest.hookimpl(specname="pytest_runtest_protocol", wrapper=True)
def pytest_capture_logs_on_demand(item: pytest.Item) -> Generator[None, object, object]:
    """In the workers of xdist, capture logs only for the tests that ask for ``caplog``.

    pytest visits each of the thousands of loggers of torch and transformers six times for a test,
    which takes longer than most tests do. With ``-n 0``, each failure is shown with its logs.
    """
    plugins = item.config.pluginmanager
    plugin = item.config.stash.setdefault(_LOGGING, plugins.get_plugin("logging-plugin"))
    needs_logs = "caplog" in item.fixturenames or not hasattr(item.config, "workerinput")
    if needs_logs and not plugins.is_registered(plugin):
        plugins.register(plugin, "logging-plugin")
    elif not needs_logs and plugins.is_registered(plugin):
        plugins.unregister(plugin)
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let a test of ``ALONE`` wait until no other runs, and others wait for its end.

    The time for which a test waits is none of its timeout's.
    """
    with Path(__file__).open() as door, Path(__file__).with_name("__init__.py").open() as room:
        fcntl.flock(door, fcntl.LOCK_EX)  # held while waiting for the room: nobody else goes first
        fcntl.flock(room, fcntl.LOCK_EX if item.nodeid.startswith(ALONE) else fcntl.LOCK_SH)
        fcntl.flock(door, fcntl.LOCK_UN)
        try:
            return (yield)
        finally:
            fcntl.flock(room, fcntl.LOCK_UN)  # also where a fork has it open


def pytest_runtest_setup() -> None:
    """Give a test the same random numbers, whichever tests have run before it in its process."""
    import torch

    torch.default_generator.manual_seed(0)


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request: pytest.FixtureRequest) -> torch.device:
    """Each device that the code should work on."""
    import torch

    if request.param == "cuda" and not torch.cuda.is_available():
        pytest.skip("no CUDA device: torch.cuda.is_available() is false")
    return torch.device(request.param)


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Registrations that end with the test."""
    monkeypatch.setattr(spec, "_REGISTRY", dict(spec._REGISTRY))
    sources = sys.modules["thinwire.schemes.prediction.sources"]  # whose package has it as a name
    monkeypatch.setattr(sources, "_SOURCES", dict(sources._SOURCES))
    monkeypatch.setattr(plugins, "_registered", {})
    yield
    spec.forget()


@pytest.fixture(scope="session")
def pool() -> Iterator[Pool]:
    """Worker processes for distributed tests; none is started before the first run."""
    from tests.distributed.pool import Pool

    with Pool() as workers:
        yield workers


@pytest.fixture(scope="session", autouse=True)
def _own_cache(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the digests of the tests' files out of the user's home, and its pairs out of them."""
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))
    os.environ["THINWIRE_CACHE"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(scope="session", autouse=True)
def _hangups_are_heeded() -> Iterator[None]:
    """Also where the tests themselves run under ``nohup``, which has SIGHUP ignored."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.fixture(autouse=True)
def _brief_screens():
    """Keep the ``--verbose`` of a command that has run in this process from later tests."""
    yield
    screen.set_verbose(False)
    details._STATE.waiting.clear()


@pytest.fixture(autouse=True)
def _new_notes_on_kernels():
    """Let each test see the notes that a process gives only once."""
    yield
    if kernels := sys.modules.get("thinwire.utils.optional_kernels"):
        kernels._STATE = kernels._State()
