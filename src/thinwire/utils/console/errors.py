"""The exception that commands print as a one-line error."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator

from thinwire.utils.console.words import one_line, printable

_MAX_LENGTH = 600  # characters; a longer text is cut in its middle


class ConfigError(ValueError):
    """An error in a setting or an input file that the user can correct; its text is one line."""

    def __init__(self, message: str) -> None:
        line = printable(message)
        if len(line) > _MAX_LENGTH:
            line = f"{line[: _MAX_LENGTH // 2]} … {line[-_MAX_LENGTH // 2 :]}"
        super().__init__(line)


class DoesNotFitError(ConfigError):
    """Raised before a run begins, if its memory is known not to suffice.

    Attributes:
        cause: The message without the ``advice`` that follows it.
    """

    def __init__(self, cause: str, advice: str = "") -> None:
        super().__init__(f"{cause}; {advice}" if advice else cause)
        self.cause = printable(cause)


class RunCompleteError(ConfigError):
    """Raised for resuming a run that has no steps left, so that the same command can't succeed."""


class UnknownOptionError(ConfigError):
    """Raised for an option that a command does not have, unless it is a misspelled setting."""


class NoSpaceError(ConfigError):
    """Raised when the disk has too little space for an export, a download or a resumed run."""

    errno = errno.ENOSPC  # as in the system's own error, so that ``is_disk_full`` knows it


@contextlib.contextmanager
def blame(subject: str, *kinds: type[BaseException]) -> Iterator[None]:
    """Turn an error of these ``kinds`` into a ConfigError that begins with its ``subject``.

    Example::

        with blame("--upload", ValueError):
            rate = parse_rate(text)
    """
    try:
        yield
    except kinds as error:
        # A single line may quote the user's text, whose spaces have to stay.
        text = one_line(error) if "\n" in str(error) else error
        raise ConfigError(f"{subject}: {text}") from None
