"""Takes the key and the relay's token out of a run folder, which had them up to 530b505b."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from pathlib import Path

from thinwire.app.runs.migration import run_file

KEY_FILE = "key"
_TOKEN_FILE = "relay-token"
_DAMAGE = (OSError, ValueError, LookupError, TypeError, RuntimeError)


def is_secret(path: Path) -> bool:
    """Return whether ``path`` is a secret that still lies in a run folder, even a damaged one."""
    return path.name in (KEY_FILE, _TOKEN_FILE) and path.with_name(run_file.RUN_FILE).exists()


def has_secrets(folder: Path) -> bool:
    """Return whether ``folder`` is that of a run, and still has such a secret."""
    paths = (folder / KEY_FILE, folder / _TOKEN_FILE)
    return any(is_secret(path) and path.exists() for path in paths)


def remove_secrets(folder: Path, keep_token: Callable[[str, str], bool]) -> None:
    """Delete the secrets in a run folder. Its key is lost, since a stranger may have written it.

    ``keep_token`` stores a relay's token elsewhere, and returns whether it could.
    """
    with contextlib.suppress(*_DAMAGE):
        secret = json.loads((folder / _TOKEN_FILE).read_bytes())
        if keep_token(str(secret["relay"]), str(secret["token"])):
            (folder / _TOKEN_FILE).unlink()
    with contextlib.suppress(*_DAMAGE):
        if (folder / KEY_FILE).exists():
            stored = run_file.read_stored(folder)
            if stored.get("meeting") is None:  # Only the key has told that others could join.
                run_file.write_stored(folder, stored | {"meeting": {}})
            (folder / KEY_FILE).unlink()
