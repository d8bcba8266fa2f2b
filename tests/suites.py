"""Runs the suites of tests, each to its end, and says which have passed: ``make test-all``.

A suite whose tests were all skipped has checked nothing, so it does not count as passed.
``.ci/run`` asks this file what to install, so it needs only the standard library.
"""

import argparse
import collections
import dataclasses
import itertools
import os
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).parents[1]
#: So many consecutive turns run every test.
TURNS = 16
EVEN = range(0, TURNS, 2)
ODD = range(1, TURNS, 2)
#: The environment variable that tells a suite its turn, by which it may choose its seeds.
TURN_VARIABLE = "SUITE_TURN"
#: The environment of the suite ``torch``.
WITH_TORCH = f"build/torch-{os.environ['TORCH']}" if os.environ.get("TORCH") else "build/plain"
BOTH_CORES = "-n 2 --dist worksteal"
_NO_TESTS = 5  # an exit code of pytest
_MAKING = threading.Lock()  # Suites that run side by side may need the same target.


@dataclasses.dataclass(frozen=True)
class Suite:
    """One run of pytest.

    Attributes:
        about: What it checks.
        arguments: The arguments of pytest.
        needs: A target of the Makefile that installs or builds what the tests need.
        environment: Further environment variables.
        turns: The turns in which it runs, modulo ``TURNS``. The others spare its installation,
            its builds and its imports.
        parts: The number of parts of its tests. Each of its turns runs the next part.
        is_light: Whether it needs only one core, so that another such suite can run beside it.
        python: The interpreter that runs pytest.
    """

    about: str
    arguments: str
    needs: str = ""
    environment: dict[str, str] = dataclasses.field(default_factory=dict)
    turns: Sequence[int] = range(TURNS)
    parts: int = 1
    is_light: bool = False
    python: str = sys.executable

    def choose_part(self, turn: int | None) -> tuple[int, int] | None:
        """Return which of how many parts runs in a turn, or None if none does."""
        if turn is None:
            return 0, 1
        if turn % TURNS not in self.turns:
            return None
        return self.turns.index(turn % TURNS) % self.parts, self.parts


def _path(*folders: str) -> dict[str, str]:
    return {"PYTHONPATH": os.pathsep.join(str(ROOT / folder) for folder in folders)}


