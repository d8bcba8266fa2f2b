"""Load the compiled kernels from a shared object, and choose their instruction set ("level").

The best level that the machine supports is the default. Every level gives the same bytes, and so do
the torch twin ("eager"), which runs without a library, and Triton's programs ("triton", see
``dispatch``).
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

#: The required result of tw_abi_version() in csrc/dispatch.cpp.
ABI_VERSION = 15
EAGER = "eager"
TRITON = "triton"

_logger = logging.getLogger(__name__)


def declare(name: str, result: Any, *arguments: Any) -> Callable[..., Any]:
    """Return a kernel with its ctypes declared; a ``result`` of None stands for void.

    The library must be available. A process loads it only once, so callers may cache the kernel.
    """
    handle = library()
    assert handle is not None
    return _declare_in(handle, name, result, *arguments)


def _declare_in(handle: ctypes.CDLL, name: str, result: Any, *arguments: Any) -> Callable[..., Any]:
    """Return a function of ``handle`` with its types. Raises AttributeError if it has none."""
    symbol = getattr(handle, name)
    symbol.restype = result
    symbol.argtypes = arguments
    return symbol  # type: ignore[no-any-return]


class Loader:
    """A shared object of kernels, loaded on first use."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.RLock()
        self._tried = self._warned = False
        self._instead = ""
        self._handle: ctypes.CDLL | None = None
        self._reason = ""
        self._levels: list[str] = []

    def library(self) -> ctypes.CDLL | None:
        """Return the library, or None if it is missing, which is logged once, or switched off."""
        if self._instead:
            return None
        self._load()
        if self._handle is None:
            for line in self.announce_absence():
                _logger.warning(line)
        return self._handle

    def announce_absence(self) -> list[str]:
        """Return a note on what a missing library costs, for the first caller alone to show."""
        if self._warned or not self.why_missing():
            return []
        with self._lock:
            is_first, self._warned = not self._warned, True
        # On one core, the default codecs take 0.3 to 0.5 s instead of 0.01 s to encode and decode
        # 640 tokens of an 8B model.
        cost = "compression on the CPU is about 40 times slower without thinwire's kernels"
        return [f"note: {cost} ({self._reason})"] if is_first else []

    def why_missing(self) -> str:
        """Explain in one line why there is no library, and what to do; empty if there is one."""
        self._load()
        return self._reason

    def levels(self) -> list[str]:
        """Return the levels that this machine supports, best first; none without a library."""
        self._load()
        return list(self._levels)

    def level(self) -> str:
        """Return the level in use; "eager" without a library."""
        return self._instead or self._active() or EAGER

    def instead(self) -> str:
        """Return what replaces the library, if forced: "eager", "triton" or nothing."""
        return self._instead

    def set_level(self, name: str) -> None:
        """Use another level, for the whole process; not while kernels run.

        Raises ValueError if ``name`` is not among ``levels()``.
        """
        self._load()
        if self._handle is None or name not in self._levels:
            levels = ", ".join(self._levels) or f"none, since the library is {self._reason}"
            raise ValueError(f"no level {name!r} here; there is: {levels}")
        self._handle.tw_set_level(name.encode())

    @contextlib.contextmanager
    def forced(self, level: str) -> Iterator[None]:
        """Use a level inside the block, for the whole process: for tests, or to avoid Triton.

        "eager" is the torch twin on CUDA too. With "triton" tensors on the CPU use Triton's
        programs, for which TRITON_INTERPRET=1 must be set, or the twin if there is none.
        """
        before = self._active(), self._instead
        instead = level if level in (EAGER, TRITON) else ""
        if not instead:
            self.set_level(level)
        self._instead = instead
        try:
            yield
        finally:
            active, self._instead = before
            if active is not None:
                self.set_level(active)

    def _active(self) -> str | None:
        """Return the library's level, whatever is forced instead; None without a library."""
        self._load()
        if self._handle is None:
            return None
        name: bytes = self._handle.tw_level()
        return name.decode()

    def _load(self) -> None:
        if self._tried:
            return
        with self._lock:
            if not self._tried:
                try:
                    self._handle, self._levels = _open(self._path)
                except _MissingError as error:
                    self._reason = str(error)
                self._tried = True  # last: other threads read it without the lock


class _MissingError(Exception):
    """The library cannot be used; the text says why, in one line."""


def _open(path: Path) -> tuple[ctypes.CDLL, list[str]]:
    """Load the library, which releases the GIL in every call, and query its levels."""
    if not path.exists() and sys.platform == "win32":
        raise _MissingError(
            "not built when thinwire was installed, for want of clang: run winget install "
            "MartinStorsjo.LLVM-MinGW.UCRT, then pip install again in a new terminal"
        )
    if not path.exists():
        raise _MissingError(
            "not built when thinwire was installed, for want of a working C++17 compiler: "
            "install one, then run pip install again"
        )
    try:
        handle = ctypes.CDLL(str(path))
    except OSError as error:
        raise _MissingError(f"not loadable: {' '.join(str(error).split())}") from error
    try:
        version = _declare_in(handle, "tw_abi_version", ctypes.c_int)()
        if version != ABI_VERSION:
            raise _MissingError(
                f"of another version: {path} has ABI {version}, expected {ABI_VERSION}; "
                "run pip install again"
            )
        count = _declare_in(handle, "tw_level_count", ctypes.c_int)()
        name = _declare_in(handle, "tw_level_name", ctypes.c_char_p, ctypes.c_int)
        _declare_in(handle, "tw_level", ctypes.c_char_p)
        _declare_in(handle, "tw_set_level", ctypes.c_int, ctypes.c_char_p)
    except AttributeError as error:
        raise _MissingError(f"of another version: {error}; run pip install again") from error
    return handle, [name(index).decode() for index in range(count)]


_NAME = "libthinwire.dll" if sys.platform == "win32" else "libthinwire.so"
_loader = Loader(Path(__file__).with_name(_NAME))
library = _loader.library
announce_absence = _loader.announce_absence
why_missing = _loader.why_missing
levels = _loader.levels
level = _loader.level
instead = _loader.instead
forced = _loader.forced
