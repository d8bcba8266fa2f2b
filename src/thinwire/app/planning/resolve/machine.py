"""Checks that this machine can run a pipeline. torch is imported when the function is called."""

from __future__ import annotations

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.planning.resolve import device
from thinwire.utils.console.words import one_line
from thinwire.utils.errors import EngineError


def check_machine(config: Config) -> None:
    """Raise ConfigError if this machine's torch or device can't run ``config``."""
    from thinwire.app.planning.simulation.trial import check_engine

    try:
        check_engine()
    except EngineError as error:
        raise ConfigError(one_line(error)) from None
    device.select_device(config.device)
