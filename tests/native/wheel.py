"""The sdist, and the wheel that pip builds from it, with a compiler and without.

Needs the package index, for what builds it; so it is run by the suite ``wheel`` and not with the
other tests.
"""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import thinwire
from tests.native.compiler import COMPILER
from thinwire.native import library
from thinwire.utils import installation

pytestmark = pytest.mark.timeout(600)
ROOT = Path(__file__).parents[2]
LIBRARY = "thinwire/native/libthinwire.so"


@pytest.fixture(scope="module")
def sdist(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("sdist")
    subprocess.run([sys.executable, "-m", "build", "--sdist", "-o", folder, ROOT], check=True)
    [archive] = folder.iterdir()
    return archive


def build(sdist: Path, folder: Path, **environment: str) -> Path:
    """Build the wheel of an sdist into ``folder``, and check the metadata of both."""
    pip = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-cache-dir"]
    subprocess.run(
        # unoptimized, since this is about what is in it: optimizing takes minutes
        [*pip, "--config-settings=cmake.build-type=Debug", "--wheel-dir", folder, sdist],
        env={**os.environ, **environment},
        check=True,
    )
    [wheel] = folder.iterdir()
    subprocess.run([sys.executable, "-m", "twine", "check", "--strict", sdist, wheel], check=True)
    assert wheel.name.startswith(f"thinwire-{thinwire.__version__}-")
    return wheel


def files(wheel: Path) -> list[str]:
    return zipfile.ZipFile(wheel).namelist()


def levels(wheel: Path, folder: Path) -> list[str]:
    """The levels at which the wheel's own package runs, unpacked in ``folder``."""
    zipfile.ZipFile(wheel).extractall(folder)
    code = (
        "from thinwire.native import library\n"
        f"assert library.__file__.startswith({str(folder)!r}), library.__file__\n"
        "print(*library.levels())"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONPATH": str(folder)},
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return done.stdout.split()


@pytest.mark.skipif(COMPILER is None, reason="no C++ compiler on the path")
def test_a_wheel_has_the_library_and_serves_every_python(sdist: Path, tmp_path: Path) -> None:
    wheel = build(sdist, tmp_path / "wheel")
    _, _, python, abi, platform = wheel.stem.split("-")
    assert (python, abi) == ("py3", "none")
    assert platform != "any"
    assert LIBRARY in files(wheel)
    assert "thinwire/py.typed" in files(wheel)
    assert not [name for name in files(wheel) if "csrc" in name]
    assert levels(wheel, tmp_path / "unpacked") == library.levels()
    assert installation.identify(tmp_path / "unpacked/thinwire") == installation.identify_own()


def test_without_a_compiler_the_wheel_is_pure_python_and_works(sdist: Path, tmp_path: Path) -> None:
    wheel = build(sdist, tmp_path / "wheel", CXX="/bin/false")
    assert wheel.stem.endswith("-py3-none-any")
    assert not [name for name in files(wheel) if name.endswith(".so") or "csrc" in name]
    assert levels(wheel, tmp_path / "unpacked") == []
    assert installation.identify(tmp_path / "unpacked/thinwire") == installation.identify_own()
