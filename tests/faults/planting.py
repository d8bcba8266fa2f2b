"""Runs tests on a copy of the source, in which a fault may be planted.

Each run is a fork of a server that has imported torch and transformers, which saves it seconds.
The server of ``tests/forks.py`` does not suit, since it has imported the true thinwire. For the
same reason, this file must not import thinwire.
"""

import compileall
import contextlib
import gc
import multiprocessing
import os
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import pytest

from tests.faults.table import Fault
from tests.suites import ROOT

_LIBRARIES = [
    "hypothesis",
    "pytest",
    "torch",
    "torch.distributed.pipelining",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.llama.modeling_llama",
    "peft",
]
#: pytest's report has no field for the type of an exception, but begins its message with these.
_ASSERTIONS = ("assert ", "AssertionError", "Failed: DID NOT RAISE")


class Outcome(NamedTuple):
    """The result of each test that has run, and all that pytest has printed.

    A result is ``passed``, ``skipped``, ``failed`` if an assertion of the test has failed, or
    ``error``. An import that fails and a rank that hangs are errors.
    """

    results: list[str]
    output: str


def compile_source(folder: Path) -> Path:
    """Copy the source into ``folder`` and compile it, so that no run has to. Return the copy."""
    source = shutil.copytree(ROOT / "src", folder / "src")
    compileall.compile_dir(source, quiet=1)
    return source


def plant_fault(fault: Fault, source: Path, folder: Path) -> Path:
    """Copy ``source`` into ``folder``, plant the fault there, and return the copy."""
    planted = shutil.copytree(source, folder / "src")
    path = planted / "thinwire" / fault.file
    text = path.read_text("utf-8").replace(fault.old, fault.new)
    compile(text, path, "exec")  # A syntax error would fail a test that imports the file late.
    path.write_text(text, "utf-8")
    return planted


def run_tests(tests: Sequence[str], source: Path, folder: Path, timeout: float) -> Outcome:
    """Run tests with the thinwire in ``source``. They work in ``folder``. Raises TimeoutError."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_LIBRARIES)
    process = context.Process(target=_run_pytest, args=(tests, source, folder))
    process.start()
    try:
        process.join(timeout)
        has_ended = process.exitcode is not None
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.kill()
        process.join()
    output = (folder / "output.txt").read_text("utf-8")
    if not has_ended:
        raise TimeoutError(f"pytest has not ended within {timeout:g} s:\n{output}")
    report = folder / "report.xml"
    cases = ElementTree.parse(report).iter("testcase") if report.exists() else ()
    return Outcome([_read_result(case) for case in cases], output)


def _read_result(case: ElementTree.Element) -> str:
    if case.find("error") is not None:
        return "error"
    if case.find("skipped") is not None:
        return "skipped"
    failure = case.find("failure")
    if failure is None:
        return "passed"
    return "failed" if failure.attrib["message"].startswith(_ASSERTIONS) else "error"


def _run_pytest(tests: Sequence[str], source: Path, folder: Path) -> None:
    os.setsid()  # The processes that the tests start are ended with this one.
    os.chdir(folder)  # Hypothesis would otherwise store its failing examples in the checkout.
    with (folder / "output.txt").open("w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    sys.path.insert(0, str(source))
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    gc.freeze()  # Each search for garbage would otherwise copy the server's modules.

    import thinwire

    assert Path(thinwire.__file__).is_relative_to(source), thinwire.__file__
    options = [
        "--timeout=0",  # pytest-timeout would report a test that hangs as failed.
        "--tb=short",
        "-pno:cacheprovider",
        f"--basetemp={folder / 'temporary'}",
        f"--junitxml={folder / 'report.xml'}",
    ]
    pytest.main([*options, *(f"{ROOT}/{test}" for test in tests)])
