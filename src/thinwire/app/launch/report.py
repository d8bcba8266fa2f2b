"""One entry of the bug report, as a process sends it."""

from __future__ import annotations

import dataclasses

_MAX_CHARS = 60_000  # of a report; a longer one is cut in its middle


@dataclasses.dataclass(frozen=True)
class Report:
    """Some lines for the log.

    Attributes:
        is_shown: Whether it is a line on kernels, which the screens show too.
        is_failure: Whether it says how a process has failed.
    """

    text: str
    is_shown: bool = False
    is_failure: bool = False

    def shorten(self) -> Report:
        """Return this report with a text that fits into a message."""
        if len(self.text) <= _MAX_CHARS:
            return self
        kept = _MAX_CHARS // 2 - 2
        return dataclasses.replace(self, text=f"{self.text[:kept]} … {self.text[-kept:]}")
