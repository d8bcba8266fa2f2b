"""Fixtures for all tests: the devices, and the worker processes of a session. And which tests have
the machine to themselves, where several processes run them."""

import fcntl
import os
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
import torch
from hypothesis import settings

import thinwire.optimizers  # noqa: F401  registers what is built in, as all below it do
from tests.distributed.pool import Pool
from thinwire import plugins, spec

# Reductions depend on the number of threads, and threads that spin on shared cores make a step many
# times slower. The processes that tests start inherit the variable.
os.environ["OMP_NUM_THREADS"] = "1"
torch.set_num_threads(1)

# nor does it say anything of the code how long an example took
settings.register_profile("shared cores", deadline=None)
settings.load_profile("shared cores")

#: These take times by the clock, or look for what is left on the machine.
ALONE = (
    "tests/bench/test_pipeline.py::test_rows_have",
    "tests/distributed/test_doctor.py::test_an_emulated_link",
    "tests/network/test_emulate.py::test_on_the_clock",
    "tests/test_benchmarks.py::test_shaped_hosts",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", default="0/1", help="K/N: run every Nth test, from test K on")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    first, count = map(int, config.getoption("--shard").split("/"))
    if others := [item for place, item in enumerate(items) if place % count != first % count]:
        config.hook.pytest_deselected(items=others)
        items[:] = items[first % count :: count]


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


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request: pytest.FixtureRequest) -> torch.device:
    """Each device that the code should work on."""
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
    with Pool() as workers:
        yield workers


@pytest.fixture(scope="session", autouse=True)
def _hangups_are_heeded() -> Iterator[None]:
    """Also where the tests themselves run under ``nohup``, which has SIGHUP ignored."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)
