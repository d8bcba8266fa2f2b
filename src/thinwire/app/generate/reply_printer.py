"""Prints a model's thought and answer while they are generated."""

from __future__ import annotations

import sys

from thinwire.utils.console.screen import console
from thinwire.utils.console.wrapping import Stream


class ReplyPrinter:
    """Prints one reply. A terminal shows the thought dimmed; a file gets only the answer on stdout.

    With ``to_stderr``, the answer goes to stderr too.
    """

    def __init__(self, to_stderr: bool = False) -> None:
        is_aside = to_stderr or not sys.stdout.isatty()
        screen = console(to_stderr=is_aside)
        can_dim = screen.color_system is not None and not screen.legacy_windows
        self._thought = Stream(sys.stderr if is_aside else sys.stdout, can_dim)
        self._answer = Stream(sys.stderr if to_stderr else sys.stdout)
        self._is_in_thought = False

    def write(self, thought: str, answer: str) -> None:
        """Print the next pieces of the thought and of the answer; either may be empty."""
        if thought:
            self._thought.write(thought)
            self._is_in_thought = True
        if answer:
            if self._is_in_thought:
                self._thought.write("\n\n")
                self._is_in_thought = False
            self._answer.write(answer)

    def finish(self) -> None:
        """End the line. An empty answer has one too, so that a file has a line for each message."""
        if self._is_in_thought:
            self._thought.write("\n")
            self._is_in_thought = False
        self._answer.write("\n")
