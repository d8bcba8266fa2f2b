"""Finds the folder that holds this user's secrets and permissions, which no run folder may hold."""

import os
import sys
from pathlib import Path


def find_config_folder() -> Path:
    """Return thinwire's folder among this user's configuration."""
    settings = os.environ.get("XDG_CONFIG_HOME")
    if not settings and sys.platform == "win32":
        settings = os.environ.get("LOCALAPPDATA")
    return Path(settings or "~/.config", "thinwire").expanduser().absolute()
