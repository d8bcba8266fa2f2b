"""Checks that this machine can run a pipeline. torch is imported when the function is called."""

from __future__ import annotations

from thinwire.console.words import one_line
from thinwire.errors import EngineError
from thinwire.resolving import device
from thinwire.settings.config import Config, ConfigError


def check_machine(config: Config) -> None:
    """Raise ConfigError if this machine's torch or device can't run ``config``."""
    from thinwire.planning.simulation.trial import check_engine

    try:
        check_engine()
    except EngineError as error:
        raise ConfigError(one_line(error)) from None
    device.chosen(config.device)
