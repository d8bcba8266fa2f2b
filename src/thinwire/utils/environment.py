"""Sets environment variables, for libraries and child processes that read them."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping

_LONGEST_HUB_TIMEOUT_S = 86_400


def cap_hub_timeouts() -> None:
    """Lower the timeouts of the hub's client to a day, also for child processes.

    Machines behind a slow mirror may ask for decades, but epoll can wait only for 24 days.
    """
    for name in ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"):
        with contextlib.suppress(KeyError, ValueError):
            if float(os.environ[name]) > _LONGEST_HUB_TIMEOUT_S:
                os.environ[name] = str(_LONGEST_HUB_TIMEOUT_S)
                # A script may have imported the client, which reads the variables only once.
                setattr(sys.modules["huggingface_hub.constants"], name, _LONGEST_HUB_TIMEOUT_S)


@contextlib.contextmanager
def set_variables(variables: Mapping[str, str]) -> Iterator[None]:
    """Give the environment these ``variables`` inside this context."""
    earlier = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(earlier)
