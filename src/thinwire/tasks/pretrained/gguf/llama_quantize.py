"""Runs ``llama-quantize`` for the types that the gguf package can read but not write."""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from thinwire.config.config import ConfigError
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.words import printable
from thinwire.utils.signals import clean_up_on_signal

_PROGRAM = "llama-quantize"
_TENSOR = re.compile(r"\[ *\d+/ *(\d+)\]")  # It begins the line of each tensor: [  12/ 272]
_FALLBACK = re.compile(r"(\d+ of \d+) tensor\(s\) required fallback")


def find_llama_quantize(dtype: str) -> str:
    """Return the path of ``llama-quantize``. Raises ConfigError if it is not installed."""
    path = shutil.which(_PROGRAM)
    if path is None:
        raise ConfigError(
            f"--dtype {dtype} needs {_PROGRAM} on PATH; install the package llama.cpp with brew, "
            "winget or conda (conda-forge), or use --dtype q4_0 or q5_0, which need no program"
        )
    return path


def quantize(source: Path, target: Path, dtype: str) -> list[str]:
    """Write the GGUF file ``source`` to ``target`` in ``dtype``, and return notes for the user.

    Raises:
        ConfigError: The program can't be started, or has failed.
    """
    # An absolute path can't be mistaken for an option.
    command = [
        find_llama_quantize(dtype),
        str(source.absolute()),
        str(target.absolute()),
        dtype.upper(),
    ]
    advice = "update llama.cpp, or use --dtype q4_0 or q5_0, which need no program"
    try:
        child = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",  # Its log cuts the vocabulary off inside a character.
        )
    except OSError as error:
        raise ConfigError(f"{command[0]} can't be started: {error.strerror}; {advice}") from None
    with child, _kill_on_interrupt(child):
        assert child.stdout is not None
        log = _read_log_with_progress(child.stdout, dtype)
    if child.returncode or not target.is_file():
        raise ConfigError(f"{_PROGRAM} {_describe_failure(child.returncode, log)}; {advice}")
    fallback = _FALLBACK.search("\n".join(log))
    if fallback:
        return [f"{fallback[1]} tensors have a wider type, since their rows do not suit {dtype}"]
    return []


def _read_log_with_progress(output: Iterable[str], dtype: str) -> list[str]:
    """Show the progress of the program until its output ends, and return the lines of that."""
    log = []
    with Bar(f"quantizing to {dtype}", 1) as bar:
        for line in output:
            tensor = _TENSOR.match(line)
            if tensor:
                bar.advance(1 / int(tensor[1]))
            if line.strip():
                log.append(line.strip())
    return log


def _describe_failure(code: int, log: list[str]) -> str:
    """Describe how the program has ended, with the line that says most about the cause."""
    ending = f"was ended by signal {-code}" if code < 0 else f"failed with exit code {code}"
    # The cause comes before a last line that only names the file.
    causes = [line.partition("failed to quantize: ")[2] for line in log]
    cause = next(filter(None, [*causes, *log[-1:]]), "it printed nothing")
    return f"{ending}: {printable(cause[-200:])}"


@contextlib.contextmanager
def _kill_on_interrupt(child: subprocess.Popen[str]) -> Iterator[None]:
    """Kill ``child`` on an exception, and before a signal ends this process without cleanup."""

    def kill_child() -> None:
        child.kill()
        child.wait()  # Windows can't delete the files while the program has them open.

    try:
        with clean_up_on_signal(kill_child):
            yield
    except BaseException:
        child.kill()
        raise