# The turns are spread so that all take about as long. `.ci/run` adds the fuzzer to turn 9.
SUITES = {
    "short": Suite("the tests of make test", f"{BOTH_CORES} -m 'not long and not gpu'"),
    "long": Suite(
        "the tests that it leaves out, except those of the suite recorded",
        f"{BOTH_CORES} -m 'long and not gpu' --ignore=tests/released --ignore=tests/decisions",
        parts=TURNS,
    ),
    # These guard what users have stored, so their turn comes more often.
    "recorded": Suite(
        "the long tests of earlier releases' stored runs, and of the recorded decisions",
        f"{BOTH_CORES} -m 'long and not gpu' tests/released tests/decisions",
        parts=4,
    ),
    "simulated-cuda": Suite(
        "kernels and whole runs on two simulated CUDA devices",
        f"{BOTH_CORES} -m gpu",
        environment=_path("tests/fake_gpu") | {"FAKE_GPU": "cuda", "FAKE_GPU_COUNT": "2"},
        turns=ODD,
        parts=8,
    ),
    "simulated-mps": Suite(
        "whole runs on a simulated Apple GPU",
        f"{BOTH_CORES} -m gpu tests/devices",
        environment=_path("tests/fake_gpu") | {"FAKE_GPU": "mps"},
        turns=(1, 5, 9, 13),
        parts=4,
    ),
    "oldest": Suite(
        "the oldest release that is allowed of each library, in three installs",
        # Its tests run pytest. If they held the lock of conftest.py, that could wait for them.
        "--noconftest tests/oldest.py",
        needs="build/oldest/installed",
        environment=_path("src"),
        is_light=True,
        turns=(10,),
    ),
    "readme": Suite(
        "the README's lines on two hosts, in a plain install; it needs root",
        "tests/readme.py",
        needs="plain",
        is_light=True,
        turns=(0, 8),
    ),
    "null-cuda": Suite(
        "blocks of published widths on the CUDA build of a plain install, without a card",
        "tests/null_cuda/suite.py",
        needs="plain",
        is_light=True,
        turns=(2, 6, 10, 14),
        parts=4,
    ),
    "torch": Suite(
        "what a release of torch can break, in a plain install or on TORCH=2.14.1",
        "tests/releases.py",
        needs=f"{WITH_TORCH}/installed",
        environment=_path("src"),
        python=str(ROOT / WITH_TORCH / "bin/python"),
        is_light=True,
        turns=(4, 12),
        parts=2,
    ),
    "zoo": Suite(
        "the most used architectures",
        f"{BOTH_CORES} tests/zoo.py",
        turns=(1, 5, 9, 13),
        parts=4,
    ),
    "parity": Suite(
        "fine-tuning beside transformers, PEFT and TRL",
        f"{BOTH_CORES} tests/parity.py tests/parity_dpo.py",
        turns=(3, 7, 11, 15),
        parts=4,
    ),
    "bitsandbytes": Suite(
        "quantized weights beside bitsandbytes",
        "tests/models/test_dequantizing.py tests/models/test_bitsandbytes_kernel.py",
        needs="build/bitsandbytes/installed",
        environment=_path("src", "build/bitsandbytes") | {"HF_HUB_OFFLINE": "1"},
        is_light=True,
        turns=(1,),
    ),
    "deepspeed": Suite(
        "the example's adapter in DeepSpeed's pipeline engine",
        "tests/deepspeed_suite.py",
        needs="build/deepspeed/installed",
        environment=_path("src", "build/deepspeed") | {"DS_ACCELERATOR": "cpu"},
        is_light=True,
        turns=(13,),
    ),
    "megatron": Suite(
        "the example's adapter in Megatron-Core's schedules",
        "tests/megatron_suite.py",
        needs="build/megatron/installed",
        environment=_path("src", "build/megatron"),
        is_light=True,
        turns=(11,),
    ),
    "gguf": Suite(
        "GGUF exports in llama.cpp, whose programs must be on PATH",
        f"{BOTH_CORES} tests/llama_cpp.py",
        turns=(2, 6, 10, 14),
        parts=4,
    ),
    "ollama": Suite(
        "the prompts of GGUF exports in Ollama, which must be on PATH; it needs root",
        "tests/ollama.py",
        is_light=True,
        turns=(6,),
    ),
    "clients": Suite(
        "five published clients of OpenAI's API against serve; it needs root",
        "tests/clients/suite.py",
        needs="build/clients/installed",
        is_light=True,
        turns=(2,),
    ),
    "combinations": Suite(
        "each allowed pair of distributed features",
        f"{BOTH_CORES} tests/combinations.py",
        turns=(0, 4, 8, 12),
        parts=4,
    ),
    "networks": Suite(
        "start and join behind routers; it needs root and nftables",
        "tests/app/launch/networks.py tests/app/launch/staying.py",
        is_light=True,
        turns=(1, 5, 11, 15),
        parts=4,
    ),
    "nights": Suite(
        "the coordinator in 500 simulated nights",
        f"{BOTH_CORES} tests/nights/suite.py",
        turns=ODD,
        parts=8,
    ),
    "faults": Suite(
        "that short tests catch 30 faults, each planted in a copy of the source",
        f"{BOTH_CORES} tests/faults/suite.py",
        turns=EVEN,
        parts=4,
    ),
    "stories": Suite(
        "seeded stories of fine-tuning, in which each record is accounted for",
        f"{BOTH_CORES} tests/stories/suite.py",
        parts=4,
    ),
    "pipelines": Suite(
        "seeded pipelines with compressed links, beside plain torch",
        "tests/distributed/drawn/suite.py",
        parts=2,
    ),
    "replicas": Suite(
        "seeded data-parallel runs that freeze, skip and resume, beside plain torch",
        "tests/distributed/drawn_replicas/suite.py",
    ),
    "real-gradients": Suite(
        "the gradients of SmolLM2-135M under compress_pipeline and tw.Pipeline; it downloads that",
        "tests/distributed/real_gradients.py",
        is_light=True,
        turns=(8,),
    ),
    "chaos": Suite(
        "runs that are killed, stopped and cut off",
        "tests/app/launch/faults.py",
        is_light=True,
        turns=(0, 3, 13, 14),
        parts=4,
    ),
    "triton": Suite(
        "the GPU kernels, compiled and in Triton's interpreter",
        "-k triton -m 'not gpu' tests/native/test_triton.py tests/native/test_dispatch.py "
        "tests/native/test_triton_weights.py tests/app/tools/test_selftest.py",
        needs="build/triton/installed",
        environment=_path("src", "build/triton"),
        is_light=True,
        turns=(4, 12),
        parts=2,
    ),
    "aarch64": Suite(
        "the kernels in an emulator; it needs CMake, g++-aarch64-linux-gnu and qemu-user-static",
        "tests/native/aarch64.py",
        is_light=True,
        turns=(7,),
    ),
    "windows": Suite(
        "the kernels under Wine; it needs CMake, clang, lld, g++-mingw-w64-x86-64-posix and Wine",
        "tests/native/windows.py",
        is_light=True,
        turns=(3,),
    ),
    "wheel": Suite(
        "the sdist, and wheels with and without a compiler",
        "tests/native/wheel.py",
        is_light=True,
        turns=(7,),
    ),
    "docs": Suite(
        "the site, built strictly and opened in Chromium",
        "tests/manual_site.py",
        needs="docs",
        is_light=True,
    ),
}


