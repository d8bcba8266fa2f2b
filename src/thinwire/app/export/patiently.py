"""Exports the result of a run on several machines, and waits for disk space instead of failing."""

from __future__ import annotations

import time
from pathlib import Path

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.export import export
from thinwire.utils.console.screen import console, say, waiting
from thinwire.utils.console.words import is_disk_full

_RETRY_S = 20.0  # between attempts to export to a full disk


def export_patiently(config: Config, folder: Path, exported_step: int = 0) -> None:
    """Call ``export_local_copy``. If the disk is full, retry up to ``pipeline.pause_limit``."""
    can_pause = (config.machines or 1) > 1  # A run on one machine fails at once.
    limit_s = config.pipeline.pause_limit if can_pause else 0
    screen = console(config.json)
    paused_at: float | None = None
    while True:
        try:
            export.export_local_copy(config, folder, exported_step)
            return
        except (ConfigError, OSError) as error:
            remaining_s = limit_s
            if paused_at is not None:
                remaining_s = paused_at + limit_s - time.time()
            if remaining_s <= 0 or not is_disk_full(error):
                raise
            if paused_at is None:  # Only the first failure is announced.
                paused_at = time.time()
                clock = time.strftime("%H:%M")
                say(screen, f"thinwire: paused since {clock}; waiting for disk space: {error}")
        with waiting(screen, "waiting for disk space …"):
            time.sleep(min(_RETRY_S, remaining_s))
