"""Warnings that the links of a rank log only once, since each message may bring their cause."""

from __future__ import annotations

import logging

_LOG = logging.getLogger(__name__)


class Warnings:
    """The warnings that have been logged."""

    def __init__(self) -> None:
        self.logged: set[str] = set()

    def log_once(self, message: str, *args: object) -> None:
        """Log a warning, unless one with this ``message`` was logged before."""
        if message not in self.logged:
            self.logged.add(message)
            _LOG.warning(message, *args)
