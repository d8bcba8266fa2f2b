"""The kernels compiled for Windows and run under Wine: their bytes are those of Linux.

To compile them takes minutes, which is why the suite ``windows`` runs this and not ``make test``.
The programs that call the DLL come from another compiler than the DLL, as Python does.
"""

from __future__ import annotations

import os
import random
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.native.aarch64 import CASES, CMAKE, LIBRARY, ROOT, here
from tests.native.calls import Calls
from tests.native.compiler import COMPILER, CSRC, program
from tests.native.kernel_cases import needs_library
from thinwire.native import library

pytestmark = [needs_library, pytest.mark.timeout(1500)]

BUILD = ROOT / "build/windows"
GCC = "x86_64-w64-mingw32-g++-posix"
OBJDUMP = "x86_64-w64-mingw32-objdump"
PACKAGES = "cmake clang lld g++-mingw-w64-x86-64-posix wine wine64"
FUZZED = 15_000  # a thousand for each of the fuzzer's targets

Wine = Callable[..., str]


@pytest.fixture(scope="module")
def wine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wine]:
    """A function that runs a program for Windows, and returns its output."""
    for name in (CMAKE or "cmake", "clang++", "ld.lld", GCC, OBJDUMP, "wine", "wineserver"):
        if shutil.which(name) is None:
            pytest.skip(f"no {name} (Debian, Ubuntu: apt install {PACKAGES})")
    folder = tmp_path_factory.mktemp("wine")
    environment = os.environ | {
        "WINEPREFIX": str(folder / "prefix"),
        "WINEDEBUG": "-all",
        # Wine must not offer to download .NET and a browser, add to menus, or open a debugger.
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=d",
    }

    def run(*command: object) -> str:
        # A file, since Wine's services would keep a pipe open.
        with (folder / "output").open("w+") as output:
            words = ["wine", *map(str, command)]
            code = subprocess.call(
                words, stdout=output, stderr=output, env=environment, timeout=300
            )
            output.seek(0)
            text = output.read()
        if code:
            raise ChildProcessError(f"exit code {code}: {text[-2000:]}")
        return text

    try:
        try:
            run("cmd", "/c", "exit")
        except (OSError, subprocess.TimeoutExpired) as error:
            pytest.skip(f"Wine does not start here: {error}")
        yield run
    finally:
        subprocess.call(["wineserver", "--kill"], env=environment)  # only that of this prefix
        shutil.rmtree(folder, ignore_errors=True)  # It takes hundreds of megabytes.


@pytest.fixture(scope="module")
def dll(wine: Wine) -> Path:
    """The library for Windows, built as the guide says, and only if Wine can run it."""
    toolchain = f"-DCMAKE_TOOLCHAIN_FILE={ROOT / 'scripts/windows.cmake'}"
    subprocess.run([CMAKE, "-S", ROOT, "-B", BUILD, toolchain], check=True)
    subprocess.run([CMAKE, "--build", BUILD, "--parallel", "2"], check=True)
    return BUILD / "libthinwire.dll"


def for_windows(name: str, *libraries: Path) -> Path:
    """Compile ``name``.cpp into a program that lies beside the DLL."""
    source = Path(__file__).with_name(f"{name}.cpp")
    path = BUILD / f"{name}.exe"
    options = ["-std=c++17", "-O1", "-static", f"-I{CSRC}"]
    subprocess.run([GCC, *options, source, *libraries, "-o", path], timeout=300, check=True)
    return path


def exported(headers: str) -> set[str]:
    return set(re.findall(r"\btw_\w+$", headers, re.MULTILINE))


def test_the_dll_needs_only_what_windows_has(dll: Path) -> None:
    needed = re.findall(r"DLL Name: (\S+)", here(OBJDUMP, "-p", dll).stdout)
    assert {name.lower() for name in needed} == {"kernel32.dll", "msvcrt.dll"}


def test_the_dll_has_all_functions_of_the_linux_library(dll: Path) -> None:
    expected = exported(here("nm", "--dynamic", LIBRARY).stdout)
    assert "tw_abi_version" in expected
    assert exported(here(OBJDUMP, "-p", dll).stdout) == expected


def test_threads_that_come_and_go_get_the_same_bytes(wine: Wine, dll: Path) -> None:
    assert wine(for_windows("windows_threads"), dll) == "the same bytes\n"


@pytest.fixture(scope="module")
def replay(dll: Path) -> Path:
    return for_windows("replay", dll)


@pytest.mark.parametrize("kind", CASES)
def test_calls_give_the_bytes_of_the_twin_at_every_level(
    kind: str, wine: Wine, replay: Path, tmp_path: Path
) -> None:
    path = tmp_path / "calls"
    with path.open("wb") as file:
        calls = Calls(file)
        CASES[kind](calls)
    expected = [f"{level}: {len(calls.labels)} calls as expected" for level in library.levels()]
    assert wine(replay, path).splitlines() == expected


def test_the_fuzzer_gets_what_it_gets_on_linux(wine: Wine, dll: Path, tmp_path: Path) -> None:
    """It also calls the kernels of the default codecs, and compares the levels with each other."""
    assert COMPILER is not None
    fuzz = program(tmp_path / "fuzz", Path(__file__).with_name("fuzz.cpp"), LIBRARY, COMPILER)
    arguments = (0, random.SystemRandom().randrange(2**63), 0, FUZZED - 1)
    expected = here(fuzz, *arguments).stdout.splitlines()
    found = wine(for_windows("fuzz", dll), *arguments).splitlines()
    assert len(expected) == 1 + FUZZED
    differ = [line for line, other in zip(expected, found, strict=True) if line != other]
    assert not differ, f"{expected[0]}: {len(differ)} lines, first {differ[0]}"