def run(suite: Suite, turn: int | None, more: list[str]) -> tuple[str, str]:
    """Run a suite, and return ``passed``, ``FAILED``, ``SKIPPED`` or ``left``, and the details."""
    chosen = suite.choose_part(turn)
    if chosen is None:
        later = next(later for later in itertools.count(turn) if suite.choose_part(later))
        return "left", f"its next turn is {later}"
    if suite.needs:
        with _MAKING:
            if subprocess.call(["make", suite.needs], cwd=ROOT):
                return "FAILED", f"make {suite.needs} has failed"
    words = [*shlex.split(suite.arguments), *more]
    part = ""
    number, count = chosen
    if count > 1:
        words.append(f"--part={number}/{count}")
        part = f", in part {number + 1} of {count}; the rest is left to other turns"
    environment = os.environ | suite.environment
    if turn is not None:
        environment[TURN_VARIABLE] = str(turn)
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.xml")
        command = [suite.python, "-m", "pytest", *words, f"--junitxml={report}"]
        print(shlex.join(command[2:-1]), flush=True)
        code = subprocess.call(command, cwd=ROOT, env=environment)
        if code not in (0, _NO_TESTS):
            return "FAILED", f"pytest has ended with exit code {code}{part}"
        counts = ElementTree.parse(report).find("testsuite").attrib
    skipped = int(counts["skipped"])
    passed = int(counts["tests"]) - skipped
    if not passed:
        why = f"all {skipped} tests were skipped" if skipped else "no test was selected"
        return "SKIPPED", f"{why}{part}"
    return "passed", f"{passed} passed, {skipped} skipped{part}"


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites",
        description="Run suites of tests. Options that are not listed here go to pytest.",
        epilog="\n".join(f"{name:16}{suite.about}" for name, suite in SUITES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="default: all of those below")
    parser.add_argument("--without", choices=SUITES, metavar="SUITE", help="leave this one out")
    parser.add_argument(
        "--turn",
        type=int,
        help=f"run only this turn's share; any {TURNS} consecutive turns run every test",
    )
    parser.add_argument("--list", action="store_true", help="only name the suites that would run")
    options, more = parser.parse_known_args(arguments)
    for name in options.suites:
        if name not in SUITES:
            parser.error(f"there is no suite '{name}'; name some of: {' '.join(SUITES)}")
    names = [name for name in options.suites or SUITES if name != options.without]
    if options.list:
        print(*(name for name in names if SUITES[name].choose_part(options.turn)))
        return 0

    def checked(name: str) -> tuple[str, str]:
        began = time.monotonic()
        result, details = run(SUITES[name], options.turn, more)
        return result, f"{time.monotonic() - began:5.0f} s  {result:8}{name}: {details}"

    outcomes = [checked(name) for name in names if not SUITES[name].is_light]
    with ThreadPoolExecutor(2) as threads:
        outcomes += threads.map(checked, [name for name in names if SUITES[name].is_light])
    print("", *(line for _, line in outcomes), sep="\n")
    results = collections.Counter(result for result, _ in outcomes)
    print(
        f"suites: {results['passed']} passed, {results['FAILED']} failed, "
        f"{results['SKIPPED']} skipped, {results['left']} left to other turns"
    )
    return 0 if results["passed"] and not results["FAILED"] else 1


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
