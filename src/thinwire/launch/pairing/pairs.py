"""The pairs of this machine, each in a file of the user's configuration."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import re
import secrets
import sys
from collections.abc import Mapping
from pathlib import Path

from thinwire.config.address import parse
from thinwire.network.tls.key import Key
from thinwire.utils.console import wrapping
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.disk import write_atomically
from thinwire.utils.json_records import parse_record

MAX_PAIRS = 64
_MAX_NAME = 64
_load_key = functools.lru_cache(MAX_PAIRS)(Key)  # Making a certificate takes milliseconds.


@dataclasses.dataclass(frozen=True)
class Pair:
    """What this machine knows of another one, with which it is paired.

    Attributes:
        id: The name of the pair's file.
        name: The name of the other machine.
        stays: Whether this machine is the one that stays, and works for the other.
        secret: The text of the pair's key.
        address: The address that the staying machine dials, as it is typed.
        time: When the machines were paired, in seconds since 1970.
        first_key: On the staying machine, ``Key.run`` of the key with which it was paired.
        work_folder: On the staying machine, the folder in which jobs run.
        meeting: On the other machine, the ``listen`` and ``address`` at which they have met, or
            the ``via`` and ``token`` of their relay.
    """

    id: str
    name: str
    stays: bool
    secret: str = dataclasses.field(repr=False)
    address: str
    time: float
    first_key: str = ""
    work_folder: str = ""
    meeting: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)

    @property
    def path(self) -> Path:
        return get_folder() / f"{self.id}.json"

    @property
    def key(self) -> Key:
        return _load_key(self.secret)


def get_folder() -> Path:
    """Return the folder of this user's pairs."""
    settings = os.environ.get("XDG_CONFIG_HOME")
    if not settings and sys.platform == "win32":
        settings = os.environ.get("LOCALAPPDATA")
    return Path(settings or Path("~/.config"), "thinwire", "pairs").expanduser().absolute()


def clean_name(text: object) -> str:
    """Return a name that another machine has sent as one word, which a file may have as well."""
    return re.sub(r"[^\w.-]+", "-", str(text)[:_MAX_NAME]).strip("-.") or "machine"


def list_pairs() -> list[Pair]:
    """Return all pairs, the newest first. A damaged one is named, and left out."""
    pairs = []
    with contextlib.suppress(OSError, RuntimeError):  # The latter says that there is no home.
        for path in get_folder().glob("*.json"):
            try:
                pairs.append(_read_pair(path))
            except (OSError, ValueError, TypeError, RecursionError):
                wrapping.to_stderr(f"thinwire: note: {path} can't be read; delete it")
    return sorted(pairs, key=lambda pair: -pair.time)


def _read_pair(path: Path) -> Pair:
    pair = parse_record(Pair, json.loads(path.read_bytes()))
    parse(pair.address, may_be_here=True)
    _load_key(pair.secret)
    return dataclasses.replace(pair, id=path.stem)


def save_pair(pair: Pair) -> None:
    """Store a pair in place of an earlier one with its id. Raises ConfigError."""
    _write_private(pair.path, json.dumps(dataclasses.asdict(pair), indent=2))


def revoke_pairs(name: str) -> list[Pair]:
    """Delete the pairs with the machine of this name, and return them. Raises ConfigError."""
    pairs = list_pairs()
    revoked = [pair for pair in pairs if pair.name.lower() == name.lower()]
    if not revoked:
        raise ConfigError(format_unknown(name, pairs))
    for pair in revoked:
        with blame(f"can't delete {pair.path}", OSError):
            pair.path.unlink(missing_ok=True)
    return revoked


def format_unknown(name: str, pairs: list[Pair]) -> str:
    """Return the error for a name that is not among these pairs."""
    known = ", ".join(dict.fromkeys(pair.name for pair in pairs)) or "none"
    return f"no machine named '{name}' is paired with this one (paired: {known})"


def load_machine_id() -> str:
    """Return the id by which others know this machine if it is paired again. Raises ConfigError."""
    path = get_folder() / "machine-id"
    with contextlib.suppress(OSError, ValueError):
        return path.read_text("ascii").strip()
    machine_id = secrets.token_hex(8)
    _write_private(path, machine_id)
    return machine_id


def note_shared_key(pair: Pair, key: Key) -> None:
    """Remember that the machine of a pair knows a run's key. Raises ConfigError."""
    note = get_folder() / "shared-keys" / f"{key.run.hex()}.{pair.id}"
    if not os.path.exists(note):  # noqa: PTH110  An idle machine asks every two seconds.
        _write_private(note, "")


def is_key_revoked(key: Key) -> bool:
    """Return whether a machine whose pair has been revoked knows a run's key."""
    with contextlib.suppress(OSError, RuntimeError):
        folder = get_folder()
        notes = (folder / "shared-keys").glob(f"{key.run.hex()}.*")
        return any(not (folder / f"{note.name.partition('.')[2]}.json").exists() for note in notes)
    return False


def _write_private(path: Path, text: str) -> None:
    """Write a file of the pairs' folder, which only this user can enter. Raises ConfigError."""
    with blame(f"can't write {path}", OSError):
        get_folder().mkdir(0o700, parents=True, exist_ok=True)
        path.parent.mkdir(0o700, exist_ok=True)
        write_atomically(path, f"{text}\n", is_private=True)
