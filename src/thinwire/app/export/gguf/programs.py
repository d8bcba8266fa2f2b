"""Runs a program of llama.cpp that writes a file, and says in one line why it has failed."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from thinwire.app.config.config import ConfigError
from thinwire.utils.console.words import printable
from thinwire.utils.signals import clean_up_on_signal


def run_program(
    name: str, command: list[str], target: Path, on_line: Callable[[str], None] | None = None
) -> list[str]:
    """Run a program that writes the file ``target``, and return the lines of its output.

    Raises:
        ConfigError: The program can't be started, has failed, or has written no such file.
    """
    try:
        child = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",  # A log may cut the vocabulary off inside a character.
        )
    except OSError as error:
        raise ConfigError(f"{command[0]} can't be started: {error.strerror}") from None
    log = []
    with child, _kill_on_interrupt(child):
        assert child.stdout is not None
        for line in child.stdout:
            if on_line is not None:
                on_line(line)
            if line.strip():
                log.append(line.strip())
    if child.returncode or not target.is_file():
        raise ConfigError(f"{name} {_describe_failure(child.returncode, log)}")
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
